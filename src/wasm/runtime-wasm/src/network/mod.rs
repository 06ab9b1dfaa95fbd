//! Networking of Wasm guests: `wasi:sockets`, DNS and outgoing HTTP.
//!
//! [`PodNetwork`] is shared by all instances of a container, and [`NetworkState`] belongs to one instance. Every socket is subject to
//! the container's [`AddressPolicy`] and is created in the Pod's [`NetworkNamespace`]. Files, connections and timers
//! are set up on first use, so a container that does not use the network holds none.

mod address_policy;
mod dialer;
mod dns_config;
mod fetch;
mod http;
pub(crate) mod local_calls;
mod namespace;
mod resolver;
mod socket_limit;
pub(crate) mod sockets;
mod tls;
mod wasi_tls;

use std::{
    fmt, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use component_base::SharedEntropy;
use runtime_ipc::mesh::{self, UdpRoutes};
use tokio::net::{TcpSocket, TcpStream};

use self::{
    address_policy::AddressPolicy,
    dialer::Dialer,
    http::HttpClient,
    local_calls::LocalCalls,
    resolver::{LookupError, Resolver},
    socket_limit::SocketLimit,
    sockets::UdpPeers,
};
pub use self::{dns_config::DnsConfig, namespace::NetworkNamespace, tls::CA_BUNDLES};
pub(crate) use self::{
    sockets::NetworkState,
    tls::{ClientCertificate, TlsClient, tls_locations},
    wasi_tls::INTERFACES,
};
use crate::{
    SharedNamespace, container::spec::PodInfo, fairness::PodDescriptors, filesystem::Filesystem, memory::MemoryBudget,
};

/// Connect timeout for an address of a host that has further addresses to try.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(5);

/// The inputs of a [`PodNetwork`].
pub(crate) struct NetworkSpec<'a> {
    pub pod: &'a PodInfo,
    /// The container's environment, for the proxy variables.
    pub env: &'a [(String, String)],
    /// The source of `/etc/hosts`.
    pub filesystem: Arc<Filesystem>,
    pub tls: TlsClient,
    pub budget: Arc<MemoryBudget>,
    pub descriptors: PodDescriptors,
    pub mesh: Arc<mesh::Client>,
    pub entropy: SharedEntropy,
    /// `None` keeps all outgoing requests on TCP.
    pub local_calls: Option<Arc<LocalCalls>>,
}

/// The network of one container.
pub(crate) struct PodNetwork {
    dialer: Dialer,
    namespace: NetworkNamespace,
    is_dual_stack: bool,
    mesh: Arc<mesh::Client>,
    /// The Pod's Kubernetes namespace, on whose behalf `mesh` is used.
    pod_namespace: Box<str>,
    udp_routes: UdpRoutes,
    resolver: Resolver,
    socket_limit: SocketLimit,
    udp_peers: UdpPeers,
    budget: Arc<MemoryBudget>,
    pub tls: TlsClient,
    http: HttpClient,
}

#[derive(Debug, thiserror::Error)]
enum ConnectError {
    #[error(transparent)]
    Lookup(#[from] LookupError),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl PodNetwork {
    pub fn new(spec: NetworkSpec<'_>) -> Arc<Self> {
        let PodInfo { ip, ipv6, network_namespace, dns, .. } = spec.pod;
        let policy = match network_namespace {
            NetworkNamespace::Node if !ip.is_unspecified() => AddressPolicy::NodeNamespace(*ip),
            NetworkNamespace::Shared(_) => AddressPolicy::SharedNamespace { ipv4: *ip, ipv6: *ipv6 },
            NetworkNamespace::Node | NetworkNamespace::Pod => AddressPolicy::Unconfined,
        };
        let dialer = Dialer { policy };

        // In the userspace datapath, DNS servers may be on the node's loopback.
        let is_userspace = matches!(network_namespace, NetworkNamespace::Node) || ip.is_loopback();
        let dns_dialer = if is_userspace { Dialer::UNCONFINED } else { dialer.clone() };
        // A Pod's own namespace cannot reach those, so the node resolves its names, as it does without any server.
        let is_isolated = is_userspace && matches!(network_namespace, NetworkNamespace::Pod);
        let is_reachable = |server: &IpAddr| !is_isolated || !server.is_loopback() || cni::is_cluster_address(*server);
        let mut dns = dns.clone();
        dns.servers.retain(is_reachable);

        Arc::new(Self {
            dialer,
            namespace: network_namespace.clone(),
            is_dual_stack: ipv6.is_some(),
            mesh: spec.mesh,
            pod_namespace: spec.pod.namespace.as_str().into(),
            udp_routes: UdpRoutes::default(),
            resolver: Resolver::new(dns, dns_dialer, spec.filesystem, spec.entropy),
            socket_limit: SocketLimit::new(spec.budget.clone(), spec.descriptors),
            udp_peers: UdpPeers::default(),
            budget: spec.budget,
            tls: spec.tls,
            http: HttpClient::new(spec.env, spec.local_calls),
        })
    }

    /// Returns the host's address for the Pod's `port` in each of its IP families.
    pub fn listen_addresses(&self, port: u16) -> impl Iterator<Item = SocketAddr> {
        let ipv6 = self.is_dual_stack.then(|| SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)));
        let wildcards = std::iter::once((Ipv4Addr::UNSPECIFIED, port).into()).chain(ipv6);
        wildcards.map(|wildcard| self.dialer.policy.bind_address(wildcard).unwrap_or(wildcard))
    }

    /// Binds a socket to one of [`Self::listen_addresses`].
    pub fn bind(&self, address: SocketAddr) -> io::Result<TcpSocket> {
        let socket = dialer::tcp_socket(address.ip())?;
        if address.is_ipv6() {
            rustix::net::sockopt::set_ipv6_v6only(&socket, true)?;
        }
        // Connections of the previous container may still be in TIME_WAIT.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(socket)
    }

    pub fn shared_namespace(&self) -> Option<&Arc<SharedNamespace>> {
        if let NetworkNamespace::Shared(namespace) = &self.namespace { Some(namespace) } else { None }
    }

    /// Connects as the guest would. The caller sets the timeout and bounds the number of its connections.
    pub async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        self.resolve_and_connect(host, port).await.map_err(|error| match error {
            ConnectError::Lookup(error) => io::Error::other(format!("failed to resolve {host}: {error}")),
            ConnectError::Io(error) => error,
        })
    }

    /// Tries the addresses of `host` in order.
    async fn resolve_and_connect(&self, host: &str, port: u16) -> Result<TcpStream, ConnectError> {
        let ips = self.resolver.lookup(host).await?;
        let (last, others) = ips.split_last().ok_or(LookupError::NotFound)?;

        let mut first_error = None;
        for ip in others {
            match tokio::time::timeout(FALLBACK_TIMEOUT, self.connect_to(SocketAddr::new(*ip, port))).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => first_error = first_error.or(Some(error)),
                Err(elapsed) => first_error = first_error.or(Some(elapsed.into())),
            }
        }
        Ok(self.connect_to(SocketAddr::new(*last, port)).await.map_err(|error| first_error.unwrap_or(error))?)
    }

    async fn connect_to(&self, requested: SocketAddr) -> io::Result<TcpStream> {
        self.prepare_route(requested).await;
        self.dialer.connect_tcp(requested).await
    }

    /// Has the agent set up the route to a Pod on another node. Traffic from a Pod's own namespace is routed by the kernel.
    async fn prepare_route(&self, requested: SocketAddr) {
        let address = SocketAddr::new(requested.ip().to_canonical(), requested.port());
        if self.may_need_route(address) {
            self.mesh.prepare(&self.pod_namespace, address).await;
        }
    }

    /// Like [`Self::prepare_route`], for the translated destination of a datagram.
    async fn prepare_udp_route(&self, actual: SocketAddr) {
        let address = SocketAddr::new(actual.ip().to_canonical(), cni::unshifted_port(actual.port()));
        if self.may_need_route(address) {
            self.udp_routes.prepare(&self.mesh, &self.pod_namespace, address).await;
        }
    }

    fn may_need_route(&self, address: SocketAddr) -> bool {
        matches!(self.namespace, NetworkNamespace::Node) && cni::is_cluster_address(address.ip())
    }
}

impl fmt::Debug for PodNetwork {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("PodNetwork").field("policy", &self.dialer.policy).finish_non_exhaustive()
    }
}

/// Returns the value of a container's environment variable, unless it is empty.
fn env_var<'a>(env: &'a [(String, String)], name: &str) -> Option<&'a str> {
    env.iter().rfind(|(key, _)| key == name).map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
}
