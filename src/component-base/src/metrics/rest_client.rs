//! client-go's `rest_client_*` metrics, for the API clients of a process.

use std::{fmt, time::Duration};

use prometheus_client::{
    encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder},
    metrics::{counter::Counter, family::Family},
};

use super::{Histograms, Metrics, request_histogram};

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabels {
    code: ResponseCode,
    method: &'static str,
}

/// An HTTP status, or `None` if there was no response.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct ResponseCode(Option<u16>);

impl EncodeLabelValue for ResponseCode {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        match self.0 {
            Some(code) => code.encode(encoder),
            None => "<error>".encode(encoder),
        }
    }
}

/// Counts and times API requests. Clones share their series.
#[derive(Debug, Clone)]
pub struct RestClientMetrics {
    requests: Family<ResultLabels, Counter>,
    durations: Histograms<[(&'static str, &'static str); 1]>,
}

impl Default for RestClientMetrics {
    fn default() -> Self {
        Self { requests: Family::default(), durations: Family::new_with_constructor(request_histogram) }
    }
}

impl RestClientMetrics {
    /// Publishes the metrics in `metrics`.
    pub fn register(&self, metrics: &Metrics) {
        metrics.register("rest_client", |registry| {
            registry.register("requests", "API requests sent", self.requests.clone());
            registry.register("request_duration_seconds", "Time until the response headers", self.durations.clone());
        });
    }

    /// Records a request. `code` is `None` if it failed without a response.
    pub fn record(&self, method: &str, code: Option<u16>, elapsed: Duration) {
        let known = ["GET", "POST", "PUT", "PATCH", "DELETE"].into_iter().find(|known| *known == method);
        let method = known.unwrap_or("other");
        self.requests.get_or_create(&ResultLabels { code: ResponseCode(code), method }).inc();
        self.durations.get_or_create(&[("verb", method)]).observe(elapsed.as_secs_f64());
    }
}
