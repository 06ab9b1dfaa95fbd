//! The one connection that is kept to another node's kubelet, and the pods that are reached over it.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use cni::Range;
use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use http::Request;
use http_body_util::Empty;
use hyper::{client::conn::http2, upgrade::Upgraded};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use parking_lot::Mutex;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

/// How long a kubelet may take until it serves, and until it has reached a pod.
const CONNECT_MAX: Duration = Duration::from_secs(3);
const DIAL_MAX: Duration = Duration::from_secs(5);
/// A node that is silent for so long, while somebody speaks to its pods, is asked whether it lives, and has so long to answer.
const PING_AFTER: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// What a pod may have said that its client has not read yet, and all pods of a node together. A kubelet has the same: see
/// `kubelet/src/server`.
const STREAM_BYTES: u32 = 256 << 10;
const LINE_BYTES: u32 = 1 << 30;

type Requests = http2::SendRequest<Empty<Bytes>>;
/// A connection that is made or being made; all who wait for it learn the same.
type Connecting = Shared<BoxFuture<'static, Result<Requests, Arc<io::Error>>>>;

/// The way to the pods of one node.
pub struct Line {
    /// Their addresses.
    pub range: Range,
    /// Who dials them.
    pub kubelet: SocketAddr,
    tls: Arc<ClientConfig>,
    kept: Mutex<Option<Connecting>>,
}

impl Line {
    /// There is no connection until somebody needs one.
    pub fn new(range: Range, kubelet: SocketAddr, tls: Arc<ClientConfig>) -> Self {
        Self { range, kubelet, tls, kept: Mutex::default() }
    }

    /// Connects to a pod there, for the `client` that has this address.
    ///
    /// # Errors
    /// When the node or the pod is not reached, soon.
    pub async fn dial(&self, pod: SocketAddr, client: IpAddr) -> io::Result<TokioIo<Upgraded>> {
        let dial = async {
            match self.ask(pod, client).await {
                // Whoever was at the other end is gone, and who is there now knows nothing of the connection.
                Err(error) if error.kind() == io::ErrorKind::BrokenPipe => {
                    self.kept.lock().take();
                    self.ask(pod, client).await
                }
                asked => asked,
            }
        };
        timeout(DIAL_MAX, dial).await?
    }

    async fn ask(&self, pod: SocketAddr, client: IpAddr) -> io::Result<TokioIo<Upgraded>> {
        let broken = |error: hyper::Error| io::Error::new(io::ErrorKind::BrokenPipe, error);
        let connected = self.connection().await;
        let mut requests = connected.map_err(|error| io::Error::new(error.kind(), error.to_string()))?;
        let request = Request::connect(pod.to_string()).header("x-forwarded-for", client.to_string());
        let request = request.body(Empty::new()).map_err(io::Error::other)?;
        let response = requests.send_request(request).await.map_err(broken)?;
        if !response.status().is_success() {
            let why = format!("{} says {}", self.kubelet, response.status());
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, why));
        }
        hyper::upgrade::on(response).await.map(TokioIo::new).map_err(broken)
    }

    /// The kept connection, or a new one where it has ended.
    fn connection(&self) -> Connecting {
        let mut kept = self.kept.lock();
        let is_good = |connecting: &&Connecting| match connecting.peek() {
            None => true,
            Some(connected) => connected.as_ref().is_ok_and(|requests| !requests.is_closed()),
        };
        if let Some(connecting) = kept.as_ref().filter(is_good) {
            return connecting.clone();
        }

        // It goes on also where nobody waits any more.
        let connecting = tokio::spawn(timeout(CONNECT_MAX, connect(self.kubelet, self.tls.clone())));
        let connecting = connecting.map(|ended| {
            let connected = ended.map_err(io::Error::other).and_then(|in_time| in_time?);
            connected.map_err(Arc::new)
        });
        kept.insert(connecting.boxed().shared()).clone()
    }
}

async fn connect(kubelet: SocketAddr, tls: Arc<ClientConfig>) -> io::Result<Requests> {
    let stream = TcpStream::connect(kubelet).await?;
    stream.set_nodelay(true)?;

    // It has to be that node, and not just any of the cluster.
    let name = ServerName::from(kubelet.ip());
    let stream = TlsConnector::from(tls).connect(name, stream).await?;
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder
        .timer(TokioTimer::new())
        .initial_stream_window_size(STREAM_BYTES)
        .initial_connection_window_size(LINE_BYTES)
        .keep_alive_interval(PING_AFTER)
        .keep_alive_timeout(PING_TIMEOUT);

    let (requests, connection) = builder.handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    tokio::spawn(async move {
        if let Err(error) = connection.await {
            tracing::info!(%kubelet, %error, "the connection to another node's pods broke");
        }
    });
    Ok(requests)
}
