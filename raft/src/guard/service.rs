//! The in-service state. A member with a corrupt replica stays out of service, across restarts, until it has installed
//! a peer's snapshot.

use std::sync::Arc;

use rocksdb::WriteBatch;
use storage::StoreError;
use tokio::sync::watch;

use crate::{
    RaftStore,
    records::{self, CORRUPT_REASON},
};

/// A shared handle to the in-service state: `None` in service, otherwise the reason.
#[derive(Debug, Clone)]
pub(crate) struct ServiceState(watch::Sender<Option<Arc<str>>>);

impl Default for ServiceState {
    fn default() -> Self {
        Self(watch::Sender::new(None))
    }
}

impl ServiceState {
    /// Takes this member out of service.
    pub(crate) fn leave(&self, reason: &str) {
        self.0.send_replace(Some(reason.into()));
    }

    /// Puts this member back in service, and returns whether it was out of service.
    pub(crate) fn enter(&self) -> bool {
        self.0.send_replace(None).is_some()
    }

    /// Returns the reason if this member is out of service.
    pub(crate) fn out_of_service(&self) -> Option<Arc<str>> {
        self.0.borrow().clone()
    }

    /// Fails while this member is out of service.
    pub(crate) fn check(&self) -> Result<(), StoreError> {
        self.out_of_service().map_or(Ok(()), |reason| Err(StoreError::Unavailable(reason.to_string())))
    }

    /// Subscribes to changes of the state.
    pub(crate) fn changes(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.0.subscribe()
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
        self.local.service.leave(&reason);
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

    /// Subscribes to the reason why this member is out of service, or `None` while it is in service. A corrupt replica
    /// is repaired automatically.
    pub fn out_of_service(&self) -> watch::Receiver<Option<Arc<str>>> {
        self.local.service.changes()
    }
}
