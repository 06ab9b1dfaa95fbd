//! The transport abstraction through which a member connects to its peers.

use std::io;

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::Server;

/// A mutually authenticated connection to a peer.
pub trait PeerStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> PeerStream for T {}

/// Opens connections to peers: mutual TLS over TCP in production, in-memory streams in tests.
#[async_trait]
pub trait Connect: Send + Sync + 'static {
    /// Connects to member `id` and authenticates it. The future must be cancellation-safe.
    async fn connect(&self, id: u64, server: &Server) -> io::Result<Box<dyn PeerStream>>;

    /// Returns the reason to reject member `id` for its `release`, which servers up to 0.2.0 do not report.
    async fn release_problem(&self, _id: u64, _release: Option<&str>) -> Option<String> {
        None
    }
}

/// A [`Connect`] that always fails, for single-server setups.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoPeers;

#[async_trait]
impl Connect for NoPeers {
    async fn connect(&self, id: u64, _server: &Server) -> io::Result<Box<dyn PeerStream>> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            format!("failed to connect to server {id}: this server is configured without peers"),
        ))
    }
}
