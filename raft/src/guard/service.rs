//! The in-service state. A member with a corrupt replica stays out of service, across restarts, until it has installed
//! a peer's snapshot. A member with a full disk stays out while the quorum does not need it, and one with a hung
//! disk until that responds.

use std::sync::Arc;

use parking_lot::Mutex;
use rocksdb::WriteBatch;
use storage::StoreError;
use tokio::sync::watch;

use crate::{
    RaftStore,
    records::{self, CORRUPT_REASON},
};

const DISK_FULL: &str = "this server's disk is full, so it is out of service until space is freed";
const DISK_HUNG: &str = "this server's disk is not responding, so it is out of service until it does";

/// The part in Raft of a member whose disk is hung.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HungDisk {
    /// It is the leader and has no successor, so it keeps sending heartbeats.
    Leading,
    /// It sends nothing.
    Silent,
}

/// A shared handle to the in-service state.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServiceState {
    faults: Arc<Mutex<Faults>>,
    /// `None` in service, otherwise the reason.
    reason: watch::Sender<Option<Arc<str>>>,
}

#[derive(Debug, Default)]
struct Faults {
    /// Whether the store has started, which includes its recovery from a crash.
    is_started: bool,
    corruption: Option<Arc<str>>,
    is_disk_full: bool,
    hung_disk: Option<HungDisk>,
}

impl ServiceState {
    pub(crate) fn set_started(&self) {
        self.faults.lock().is_started = true;
    }

    /// Takes this member out of service because its replica is corrupt, or with `None` ends that.
    pub(crate) fn set_corruption(&self, reason: Option<&str>) {
        let mut faults = self.faults.lock();
        faults.corruption = reason.map(Arc::from);
        self.publish(&faults);
    }

    /// Takes this member out of service because its disk is full, or ends that.
    pub(crate) fn set_disk_full(&self, is_full: bool) {
        let mut faults = self.faults.lock();
        if std::mem::replace(&mut faults.is_disk_full, is_full) != is_full {
            self.publish(&faults);
        }
    }

    /// Takes this member out of service because its disk is hung, or with `None` ends that. Returns the previous state.
    pub(super) fn set_hung_disk(&self, state: Option<HungDisk>) -> Option<HungDisk> {
        let mut faults = self.faults.lock();
        let previous = std::mem::replace(&mut faults.hung_disk, state);
        if previous != state {
            self.publish(&faults);
        }
        previous
    }

    fn publish(&self, faults: &Faults) {
        let disk = faults.hung_disk.map(|_| DISK_HUNG).or(faults.is_disk_full.then_some(DISK_FULL));
        self.reason.send_replace(faults.corruption.clone().or_else(|| disk.map(Arc::from)));
    }

    pub(crate) fn hung_disk(&self) -> Option<HungDisk> {
        self.faults.lock().hung_disk
    }

    /// Waits until the disk is hung.
    pub(crate) async fn wait_for_hung_disk(&self) {
        let mut changes = self.changes();
        while self.hung_disk().is_none() && changes.changed().await.is_ok() {}
    }

    /// Whether this member may send entries and heartbeats.
    pub(crate) fn may_replicate(&self) -> bool {
        let faults = self.faults.lock();
        faults.is_started
            && faults.corruption.is_none()
            && !faults.is_disk_full
            && faults.hung_disk != Some(HungDisk::Silent)
    }

    pub(crate) fn corruption(&self) -> Option<Arc<str>> {
        self.faults.lock().corruption.clone()
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.faults.lock().is_disk_full
    }

    /// Returns the reason if this member is out of service.
    pub(crate) fn out_of_service(&self) -> Option<Arc<str>> {
        self.reason.borrow().clone()
    }

    /// Fails while this member is out of service.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        self.out_of_service().map_or(Ok(()), |reason| Err(StoreError::Unavailable(reason.to_string())))
    }

    /// Subscribes to changes of the state.
    pub(crate) fn changes(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.reason.subscribe()
    }
}

/// Disables Raft elections on this member while it is out of service.
pub(super) async fn run(store: RaftStore) {
    let mut changes = store.local.service.changes();
    loop {
        let out_of_service = changes.borrow_and_update().is_some();
        store.raft.runtime_config().elect(!out_of_service);
        if changes.changed().await.is_err() {
            return;
        }
    }
}

impl RaftStore {
    /// Durably takes this member out of service because its replica is corrupt, and gives up leadership.
    pub(crate) async fn leave_service(&self, reason: &str) {
        let reason = format!(
            "this server's replica of the store is corrupt and is being replaced from another server: {reason}"
        );
        tracing::error!("out of service: {reason}");
        self.local.service.set_corruption(Some(&reason));
        let database = self.keyspace.database().clone();
        let persist = move || {
            let mut batch = WriteBatch::default();
            records::put(&database, &mut batch, CORRUPT_REASON, &reason);
            database.write_synced(batch)
        };

        match self.blocking(persist).await {
            Ok(()) => {}
            Err(error) => {
                // The member stays out of service until it restarts. The next comparison then detects the corruption
                // again.
                tracing::error!(%error, "failed to persist the out-of-service state");
            }
        }

        self.resign().await;
    }

    /// Subscribes to the reason why this member is out of service, or `None` while it is in service. It returns
    /// automatically once its replica is repaired and its disk responds and has space.
    pub fn out_of_service(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.local.service.changes()
    }
}
