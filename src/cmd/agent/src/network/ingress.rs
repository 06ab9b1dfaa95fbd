//! Starts the ingress proxy, and connects it to the node's datapath.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    num::NonZeroUsize,
    sync::Arc,
    thread,
};

use cluster_network::{Datapath, blocks};
use component_base::{Tasks, metrics::Metrics};
use futures::{FutureExt, future::BoxFuture};
use ingress_config::ProxyStatus;
use ingress_proxy::{Clients, Connector, Limits, Stream};
use ipnet::IpNet;
use nix::sys::socket::{setsockopt, sockopt::IpBindAddressNoPort};
use node_tunnel::{StreamTunnel, Tunnel};
use rustix::process::{Resource, getrlimit};
use tokio::{
    net::{TcpSocket, TcpStream},
    sync::watch,
};

use super::Context;

/// Each thread has its own connection pools, so more of them mostly add idle connections.
const MAX_THREADS: NonZeroUsize = NonZeroUsize::new(16).unwrap();

/// The host ports on which the ingress proxy serves listener ports 80 and 443. Port 0 picks a free port.
#[derive(Debug, Clone, Copy)]
pub struct IngressPorts {
    /// Replaces port 80.
    pub http: u16,
    /// Replaces port 443.
    pub https: u16,
}

/// Returns the status for the Node's annotation. `services` watches Services and EndpointSlices.
pub fn start(
    context: &Context,
    ports: IngressPorts,
    services: kube::Client,
    tunnel: &Tunnel,
    metrics: &Metrics,
    tasks: &Tasks,
) -> watch::Receiver<ProxyStatus> {
    let (listen_ip, connector): (IpAddr, Arc<dyn Connector>) = match context.network.datapath() {
        Datapath::Kernel => {
            let blocks = (!context.has_external_cni).then(|| context.primary_blocks.clone());
            (Ipv6Addr::UNSPECIFIED.into(), Arc::new(KernelConnector { blocks }))
        }
        // Pods and Services listen in the host's network namespace, and a wildcard listener would take the port from them.
        Datapath::Userspace => {
            (context.node_ip, Arc::new(UserspaceConnector { tunnel: tunnel.streams(), node_ip: context.node_ip }))
        }
    };

    let (status, receiver) = watch::channel(ProxyStatus::default());
    let config = ingress_proxy::Config {
        listen_ip,
        http_port: ports.http,
        https_port: ports.https,
        threads: thread::available_parallelism().unwrap_or(NonZeroUsize::MIN).min(MAX_THREADS),
        limits: limits(),
        connector,
        peers: context.peers.clone(),
        status,
        problems: context.problems.clone(),
        metrics: metrics.clone(),
        traffic: context.traffic.clone(),
    };
    ingress_proxy::run(Clients { secrets: context.client.clone(), services }, config, tasks);
    receiver
}

/// Client and backend connections may each use a quarter of the open files, which leaves half to the rest of the process.
fn limits() -> Limits {
    let open_files = getrlimit(Resource::Nofile).current.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX);
    let defaults = Limits::default();
    Limits { max_connections: defaults.max_connections.min(open_files / 4), ..defaults }
}

/// Connects from the node's ingress IP, by which NetworkPolicy recognizes the proxy.
struct KernelConnector {
    /// `None` if CNI plugins own the Pod network, in which case the node has no ingress IP.
    blocks: Option<watch::Receiver<Vec<IpNet>>>,
}

impl KernelConnector {
    fn source_ip(&self, endpoint: SocketAddr) -> Option<IpAddr> {
        let blocks = self.blocks.as_ref()?.borrow();
        blocks.iter().copied().map(blocks::ingress_ip).find(|ip| ip.is_ipv4() == endpoint.is_ipv4())
    }
}

impl Connector for KernelConnector {
    fn connect(&self, endpoint: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        async move {
            let socket = if endpoint.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
            if let Some(ip) = self.source_ip(endpoint) {
                // The port is then chosen at `connect`, and only has to be unique per endpoint.
                setsockopt(&socket, IpBindAddressNoPort, &true)?;
                socket.bind(SocketAddr::new(ip, 0))?;
            }
            socket.set_nodelay(true)?;
            net_utils::keepalive::enable(&socket)?;
            socket.connect(endpoint).await.map(Stream::Tcp)
        }
        .boxed()
    }
}

struct UserspaceConnector {
    tunnel: Arc<StreamTunnel>,
    node_ip: IpAddr,
}

impl Connector for UserspaceConnector {
    fn connect(&self, endpoint: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        async move {
            if self.tunnel.is_remote(endpoint.ip()) {
                return Ok(Stream::Other(Box::new(self.tunnel.connect_tcp(endpoint, self.node_ip).await?)));
            }
            let socket = TcpStream::connect(cni::dial_address(endpoint)).await?;
            socket.set_nodelay(true)?;
            Ok(Stream::Tcp(socket))
        }
        .boxed()
    }
}
