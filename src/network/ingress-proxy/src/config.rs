//! The proxy's settings and limits.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    num::NonZeroUsize,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use cluster_network::Problems;
use component_base::{SharedClock, SharedEntropy, metrics::Metrics};
use futures::future::BoxFuture;
use ingress_config::{Address, AddressState, ProxyStatus, SourceRange};
use net_utils::http_limits::{HEAD_TIMEOUT, IDLE_TIMEOUT, STALL_TIMEOUT};
pub use net_utils::http_limits::{MAX_HEAD_BYTES, MAX_TARGET_BYTES};
use tokio::{net::UdpSocket, sync::watch};
use tokio_util::sync::CancellationToken;

use crate::Stream;

/// The limit on concurrent streams per HTTP/2 connection, from clients and to backends. RFC 9113 recommends that every server
/// allows this many.
pub const MAX_STREAMS: u32 = 100;

/// The configuration of a node's proxy.
pub struct Config {
    /// The IP to listen on. `::` means all addresses of both families, also on a host without IPv6.
    pub listen_ip: IpAddr,
    /// The host port for listener port 80; 0 picks a free port.
    pub http_port: u16,
    /// The host port for listener port 443; 0 picks a free port.
    pub https_port: u16,
    /// The proxies in front of this one, whose forwarded headers name the client.
    pub trusted_proxies: Vec<SourceRange>,
    /// Whether TCP connections from `trusted_proxies` start with a PROXY protocol header.
    pub proxy_protocol: bool,
    /// Whether responses are compressed with gzip.
    pub compression: bool,
    /// The file that gets a line of JSON for each request. `-` is standard output.
    pub access_log: Option<PathBuf>,
    /// Whether this is an ingress node. While it is not, the proxy has no watches, keys or ports.
    pub is_selected: watch::Receiver<bool>,
    /// The source of the access log's timestamps.
    pub clock: SharedClock,
    /// The source of request IDs.
    pub entropy: SharedEntropy,
    /// The cluster's DNS domain. ExternalName backends in it refer to Services.
    pub cluster_domain: String,
    /// The number of threads, which start with the first listener.
    pub threads: NonZeroUsize,
    /// Timeouts and the connection limit.
    pub limits: Limits,
    /// Opens connections to endpoints.
    pub connector: Arc<dyn Connector>,
    /// Reports which endpoints are on unreachable nodes.
    pub peers: node_peers::Peers,
    /// Receives the state of the listeners, for the Node's annotation.
    pub status: watch::Sender<ProxyStatus>,
    /// Receives the static addresses of Gateways.
    pub addresses: watch::Sender<Vec<Address>>,
    /// The node's relation to each of `addresses`. One that is not shared is bound only while the node may announce it.
    pub address_states: watch::Receiver<BTreeMap<IpAddr, AddressState>>,
    /// Receives failed binds and invalid configuration.
    pub problems: Problems,
    /// The registry for the proxy's metrics.
    pub metrics: Metrics,
    /// Receives the requests of each Service and demand for it, and provides its activation.
    pub traffic: service_traffic::Registry,
}

/// Opens connections to endpoints in the node's datapath.
pub trait Connector: Send + Sync {
    /// Connects to a Pod IP and port from an EndpointSlice. The proxy applies the timeout.
    fn connect(&self, endpoint: SocketAddr) -> BoxFuture<'_, io::Result<Stream>>;

    /// Like [`Self::connect`], for a connection that carries only requests whose forwarded headers the proxy has set.
    fn connect_http(&self, endpoint: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        self.connect(endpoint)
    }

    /// Returns a socket that is connected to a Pod IP and UDP port from an EndpointSlice. `closed` is cancelled when the socket is
    /// no longer used.
    fn connect_udp(&self, endpoint: SocketAddr, closed: &CancellationToken) -> io::Result<UdpSocket>;

    /// Looks up the name of an ExternalName Service, and returns its IPs in order of preference.
    fn resolve(&self, name: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>>;

    /// Like [`Self::connect`], for an address from [`Self::resolve`]. The source is the node's own address.
    fn connect_external(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        self.connect(address)
    }

    /// Like [`Self::connect_external`], for UDP.
    fn connect_external_udp(&self, address: SocketAddr, closed: &CancellationToken) -> io::Result<UdpSocket> {
        self.connect_udp(address, closed)
    }
}

/// Timeouts and the connection limit.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The limit on client connections, and separately on backend connections. One Service port may use half of the latter.
    /// TCP and TLS routes may use three quarters of the former. It also limits UDP flows, of which one listener may have half.
    pub max_connections: usize,
    /// For a client's TLS handshake, and separately for a PROXY protocol header.
    pub tls_handshake_timeout: Duration,
    /// For a request's head, from its first byte or from the start of the connection.
    pub header_timeout: Duration,
    /// For a client connection between requests.
    pub idle_timeout: Duration,
    /// For a UDP flow without datagrams in either direction.
    pub udp_idle_timeout: Duration,
    /// For a pause in a request's body, for the response headers after it, and for a client that does not read its response.
    pub stall_timeout: Duration,
    /// For a connection to one endpoint, including TLS.
    pub connect_timeout: Duration,
    /// How long a request waits for a Service's first endpoint to become ready.
    pub hold_timeout: Duration,
    /// The same for a Service that is scaled from zero on demand, whose Pod must also be created and start to listen.
    pub wake_timeout: Duration,
    /// How long a request keeps trying after all endpoints have failed. EndpointSlices lag behind Pods, and a Pod without a
    /// readiness probe is ready before it listens.
    pub retry_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            max_connections: 10_000,
            tls_handshake_timeout: Duration::from_secs(10),
            header_timeout: HEAD_TIMEOUT,
            idle_timeout: IDLE_TIMEOUT,
            // RFC 4787 requires this much of a NAT, so clients send keepalives at least as often.
            udp_idle_timeout: Duration::from_secs(120),
            stall_timeout: STALL_TIMEOUT,
            connect_timeout: Duration::from_secs(3),
            hold_timeout: Duration::from_secs(10),
            wake_timeout: Duration::from_secs(30),
            retry_timeout: Duration::from_secs(1),
        }
    }
}
