//! The [`Store`] trait, through which the higher layers access the store.

use std::{pin::Pin, sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::Stream;
use tokio_util::sync::CancellationToken;

use crate::{
    Alarm, KeyRange, Lease, RangeRequest, RangeResponse, StoreError, Txn, TxnResponse, WatchBatch, WatchRequest,
};

/// The batches of a watch, in the order of revisions, without gaps. It ends with an error when the watch fell behind
/// compaction, and without one when the store closes.
pub type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchBatch, StoreError>> + Send>>;

/// A store that many components share.
pub type SharedStore = Arc<dyn Store>;

/// An MVCC key-value store.
///
/// An acknowledged write is durable, unless the store was configured to persist its keys lazily. A read that begins after a write was acknowledged sees it.
#[async_trait]
pub trait Store: Send + Sync + 'static {
    /// Runs a transaction.
    async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError>;

    /// Reads a range.
    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError>;

    /// Reads a range from this member's replica, which may lag behind the cluster. It blocks for the disk, so it is
    /// meant for small ranges.
    fn range_local(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError>;

    /// Watches a range. History is replayed from the database, then live events follow. The first progress notification
    /// marks the point where the watch has caught up.
    fn watch(&self, request: WatchRequest) -> Result<WatchStream, StoreError>;

    /// Checks that this member is in service. It is not while its corrupt replica is being replaced, or while it has no
    /// quorum.
    ///
    /// # Errors
    /// Returns [`StoreError::Unavailable`] with the reason.
    fn check_serving(&self) -> Result<(), StoreError> {
        Ok(())
    }

    /// Returns a token that is cancelled when this member goes out of service. Watch clients must then reconnect to
    /// another member.
    fn serving(&self) -> CancellationToken {
        CancellationToken::new()
    }

    /// Discards all versions that are not visible at `revision` or later.
    async fn compact(&self, revision: u64) -> Result<(), StoreError>;

    /// Returns this member's local revision, which is 1 for an empty store. It may lag behind the cluster; see
    /// [`Store::current_revision`].
    fn revision(&self) -> u64;

    /// Returns a linearizable revision: it includes every write acknowledged by any member before the call, and this
    /// member has applied it when the call returns.
    async fn current_revision(&self) -> Result<u64, StoreError> {
        let empty_read = RangeRequest { count_only: true, ..RangeRequest::new(KeyRange::key("")) };
        Ok(self.range(empty_read).await?.revision)
    }

    /// Returns the compacted revision. Reads and watches at older revisions fail.
    fn compacted_revision(&self) -> u64;

    /// Grants a lease and returns its ID. When `ttl` expires, the attached keys are deleted in one revision.
    async fn lease_grant(&self, ttl: Duration) -> Result<i64, StoreError>;

    /// Grants a lease with a caller-chosen ID. Fails if the ID is in use.
    async fn lease_grant_with_id(&self, id: i64, ttl: Duration) -> Result<Lease, StoreError>;

    /// Renews a lease and returns its TTL, counted from this call.
    async fn lease_keep_alive(&self, id: i64) -> Result<Duration, StoreError>;

    /// Returns the remaining TTL of a lease.
    async fn lease_remaining(&self, id: i64) -> Result<Duration, StoreError>;

    /// Revokes a lease and deletes its keys.
    async fn lease_revoke(&self, id: i64) -> Result<(), StoreError>;

    /// Raises or disarms an alarm on an operator's request. The store also does both automatically.
    async fn set_alarm(&self, alarm: Alarm, raised: bool) -> Result<(), StoreError>;
}
