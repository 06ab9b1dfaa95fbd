//! A server's ends of the tunnels.
//!
//! A server that lacks a client's tunnel sends its name to all others, so nothing records where a client is connected. The request is
//! the name's length in two bytes, big-endian, and the name. A server with the tunnel responds with [`CONNECTED`] and then relays the
//! connection. Any other closes it.

use std::{
    collections::HashMap,
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, select_ok},
};
use http::Request;
use http_body_util::Empty;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use net_utils::with_fallback;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use crate::{AUTHORITY, STREAM_WINDOW_BYTES, Stream, TUNNEL_WINDOW_BYTES};

const CONNECTED: u8 = 1;
/// A tunnel outlives a client that has lost its power or its NAT mapping.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);
/// A silent tunnel is pinged only while it has connections, so an idle one costs no traffic.
const PING_INTERVAL: Duration = Duration::from_secs(10);
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a connection to each other server, which passes it to [`Tunnels::serve_peer`].
pub type PeerDialer = Box<dyn Fn() -> Vec<BoxFuture<'static, io::Result<Box<dyn Stream>>>> + Send + Sync>;

type Tunnel = http2::SendRequest<Empty<Bytes>>;

/// The tunnels of the clients that are connected to this server.
#[derive(Default)]
pub struct Tunnels {
    by_name: Mutex<HashMap<String, Arc<Tunnel>>>,
    peers: Option<PeerDialer>,
}

/// Removes a tunnel when it is dropped, unless another has replaced it.
struct Registration<'a> {
    tunnels: &'a Tunnels,
    name: &'a str,
    tunnel: Weak<Tunnel>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut by_name = self.tunnels.by_name.lock();
        if by_name.get(self.name).is_some_and(|current| Arc::as_ptr(current) == self.tunnel.as_ptr()) {
            by_name.remove(self.name);
        }
    }
}

impl Tunnels {
    /// Creates the tunnels of one of several servers.
    pub fn with_peers(peers: PeerDialer) -> Self {
        Self { peers: Some(peers), ..Self::default() }
    }

    /// Makes `transport` the tunnel to `name`, until it breaks, another replaces it or the future is dropped. In the latter two cases,
    /// it closes after its last connection.
    ///
    /// # Errors
    /// Fails if `transport` breaks.
    pub async fn register(&self, name: &str, transport: Box<dyn Stream>) -> hyper::Result<()> {
        let (tunnel, connection) = http2::Builder::new(TokioExecutor::new())
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(TUNNEL_WINDOW_BYTES)
            .max_send_buf_size(STREAM_WINDOW_BYTES as usize)
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .handshake(TokioIo::new(transport))
            .await?;

        let tunnel = Arc::new(tunnel);
        let _registration = Registration { tunnels: self, name, tunnel: Arc::downgrade(&tunnel) };
        self.by_name.lock().insert(name.to_owned(), tunnel);
        connection.await
    }

    /// Connects to the target of the client `name`, through whichever server has its tunnel.
    ///
    /// # Errors
    /// Fails if no server has a tunnel to `name` that works.
    pub async fn open(&self, name: &str) -> io::Result<Box<dyn Stream>> {
        with_fallback(self.open_local(name), self.open_through_peers(name)).await.map_err(|(local, _)| local)
    }

    /// Serves a connection from another server, which the caller has authenticated.
    ///
    /// # Errors
    /// Fails if this server has no tunnel to the requested client, or either connection breaks.
    pub async fn serve_peer(&self, mut peer: Box<dyn Stream>) -> io::Result<()> {
        let read_name = async {
            let mut name = vec![0; peer.read_u16().await?.into()];
            peer.read_exact(&mut name).await?;
            String::from_utf8(name).map_err(io::Error::other)
        };
        let name = timeout(OPEN_TIMEOUT, read_name).await??;
        let client = self.open_local(&name).await?;

        peer.write_u8(CONNECTED).await?;
        peer.flush().await?;
        net_utils::relay(peer, client).await
    }

    async fn open_local(&self, name: &str) -> io::Result<Box<dyn Stream>> {
        let tunnel = self.by_name.lock().get(name).map(|tunnel| Tunnel::clone(tunnel));
        let mut tunnel = tunnel.ok_or(io::ErrorKind::NotConnected)?;

        let request = Request::connect(AUTHORITY).body(Empty::new()).map_err(io::Error::other)?;
        let response = timeout(OPEN_TIMEOUT, tunnel.send_request(request)).await?.map_err(io::Error::other)?;
        if !response.status().is_success() {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let stream = hyper::upgrade::on(response).await.map_err(io::Error::other)?;
        Ok(Box::new(TokioIo::new(stream)))
    }

    async fn open_through_peers(&self, name: &str) -> io::Result<Box<dyn Stream>> {
        let peers = self.peers.as_ref().map(|dial| dial()).unwrap_or_default();
        if peers.is_empty() {
            return Err(io::ErrorKind::NotConnected.into());
        }

        let attempts = peers.into_iter().map(|peer| async move { request(peer.await?, name).await }.boxed());
        Ok(timeout(OPEN_TIMEOUT, select_ok(attempts)).await??.0)
    }
}

/// Requests a connection to the client `name` from another server.
async fn request(mut peer: Box<dyn Stream>, name: &str) -> io::Result<Box<dyn Stream>> {
    let length = u16::try_from(name.len()).map_err(io::Error::other)?;
    peer.write_all(&[&length.to_be_bytes(), name.as_bytes()].concat()).await?;
    peer.flush().await?;

    match peer.read_u8().await? {
        CONNECTED => Ok(peer),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}
