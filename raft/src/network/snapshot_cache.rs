//! Caches the snapshot of a running or interrupted transfer, so that a retry sends the same one and can resume. Also
//! tracks running transfers, during which the log after the snapshot must be retained.

use std::{
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use storage::keyspace::PinnedSnapshot;
use tokio_util::task::{TaskTracker, task_tracker::TaskTrackerToken};

use crate::{
    SnapshotData,
    types::{Snapshot, SnapshotMeta},
};

/// How long a snapshot stays pinned for a retry. RocksDB cannot free its data meanwhile.
pub(super) const RETRY_RETENTION: Duration = Duration::from_secs(60);

/// A shared, weak reference to the most recent snapshot.
#[derive(Debug, Clone, Default)]
pub(crate) struct SnapshotCache {
    cached: Arc<Mutex<Option<CachedSnapshot>>>,
    /// Maximum number of entries applied after the snapshot for it to be reused. The log must still contain them.
    max_lag: Arc<AtomicU64>,
    transfers: TaskTracker,
}

/// A snapshot that may still be alive.
#[derive(Debug)]
struct CachedSnapshot {
    meta: SnapshotMeta,
    pinned: Weak<PinnedSnapshot>,
}

impl SnapshotCache {
    /// Sets the maximum number of entries by which a reused snapshot may lag.
    pub(crate) fn set_max_lag(&self, max_lag: u64) {
        self.max_lag.store(max_lag, Ordering::Relaxed);
    }

    /// Returns the cached snapshot, if it is still alive and close enough to the `applied` index.
    pub(crate) fn get(&self, applied: u64) -> Option<Snapshot> {
        let max_lag = self.max_lag.load(Ordering::Relaxed);
        let cached = self.cached.lock();
        let fits = |meta: &SnapshotMeta| meta.last_log_id.is_some_and(|last| last.index + max_lag >= applied);
        let CachedSnapshot { meta, pinned } = cached.as_ref().filter(|cached| fits(&cached.meta))?;
        Some(Snapshot { meta: meta.clone(), snapshot: SnapshotData::Pinned(pinned.upgrade()?) })
    }

    /// Caches a snapshot for as long as another reference keeps it alive.
    pub(crate) fn insert(&self, snapshot: &Snapshot) {
        if let SnapshotData::Pinned(pinned) = &snapshot.snapshot {
            *self.cached.lock() = Some(CachedSnapshot { meta: snapshot.meta.clone(), pinned: Arc::downgrade(pinned) });
        }
    }

    /// Registers a running transfer until the token is dropped.
    pub(super) fn begin_transfer(&self) -> TaskTrackerToken {
        self.transfers.token()
    }

    /// Whether a transfer is running.
    pub(crate) fn has_transfer(&self) -> bool {
        !self.transfers.is_empty()
    }

    /// Clears the cache, so that the next transfer takes a new snapshot.
    pub(crate) fn clear(&self) {
        *self.cached.lock() = None;
    }
}
