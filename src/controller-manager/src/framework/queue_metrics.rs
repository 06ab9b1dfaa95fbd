//! client-go's `workqueue_*` metrics.

use component_base::metrics::{Histograms, Metrics};
use prometheus_client::metrics::{
    counter::Counter,
    family::Family,
    gauge::Gauge,
    histogram::{Histogram, exponential_buckets},
};

type Labels = [(&'static str, &'static str); 1];

/// The metrics of all work queues. They outlive the controllers, which restart with each Raft term.
#[derive(Debug, Clone)]
pub struct WorkqueueMetrics {
    adds: Family<Labels, Counter>,
    retries: Family<Labels, Counter>,
    depth: Family<Labels, Gauge>,
    waits: Histograms<Labels>,
    work: Histograms<Labels>,
}

/// The series of one controller, which its queues share.
#[derive(Debug, Clone)]
pub(super) struct QueueMetrics {
    pub adds: Counter,
    pub retries: Counter,
    pub depth: Gauge,
    pub waits: Histogram,
    pub work: Histogram,
}

impl WorkqueueMetrics {
    /// Creates the metrics and registers them.
    pub fn new(registry: &Metrics) -> Self {
        let histograms = || Histograms::new_with_constructor(|| Histogram::new(exponential_buckets(1e-5, 4.0, 12)));
        let (adds, retries, depth) = Default::default();
        let metrics = Self { adds, retries, depth, waits: histograms(), work: histograms() };

        let Self { adds, retries, depth, waits, work } = metrics.clone();
        registry.register("workqueue", |registry| {
            registry.register("adds", "Keys that became ready for a worker", adds);
            registry.register("retries", "Failed reconciles", retries);
            registry.register("depth", "Keys that wait for a worker", depth);
            registry.register("queue_duration_seconds", "Time for which a key waited for a worker", waits);
            registry.register("work_duration_seconds", "Duration of a reconcile", work);
        });
        metrics
    }

    pub(super) fn of_controller(&self, name: &'static str) -> QueueMetrics {
        let labels = [("name", name.trim_end_matches("-controller"))];
        QueueMetrics {
            adds: self.adds.get_or_create_owned(&labels),
            retries: self.retries.get_or_create_owned(&labels),
            depth: self.depth.get_or_create_owned(&labels),
            waits: self.waits.get_or_create_owned(&labels),
            work: self.work.get_or_create_owned(&labels),
        }
    }
}
