//! The client side of an HTTP/2 connection to a peer's kubelet.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use http::Request;
use http_body_util::Empty;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use node_peers::{NodeInfo, Peers};
use parking_lot::Mutex;
use runtime_ipc::mesh::Protocol;
use tokio::time::timeout;

use super::monitored::Monitored;
use crate::{
    dial::{DialError, Dialer, Stream},
    server::{CLIENT_IP_HEADER, UDP_PATH_PREFIX, UDP_PROTOCOL},
};

/// The timeout for connecting to the kubelet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for reaching the Pod, including [`CONNECT_TIMEOUT`].
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// While streams are open, a peer is pinged after this much silence, and must respond within [`PING_TIMEOUT`].
const PING_INTERVAL: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// The flow-control windows, which match the kubelet's.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;

type Sender = http2::SendRequest<Empty<Bytes>>;
/// A connection attempt whose result is shared by all streams that wait for it.
type Attempt = Shared<BoxFuture<'static, Result<Sender, Arc<DialError>>>>;

/// A connection that is established on first use, and again after it fails.
pub struct PeerConnection {
    node: Arc<NodeInfo>,
    dialer: Dialer,
    peers: Peers,
    attempt: Mutex<Option<Attempt>>,
}

impl PeerConnection {
    pub fn new(node: Arc<NodeInfo>, dialer: Dialer, peers: Peers) -> Self {
        Self { node, dialer, peers, attempt: Mutex::default() }
    }

    pub fn node(&self) -> &NodeInfo {
        &self.node
    }

    /// Opens a stream to `pod` on behalf of `client`.
    pub async fn open_stream(&self, protocol: Protocol, pod: SocketAddr, client: IpAddr) -> io::Result<Stream> {
        let open = async {
            let mut stream = request(self.sender().await?, protocol, pod, client).await;
            // The peer may have restarted since the connection was last used.
            if matches!(stream, Err(DialError::Http(_))) {
                self.attempt.lock().take();
                stream = request(self.sender().await?, protocol, pod, client).await;
            }
            stream.map_err(io::Error::other)
        };
        timeout(OPEN_TIMEOUT, open).await?
    }

    async fn sender(&self) -> io::Result<Sender> {
        self.current_attempt().await.map_err(io::Error::other)
    }

    fn current_attempt(&self) -> Attempt {
        let mut current = self.attempt.lock();
        let is_usable = |attempt: &&Attempt| {
            attempt.peek().is_none_or(|result| result.as_ref().is_ok_and(|sender| !sender.is_closed()))
        };
        if let Some(attempt) = current.as_ref().filter(is_usable) {
            return attempt.clone();
        }

        let dialer = self.dialer.clone();
        let node = self.node.clone();
        let peers = self.peers.clone();
        let attempt = async move { timeout(CONNECT_TIMEOUT, connect(&dialer, &node, peers)).await? };
        let attempt = attempt.map(|result| result.map_err(Arc::new)).boxed().shared();
        // The attempt must finish even if all its callers are cancelled, or the next caller would get its stale timeout.
        tokio::spawn(attempt.clone());
        current.insert(attempt).clone()
    }
}

async fn connect(dialer: &Dialer, node: &NodeInfo, peers: Peers) -> Result<Sender, DialError> {
    peers.suspect_node(&node.name);
    let stream = Monitored::new(dialer.connect_http2(node).await?, peers, node.name.clone());

    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);

    let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
    let node = node.name.clone();
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::info!(node, %error, "lost the tunnel connection");
        }
    });
    Ok(sender)
}

async fn request(mut sender: Sender, protocol: Protocol, pod: SocketAddr, client: IpAddr) -> Result<Stream, DialError> {
    let request = match protocol {
        Protocol::Tcp => Request::connect(pod.to_string()),
        Protocol::Udp => Request::connect(format!("https://kubelet{UDP_PATH_PREFIX}{}/{}/", pod.ip(), pod.port()))
            .extension(hyper::ext::Protocol::from_static(UDP_PROTOCOL)),
    };

    let response =
        sender.send_request(request.header(CLIENT_IP_HEADER, client.to_string()).body(Empty::new())?).await?;
    if !response.status().is_success() {
        return Err(DialError::from_response(response).await);
    }
    Ok(TokioIo::new(hyper::upgrade::on(response).await?))
}
