//! On-demand listeners through which Wasm guests reach Pods on other nodes.
//!
//! A rootless agent cannot redirect traffic into the tunnel between nodes. Before a guest connects or sends to a Pod
//! IP, the worker therefore calls [`Client::prepare`] or [`UdpRoutes::prepare`], and the agent ([`serve`]) starts listening on
//! that address.

use std::{
    collections::{HashMap, HashSet},
    fs,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use fs_utils::ignore_not_found;
use net_utils::unix::SocketError;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

pub use crate::protocol::MeshProtocol as Protocol;
use crate::{
    protocol::{Fault, FaultCode, OpenMeshListener},
    published,
    restricted::SharedConnector,
    rpc::{CallError, Peer, PooledClient, Server},
};

/// The name of an empty file in the [`published`] directory.
///
/// It does not exist while all Pods are on this host or the kernel redirects their traffic. A guest's connection then
/// costs one failed syscall, and never waits for the agent.
const MARKER: &str = "mesh";
/// The agent keeps a listener open for at least this long after a request.
pub const LISTENER_LIFETIME: Duration = Duration::from_secs(10);

/// How long a worker relies on a UDP request. This is also how long datagrams can be lost after the agent restarts.
const UDP_CACHE_LIFETIME: Duration = Duration::from_secs(2);
const UDP_CACHE_ENTRIES_MAX: usize = 256;
/// Bounds the idle connections, which outlive their namespace's containers.
const POOLS_MAX: usize = 8;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A worker's client. All containers share one.
#[derive(Debug)]
pub struct Client {
    agent: SharedConnector,
    marker: PathBuf,
    /// By namespace.
    pools: Mutex<HashMap<String, Arc<PooledClient>>>,
}

impl Client {
    /// Creates a client for the agent in `runtime_dir`. It does not connect yet.
    pub fn new(agent: SharedConnector, runtime_dir: &Path) -> Self {
        Self { agent, marker: published::dir(runtime_dir).join(MARKER), pools: Mutex::default() }
    }

    /// Waits until the agent listens for connections to `pod`, on behalf of a guest in `namespace`. Errors are ignored, because the
    /// connection attempt that follows then fails.
    pub async fn prepare(&self, namespace: &str, pod: SocketAddr) {
        self.send_request(namespace, Protocol::Tcp, pod).await;
    }

    async fn send_request(&self, namespace: &str, protocol: Protocol, pod: SocketAddr) {
        if !self.marker.exists() {
            return;
        }

        let result = timeout(REQUEST_TIMEOUT, self.pool(namespace).call(&encode(protocol, pod))).await;
        match result.unwrap_or_else(|elapsed| Err(CallError::Exchange(Peer::Agent, elapsed.into()))) {
            Ok(()) | Err(CallError::Connect(..)) => {}
            Err(error) => tracing::debug!(?protocol, %pod, %error, "failed to request a listener from the agent"),
        }
    }

    fn pool(&self, namespace: &str) -> Arc<PooledClient> {
        let mut pools = self.pools.lock();
        if pools.len() >= POOLS_MAX && !pools.contains_key(namespace) {
            pools.clear();
        }
        let new = || Arc::new(PooledClient::new(self.agent.clone(), namespace));
        pools.entry(namespace.to_owned()).or_insert_with(new).clone()
    }
}

/// The recent UDP destinations of a container, cached so that not every datagram needs a request.
#[derive(Debug, Default)]
pub struct UdpRoutes(Mutex<Option<(Instant, HashSet<SocketAddr>)>>);

impl UdpRoutes {
    /// Like [`Client::prepare`], for datagrams. Must be called before each one.
    pub async fn prepare(&self, client: &Client, namespace: &str, pod: SocketAddr) {
        if self.with_cache(|cache| cache.contains(&pod)) {
            return;
        }

        client.send_request(namespace, Protocol::Udp, pod).await;
        self.with_cache(|cache| cache.insert(pod));
    }

    fn with_cache(&self, access: impl FnOnce(&mut HashSet<SocketAddr>) -> bool) -> bool {
        let mut cache = self.0.lock();
        cache.take_if(|(created, pods)| created.elapsed() >= UDP_CACHE_LIFETIME || pods.len() > UDP_CACHE_ENTRIES_MAX);
        access(&mut cache.get_or_insert_with(|| (Instant::now(), HashSet::new())).1)
    }
}

/// Serves requests on the agent's socket, and makes workers send them. The listener must be open when `open` returns.
///
/// # Errors
/// Fails if the marker cannot be created.
pub fn serve(server: &Server, open: impl Fn(Protocol, SocketAddr) + Send + Sync + 'static) -> Result<(), SocketError> {
    server.handle(move |request: OpenMeshListener| {
        let opened = decode(&request).map(|(protocol, pod)| open(protocol, pod));
        std::future::ready(opened.ok_or_else(|| Fault::new(FaultCode::Invalid, "invalid listener address")))
    });

    let runtime_dir = runtime_dir(server);
    let marked = published::create(runtime_dir).and_then(|dir| fs::write(dir.join(MARKER), []));
    marked.map_err(|source| SocketError::Io { action: "write to", path: published::dir(runtime_dir), source })
}

/// Removes the marker of an earlier agent, so that workers send no requests until [`serve`] is called.
///
/// # Errors
/// Fails if the marker exists and cannot be removed.
pub fn reset(server: &Server) -> Result<(), SocketError> {
    let path = published::dir(runtime_dir(server)).join(MARKER);
    ignore_not_found(fs::remove_file(&path)).map_err(|source| SocketError::Io { action: "remove", path, source })
}

fn runtime_dir(server: &Server) -> &Path {
    server.path().parent().unwrap_or(Path::new(""))
}

fn encode(protocol: Protocol, pod: SocketAddr) -> OpenMeshListener {
    let ip = match pod.ip() {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    };
    OpenMeshListener { protocol: protocol.into(), ip, port: pod.port().into() }
}

fn decode(request: &OpenMeshListener) -> Option<(Protocol, SocketAddr)> {
    let ip = match <[u8; 4]>::try_from(request.ip.as_slice()) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(request.ip.as_slice()).ok()?),
    };
    Some((request.protocol.try_into().ok()?, SocketAddr::new(ip, request.port.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use super::*;
    use crate::{
        restricted::DirectConnector,
        rpc::{self, AGENT_SOCKET},
    };

    const POD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 64, 64, 9)), 8080);

    fn client(runtime_dir: &Path) -> Client {
        Client::new(DirectConnector::shared(runtime_dir), runtime_dir)
    }

    /// Runs `client` against a server, and returns the listeners that were opened by the time it finished.
    async fn opened_by(client: impl AsyncFnOnce(&Path)) -> Vec<(Protocol, SocketAddr)> {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (server, serving) = Server::bind(Peer::Agent, &dir.path().join(AGENT_SOCKET)).expect("a socket");
        let opened = Arc::new(Mutex::new(Vec::new()));
        let log = opened.clone();
        serve(&server, move |protocol, pod| log.lock().push((protocol, pod))).expect("a marker");
        tokio::spawn(serving);

        client(dir.path()).await;
        opened.lock().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn prepare_returns_at_once_without_agent() {
        let dir = tempfile::tempdir().expect("create temp dir");

        timeout(REQUEST_TIMEOUT / 2, client(dir.path()).prepare("team", POD)).await.expect("no waiting");
    }

    #[tokio::test(start_paused = true)]
    async fn prepare_does_not_wait_for_a_stalled_agent_after_a_reset() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (server, _stalled) = Server::bind(Peer::Agent, &dir.path().join(AGENT_SOCKET)).expect("a socket");
        serve(&server, |_, _| {}).expect("a marker");

        reset(&server).expect("the marker is removed");

        timeout(REQUEST_TIMEOUT / 2, client(dir.path()).prepare("team", POD)).await.expect("no waiting");
    }

    #[tokio::test]
    async fn prepare_opens_a_tcp_listener_in_either_family() {
        let ipv6 = SocketAddr::from((Ipv6Addr::LOCALHOST, 80));
        let opened = opened_by(async |path| {
            client(path).prepare("team", POD).await;
            client(path).prepare("team", ipv6).await;
        });

        assert_eq!(opened.await, [(Protocol::Tcp, POD), (Protocol::Tcp, ipv6)]);
    }

    #[tokio::test]
    async fn malformed_requests_are_rejected() {
        let valid = encode(Protocol::Tcp, POD);
        let opened = opened_by(async |path| {
            for request in [
                OpenMeshListener { protocol: 9, ..valid.clone() },
                OpenMeshListener { ip: Vec::new(), ..valid.clone() },
                OpenMeshListener { port: 1 << 16, ..valid.clone() },
            ] {
                assert!(matches!(
                    rpc::call(Peer::Agent, &path.join(AGENT_SOCKET), &request).await,
                    Err(CallError::Fault(_))
                ));
            }
        });

        assert_eq!(opened.await, []);
    }

    #[tokio::test]
    async fn udp_requests_are_repeated_only_after_the_cache_expires() {
        let opened = opened_by(async |path| {
            let routes = UdpRoutes::default();
            routes.prepare(&client(path), "team", POD).await;
            routes.prepare(&client(path), "team", POD).await;

            tokio::time::pause();
            tokio::time::advance(UDP_CACHE_LIFETIME).await;
            tokio::time::resume();
            routes.prepare(&client(path), "team", POD).await;
        });

        assert_eq!(opened.await, [(Protocol::Udp, POD); 2]);
    }
}
