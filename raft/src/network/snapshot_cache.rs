//! Snapshots that are being sent, or did not arrive as a whole: the next try is with the same, so that what is there already
//! need not be sent again. And while one is under way, the log behind it is needed.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use storage::keyspace::PinnedImage;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use crate::{
    Image,
    types::{Snapshot, SnapshotMeta},
};

/// How long a snapshot is kept for another try: for as long, nothing that it shows is taken off the disk.
pub(super) const KEPT: Duration = Duration::from_secs(60);

/// The snapshot that was taken last, as long as somebody holds it; clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Unsent {
    taken: Arc<Mutex<Option<Taken>>>,
    /// How many entries may follow the snapshot: the log has to hold them.
    followed_by: Arc<AtomicU64>,
    transfers: TaskTracker,
}

/// A snapshot that may still be held.
#[derive(Debug)]
struct Taken {
    meta: SnapshotMeta,
    image: Weak<PinnedImage>,
}

impl Unsent {
    /// From now on so many entries may follow a snapshot that is sent once more.
    pub(crate) fn keep(&self, followed_by: u64) {
        self.followed_by.store(followed_by, Ordering::Relaxed);
    }

    /// The snapshot that somebody still holds, if it will do for who has applied the log up to `applied`.
    pub(crate) fn held(&self, applied: u64) -> Option<Snapshot> {
        let follow = self.followed_by.load(Ordering::Relaxed);
        let taken = self.taken.lock();
        let fits = |meta: &SnapshotMeta| meta.last_log_id.is_some_and(|last| last.index + follow >= applied);
        let Taken { meta, image } = taken.as_ref().filter(|taken| fits(&taken.meta))?;
        Some(Snapshot { meta: meta.clone(), snapshot: Image::Pinned(image.upgrade()?) })
    }

    /// Remembers a snapshot for as long as somebody holds it.
    pub(crate) fn remember(&self, snapshot: &Snapshot) {
        if let Image::Pinned(image) = &snapshot.snapshot {
            *self.taken.lock() = Some(Taken { meta: snapshot.meta.clone(), image: Arc::downgrade(image) });
        }
    }

    /// Counts a snapshot as under way for as long as the token is kept.
    pub(super) fn transfer(&self) -> TaskTrackerToken {
        self.transfers.token()
    }

    /// Whether some server is taking a snapshot from this one now.
    pub(crate) fn is_under_way(&self) -> bool {
        !self.transfers.is_empty()
    }

    /// The next one is to be a new one.
    pub(crate) fn forget(&self) {
        *self.taken.lock() = None;
    }
}
