//! Lease keep-alive and TTL requests. Only the leader tracks lease expiry, so they go to it and bypass the Raft log.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use storage::{Command, Lease, Outcome, StoreError};
use tokio::sync::oneshot;

use crate::{
    RaftStore,
    forward::{Request, Retry},
    network::{Channel, Response, json, kind},
    store::{unexpected, whole_seconds},
};

/// Timeout of a request to the leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// An operation on a lease's timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LeaseOp {
    /// Resets the lease to its full TTL.
    KeepAlive,
    /// Returns the remaining TTL.
    Remaining,
}

/// A lease request, as sent to the leader.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LeaseRequest {
    pub(crate) id: i64,
    #[serde(rename = "wish")]
    pub(crate) op: LeaseOp,
}

/// A request for the task that owns the lease timers. The reply is the remaining TTL, `None` if the lease does not
/// exist, or an error. The sender is dropped without a reply if this member is not the leader.
#[derive(Debug)]
pub(crate) struct LeaseCall {
    pub(crate) request: LeaseRequest,
    pub(crate) reply: oneshot::Sender<Result<Option<Duration>, Response>>,
}

impl RaftStore {
    /// Grants a lease with the given ID, or with the next free one if `id` is 0.
    pub(crate) async fn grant(&self, id: i64, ttl: Duration) -> Result<Lease, StoreError> {
        match self.propose(Command::LeaseGrant { id, ttl_seconds: whole_seconds(ttl) }).await? {
            Outcome::Granted(lease) => Ok(lease),
            other => Err(unexpected(&other)),
        }
    }

    /// Runs a lease operation on the leader, and returns the remaining TTL.
    pub(crate) async fn lease_op(&self, id: i64, op: LeaseOp) -> Result<Duration, StoreError> {
        let lease_request = LeaseRequest { id, op };
        let request = Request {
            channel: Channel::Control,
            kind: kind::LEASE,
            body: || json(&lease_request),
            decode: |body: Bytes| {
                serde_json::from_slice(&body)
                    .map_err(|error| StoreError::Unavailable(format!("failed to decode lease response: {error}")))
            },
            timeout: REQUEST_TIMEOUT,
            // Repeating a keep-alive only extends the lease, which is harmless.
            retry: Retry::Always,
        };
        let ttl: Option<Duration> = self.at_leader(|| self.lease_op_local(lease_request), request).await?;
        ttl.ok_or(StoreError::LeaseNotFound(id))
    }

    async fn lease_op_local(&self, request: LeaseRequest) -> Result<Option<Duration>, Response> {
        // Confirm leadership first: a partitioned leader may have a successor that has revoked the lease.
        self.leader_read_barrier().await?;
        let (reply, ttl) = oneshot::channel();
        self.lease_calls
            .send(LeaseCall { request, reply })
            .map_err(|_| Response::Unavailable("the store is shutting down".to_owned()))?;
        ttl.await.map_err(|_| Response::NotLeader(None))?
    }

    /// Handles a peer's lease request.
    pub(crate) async fn lease_op_for_peer(&self, request: LeaseRequest) -> Response {
        match self.lease_op_local(request).await {
            Ok(ttl) => Response::json(&ttl),
            Err(response) => response,
        }
    }
}
