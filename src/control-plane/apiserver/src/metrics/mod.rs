//! The API server's Prometheus metrics, under the upstream names that dashboards expect.

mod requests;
mod timing;

use std::{sync::atomic::AtomicU64, time::Duration};

use axum::body::Body;
use component_base::metrics::{Metrics, RestClientMetrics};
use http::{HeaderValue, Response, header};
use prometheus_client::metrics::{family::Family, gauge::Gauge, histogram::Histogram};

use self::requests::{RequestMetrics, TransactionCollector};
pub use self::{
    requests::{RequestLabels, Terminated},
    timing::{ExcludedTime, Timing, measure, record_transaction},
};
use crate::{core::Core, health};

type Label = [(&'static str, String); 1];

/// kube-apiserver's buckets for the remaining lifetime of client certificates, in hours.
const EXPIRATION_HOURS: [f64; 14] =
    [0.0, 0.5, 1.0, 2.0, 6.0, 12.0, 24.0, 48.0, 96.0, 168.0, 720.0, 2160.0, 4320.0, 8640.0];

/// The API server's metrics.
#[derive(Debug, Clone)]
pub struct ServerMetrics {
    /// The registry that `/metrics` renders.
    pub registry: Metrics,
    /// The requests of in-process clients.
    pub clients: RestClientMetrics,
    /// The results of health checks, which `/metrics/slis` renders.
    pub(crate) health: health::HealthMetrics,
    requests: RequestMetrics,
    objects: Family<Label, Gauge>,
    revision: Gauge<f64, AtomicU64>,
    certificate_expiration: Histogram,
    unavailable_services: Family<Label, Gauge>,
}

impl ServerMetrics {
    /// Creates the metrics and registers them in the process-wide registry.
    pub fn new(registry: Metrics) -> Self {
        let metrics = Self {
            registry,
            clients: RestClientMetrics::default(),
            health: health::HealthMetrics::default(),
            requests: RequestMetrics::default(),
            objects: Family::default(),
            revision: Gauge::default(),
            certificate_expiration: Histogram::new(EXPIRATION_HOURS.map(|hours| hours * 3600.0)),
            unavailable_services: Family::default(),
        };

        let Self {
            registry, clients, requests, objects, revision, certificate_expiration, unavailable_services, ..
        } = metrics.clone();
        registry.register_process(apimachinery::VERSION);
        clients.register(&registry);
        registry.register("apiserver", |registry| {
            registry.register_collector(Box::new(requests.clone()));
            registry.register("storage_objects", "Stored objects per resource", objects);
            registry.register("watch_cache_revision", "Current revision of the watch cache", revision);
            let help = "Remaining lifetime of the client certificates of new connections";
            registry.register("client_certificate_expiration_seconds", help, certificate_expiration);
        });
        registry.register("etcd", |registry| registry.register_collector(Box::new(TransactionCollector(requests))));
        registry.register("aggregator", |registry| {
            registry.register(
                "unavailable_apiservice",
                "Whether an aggregated API is unavailable",
                unavailable_services,
            );
        });
        metrics
    }

    /// Records a request whose response is about to be sent.
    pub fn record_request(
        &self,
        core: &Core,
        labels: RequestLabels,
        response: &Response<Body>,
        elapsed: Duration,
        timing: &Timing,
    ) {
        self.requests.record(labels, response, elapsed, timing, || core.table());
    }

    /// Removes the series of a deleted CRD, which would otherwise count against the limit on series for ever.
    pub fn remove_crd(&self, name: &str) {
        if let Some((plural, group)) = name.split_once('.') {
            self.requests.remove_resource(group, plural);
        }
    }

    /// Records the seconds until the client certificate of a new connection expires.
    pub fn record_client_certificate(&self, seconds: i64) {
        self.certificate_expiration.observe(seconds as f64);
    }

    /// Records the availability of all aggregated APIs, by the names of their APIServices.
    pub fn record_api_services<'a>(&self, services: impl Iterator<Item = (&'a str, bool)>) {
        self.unavailable_services.clear();
        for (name, is_available) in services {
            self.unavailable_services.get_or_create(&[("name", name.to_owned())]).set((!is_available).into());
        }
    }

    /// Refreshes the gauges and renders all metrics of the process.
    pub fn render(&self, core: &Core) -> Response<Body> {
        // The cache of a custom resource outlives its CRD.
        let stored = core.table().stored();
        for cache in core.cacher.resources() {
            let labels = [("resource", apimachinery::status::qualified(&cache.group, &cache.resource))];
            if stored.binary_search(&(cache.group.clone(), cache.resource.clone())).is_ok() {
                self.objects.get_or_create(&labels).set(i64::try_from(cache.len()).unwrap_or(i64::MAX));
            } else {
                self.objects.remove(&labels);
            }
        }
        self.revision.set(core.cacher.revision() as f64);
        open_metrics(&self.registry)
    }
}

/// Returns the metrics of `registry` in the OpenMetrics text format.
pub fn open_metrics(registry: &Metrics) -> Response<Body> {
    let mut response = Response::new(Body::from(registry.render()));
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    response
}
