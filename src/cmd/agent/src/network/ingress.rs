//! Starts the ingress proxy, and connects it to the node's datapath.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    num::NonZeroUsize,
    path::PathBuf,
    pin::pin,
    sync::Arc,
    thread,
};

use cluster_network::{ClusterNetwork, Datapath, blocks};
use component_base::{Tasks, metrics::Metrics};
use futures::{FutureExt, future::BoxFuture};
use ingress_config::{ProxyStatus, SourceRange};
use ingress_proxy::{Clients, Connector, Limits, Stream};
use ipnet::IpNet;
use nix::sys::socket::{setsockopt, sockopt::IpBindAddressNoPort};
use node_tunnel::{StreamTunnel, Tunnel};
use runtime_ipc::ingress_ips::{HTTP_TTL, RELAY_TTL};
use rustix::{
    net::{SendFlags, sockopt},
    process::{Resource, getrlimit},
};
use tokio::{
    net::{TcpSocket, UdpSocket, lookup_host},
    sync::watch,
};
use tokio_util::sync::CancellationToken;

use super::{Context, gateway_addresses::Announcer, virtual_ip::NodeState};

/// Each thread has its own connection pools, so more of them mostly add idle connections.
const MAX_THREADS: NonZeroUsize = NonZeroUsize::new(16).unwrap();
/// A node with enough RAM exceeds the default limit on connections, so that a Service's half of it outlasts a replica's streams.
const RAM_PER_CONNECTION: u64 = 256 << 10;
const MAX_CONNECTIONS: usize = 40_000;
const MAX_DATAGRAM_BYTES: usize = 65_535;

/// The settings of the node's ingress proxy.
#[derive(Debug, Clone)]
pub struct IngressConfig {
    /// The host port for listener port 80; 0 picks a free port.
    pub http: u16,
    /// The host port for listener port 443; 0 picks a free port.
    pub https: u16,
    /// The proxies in front of this one, whose forwarded headers name the client.
    pub trusted_proxies: Vec<SourceRange>,
    /// Whether TCP connections from `trusted_proxies` start with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// Whether responses are compressed with gzip.
    pub compression: bool,
    /// The file that gets a line of JSON for each request. `-` is standard output.
    pub access_log: Option<PathBuf>,
}

/// Returns the status for the Node's annotation.
pub fn start(
    context: &Context,
    settings: IngressConfig,
    tunnel: &Tunnel,
    node: watch::Receiver<NodeState>,
    metrics: &Metrics,
    tasks: &Tasks,
) -> watch::Receiver<ProxyStatus> {
    let blocks = (!context.has_external_cni).then(|| context.primary_blocks.clone());
    let source = IngressIp { blocks, network: context.network };
    let (listen_ip, connector): (IpAddr, Arc<dyn Connector>) = match context.network.datapath() {
        Datapath::Kernel => (Ipv6Addr::UNSPECIFIED.into(), Arc::new(KernelConnector(source))),
        // Pods and Services listen in the host's network namespace, and a wildcard listener would take the port from them.
        Datapath::Userspace => (
            context.node_ip,
            Arc::new(UserspaceConnector { tunnel: tunnel.streams(), node_ip: context.node_ip, source }),
        ),
    };

    let (status, receiver) = watch::channel(ProxyStatus::default());
    let (addresses, requested) = watch::channel(Vec::new());
    let (states, address_states) = watch::channel(Default::default());
    let announcer = Announcer { network: context.network, requested, proxy: receiver.clone(), node, states };
    tasks.spawn_graceful("gateway-addresses", announcer.run(tasks.stopping()));

    let config = ingress_proxy::Config {
        listen_ip,
        http_port: settings.http,
        https_port: settings.https,
        trusted_proxies: settings.trusted_proxies,
        proxy_protocol: settings.proxy_protocol,
        compression: settings.compression,
        access_log: settings.access_log,
        is_selected: context.serves_ingress.clone(),
        cluster_domain: context.cluster_domain.clone(),
        clock: context.clock.clone(),
        entropy: context.entropy.clone(),
        threads: thread::available_parallelism().unwrap_or(NonZeroUsize::MIN).min(MAX_THREADS),
        limits: limits(),
        connector,
        peers: context.peers.clone(),
        status,
        addresses,
        address_states,
        problems: context.problems.clone(),
        metrics: metrics.clone(),
        traffic: context.traffic.clone(),
    };
    ingress_proxy::run(Clients { secrets: context.client.clone(), watches: context.watches.clone() }, config, tasks);
    receiver
}

/// Client and backend connections may each use a quarter of the open files, which leaves half to the rest of the process.
fn limits() -> Limits {
    let open_files = getrlimit(Resource::Nofile).current.and_then(|limit| limit.try_into().ok()).unwrap_or(usize::MAX);
    let defaults = Limits::default();
    let by_memory = usize::try_from(kubelet::memory_capacity().unwrap_or(0) / RAM_PER_CONNECTION).unwrap_or(usize::MAX);
    let max_connections = by_memory.min(MAX_CONNECTIONS).max(defaults.max_connections);
    Limits { max_connections: max_connections.min(open_files / 4), ..defaults }
}

/// The node's ingress IP, by which NetworkPolicy and the Wasm runtime recognize the proxy.
struct IngressIp {
    /// `None` if CNI plugins own the Pod network, in which case the node has no ingress IP.
    blocks: Option<watch::Receiver<Vec<IpNet>>>,
    network: ClusterNetwork,
}

impl IngressIp {
    fn towards(&self, endpoint: SocketAddr) -> Option<IpAddr> {
        let blocks = self.blocks.as_ref()?.borrow();
        blocks.iter().copied().map(blocks::ingress_ip).find(|ip| ip.is_ipv4() == endpoint.is_ipv4())
    }

    /// NetworkPolicy always admits a Pod's own node, so a name that resolves to a Pod or a Service must not get the node's address.
    fn towards_external(&self, address: SocketAddr) -> Option<IpAddr> {
        let is_in_cluster = self.network.pods.contains(address.ip()) || self.network.services.contains(address.ip());
        self.towards(address).filter(|_| is_in_cluster)
    }
}

struct KernelConnector(IngressIp);

impl Connector for KernelConnector {
    fn connect(&self, endpoint: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        connect_tcp(self.0.towards(endpoint), endpoint, RELAY_TTL).boxed()
    }

    fn connect_http(&self, endpoint: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        connect_tcp(self.0.towards(endpoint), endpoint, HTTP_TTL).boxed()
    }

    fn connect_udp(&self, endpoint: SocketAddr, _: &CancellationToken) -> io::Result<UdpSocket> {
        connect_udp(self.0.towards(endpoint), endpoint)
    }

    fn resolve(&self, name: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
        resolve(name).boxed()
    }

    fn connect_external(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        connect_tcp(self.0.towards_external(address), address, RELAY_TTL).boxed()
    }

    fn connect_external_udp(&self, address: SocketAddr, _: &CancellationToken) -> io::Result<UdpSocket> {
        connect_udp(self.0.towards_external(address), address)
    }
}

struct UserspaceConnector {
    tunnel: Arc<StreamTunnel>,
    node_ip: IpAddr,
    source: IngressIp,
}

impl UserspaceConnector {
    async fn connect_from(&self, source: Option<IpAddr>, endpoint: SocketAddr) -> io::Result<Stream> {
        // The tunnel fails its streams when the other node stops responding.
        if self.tunnel.is_remote(endpoint.ip()) {
            let stream = self.tunnel.connect_tcp(endpoint, source.unwrap_or(self.node_ip)).await?;
            return Ok(Stream::Other(Box::new(stream)));
        }
        connect_tcp(source, cni::dial_address(endpoint), HTTP_TTL).await
    }

    /// Returns a socket whose loopback peer relays to a Pod on another node until `closed`.
    fn tunnel_udp(&self, pod: SocketAddr, closed: &CancellationToken) -> io::Result<UdpSocket> {
        let relay = bind_udp(Ipv4Addr::LOCALHOST.into())?;
        let socket = connect_udp(None, relay.local_addr()?)?;
        relay.connect(socket.local_addr()?)?;

        let relaying = relay_udp(UdpSocket::from_std(relay)?, self.tunnel.clone(), self.node_ip, pod);
        tokio::spawn(closed.clone().run_until_cancelled_owned(relaying));
        Ok(socket)
    }
}

impl Connector for UserspaceConnector {
    fn connect(&self, endpoint: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        self.connect_from(None, endpoint).boxed()
    }

    fn connect_http(&self, endpoint: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        // Only a loopback IP can be bound without being assigned, and it reaches no other host.
        let is_pod = self.source.network.pods.contains(endpoint.ip());
        self.connect_from(self.source.towards(endpoint).filter(|ip| is_pod && ip.is_loopback()), endpoint).boxed()
    }

    fn connect_udp(&self, endpoint: SocketAddr, closed: &CancellationToken) -> io::Result<UdpSocket> {
        if self.tunnel.is_remote(endpoint.ip()) {
            return self.tunnel_udp(endpoint, closed);
        }
        connect_udp(None, cni::dial_address(endpoint))
    }

    fn resolve(&self, name: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
        resolve(name).boxed()
    }
}

/// `ttl` applies only with a `source`.
async fn connect_tcp(source: Option<IpAddr>, address: SocketAddr, ttl: u8) -> io::Result<Stream> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    if let Some(ip) = source {
        // The port is then chosen at `connect`, and only has to be unique per endpoint.
        setsockopt(&socket, IpBindAddressNoPort, &true)?;
        socket.bind(SocketAddr::new(ip, 0))?;
        match ip {
            IpAddr::V4(_) => sockopt::set_ip_ttl(&socket, ttl.into())?,
            IpAddr::V6(_) => sockopt::set_ipv6_unicast_hops(&socket, Some(ttl))?,
        }
    }
    socket.set_nodelay(true)?;
    net_utils::keepalive::enable(&socket)?;
    socket.connect(address).await.map(Stream::Tcp)
}

fn connect_udp(source: Option<IpAddr>, address: SocketAddr) -> io::Result<UdpSocket> {
    let any: IpAddr = if address.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = bind_udp(source.unwrap_or(any))?;
    socket.connect(address)?;
    UdpSocket::from_std(socket)
}

fn bind_udp(ip: IpAddr) -> io::Result<std::net::UdpSocket> {
    let socket = std::net::UdpSocket::bind((ip, 0))?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// Relays between a connected socket and a Pod on another node. The proxy's socket reports an error once this has returned.
async fn relay_udp(socket: UdpSocket, tunnel: Arc<StreamTunnel>, client: IpAddr, pod: SocketAddr) -> io::Result<()> {
    let reply = |datagram: &[u8]| {
        // tokio's `try_send` would drop datagrams until the reactor has seen the socket writable. UDP tolerates a failure.
        let _ = rustix::net::send(&socket, datagram, SendFlags::empty());
    };

    // The tunnel's flows expire sooner than the proxy's. The next datagram then opens a new one.
    loop {
        let first = receive(&socket).await?;
        let (sender, flow) = tunnel.open_udp(client, pod, reply).ok_or(io::ErrorKind::QuotaExceeded)?;
        sender.send(&first);
        drop(first);

        let mut flow = pin!(flow);
        loop {
            tokio::select! {
                biased;
                () = &mut flow => break,
                datagram = receive(&socket) => sender.send(&datagram?),
            }
        }
    }
}

/// Receives a datagram, and holds no buffer while it waits.
async fn receive(socket: &UdpSocket) -> io::Result<Vec<u8>> {
    tokio::task::consume_budget().await;
    loop {
        socket.readable().await?;
        let mut buffer = Vec::with_capacity(MAX_DATAGRAM_BYTES);
        match socket.try_recv_buf(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            result => return result.map(|_| buffer),
        }
    }
}

/// Uses the host's resolver, which also reads `/etc/hosts`.
async fn resolve(name: String) -> io::Result<Vec<IpAddr>> {
    Ok(lookup_host((name, 0)).await?.map(|address| address.ip()).collect())
}
