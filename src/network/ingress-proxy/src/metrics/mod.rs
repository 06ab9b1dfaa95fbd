//! The proxy's Prometheus metrics.

mod routes;

use component_base::metrics::Metrics;
use http::StatusCode;
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};

pub use routes::Observer;

use routes::RouteCollector;

const STATUS_CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

/// No label depends on a request's content, so clients cannot inflate the number of series.
pub struct ProxyMetrics {
    responses: [Counter; STATUS_CLASSES.len()],
    routes: RouteCollector,
    pub retries: Counter,
    pub dropped_mirrors: Counter,
    pub connections: Gauge,
    pub shed_connections: Counter,
}

impl ProxyMetrics {
    pub fn register(metrics: &Metrics) -> Self {
        let by_class = Family::<[(&str, &str); 1], Counter>::default();
        let this = Self {
            responses: STATUS_CLASSES.map(|class| by_class.get_or_create(&[("code", class)]).clone()),
            routes: RouteCollector::default(),
            retries: Counter::default(),
            dropped_mirrors: Counter::default(),
            connections: Gauge::default(),
            shed_connections: Counter::default(),
        };

        metrics.register("ingress", |registry| {
            registry.register("responses", "Responses by status class", by_class);
            registry.register("retries", "Failed attempts after which a request was retried", this.retries.clone());
            registry.register("connections", "Open client connections", this.connections.clone());
            let shed = this.shed_connections.clone();
            registry.register("shed_connections", "Client connections closed at the connection limit", shed);
            let dropped = this.dropped_mirrors.clone();
            registry.register("dropped_mirror_requests", "Mirrored requests that got no response", dropped);
            registry.register_collector(Box::new(this.routes.clone()));
        });
        this
    }

    pub fn count_response(&self, status: StatusCode) {
        self.responses[status_class(status.as_u16())].inc();
    }
}

/// Returns an index into [`STATUS_CLASSES`].
fn status_class(status: u16) -> usize {
    usize::from(status / 100).clamp(1, STATUS_CLASSES.len()) - 1
}
