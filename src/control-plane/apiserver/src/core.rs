//! Configuration and shared state of an API server.

use std::{
    fmt,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use arc_swap::ArcSwap;
use axum::Router;
use cluster_network::ClusterNetwork;
use component_base::{SharedClock, SharedEntropy, Tasks};
use rustls::client::ResolvesClientCert;
use storage::SharedStore;

use crate::{
    cacher::Cacher, chain::authorize::Authorizers, endpoints::costly, flow_control::FlowControl,
    metrics::ServerMetrics, resources::Table, subresources::KubeletClient,
};

/// API server configuration.
#[derive(Clone)]
pub struct Config {
    /// The address that clients connect to; also the endpoint of the `kubernetes` Service.
    pub advertised: SocketAddr,
    /// The cluster's CIDRs. They also select the datapath, which determines whether nodes enforce NetworkPolicy.
    pub network: ClusterNetwork,
    /// Inclusive NodePort range.
    pub node_ports: (u16, u16),
    /// The concurrency limit that the priority levels divide among themselves.
    pub seats: u32,
    /// The tolerations that admission adds to Pods.
    pub default_toleration_seconds: admission::DefaultTolerationSeconds,
    /// TLS client configuration for kubelet connections. Without it, logs and streams are unavailable.
    pub kubelet_tls: Option<Arc<rustls::ClientConfig>>,
    /// The tunnels that nodes open, by user name.
    pub tunnels: Arc<reverse_tunnel::Tunnels>,
    /// The nodes that may read the ingress proxies' Secrets. `None` selects all.
    pub ingress_nodes: Option<k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector>,
    /// The external authenticators, and the order of the authorizers.
    pub plugins: Arc<auth_plugins::Plugins>,
    /// The `front-proxy-client` certificate, presented to extension API servers.
    pub front_proxy: Option<Arc<dyn ResolvesClientCert>>,
    /// The CAs whose client certificates authenticate, and those that are published to extension API servers.
    pub client_cas: Arc<auth::ClientCas>,
    /// Writes audit events, if audit logging is on.
    pub audit: Option<Arc<crate::audit::Auditor>>,
}

impl fmt::Debug for Config {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Config")
            .field("advertised", &self.advertised)
            .field("network", &self.network)
            .field("node_ports", &self.node_ports)
            .finish_non_exhaustive()
    }
}

/// State shared by all handlers. Clones refer to the same components.
#[derive(Clone)]
pub struct Core {
    /// Static configuration.
    pub config: Config,
    /// Wall clock.
    pub clock: SharedClock,
    /// Source of UIDs, name suffixes and other random values.
    pub entropy: SharedEntropy,
    /// Background tasks and the shutdown signal.
    pub tasks: Tasks,
    /// Request and storage metrics.
    pub metrics: ServerMetrics,
    /// Target of writes. For controllers, this is a fenced view that accepts writes only while this server is the
    /// leader.
    pub store: SharedStore,
    /// The served resources, swapped when CRDs or APIServices change.
    pub tables: Arc<ArcSwap<Table>>,
    /// The watch cache.
    pub cacher: Arc<Cacher>,
    /// Verifies client certificates and bearer tokens.
    pub authenticator: Arc<auth::Authenticator>,
    /// Node and RBAC authorizers.
    pub authorizers: Arc<Authorizers>,
    /// Built-in admission plugins.
    pub admission: Arc<admission::Chain>,
    /// Compiled admission policies.
    pub policies: Arc<crate::policies::PolicyCache>,
    /// Decoded admission webhooks.
    pub webhooks: Arc<crate::webhooks::WebhookCache>,
    /// Signs ServiceAccount tokens.
    pub tokens: Arc<auth::TokenSigner>,
    /// The limits on concurrent writes of large objects.
    pub(crate) costly_writes: Arc<costly::Limits>,
    /// API Priority and Fairness.
    pub(crate) flow_control: Arc<FlowControl>,
    /// Client for the kubelet API.
    pub kubelets: KubeletClient,
    /// Handles the paths under `/coracle/`.
    pub extra_routes: Router,
    pub(crate) crds: Arc<crate::custom::CrdIndex>,
    pub(crate) deflate_cache: Arc<parking_lot::Mutex<crate::endpoints::deflate::DeflateCache>>,
    pub(crate) bootstrapped: Arc<AtomicBool>,
}

impl Core {
    /// Returns a snapshot of the served resources.
    pub fn table(&self) -> Arc<Table> {
        self.tables.load_full()
    }

    /// Returns whether the bootstrap step of start-up has finished.
    pub fn is_bootstrapped(&self) -> bool {
        self.bootstrapped.load(Ordering::Acquire)
    }
}

impl fmt::Debug for Core {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Core")
            .field("config", &self.config)
            .field("cacher", &self.cacher)
            .finish_non_exhaustive()
    }
}
