//! Stores for the tests of services: a real one, and a wrapper whose transactions randomly end with an unknown outcome.

#![forbid(unsafe_code)]

use std::{path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use parking_lot::Mutex;
use raft::RaftStore;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use storage::{
    Alarm, Lease, RangeRequest, RangeResponse, Store, StoreError, Txn, TxnResponse, WatchRequest, WatchStream,
};

const DROPPED: i32 = 0;
const COMMITTED: i32 = 1;
const DELAYED: i32 = 2;

/// Bootstraps a cluster of one member in `dir`. A quota of 0 is unlimited.
pub async fn open_single_member(dir: &Path, quota_bytes: u64) -> RaftStore {
    let options = raft::Options {
        id: 1,
        cluster: "test".into(),
        server: raft::Server::default(),
        connect: Arc::new(raft::NoPeers),
        bootstrap: true,
        promotes_learners: true,
        guard: raft::GuardOptions { quota_bytes, ..raft::GuardOptions::default() },
    };
    RaftStore::open(&dir.join("db"), options).await.expect("the directory is empty and writable")
}

/// Fails a quarter of the transactions. Each of those is dropped, committed, or committed later.
pub struct FaultyStore {
    store: RaftStore,
    random: Mutex<StdRng>,
    /// A transaction that commits only just before the next one, like a proposal that has timed out.
    delayed: Mutex<Option<Txn>>,
    next_fault: Mutex<Option<i32>>,
}

impl FaultyStore {
    /// Wraps `store`. `seed` selects the faults.
    pub fn new(store: RaftStore, seed: u64) -> Self {
        let random = Mutex::new(StdRng::seed_from_u64(seed));
        Self { store, random, delayed: Mutex::default(), next_fault: Mutex::default() }
    }

    /// Makes the next transaction fail, and commit only just before the one after it.
    pub fn delay_next(&self) {
        *self.next_fault.lock() = Some(DELAYED);
    }
}

#[async_trait]
impl Store for FaultyStore {
    async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        let delayed = self.delayed.lock().take();
        if let Some(delayed) = delayed {
            self.store.txn(delayed).await?;
        }

        let fault = self.next_fault.lock().take().unwrap_or_else(|| self.random.lock().random_range(0..12));
        match fault {
            DROPPED => {}
            COMMITTED => {
                self.store.txn(txn).await?;
            }
            DELAYED => *self.delayed.lock() = Some(txn),
            _ => return self.store.txn(txn).await,
        }
        Err(StoreError::UnknownOutcome("injected".to_owned()))
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError> {
        self.store.range(request).await
    }

    fn range_local(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        self.store.range_local(request)
    }

    fn watch(&self, request: WatchRequest) -> Result<WatchStream, StoreError> {
        self.store.watch(request)
    }

    async fn compact(&self, revision: u64) -> Result<(), StoreError> {
        self.store.compact(revision).await
    }

    fn revision(&self) -> u64 {
        self.store.revision()
    }

    fn compacted_revision(&self) -> u64 {
        self.store.compacted_revision()
    }

    async fn lease_grant(&self, ttl: Duration) -> Result<i64, StoreError> {
        self.store.lease_grant(ttl).await
    }

    async fn lease_grant_with_id(&self, id: i64, ttl: Duration) -> Result<Lease, StoreError> {
        self.store.lease_grant_with_id(id, ttl).await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<Duration, StoreError> {
        self.store.lease_keep_alive(id).await
    }

    async fn lease_remaining(&self, id: i64) -> Result<Duration, StoreError> {
        self.store.lease_remaining(id).await
    }

    async fn lease_revoke(&self, id: i64) -> Result<(), StoreError> {
        self.store.lease_revoke(id).await
    }

    async fn set_alarm(&self, alarm: Alarm, raised: bool) -> Result<(), StoreError> {
        self.store.set_alarm(alarm, raised).await
    }
}
