//! Orders the writes of one server's consecutive leaderships.
//!
//! A leader that loses its quorum or restarts can resume the same Raft term, so the term does not separate them. The entries of
//! the previous leadership may still commit, and its calls may still be running.

use std::sync::Arc;

use storage::{KeyRange, Op, SharedStore, StoreError, Txn};
use tokio::sync::{OnceCell, RwLock};

use crate::layout::PREFIX;

/// The number of the latest leadership. Each transaction holds the lock for reading.
#[derive(Clone, Default)]
pub(crate) struct Fence(Arc<RwLock<u64>>);

impl Fence {
    /// Starts a leadership, once the transactions of the previous one have returned.
    pub async fn admit(&self, store: SharedStore) -> FencedStore {
        let mut latest = self.0.write().await;
        *latest += 1;
        FencedStore { store, fence: self.clone(), epoch: *latest, settled: OnceCell::new() }
    }
}

/// Write access for one leadership.
pub(crate) struct FencedStore {
    store: SharedStore,
    fence: Fence,
    epoch: u64,
    settled: OnceCell<()>,
}

impl FencedStore {
    /// Commits one entry, and returns its revision.
    pub async fn commit(&self, operations: Vec<Op>) -> Result<u64, StoreError> {
        let latest = self.fence.0.read().await;
        if *latest != self.epoch {
            return Err(StoreError::Unavailable("this server's leadership was interrupted".to_owned()));
        }
        Ok(self.store.txn(Txn { success: operations, ..Txn::default() }).await?.revision)
    }

    /// Returns once the outcome of every earlier entry is in the local replica.
    pub async fn settle(&self) -> Result<(), StoreError> {
        // Entries commit in order. This one deletes a key that never exists, which also works in a full store.
        self.commit(vec![Op::DeleteRange { range: KeyRange::key(PREFIX) }]).await.map(drop)
    }

    /// Like [`Self::settle`], for the entries of earlier leaderships. Only the first call costs an entry.
    pub async fn settle_predecessors(&self) -> Result<(), StoreError> {
        self.settled.get_or_try_init(|| self.settle()).await.copied()
    }
}
