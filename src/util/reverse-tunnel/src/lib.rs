//! Connections from a server to a client that can only dial out, as from behind NAT or an HTTP proxy.
//!
//! The client sends `CONNECT` for [`AUTHORITY`] on its ordinary connection. The resulting stream carries a second HTTP/2 connection
//! with the roles reversed, in which each `CONNECT` of the server becomes a connection to the client's one local target:
//!
//! ```text
//!   Tunnels::open ─► another server ─► the client's server ═══ the client's connection ═══► serve ─► the target
//! ```
//!
//! Both ends always read the outer stream, and each inner stream has a window of its own. So one that stalls delays neither the others
//! nor the client's own requests.
//!
//! The caller authenticates the client and the other servers. The payload is opaque, so it can have TLS from end to end.

#![forbid(unsafe_code)]

mod client;
#[cfg(test)]
mod tests;
mod tunnels;

use tokio::io::{AsyncRead, AsyncWrite};

pub use self::{
    client::{serve, serve_with},
    tunnels::{PeerDialer, Tunnels},
};

/// The target of the `CONNECT` request that opens a tunnel.
pub const AUTHORITY: &str = "reverse-tunnel.coracle.internal:443";

/// The maximum number of connections in one tunnel.
const STREAMS_MAX: u32 = 1024;
/// The flow-control window of a connection. It also bounds the data that a transfer can queue on a slow link, ahead of the client's
/// own requests.
const STREAM_WINDOW_BYTES: u32 = 128 << 10;
/// Stalled streams cannot use this up.
const TUNNEL_WINDOW_BYTES: u32 = STREAMS_MAX * STREAM_WINDOW_BYTES;

/// A byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}
