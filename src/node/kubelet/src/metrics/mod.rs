//! The metrics of `/metrics`, under the upstream kubelet's names.
//!
//! [`KubeletMetrics`] counts work as it happens, in series whose number does not depend on the Pods. Everything about
//! particular Pods is computed during a scrape, by the [`collector`].

mod collector;

use std::time::Duration;

use component_base::metrics::{Histograms, Metrics};
use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram};

pub use collector::register_collector;

use crate::eviction::Signal;

type Label<Value = &'static str> = [(&'static str, Value); 1];

/// The kubelet's counters and histograms.
#[derive(Debug)]
pub struct KubeletMetrics {
    runtime_operations: Family<Label<String>, Counter>,
    runtime_errors: Family<Label<String>, Counter>,
    runtime_durations: Histograms<Label<String>>,
    pod_starts: Histogram,
    pod_workers: Histograms<Label>,
    user_namespaced_pods: Counter,
    user_namespaced_errors: Counter,
    terminated_containers: Family<[(&'static str, String); 3], Counter>,
    relist_durations: Histogram,
    relist_intervals: Histogram,
    /// Gauges that only grow, because the name of a counter would end in `_total`.
    evictions: Family<Label, Gauge>,
    volume_setups: Histograms<[(&'static str, String); 3]>,
}

/// Upstream's alert on slow Pod starts needs buckets beyond a minute.
fn seconds() -> Histogram {
    Histogram::new([0.001, 0.005, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0, 30.0, 60.0, 120.0, 300.0])
}

impl KubeletMetrics {
    /// Creates the metrics and registers them.
    pub fn new(metrics: &Metrics) -> Self {
        let this = Self {
            runtime_operations: Family::default(),
            runtime_errors: Family::default(),
            runtime_durations: Family::new_with_constructor(seconds),
            pod_starts: seconds(),
            pod_workers: Family::new_with_constructor(seconds),
            user_namespaced_pods: Counter::default(),
            user_namespaced_errors: Counter::default(),
            terminated_containers: Family::default(),
            relist_durations: seconds(),
            relist_intervals: seconds(),
            evictions: Family::default(),
            volume_setups: Family::new_with_constructor(seconds),
        };

        metrics.register("kubelet", |registry| {
            registry.register("runtime_operations", "CRI calls", this.runtime_operations.clone());
            registry.register("runtime_operations_errors", "CRI calls that failed", this.runtime_errors.clone());
            registry.register(
                "runtime_operations_duration_seconds",
                "Duration of CRI calls",
                this.runtime_durations.clone(),
            );
            registry.register(
                "pod_start_duration_seconds",
                "Time from seeing a Pod until it runs",
                this.pod_starts.clone(),
            );
            registry.register(
                "pod_worker_duration_seconds",
                "Time that a Pod's worker was busy",
                this.pod_workers.clone(),
            );
            registry.register(
                "pleg_relist_duration_seconds",
                "Time to list all containers",
                this.relist_durations.clone(),
            );
            registry.register(
                "pleg_relist_interval_seconds",
                "Time between periodic lists",
                this.relist_intervals.clone(),
            );
            registry.register(
                "started_user_namespaced_pods",
                "Attempts to start a Pod with a user namespace",
                this.user_namespaced_pods.clone(),
            );
            registry.register(
                "started_user_namespaced_pods_errors",
                "Failed attempts to start a Pod with a user namespace",
                this.user_namespaced_errors.clone(),
            );
            registry.register(
                "terminated_containers",
                "Containers that have exited",
                this.terminated_containers.clone(),
            );
            registry.register("evictions", "Pods evicted under node pressure", this.evictions.clone());
        });
        metrics.register("storage_operation", |registry| {
            registry.register("duration_seconds", "Time to set up a volume", this.volume_setups.clone());
        });
        this
    }

    /// Records that a Pod is running, `elapsed` after the kubelet first saw it.
    pub fn pod_started(&self, elapsed: Duration) {
        self.pod_starts.observe(elapsed.as_secs_f64());
    }

    /// Records an attempt to start a Pod with `hostUsers: false`.
    pub fn user_namespaced_pod_started(&self) {
        self.user_namespaced_pods.inc();
    }

    /// Records that such an attempt has failed.
    pub fn user_namespaced_pod_failed(&self) {
        self.user_namespaced_errors.inc();
    }

    /// Records the exit of a container. `container_type` is `container`, `init_container` or `ephemeral_container`.
    pub fn container_terminated(&self, container_type: &str, exit_code: i32, reason: &str) {
        // The reason comes from the runtime.
        let reason = reason.chars().filter(char::is_ascii_alphanumeric).collect();
        let labels =
            [("container_type", container_type.to_owned()), ("exit_code", exit_code.to_string()), ("reason", reason)];
        self.terminated_containers.get_or_create(&labels).inc();
    }

    /// Records a period in which a worker had operations in flight. `operation` is `create`, `sync` or `kill`.
    pub fn worker_finished(&self, operation: &'static str, elapsed: Duration) {
        self.pod_workers.get_or_create(&[("operation_type", operation)]).observe(elapsed.as_secs_f64());
    }

    /// Records a list of the runtime's state. `interval` is the time since the previous one, if they are periodic.
    pub fn relisted(&self, elapsed: Duration, interval: Option<Duration>) {
        self.relist_durations.observe(elapsed.as_secs_f64());
        if let Some(interval) = interval {
            self.relist_intervals.observe(interval.as_secs_f64());
        }
    }

    /// Records the eviction of a Pod.
    pub fn evicted(&self, signal: Signal) {
        self.evictions.get_or_create(&[("eviction_signal", signal.name())]).inc();
    }
}

impl kubelet_volumes::SetupObserver for KubeletMetrics {
    fn volume_set_up(&self, plugin: &str, succeeded: bool, elapsed: Duration) {
        let labels = [
            ("operation_name", "volume_mount".to_owned()),
            ("status", if succeeded { "success" } else { "fail-unknown" }.to_owned()),
            ("volume_plugin", format!("kubernetes.io/{plugin}")),
        ];
        self.volume_setups.get_or_create(&labels).observe(elapsed.as_secs_f64());
    }
}

impl cri::CallObserver for KubeletMetrics {
    fn observe(&self, method: &str, elapsed: Duration, failed: bool) {
        let labels = [("operation_type", operation_type(method))];
        self.runtime_operations.get_or_create(&labels).inc();
        self.runtime_errors.get_or_create(&labels).inc_by(failed.into());
        self.runtime_durations.get_or_create(&labels).observe(elapsed.as_secs_f64());
    }
}

/// Converts a CRI method to upstream's label: `RunPodSandbox` becomes `run_podsandbox`.
fn operation_type(method: &str) -> String {
    let mut label = String::with_capacity(method.len() * 2);
    for (index, letter) in method.char_indices() {
        if index > 0 && letter.is_ascii_uppercase() && !method[index..].starts_with("Sandbox") {
            label.push('_');
        }
        label.push(letter.to_ascii_lowercase());
    }
    label
}
