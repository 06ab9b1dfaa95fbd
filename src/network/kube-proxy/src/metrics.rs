//! kube-proxy's `kubeproxy_*` metrics.

use component_base::metrics::{Metrics, request_histogram};
use prometheus_client::metrics::{counter::Counter, histogram::Histogram};

#[derive(Clone)]
pub struct ProxyMetrics {
    pub syncs: Histogram,
    pub service_changes: Counter,
    pub endpoint_changes: Counter,
}

impl ProxyMetrics {
    pub fn new(registry: &Metrics) -> Self {
        let metrics = Self {
            syncs: request_histogram(),
            service_changes: Counter::default(),
            endpoint_changes: Counter::default(),
        };
        let Self { syncs, service_changes, endpoint_changes } = metrics.clone();
        registry.register("kubeproxy_sync_proxy_rules", |registry| {
            registry.register("duration_seconds", "Time to put a batch of changes into effect", syncs);
            registry.register("service_changes", "Watch events of Services", service_changes);
            registry.register("endpoint_changes", "Watch events of EndpointSlices", endpoint_changes);
        });
        metrics
    }
}
