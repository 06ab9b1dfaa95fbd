//! The process-wide Prometheus registry, with one name prefix per component.

use std::sync::Arc;

use parking_lot::Mutex;
use prometheus_client::{encoding::text::encode, registry::Registry};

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
