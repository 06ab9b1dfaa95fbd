//! The paths, parameters and responses by which statistics get from kubelets to the API server and the HPA controller.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The kubelet path that returns [`PodLoads`]. It accepts [`PODS_PARAMETER`].
pub const PODS_PATH: &str = "/stats/traffic/pods";
/// The kubelet path, followed by `/NAMESPACE/NAME`, that returns a [`ProxyLoad`]. It accepts [`DRAINING_PARAMETER`].
pub const SERVICES_PATH: &str = "/stats/traffic/services";
/// The API server path, followed by `/NAMESPACE/NAME`, that returns the number of a Service's open connections and
/// requests in flight. Unlike the custom metrics API, an adapter does not replace it.
pub const ACTIVITY_PATH: &str = "/coracle/v1/service-activity";

/// Limits a kubelet's response to these comma-separated Pod UIDs. `/stats/summary` accepts it too.
pub const PODS_PARAMETER: &str = "pods";
/// The most UIDs that fit a request's headers. For more Pods, a client requests all.
pub const PODS_MAX: usize = 256;
/// If true, the node first waits until it holds the Service's new connections.
pub const DRAINING_PARAMETER: &str = "draining";

/// The gRPC metadata that limits `ListPodSandboxMetrics` to comma-separated Pod UIDs. Other runtimes ignore it.
pub const CRI_PODS_KEY: &str = "coracle-pod-uids";

/// A built-in metric of `custom.metrics.k8s.io`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Metric {
    /// The name in an HPA.
    pub name: &'static str,
    /// The component that counts.
    pub source: Source,
    /// Whether the value is [`Load::rate_millis`] rather than [`Load::active`].
    pub is_rate: bool,
}

/// The component that counts a metric's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// The runtime's HTTP server.
    WasmHttp,
    /// The ingress proxy.
    Ingress,
    /// The Service proxy.
    Tcp,
}

impl Metric {
    /// Services have all of these, and Pods those of [`Source::WasmHttp`].
    pub const ALL: [Self; 6] = [
        Self { name: "http_requests_per_second", source: Source::WasmHttp, is_rate: true },
        Self { name: "http_requests_in_flight", source: Source::WasmHttp, is_rate: false },
        Self { name: "ingress_requests_per_second", source: Source::Ingress, is_rate: true },
        Self { name: "ingress_requests_in_flight", source: Source::Ingress, is_rate: false },
        Self { name: "tcp_connections_per_second", source: Source::Tcp, is_rate: true },
        Self { name: "tcp_connections_open", source: Source::Tcp, is_rate: false },
    ];

    /// Looks up a metric by name.
    pub fn find(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|metric| metric.name == name)
    }

    /// The metric's value in thousandths.
    pub fn millis(self, load: Load) -> u64 {
        if self.is_rate { load.rate_millis } else { load.active.saturating_mul(1000) }
    }
}

/// A measurement of requests or of connections.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Load {
    /// New ones per second, in thousandths.
    pub rate_millis: u64,
    /// The period of the rate.
    pub window_seconds: u64,
    /// Requests in flight, or open connections.
    pub active: u64,
}

impl Load {
    /// The sum of two loads, with the longer window.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            rate_millis: self.rate_millis.saturating_add(other.rate_millis),
            window_seconds: self.window_seconds.max(other.window_seconds),
            active: self.active.saturating_add(other.active),
        }
    }
}

/// The requests of Pods that run a Wasm HTTP component, by Pod UID.
pub type PodLoads = BTreeMap<String, Load>;

/// The traffic of one Service in one node's proxies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyLoad {
    /// The ingress proxy's requests.
    pub ingress: Load,
    /// The Service proxy's connections.
    pub tcp: Load,
}
