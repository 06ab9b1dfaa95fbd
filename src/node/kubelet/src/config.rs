//! Kubelet configuration.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use apimachinery::load_balancer::Offer;
use axum::http::{Request, Response};
use component_base::{SharedClock, SharedEntropy, metrics::Metrics};
use futures::future::BoxFuture;
use kubelet_base::tls::TlsFiles;
use tokio::sync::watch;

use crate::{
    CredentialProviders, HostDnsSource, NetworkPolicyHook, PodLogsDir, Registration, eviction::EvictionSettings,
    image_gc::ImageGcPolicy,
};

/// The operator's settings, resolved from flags and environment variables.
#[derive(Clone)]
pub struct Options {
    /// The listen address of the kubelet API. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// Whether the kubelet API also listens on 127.0.0.1, at the same port.
    pub listen_on_localhost: bool,
    /// The operator's settings for the Node object.
    pub registration: Registration,
    /// Whether the node's Pods are exempt from eviction while it is not ready.
    pub autonomous: bool,
    /// Whether the node renews its Lease rarely, and stays out of fast failover.
    pub metered: bool,
    /// Maximum number of Pods on the node.
    pub max_pods: u32,
    /// The resources that are withheld from Pods.
    pub reservation: crate::Reservation,
    /// Extended resources that the node advertises, by name.
    pub extended_resources: BTreeMap<String, u32>,
    /// Maximum number of processes per Pod.
    pub pod_pids_max: Option<u32>,
    /// Unsafe sysctls that Pods may set, as names or as prefixes ending in `*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// A directory of static Pod manifests, or a single manifest.
    pub static_pod_path: Option<PathBuf>,
    /// Whether to provision new local volumes.
    pub local_volumes: bool,
    /// The absolute path of the directory for the sockets and mount points of CSI drivers.
    pub kubelet_dir: PathBuf,
    /// The directory for container logs.
    pub pod_logs_dir: PodLogsDir,
    /// Node-pressure eviction thresholds.
    pub eviction: EvictionSettings,
    /// The image garbage collection policy.
    pub image_gc: ImageGcPolicy,
    /// A directory of image archives to import. Only Coracle's runtime supports that.
    pub image_archive_dir: Option<PathBuf>,
    /// The sources of node-wide registry credentials.
    pub credential_providers: CredentialProviders,
}

/// The [`Options`], and the node's identity, clients and other components that the kubelet uses.
#[derive(Clone)]
pub struct Config {
    /// The operator's settings.
    pub options: Options,
    /// The name of the Node object.
    pub node_name: String,
    /// The IP at which other nodes and the API server reach this node.
    pub node_ip: IpAddr,
    /// The second IP of a dual-stack node.
    pub node_ipv6: Option<Ipv6Addr>,
    /// The directory for Pod volumes and termination messages.
    pub root_dir: PathBuf,
    /// Whether this process is the trial of an upgrade, which must write nothing that the previous release cannot use.
    pub is_trial: bool,
    /// The directory for provisioned local volumes, which outlive their Pods.
    pub volumes_dir: PathBuf,
    /// An API client authenticated as `system:node:NAME`.
    pub client: kube::Client,
    /// The source of Services, for the Pods' environment variables.
    pub watches: api_client::ClusterWatches,
    /// Reports whether the API server has listed this node's Pods since startup. Until then the client may respond from
    /// the offline cache, so Pods missing from a list are not cleaned up as orphans.
    pub has_listed_pods: Arc<dyn Fn() -> bool + Send + Sync>,
    /// The path of the CRI socket.
    pub cri_socket: PathBuf,
    /// The socket on which the runtime requests deferred volumes. Without one, all volumes are written in advance.
    pub agent_socket: Option<runtime_ipc::rpc::Server>,
    /// The TLS configuration of the kubelet API.
    pub tls: TlsFiles,
    /// The cluster DNS servers that Pods use.
    pub cluster_dns: Vec<IpAddr>,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// The host's DNS settings.
    pub host_dns: HostDnsSource,
    /// The ports on which the node serves LoadBalancer Services, if it does. Published as a Node annotation.
    pub load_balancer: Option<watch::Receiver<Offer>>,
    /// The listeners of the node's ingress proxy, if it runs. Published as a Node annotation.
    pub ingress: Option<watch::Receiver<ingress_config::ProxyStatus>>,
    /// Annotations that the Node is created with. Those of an existing Node are not changed.
    pub initial_annotations: BTreeMap<String, String>,
    /// Maps a container port to the port that is actually bound, which can differ below 1024.
    pub listen_port: fn(u16) -> u16,
    /// Serves the requests of the tunnel between nodes.
    pub tunnel: TunnelHandler,
    /// `None` if the node does not enforce NetworkPolicy.
    pub network_policy: Option<Arc<dyn NetworkPolicyHook>>,
    /// The statistics of the node's proxies.
    pub traffic: service_traffic::Registry,
    /// The report for the node's Lease, which is renewed at each notification. `None` if the node does not check its
    /// peers.
    pub peer_report: Option<watch::Receiver<api_client::failure_detection::PeerReport>>,
    /// The reported kubelet version, such as `v1.36.0+coracle.1.0.1.0`.
    pub version: String,
    /// The size in bytes above which a container log is rotated.
    pub log_bytes_max: u64,
    /// Maximum number of log files per container.
    pub log_files_max: usize,
    /// The wall clock.
    pub clock: SharedClock,
    /// The source of randomness.
    pub entropy: SharedEntropy,
    /// The registry for the kubelet's metrics.
    pub metrics: Metrics,
}

/// Handles an authorized tunnel request from the named node or, for `None`, from the API server or an administrator.
pub type TunnelHandler = Arc<dyn Fn(Option<String>, Request<()>) -> BoxFuture<'static, Response<String>> + Send + Sync>;

/// The upstream default of `containerLogMaxSize`, 10 MiB.
pub const LOG_BYTES_MAX: u64 = 10 << 20;
/// The upstream default of `containerLogMaxFiles`.
pub const LOG_FILES_MAX: usize = 5;
/// The default port of the kubelet API.
pub const PORT: u16 = 10_250;

/// An invalid eviction threshold, reservation, duration, image garbage collection policy, log directory or credential provider.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub(crate) String);

impl Config {
    /// The node's IPs, primary first.
    pub(crate) fn node_ips(&self) -> Vec<String> {
        [self.node_ip].into_iter().chain(self.node_ipv6.map(IpAddr::V6)).map(|ip| ip.to_string()).collect()
    }
}

impl std::fmt::Debug for Config {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Config")
            .field("node_name", &self.node_name)
            .field("node_ip", &self.node_ip)
            .field("root_dir", &self.root_dir)
            .field("cri_socket", &self.cri_socket)
            .field("listen", &self.options.listen)
            .field("max_pods", &self.options.max_pods)
            .finish_non_exhaustive()
    }
}
