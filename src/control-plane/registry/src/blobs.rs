//! Content-addressed files within a quota.
//!
//! ```text
//!   DIR/blobs/ALGORITHM/HEX   complete files
//!   DIR/uploads/NUMBER        incomplete files, removed at start-up
//! ```
//!
//! A file is hashed while it is written, then fsynced and renamed into place. It is hashed again whenever it is read in
//! full, and removed if it has become corrupt, so that the next request fetches a good copy.

mod reader;
mod writer;

use std::{
    collections::HashMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use fs_utils::{
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
};
use oci::{Algorithm, Digest};
use parking_lot::Mutex;
use tokio::time::Instant;

pub use self::writer::{BLOB_BYTES_MAX, BlobWriter};
use crate::{error::Error, repository::Blob};

/// The subdirectory for complete files.
pub const BLOBS_DIR: &str = "blobs";
/// Files are charged in whole blocks, so that tiny blobs cannot exhaust the disk or its inodes.
const BLOCK_BYTES: u64 = 4096;
/// How long a file is kept for a push on another server that has not committed its record yet.
pub const REPLICA_GRACE: Duration = Duration::from_secs(60);

pub struct BlobStore {
    blobs_dir: PathBuf,
    uploads_dir: PathBuf,
    /// 0 is unlimited.
    quota_bytes: u64,
    disk_budget: DiskBudget,
    next_upload: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The size of each complete file.
    files: HashMap<Digest, u64>,
    /// The bytes charged for complete and incomplete files.
    used: u64,
    holds: HashMap<Digest, Holders>,
}

struct Holders {
    count: usize,
    /// When the last released hold stops protecting the file.
    until: Instant,
}

/// Protects a file from [`BlobStore::sweep`] while its record is being committed.
pub struct Hold {
    store: Arc<BlobStore>,
    digest: Digest,
    grace: Duration,
}

impl Drop for Hold {
    fn drop(&mut self) {
        if let Some(holders) = self.store.state.lock().holds.get_mut(&self.digest) {
            holders.count -= 1;
            holders.until = holders.until.max(Instant::now() + self.grace);
        }
    }
}

impl BlobStore {
    pub fn open(dir: &Path, quota_bytes: u64, disk_budget: DiskBudget) -> Self {
        let blobs_dir = dir.join(BLOBS_DIR);
        let uploads_dir = dir.join("uploads");
        let mut state = State::default();
        let loaded = Algorithm::ALL.map(|algorithm| state.load(&blobs_dir, algorithm));
        for result in loaded.into_iter().chain([fs::remove_dir_all(&uploads_dir)]) {
            if let Some(error) = result.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
                tracing::error!(%error, dir = %dir.display(), "failed to open the registry's directory");
            }
        }
        Self {
            blobs_dir,
            uploads_dir,
            quota_bytes,
            disk_budget,
            next_upload: AtomicU64::new(0),
            state: Mutex::new(state),
        }
    }

    fn path(&self, digest: Digest) -> PathBuf {
        self.blobs_dir.join(digest.algorithm().name()).join(digest.hex())
    }

    /// Whether the file is on disk with the right size.
    pub fn contains(&self, blob: Blob) -> bool {
        let is_indexed = self.state.lock().files.contains_key(&blob.digest);
        is_indexed && fs::metadata(self.path(blob.digest)).is_ok_and(|file| file.len() == blob.size)
    }

    pub fn is_half_full(&self) -> bool {
        let used = self.state.lock().used;
        let over_half_quota = self.quota_bytes > 0 && used > self.quota_bytes / 2;
        over_half_quota || self.spare_disk_bytes().is_ok_and(|spare| used > spare)
    }

    /// Protects a file, which need not exist yet, until `grace` after the hold is dropped.
    pub fn hold(self: &Arc<Self>, digest: Digest, grace: Duration) -> Hold {
        self.state.lock().holds.entry(digest).or_insert(Holders { count: 0, until: Instant::now() }).count += 1;
        Hold { store: self.clone(), digest, grace }
    }

    /// Deletes the files that are neither referenced nor held, and returns whether a hold saved one. This blocks.
    ///
    /// `is_referenced` must reflect a read of the store that began after `read_at`. A hold that ended later may belong to
    /// a record which that read missed.
    pub fn sweep(&self, is_referenced: impl Fn(&Digest) -> bool, read_at: Instant) -> bool {
        let unreferenced: Vec<Digest> = {
            let mut state = self.state.lock();
            state.holds.retain(|_, holders| holders.count > 0 || holders.until >= read_at);
            state.files.keys().filter(|digest| !is_referenced(digest)).copied().collect()
        };

        let mut any_held = false;
        for digest in unreferenced {
            let mut state = self.state.lock();
            if state.holds.contains_key(&digest) {
                any_held = true;
            } else {
                self.remove(&mut state, digest);
            }
        }
        any_held
    }

    fn remove(&self, state: &mut State, digest: Digest) {
        match fs::remove_file(self.path(digest)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%error, %digest, "failed to remove blob");
            }
            _ => state.used -= state.files.remove(&digest).map_or(0, charged_bytes),
        }
    }

    /// Charges `bytes` against the quota and checks that the disk has space for them.
    fn charge(&self, bytes: u64) -> Result<(), Error> {
        if bytes > self.spare_disk_bytes().map_err(Error::io("measure", &self.uploads_dir))? {
            return Err(Error::Full("the server's remaining disk space is reserved for the store".to_owned()));
        }

        let mut state = self.state.lock();
        if self.quota_bytes > 0 && state.used + bytes > self.quota_bytes {
            let quota = self.quota_bytes;
            return Err(Error::Full(format!("its quota is {quota} bytes; delete images, or raise --registry-quota")));
        }
        state.used += bytes;
        Ok(())
    }

    /// The free space on the file system, less the reserve.
    fn spare_disk_bytes(&self) -> io::Result<u64> {
        let space = Space::of(&self.blobs_dir)?;
        Ok(self.disk_budget.spare(Writer::Image, space))
    }
}

impl State {
    /// Indexes the files of an algorithm. Each gets a grace period, because its holds were lost with the previous process.
    fn load(&mut self, blobs_dir: &Path, algorithm: Algorithm) -> io::Result<()> {
        let until = Instant::now() + REPLICA_GRACE;
        for entry in fs::read_dir(blobs_dir.join(algorithm.name()))? {
            let entry = entry?;
            let Some(digest) = entry.file_name().to_str().and_then(|name| algorithm.parse_hex(name).ok()) else {
                continue;
            };
            let size = entry.metadata()?.len();
            self.files.insert(digest, size);
            self.used += charged_bytes(size);
            self.holds.insert(digest, Holders { count: 0, until });
        }
        Ok(())
    }
}

fn charged_bytes(size: u64) -> u64 {
    size.next_multiple_of(BLOCK_BYTES).max(BLOCK_BYTES)
}
