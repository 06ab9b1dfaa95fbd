//! The interface to the cluster's other servers.

use std::io;

use async_trait::async_trait;
use futures::stream::BoxStream;
use tokio::io::{AsyncRead, AsyncWrite};

/// A mutually authenticated connection between two servers.
pub trait PeerStream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> PeerStream for T {}

/// A server of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// Its member ID.
    pub id: u64,
    /// Whether its copy of a file counts towards the majority that a push waits for.
    pub voter: bool,
    /// Whether it has stopped responding. A fetch tries such servers last.
    pub silent: bool,
}

/// The cluster's membership, and connections to its servers.
#[async_trait]
pub trait Peers: Send + Sync + 'static {
    /// Returns the current servers, including this one.
    fn members(&self) -> Vec<Member>;

    /// Yields whenever [`Self::members`] may have changed.
    fn changes(&self) -> BoxStream<'static, ()>;

    /// Opens a connection that the server `id` passes to [`Registry::serve_peer`](crate::Registry::serve_peer).
    async fn connect(&self, id: u64) -> io::Result<Box<dyn PeerStream>>;
}
