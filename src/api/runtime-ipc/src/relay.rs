//! The runtime's side of the agent's relays, which [`keyvalue`](crate::keyvalue) and [`sqlite`](crate::sqlite) share.

use std::{path::Path, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    protocol::{Call, Fault, FaultCode, Relayed},
    rpc::{CallError, Peer, PooledClient},
};

/// How long [`CutOff`] is cached, so that a guest that retries in a loop does not load the agent.
pub(crate) const CUT_OFF_TTL: Duration = Duration::from_millis(100);

/// The agent has not sent a request, because the servers have been unavailable for longer than a failover takes.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("this node cannot reach a server that has a quorum")]
pub struct CutOff;

impl From<CutOff> for Fault {
    fn from(error: CutOff) -> Self {
        Self::new(FaultCode::CutOff, error)
    }
}

/// How far one attempt of a request got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dispatch {
    /// It may have reached a server.
    Sent,
    /// It has not reached a server, but a retry may.
    Unsent,
    /// It has not reached a server, and must not be retried. See [`CutOff`].
    CutOff,
}

/// A client of the agent's relays.
#[derive(Debug)]
pub struct RelayClient {
    agent: PooledClient,
    /// When the agent last returned [`CutOff`].
    cut_off_at: Mutex<Option<Instant>>,
}

impl RelayClient {
    /// Creates a client for the agent's socket at `socket`. It does not connect yet.
    pub fn new(socket: &Path) -> Self {
        Self { agent: PooledClient::new(Peer::Agent, socket), cut_off_at: Mutex::default() }
    }

    /// Sends `request` once. Returns the server's encoded response, or the cause of the failure.
    pub(crate) async fn call<C: Call<Response = Relayed>>(&self, request: &C) -> Result<Bytes, (String, Dispatch)> {
        let cut_off_at = *self.cut_off_at.lock();
        if cut_off_at.is_some_and(|at| at.elapsed() < CUT_OFF_TTL) {
            return Err((CutOff.to_string(), Dispatch::CutOff));
        }

        let error = match self.agent.call(request).await {
            Ok(relayed) => return Ok(relayed.response),
            Err(error) => error,
        };
        let dispatch = match &error {
            CallError::Exchange(..) => Dispatch::Sent,
            CallError::Fault(fault) if fault.code() == FaultCode::CutOff => {
                *self.cut_off_at.lock() = Some(Instant::now());
                Dispatch::CutOff
            }
            _ => Dispatch::Unsent,
        };
        Err((error.to_string(), dispatch))
    }
}
