//! kube-scheduler's `scheduler_*` metrics.

use std::time::{Duration, Instant};

use component_base::metrics::{Histograms, Metrics};
use prometheus_client::metrics::{
    counter::Counter,
    family::Family,
    gauge::Gauge,
    histogram::{Histogram, exponential_buckets},
};

use crate::{SCHEDULER_NAME, framework::Decision, queue::Attempt};

type ResultLabels = [(&'static str, &'static str); 2];

/// As upstream, Pods with more attempts share one series.
const ATTEMPTS_MAX: u32 = 15;

/// The scheduler's metrics. They outlive the scheduler, which restarts with each Raft term.
#[derive(Debug, Clone)]
pub struct SchedulerMetrics {
    algorithm: Histogram,
    attempts: Family<ResultLabels, Counter>,
    attempt_durations: Histograms<ResultLabels>,
    pod_durations: Histograms<[(&'static str, u32); 1]>,
    preemptions: Counter,
    pending: [Gauge; 3],
}

impl SchedulerMetrics {
    /// Creates the metrics and registers them.
    pub fn new(registry: &Metrics) -> Self {
        let pending = Family::<_, Gauge>::default();
        let metrics = Self {
            algorithm: Histogram::new(exponential_buckets(1e-5, 2.0, 20)),
            attempts: Family::default(),
            attempt_durations: Histograms::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 15))),
            pod_durations: Histograms::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 22))),
            preemptions: Counter::default(),
            pending: ["active", "backoff", "unschedulable"]
                .map(|queue| pending.get_or_create_owned(&[("queue", queue)])),
        };

        let Self { algorithm, attempts, attempt_durations, pod_durations, preemptions, .. } = metrics.clone();
        registry.register("scheduler", |registry| {
            registry.register("scheduling_algorithm_duration_seconds", "Time to choose a node", algorithm);
            registry.register("schedule_attempts", "Attempts to schedule a Pod", attempts);
            registry.register(
                "scheduling_attempt_duration_seconds",
                "Duration of an attempt, with binding",
                attempt_durations,
            );
            registry.register(
                "pod_scheduling_sli_duration_seconds",
                "Time from queuing a Pod to its binding",
                pod_durations,
            );
            registry.register("preemption_attempts", "Decisions to preempt Pods", preemptions);
            registry.register("pending_pods", "Pods that wait to be scheduled", pending);
        });
        metrics
    }

    /// Records a scheduling cycle. An attempt that found a node ends with [`Self::record_binding`].
    pub(crate) fn record_decision(&self, decision: &Decision, elapsed: Duration) {
        self.algorithm.observe(elapsed.as_secs_f64());
        match decision {
            Decision::Node { .. } => {}
            Decision::Unschedulable { .. } => self.record_attempt("unschedulable", elapsed),
            Decision::Preempt { .. } => {
                self.preemptions.inc();
                self.record_attempt("unschedulable", elapsed);
            }
            Decision::Failed(_) => self.record_attempt("error", elapsed),
        }
    }

    /// Records the outcome of a binding, if the Pod had an attempt in flight.
    pub(crate) fn record_binding(&self, attempt: Option<Attempt>, is_bound: bool) {
        let (Some(Attempt { number, queued, started }), now) = (attempt, Instant::now()) else { return };
        self.record_attempt(if is_bound { "scheduled" } else { "error" }, now - started);
        if is_bound {
            self.pod_durations
                .get_or_create(&[("attempts", number.min(ATTEMPTS_MAX))])
                .observe((now - queued).as_secs_f64());
        }
    }

    /// Sets the numbers of active, backing off and unschedulable Pods.
    pub(crate) fn set_pending(&self, lengths: [usize; 3]) {
        self.pending.iter().zip(lengths).for_each(|(gauge, length)| _ = gauge.set(length as i64));
    }

    fn record_attempt(&self, result: &'static str, elapsed: Duration) {
        let labels = [("profile", SCHEDULER_NAME), ("result", result)];
        self.attempts.get_or_create(&labels).inc();
        self.attempt_durations.get_or_create(&labels).observe(elapsed.as_secs_f64());
    }
}
