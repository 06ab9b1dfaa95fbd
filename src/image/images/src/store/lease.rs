//! Leases and garbage collection.
//!
//! Content is retained while an image references it, a pull or import holds a lease on it, or (for a layer) a
//! container's root file system uses it.

use std::{
    collections::BTreeSet,
    fs,
    time::{Duration, Instant},
};

use super::{Index, Store};
use crate::blobs::{BlobWriter, Digest, Scratch};

/// How long the content of an interrupted pull is retained. The kubelet retries at least every five minutes.
pub(super) const PARTIAL_PULL_TTL: Duration = Duration::from_secs(30 * 60);

/// Protects the content of a running pull or import from garbage collection. On drop, content that no image references
/// is removed, so a failure leaves nothing behind.
#[derive(Debug)]
pub struct Lease<'a> {
    store: &'a Store,
    content: BTreeSet<Digest>,
    /// The start of a blob whose download was interrupted.
    pub partial_blob: Option<(Digest, BlobWriter)>,
}

impl Lease<'_> {
    /// Adds `content` to the lease. To avoid a race, check whether it exists only after this call.
    pub fn add(&mut self, content: &Digest) {
        if self.content.insert(content.clone()) {
            *self.store.leased.lock().entry(content.clone()).or_default() += 1;
        }
    }
}

/// The leased content of a pull that stalled or lost its connection.
#[derive(Debug)]
pub struct PartialPull {
    content: BTreeSet<Digest>,
    partial_blob: Option<(Digest, BlobWriter)>,
    since: Instant,
}

impl PartialPull {
    fn into_lease(self, store: &Store) -> Lease<'_> {
        Lease { store, content: self.content, partial_blob: self.partial_blob }
    }
}

impl Drop for Lease<'_> {
    fn drop(&mut self) {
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
        Lease { store: self, content: BTreeSet::new(), partial_blob: None }
    }

    /// Creates a lease for a pull of `name`, taking over the content of an earlier interrupted pull.
    pub(crate) fn lease_for(&self, name: &str) -> Lease<'_> {
        self.expire_partial_pulls(PARTIAL_PULL_TTL);
        let before = self.partial_pulls.lock().remove(name);
        before.map_or_else(|| self.lease(), |before| before.into_lease(self))
    }

    /// Retains the content of an interrupted pull of `name` so that the retry need not fetch it again.
    pub(crate) fn retain_partial_pull(&self, name: &str, mut lease: Lease<'_>) {
        let content = std::mem::take(&mut lease.content);
        let partial_blob = lease.partial_blob.take();
        let partial_pull = PartialPull { content, partial_blob, since: Instant::now() };
        self.partial_pulls.lock().insert(name.to_owned(), partial_pull);
    }

    /// Releases the content of pulls that were interrupted at least `age` ago.
    pub(super) fn expire_partial_pulls(&self, age: Duration) {
        let is_old = |_: &String, partial_pulls: &mut PartialPull| partial_pulls.since.elapsed() >= age;
        let old: Vec<_> = self.partial_pulls.lock().extract_if(is_old).collect();
        old.into_iter().for_each(|(_, partial_pull)| drop(partial_pull.into_lease(self)));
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
            self.layers.remove_unused(in_use, |layer| mounted.contains(layer.hex()), || self.blobs.scratch())
        });
        trash.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to remove unused layers; retrying later");
            Vec::new()
        })
    }
}
