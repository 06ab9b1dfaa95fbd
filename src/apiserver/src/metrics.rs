//! The API server's Prometheus metrics, under the upstream names that dashboards expect.

use std::sync::{Arc, atomic::AtomicU64};

use component_base::metrics::Metrics;
use http::StatusCode;
use jiff::SignedDuration;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
};

use crate::{chain::RequestInfo, core::Core};

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    verb: String,
    group: String,
    version: String,
    resource: String,
    subresource: String,
    code: u16,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct VerbLabels {
    verb: String,
    resource: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct KindLabels {
    request_kind: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ObjectLabels {
    resource: String,
}

type Durations = Family<VerbLabels, Histogram, fn() -> Histogram>;

/// The API server's metrics.
#[derive(Debug, Clone)]
pub struct ServerMetrics {
    all: Metrics,
    requests: Family<RequestLabels, Counter>,
    durations: Durations,
    in_flight: Family<KindLabels, Gauge>,
    objects: Family<ObjectLabels, Gauge>,
    revision: Gauge<f64, AtomicU64>,
}

/// The labels of a request in progress.
#[derive(Debug)]
pub struct Observation(RequestLabels);

fn buckets() -> Histogram {
    Histogram::new([0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0])
}

impl ServerMetrics {
    /// Creates the metrics and registers them in the process-wide registry.
    pub fn new(all: Metrics) -> Self {
        let metrics = Self {
            all: all.clone(),
            requests: Family::default(),
            durations: Family::new_with_constructor(buckets as fn() -> Histogram),
            in_flight: Family::default(),
            objects: Family::default(),
            revision: Gauge::default(),
        };
        let registered = metrics.clone();
        all.register("apiserver", |registry| {
            registry.register("request", "API requests handled", registered.requests);
            registry.register(
                "request_duration_seconds",
                "Time from receiving a request to sending its response headers",
                registered.durations,
            );
            registry.register("current_inflight_requests", "Requests currently in flight", registered.in_flight);
            registry.register("storage_objects", "Stored objects per resource", registered.objects);
            registry.register("watch_cache_revision", "Current revision of the watch cache", registered.revision);
        });

        metrics
    }

    /// Captures the labels of a request, to be passed to [`Self::end`].
    pub fn begin(&self, info: &RequestInfo) -> Observation {
        // Non-resource paths are client-controlled, so they do not become label values.
        let text = |text: &str| if info.is_resource { text.to_owned() } else { String::new() };
        Observation(RequestLabels {
            verb: info.verb.to_ascii_uppercase(),
            group: text(&info.group),
            version: text(&info.version),
            resource: text(&info.resource),
            subresource: text(&info.subresource),
            code: 0,
        })
    }

    /// Records a completed request.
    pub fn end(&self, observation: Observation, code: StatusCode, elapsed: SignedDuration) {
        let mut labels = observation.0;
        labels.code = code.as_u16();
        if matches!(code, StatusCode::NOT_FOUND | StatusCode::FORBIDDEN | StatusCode::UNAUTHORIZED) {
            // Requests for nonexistent resources must not increase label cardinality.
            labels.resource.clear();
            labels.group.clear();
            labels.version.clear();
            labels.subresource.clear();
        }

        if labels.verb != "WATCH" {
            let verb = VerbLabels { verb: labels.verb.clone(), resource: labels.resource.clone() };
            self.durations.get_or_create(&verb).observe(elapsed.as_secs_f64());
        }
        self.requests.get_or_create(&labels).inc();
    }

    /// Refreshes the gauges and renders all metrics of the process in OpenMetrics text format.
    pub fn render(&self, core: &Arc<Core>) -> String {
        let (reads, writes) = core.inflight.current();
        let gauge = |kind| self.in_flight.get_or_create(&KindLabels { request_kind: kind }).clone();
        gauge("readOnly").set(i64::try_from(reads).unwrap_or(i64::MAX));
        gauge("mutating").set(i64::try_from(writes).unwrap_or(i64::MAX));
        for cache in core.cacher.resources() {
            let resource = crate::fail::qualified(&cache.group, &cache.resource);
            let objects = i64::try_from(cache.len()).unwrap_or(i64::MAX);
            self.objects.get_or_create(&ObjectLabels { resource }).set(objects);
        }
        self.revision.set(core.cacher.revision() as f64);
        self.all.render()
    }
}
