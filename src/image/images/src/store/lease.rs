//! Leases and garbage collection.
//!
//! Content is retained while an image references it, a pull or import holds a lease on it, or (for a layer) a
//! container's root file system uses it.

use std::{
    collections::BTreeSet,
    fs,
    path::PathBuf,
    time::{Duration, Instant},
};

use oci::Digest;

use super::{Index, Store};
use crate::blobs::Scratch;

/// How long the content of an interrupted pull is retained. The kubelet retries at least every five minutes.
pub(super) const PARTIAL_PULL_TTL: Duration = Duration::from_secs(30 * 60);
/// The directory of partial downloads, by the key of their pull.
const SPOOLS_DIR: &str = "partial";

/// Protects the content of a running pull or import from garbage collection. On drop, content that no image references
/// is removed, so a failure leaves nothing behind.
#[derive(Debug)]
pub struct Lease<'a> {
    store: &'a Store,
    content: BTreeSet<Digest>,
    /// The key of the pull that holds the lease.
    pull: Option<String>,
}

impl Lease<'_> {
    /// Adds `content` to the lease. To avoid a race, check whether it exists only after this call.
    pub fn add(&mut self, content: &Digest) {
        if self.content.insert(*content) {
            *self.store.leased.lock().entry(*content).or_default() += 1;
        }
    }

    /// Retains the content of an interrupted pull, so that the retry need not fetch it again.
    pub fn retain(mut self) {
        if let Some(key) = self.pull.take() {
            self.store.add_partial_pull(key, std::mem::take(&mut self.content));
        }
    }
}

/// The leased content of a pull that has not finished.
#[derive(Debug)]
pub struct PartialPull {
    content: BTreeSet<Digest>,
    since: Instant,
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        // The pull was cancelled, as by a shutdown.
        if let Some(key) = self.pull.take_if(|key| self.store.spool_dir(key).exists()) {
            self.store.add_partial_pull(key, BTreeSet::new());
        }

        let index = self.store.index.lock();
        self.store.leased.lock().retain(|content, holders| {
            *holders -= usize::from(self.content.contains(content));
            *holders > 0
        });
        let trash = self.store.discard(self.content.iter(), &index);
        drop(index);
        // Deleting layers is slow, so it happens outside the lock.
        drop(trash);
    }
}

impl Store {
    /// Creates an empty lease.
    pub(crate) fn lease(&self) -> Lease<'_> {
        Lease { store: self, content: BTreeSet::new(), pull: None }
    }

    /// Creates a lease for the pull `key`, taking over the content of an earlier interrupted pull.
    pub(crate) fn lease_for(&self, key: String) -> Lease<'_> {
        let content = self.partial_pulls.lock().remove(&key).map(|before| before.content).unwrap_or_default();
        self.expire_partial_pulls(PARTIAL_PULL_TTL);
        Lease { store: self, content, pull: Some(key) }
    }

    /// Returns the directory of the partial downloads of the pull `key`.
    pub(crate) fn spool_dir(&self, key: &str) -> PathBuf {
        self.config.root.join(SPOOLS_DIR).join(key)
    }

    pub(crate) fn remove_spools(&self, key: &str) {
        let _ = fs::remove_dir_all(self.spool_dir(key));
    }

    /// Creates the directory of partial downloads, and retains those of an earlier process like those of this one.
    pub(super) fn adopt_spools(&self) {
        let dir = self.config.root.join(SPOOLS_DIR);
        // The store must open on a full disk. A pull reports the error.
        let _ = fs::create_dir_all(&dir);

        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            self.add_partial_pull(entry.file_name().to_string_lossy().into_owned(), BTreeSet::new());
        }
    }

    fn add_partial_pull(&self, key: String, content: BTreeSet<Digest>) {
        self.partial_pulls.lock().insert(key, PartialPull { content, since: Instant::now() });
    }

    /// Releases the content of pulls that were interrupted at least `age` ago.
    pub(super) fn expire_partial_pulls(&self, age: Duration) {
        let is_old = |_: &String, partial_pull: &mut PartialPull| partial_pull.since.elapsed() >= age;
        let old: Vec<_> = self.partial_pulls.lock().extract_if(is_old).collect();
        for (key, PartialPull { content, .. }) in old {
            self.remove_spools(&key);
            drop(Lease { store: self, content, pull: None });
        }
    }

    /// Removes the unreferenced items of `content` and all unreferenced layers. Layers are only moved aside, and are
    /// deleted when the result is dropped. Anything that cannot be removed now is removed at the next startup.
    pub(super) fn discard<'d>(&self, content: impl Iterator<Item = &'d Digest>, index: &Index) -> Vec<Scratch> {
        let needed = index.needed();
        let leased = self.leased.lock();
        let in_use = |content: &Digest| needed.contains(content) || leased.contains_key(content);
        for content in content.filter(|content| !in_use(content)) {
            let _ = self.blobs.remove(content);
            self.code.remove(content);
            let _ = fs::remove_dir_all(self.files_dir(content));
            let _ = fs::remove_dir_all(self.components_dir(content));
        }

        let trash = self.roots.layers().and_then(|mounted| {
            self.layers.remove_unused(in_use, |layer| mounted.contains(&layer.hex()), || self.blobs.scratch())
        });
        trash.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to remove unused layers; retrying later");
            Vec::new()
        })
    }
}
