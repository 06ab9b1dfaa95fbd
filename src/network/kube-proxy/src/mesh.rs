//! The userspace datapath's interface to the tunnel between nodes.

use std::{
    io,
    net::{IpAddr, SocketAddr},
};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};

/// The transport to Pods whose loopback IPs belong to another host.
pub trait Mesh: Send + Sync {
    /// Whether `pod` is reachable only through the mesh.
    fn has(&self, pod: IpAddr) -> bool;

    /// Opens a connection to `pod` on behalf of `client`.
    fn connect(&self, client: IpAddr, pod: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn MeshStream>>>;

    /// Starts a UDP flow from `client` to `pod`, whose replies go to `receive`. `None` if the node has too many flows.
    fn open_udp(&self, client: IpAddr, pod: SocketAddr, receive: DatagramSink) -> Option<UdpFlow>;
}

/// Takes a datagram without blocking, and drops it if there is no buffer space.
pub type DatagramSink = Box<dyn Fn(&[u8]) + Send + Sync>;

/// The datagrams between one client socket and one endpoint.
pub struct UdpFlow {
    /// Sends to the endpoint.
    pub send: DatagramSink,
    /// Drives the flow, and resolves when it has expired or failed.
    pub run: BoxFuture<'static, ()>,
}

/// A TCP connection through the mesh.
pub trait MeshStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> MeshStream for S {}
