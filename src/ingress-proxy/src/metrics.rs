//! The proxy's Prometheus metrics.

use component_base::metrics::Metrics;
use http::StatusCode;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};

const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// No label depends on a request's content, so clients cannot inflate the number of series.
pub struct ProxyMetrics {
    responses: [Counter; STATUS_CLASSES.len()],
    pub retries: Counter,
    pub connections: Gauge,
    pub shed_connections: Counter,
}

impl ProxyMetrics {
    pub fn register(metrics: &Metrics) -> Self {
        let by_class = Family::<[(&str, &str); 1], Counter>::default();
        let this = Self {
            responses: STATUS_CLASSES.map(|class| by_class.get_or_create(&[("code", class)]).clone()),
            retries: Counter::default(),
            connections: Gauge::default(),
            shed_connections: Counter::default(),
        };

        metrics.register("ingress", |registry| {
            registry.register("responses", "Responses by status class", by_class);
            registry.register("retries", "Failed attempts after which a request was retried", this.retries.clone());
            registry.register("connections", "Open client connections", this.connections.clone());
            let shed = this.shed_connections.clone();
            registry.register("shed_connections", "Client connections closed at the connection limit", shed);
        });
        this
    }

    pub fn count_response(&self, status: StatusCode) {
        self.responses[usize::from(status.as_u16() / 100).clamp(1, STATUS_CLASSES.len()) - 1].inc();
    }
}
