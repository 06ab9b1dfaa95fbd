//! The process-wide Prometheus registry, with one name prefix per component.

#[cfg(target_os = "linux")]
mod process;
mod rest_client;
pub mod text;

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::{
    encoding::text::encode,
    metrics::{family::Family, histogram::Histogram},
    registry::Registry,
};

pub use self::rest_client::RestClientMetrics;

/// Histograms with the same buckets, one per set of labels.
pub type Histograms<Labels> = Family<Labels, Histogram, fn() -> Histogram>;

/// Creates a histogram of request durations in seconds. Kubernetes' SLO rules need the buckets at 1, 5 and 30.
pub fn request_histogram() -> Histogram {
    Histogram::new([0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0])
}

/// A shared handle to the registry that components register with and `/metrics` renders.
#[derive(Debug, Clone, Default)]
pub struct Metrics(Arc<Mutex<Registry>>);

impl Metrics {
    /// Creates an empty registry.
    pub fn new() -> Self {
        Self::default()
    }

    /// Calls `register` with a sub-registry whose metric names start with `prefix`.
    pub fn register(&self, prefix: &str, register: impl FnOnce(&mut Registry)) {
        register(self.0.lock().sub_registry_with_prefix(prefix));
    }

    /// Renders all metrics in the OpenMetrics text format.
    pub fn render(&self) -> String {
        let mut text = String::new();
        // Formatting into a String cannot fail.
        let _ = encode(&mut text, &self.0.lock());
        text
    }
}
