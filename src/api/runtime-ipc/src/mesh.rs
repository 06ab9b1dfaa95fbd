//! On-demand listeners through which Wasm guests reach Pods on other nodes.
//!
//! A rootless agent cannot redirect traffic into the tunnel between nodes. Before a guest connects or sends to a Pod
//! IP, the runtime therefore calls [`prepare`] or [`UdpRoutes::prepare`], and the agent ([`serve`]) starts listening on
//! that address.

use std::{
    collections::HashSet,
    fs,
    net::{IpAddr, SocketAddr},
    os::unix::fs::symlink,
    path::Path,
    time::Duration,
};

use fs_utils::ignore_not_found;
use net_utils::unix::SocketError;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

pub use crate::protocol::MeshProtocol as Protocol;
use crate::{
    protocol::{Fault, FaultCode, OpenMeshListener},
    rpc::{self, CallError, Peer, Server},
};

/// The name of a symlink to the agent's socket, in the same directory.
///
/// It does not exist while all Pods are on this host or the kernel redirects their traffic. A guest's connection then
/// costs one failed syscall, and never waits for the agent.
pub const SOCKET: &str = "mesh.sock";
/// The agent keeps a listener open for at least this long after a request.
pub const LISTENER_LIFETIME: Duration = Duration::from_secs(10);

/// How long the runtime relies on a UDP request. This is also how long datagrams can be lost after the agent restarts.
const UDP_CACHE_LIFETIME: Duration = Duration::from_secs(2);
const UDP_CACHE_ENTRIES_MAX: usize = 256;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until the agent listens for connections to `pod`. Errors are ignored, because the connection attempt that
/// follows then fails.
pub async fn prepare(socket: &Path, pod: SocketAddr) {
    send_request(socket, Protocol::Tcp, pod).await;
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

        send_request(socket, Protocol::Udp, pod).await;
        self.with_cache(|cache| cache.insert(pod));
    }

    fn with_cache(&self, access: impl FnOnce(&mut HashSet<SocketAddr>) -> bool) -> bool {
        let mut cache = self.0.lock();
        cache.take_if(|(created, pods)| created.elapsed() >= UDP_CACHE_LIFETIME || pods.len() > UDP_CACHE_ENTRIES_MAX);
        access(&mut cache.get_or_insert_with(|| (Instant::now(), HashSet::new())).1)
    }
}

async fn send_request(socket: &Path, protocol: Protocol, pod: SocketAddr) {
    let result = timeout(REQUEST_TIMEOUT, rpc::call(Peer::Agent, socket, &encode(protocol, pod))).await;
    match result.unwrap_or_else(|elapsed| Err(CallError::Exchange(Peer::Agent, elapsed.into()))) {
        Ok(()) | Err(CallError::Connect(..)) => {}
        Err(error) => tracing::debug!(?protocol, %pod, %error, "failed to request a listener from the agent"),
    }
}

/// Serves requests on the agent's socket, and creates [`SOCKET`]. The listener must be open when `open` returns.
///
/// # Errors
/// Fails if the symlink cannot be created.
pub fn serve(server: &Server, open: impl Fn(Protocol, SocketAddr) + Send + Sync + 'static) -> Result<(), SocketError> {
    server.handle(move |request: OpenMeshListener| {
        let opened = decode(&request).map(|(protocol, pod)| open(protocol, pod));
        std::future::ready(opened.ok_or_else(|| Fault::new(FaultCode::Invalid, "invalid listener address")))
    });

    reset(server)?;
    let path = server.path().with_file_name(SOCKET);
    let target = server.path().file_name().unwrap_or_default();
    symlink(target, &path).map_err(|source| SocketError::Io { action: "link", path, source })
}

/// Removes the [`SOCKET`] of an earlier agent, so that the runtime sends no requests until [`serve`] is called.
///
/// # Errors
/// Fails if the file exists and cannot be removed.
pub fn reset(server: &Server) -> Result<(), SocketError> {
    let path = server.path().with_file_name(SOCKET);
    ignore_not_found(fs::remove_file(&path)).map_err(|source| SocketError::Io { action: "remove", path, source })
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
    use std::{
        net::{Ipv4Addr, Ipv6Addr},
        sync::Arc,
    };

    use super::*;
    use crate::rpc::AGENT_SOCKET;

    const POD: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 64, 64, 9)), 8080);

    /// Runs `client` against a server, and returns the listeners that were opened by the time it finished.
    async fn opened_by(client: impl AsyncFnOnce(&Path)) -> Vec<(Protocol, SocketAddr)> {
        let dir = tempfile::tempdir().expect("create temp dir");
        let path = dir.path().join(SOCKET);
        // Earlier releases leave a socket at the symlink's path.
        std::os::unix::net::UnixListener::bind(&path).expect("a stale socket");

        let (server, serving) = Server::bind(Peer::Agent, &dir.path().join(AGENT_SOCKET)).expect("a socket");
        let opened = Arc::new(Mutex::new(Vec::new()));
        let log = opened.clone();
        serve(&server, move |protocol, pod| log.lock().push((protocol, pod))).expect("a symlink");
        tokio::spawn(serving);

        client(&path).await;
        opened.lock().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn prepare_returns_at_once_without_agent() {
        let dir = tempfile::tempdir().expect("create temp dir");

        timeout(REQUEST_TIMEOUT / 2, prepare(&dir.path().join(SOCKET), POD)).await.expect("no waiting");
    }

    #[tokio::test(start_paused = true)]
    async fn prepare_does_not_wait_for_a_stalled_agent_after_a_reset() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let (server, _stalled) = Server::bind(Peer::Agent, &dir.path().join(AGENT_SOCKET)).expect("a socket");
        serve(&server, |_, _| {}).expect("a symlink");

        reset(&server).expect("the symlink is removed");

        timeout(REQUEST_TIMEOUT / 2, prepare(&dir.path().join(SOCKET), POD)).await.expect("no waiting");
    }

    #[tokio::test]
    async fn prepare_opens_a_tcp_listener_in_either_family() {
        let ipv6 = SocketAddr::from((Ipv6Addr::LOCALHOST, 80));
        let opened = opened_by(async |path| {
            prepare(path, POD).await;
            prepare(path, ipv6).await;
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
                assert!(matches!(rpc::call(Peer::Agent, path, &request).await, Err(CallError::Fault(_))));
            }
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
