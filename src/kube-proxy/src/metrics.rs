//! kube-proxy's `kubeproxy_*` metrics.

use component_base::metrics::{Metrics, request_histogram};
use prometheus_client::metrics::{counter::Counter, histogram::Histogram};

use crate::proxy::WatchEvent;

#[derive(Clone)]
pub struct ProxyMetrics {
    pub syncs: Histogram,
    service_changes: Counter,
    endpoint_changes: Counter,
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

    pub fn count(&self, event: &WatchEvent) {
        match event {
            WatchEvent::Service(_) => _ = self.service_changes.inc(),
            WatchEvent::Slice(_) => _ = self.endpoint_changes.inc(),
            WatchEvent::Node(_) => {}
        }
    }
}
