//! A store whose transactions randomly end with an unknown outcome.

use std::time::Duration;

use async_trait::async_trait;
use rand::{Rng, SeedableRng, rngs::StdRng};
use storage::{Alarm, Lease, RangeResponse, TxnResponse, WatchStream};

use super::*;

pub(super) struct FaultyStore {
    store: RaftStore,
    random: Mutex<StdRng>,
    /// A transaction that commits only just before the next one, like a proposal that has timed out.
    delayed: Mutex<Option<Txn>>,
}

impl FaultyStore {
    pub fn new(store: RaftStore, seed: u64) -> Self {
        Self { store, random: Mutex::new(StdRng::seed_from_u64(seed)), delayed: Mutex::default() }
    }
}

#[async_trait]
impl Store for FaultyStore {
    async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        let delayed = self.delayed.lock().take();
        if let Some(delayed) = delayed {
            self.store.txn(delayed).await?;
        }

        let fault = self.random.lock().random_range(0..12);
        match fault {
            0 => {}
            1 => drop(self.store.txn(txn).await?),
            2 => *self.delayed.lock() = Some(txn),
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
