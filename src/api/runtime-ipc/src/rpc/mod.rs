//! Carries the calls of [`protocol`](crate::protocol) over an owner-only Unix socket.
//!
//! Both sides write the frames of the [`transport`](crate::transport), each with a batch of requests or responses. Calls that are due
//! together share their syscalls and wake-ups. A response has its request's ID and can arrive out of order, so a slow call delays no
//! other. Closing a connection cancels its calls.
//!
//! [`call`] and [`call_blocking`] use one connection per call, which needs no state and no reconnection logic. [`PooledClient`] reuses
//! a worker's restricted connections. [`SharedClient`] sends many concurrent calls on one connection.

mod client;
mod envelope;
mod pooled_client;
mod restricted_server;
#[cfg(test)]
mod restricted_tests;
mod server;
mod shared_client;
#[cfg(test)]
mod tests;

use std::{
    fmt, io,
    path::{Path, PathBuf},
};

pub(crate) use self::client::call_on;
pub use self::{
    client::{call, call_blocking},
    pooled_client::PooledClient,
    server::Server,
    shared_client::SharedClient,
};
use crate::{
    protocol::{Call, Fault, RelayKeyValue, VERSION},
    transport::Limits,
};

/// The name of the agent's socket in the runtime's directory.
pub const AGENT_SOCKET: &str = "agent.sock";

/// Returns the path of the socket of the runtime that serves CRI at `cri_socket`.
pub fn runtime_socket(cri_socket: &Path) -> PathBuf {
    cri_socket.with_extension("ipc")
}

/// The process that serves a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    /// The agent, at [`AGENT_SOCKET`].
    Agent,
    /// The runtime, at [`runtime_socket`].
    Runtime,
}

impl Peer {
    /// The limits for the frames of both directions.
    fn limits(self) -> Limits {
        match self {
            // The largest call with its envelope.
            Self::Agent => Limits { bytes: RelayKeyValue::BYTES_MAX + 64, descriptors: 0 },
            // The probes of all Pods, or a handoff.
            Self::Runtime => Limits { bytes: 16 << 20, descriptors: 1 },
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Agent => "agent",
            Self::Runtime => "runtime",
        })
    }
}

/// A failed call.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The request was not sent.
    #[error("failed to connect to the {0}: {1}")]
    Connect(Peer, io::Error),
    /// The connection failed. The call may have had an effect.
    #[error("failed to read the {0}'s response: {1}")]
    Exchange(Peer, io::Error),
    /// The server has this other protocol version, and has ignored the request.
    #[error(
        "the {0} has protocol version {1}, but this process has version {VERSION}: run the same release of coracle for both"
    )]
    Version(Peer, u16),
    /// The server returned an error.
    #[error(transparent)]
    Fault(#[from] Fault),
}
