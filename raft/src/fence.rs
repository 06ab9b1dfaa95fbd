//! A fenced store, which accepts writes only while this member is the leader in a given term.

use std::time::Duration;

use async_trait::async_trait;
use storage::{
    Alarm, Command, Lease, Outcome, RangeRequest, RangeResponse, Store, StoreError, Txn, TxnResponse, WatchRequest,
    WatchStream,
};
use tokio_util::sync::CancellationToken;

use crate::{
    RaftStore,
    forward::ProposeError,
    store::{unexpected, whole_seconds},
    types::LeaderId,
};

/// The store that [`RaftStore::fenced`] returns.
pub(crate) struct FencedStore {
    pub(crate) store: RaftStore,
    pub(crate) term: u64,
}

impl FencedStore {
    async fn propose(&self, command: Command) -> Result<Outcome, StoreError> {
        command.check()?;
        self.store.local.service.check()?;
        self.store.check_alarms(&command)?;

        let leader = LeaderId { term: self.term, node_id: self.store.id() };
        match self.store.propose_local(command, Some(leader)).await {
            Ok(Outcome::Rejected(rejection)) => Err(rejection.into()),
            Ok(outcome) => Ok(outcome),
            Err(ProposeError::Failed(error)) => Err(error),
            Err(ProposeError::NotLeader(_)) => {
                Err(StoreError::Unavailable(format!("this server is no longer the leader in term {}", self.term)))
            }
        }
    }
}

#[async_trait]
impl Store for FencedStore {
    async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        if txn.is_read_only() {
            return self.store.txn(txn).await;
        }
        match self.propose(Command::Txn(txn)).await? {
            Outcome::Txn(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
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

    fn check_serving(&self) -> Result<(), StoreError> {
        self.store.check_serving()
    }

    fn serving(&self) -> CancellationToken {
        self.store.serving()
    }

    async fn compact(&self, revision: u64) -> Result<(), StoreError> {
        self.propose(Command::Compact { revision }).await.map(drop)
    }

    fn revision(&self) -> u64 {
        self.store.revision()
    }

    async fn current_revision(&self) -> Result<u64, StoreError> {
        self.store.current_revision().await
    }

    fn compacted_revision(&self) -> u64 {
        self.store.compacted_revision()
    }

    async fn lease_grant(&self, ttl: Duration) -> Result<i64, StoreError> {
        self.lease_grant_with_id(0, ttl).await.map(|lease| lease.id)
    }

    async fn lease_grant_with_id(&self, id: i64, ttl: Duration) -> Result<Lease, StoreError> {
        match self.propose(Command::LeaseGrant { id, ttl_seconds: whole_seconds(ttl) }).await? {
            Outcome::Granted(lease) => Ok(lease),
            other => Err(unexpected(&other)),
        }
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<Duration, StoreError> {
        self.store.lease_keep_alive(id).await
    }

    async fn lease_remaining(&self, id: i64) -> Result<Duration, StoreError> {
        self.store.lease_remaining(id).await
    }

    async fn lease_revoke(&self, id: i64) -> Result<(), StoreError> {
        self.propose(Command::LeaseRevoke { id }).await.map(drop)
    }

    async fn set_alarm(&self, alarm: Alarm, raised: bool) -> Result<(), StoreError> {
        self.propose(Command::Alarm { alarm, raised }).await.map(drop)
    }
}
