//! A worker's side of the agent's relays, which [`keyvalue`](crate::keyvalue) and [`sqlite`](crate::sqlite) share.

#[cfg(target_os = "linux")]
mod client;
pub(crate) mod outline;

#[cfg(target_os = "linux")]
use std::time::Duration;

#[cfg(target_os = "linux")]
pub use self::client::RelayClient;
use crate::protocol::{Fault, FaultCode};

/// How long [`CutOff`] is cached, so that a guest that retries in a loop does not load the agent.
#[cfg(target_os = "linux")]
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
