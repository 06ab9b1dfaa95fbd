//! On-demand listeners through which Wasm guests reach Pods on other nodes.
//!
//! A rootless agent cannot redirect traffic into the tunnel between nodes. Before a guest connects or sends to a Pod IP, the runtime
//! therefore calls [`prepare`] or [`UdpRoutes::prepare`], and the agent ([`serve`]) starts listening on that address.
//!
//! A request is one connection. The runtime writes `IP:PORT` for TCP or `udp IP:PORT` for UDP and shuts down its side, and the agent
//! closes the connection once it is listening. Agents ignore requests that they cannot parse.

use std::{
    collections::HashSet, io, net::SocketAddr, os::unix::net::UnixListener as StdListener, path::Path, time::Duration,
};

use futures::{StreamExt, stream::FuturesUnordered};
use net_utils::unix::{self, SocketError};
use parking_lot::Mutex;
use rustix::net::SocketType;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    time::{Instant, sleep, timeout},
};

/// The name of the agent's socket in the runtime's directory. It does not exist while all Pods are on this host or the kernel redirects
/// their traffic.
pub const SOCKET: &str = "mesh.sock";
/// The agent keeps a listener open for at least this long after a request.
pub const LISTENER_LIFETIME: Duration = Duration::from_secs(10);

/// How long the runtime relies on a UDP request. This is also how long datagrams can be lost after the agent restarts.
const UDP_CACHE_LIFETIME: Duration = Duration::from_secs(2);
const UDP_CACHE_ENTRIES_MAX: usize = 256;
const UDP_PREFIX: &str = "udp ";
const REQUEST_BYTES_MAX: u64 = 64;
/// Both sides abandon a request after this long.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Further clients wait in the listen backlog.
const CONCURRENT_REQUESTS_MAX: usize = 256;
/// The delay after a failed `accept`, which usually means that there are too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The transport protocol of a listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// Waits until the agent listens for connections to `pod`. Errors are ignored, because the connection attempt that follows then fails.
pub async fn prepare(socket: &Path, pod: SocketAddr) {
    send_request(socket, &pod.to_string()).await;
}

/// The recent UDP destinations of a container, cached so that not every datagram needs a request.
#[derive(Debug, Default)]
pub struct UdpRoutes(Mutex<Option<(Instant, HashSet<SocketAddr>)>>);

impl UdpRoutes {
    /// Waits until the agent listens for datagrams to `pod`. Must be called before each datagram. Errors are ignored.
    pub async fn prepare(&self, socket: &Path, pod: SocketAddr) {
        if self.with_cache(|cache| cache.contains(&pod)) {
            return;
        }

        send_request(socket, &format!("{UDP_PREFIX}{pod}")).await;
        self.with_cache(|cache| cache.insert(pod));
    }

    fn with_cache(&self, access: impl FnOnce(&mut HashSet<SocketAddr>) -> bool) -> bool {
        let mut cache = self.0.lock();
        cache.take_if(|(created, pods)| created.elapsed() >= UDP_CACHE_LIFETIME || pods.len() > UDP_CACHE_ENTRIES_MAX);
        access(&mut cache.get_or_insert_with(|| (Instant::now(), HashSet::new())).1)
    }
}

async fn send_request(socket: &Path, request: &str) {
    let Ok(mut agent) = UnixStream::connect(socket).await else { return };
    let exchange = async {
        agent.write_all(request.as_bytes()).await?;
        agent.shutdown().await?;
        agent.read(&mut [0]).await
    };

    if let Err(error) = timeout(REQUEST_TIMEOUT, exchange).await.map_err(io::Error::from).flatten() {
        tracing::debug!(request, %error, "failed to request a listener from the agent");
    }
}

/// Serves requests at `path` until this future is dropped. The listener must be open when `open` returns.
///
/// # Errors
/// Fails if `path` cannot be bound, for example because another process is listening on it.
pub async fn serve(path: &Path, open: impl Fn(Protocol, SocketAddr)) -> Result<(), SocketError> {
    let listener = StdListener::from(unix::listen(path, SocketType::STREAM)?);
    let listener = UnixListener::from_std(listener).map_err(|source| SocketError::Io {
        action: "listen on",
        path: path.to_owned(),
        source,
    })?;

    let mut requests = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if requests.len() < CONCURRENT_REQUESTS_MAX => match accepted {
                Ok((client, _)) => requests.push(timeout(REQUEST_TIMEOUT, handle(client, &open))),
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a listener request");
                    sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
            Some(_) = requests.next() => {}
        }
    }
}

async fn handle(mut client: UnixStream, open: &impl Fn(Protocol, SocketAddr)) {
    let mut request = String::new();
    if (&mut client).take(REQUEST_BYTES_MAX).read_to_string(&mut request).await.is_err() {
        return;
    }

    let (protocol, address) = match request.strip_prefix(UDP_PREFIX) {
        Some(address) => (Protocol::Udp, address),
        None => (Protocol::Tcp, request.as_str()),
    };
    if let Ok(pod) = address.parse() {
        open(protocol, pod);
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    const POD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 64, 64, 9)), 8080);

    /// Runs `client` against a server, and returns the listeners that were opened by the time it finished.
    async fn opened_by(client: impl AsyncFnOnce(&Path)) -> Vec<(Protocol, SocketAddr)> {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (path, opened) = (dir.path().join(SOCKET), Mutex::new(Vec::new()));

        tokio::select! {
            biased;
            served = serve(&path, |protocol, pod| opened.lock().push((protocol, pod))) => panic!("{served:?}"),
            () = client(&path) => {}
        }
        opened.into_inner()
    }

    #[tokio::test]
    async fn prepare_returns_at_once_without_agent() {
        let dir = tempfile::tempdir().expect("create temp dir");

        timeout(REQUEST_TIMEOUT / 2, prepare(&dir.path().join(SOCKET), POD)).await.expect("no waiting");
    }

    #[tokio::test]
    async fn bare_address_requests_tcp_and_malformed_requests_are_ignored() {
        let opened = opened_by(async |path| {
            for request in ["sctp 127.64.64.9:1", "", "127.64.64.9:8080"] {
                send_request(path, request).await;
            }
        });

        assert_eq!(opened.await, [(Protocol::Tcp, POD)]);
    }

    #[tokio::test]
    async fn stalled_client_does_not_block_others() {
        let opened = opened_by(async |path| {
            let _stalled = UnixStream::connect(path).await.expect("connect");
            timeout(REQUEST_TIMEOUT / 2, prepare(path, POD)).await.expect("a prompt response");
        });

        assert_eq!(opened.await, [(Protocol::Tcp, POD)]);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_client_is_disconnected() {
        let opened = opened_by(async |path| {
            let mut stalled = UnixStream::connect(path).await.expect("connect");
            assert_eq!(stalled.read(&mut [0]).await.expect("end of stream"), 0);
        });

        assert_eq!(opened.await, []);
    }

    #[tokio::test]
    async fn udp_requests_are_repeated_only_after_the_cache_expires() {
        let opened = opened_by(async |path| {
            let routes = UdpRoutes::default();
            routes.prepare(path, POD).await;
            routes.prepare(path, POD).await;

            tokio::time::pause();
            tokio::time::advance(UDP_CACHE_LIFETIME).await;
            tokio::time::resume();
            routes.prepare(path, POD).await;
        });

        assert_eq!(opened.await, [(Protocol::Udp, POD); 2]);
    }
}
