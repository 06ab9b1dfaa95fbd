//! CRI's `ListPodSandboxMetrics`: the metrics of Wasm containers, and the metrics of [`cadvisor`].

use std::collections::BTreeMap;

use component_base::blocking;
use cri::v1::{self, MetricType};

use super::{
    Container, Pods, cadvisor,
    stats::{Measured, measure},
};
use crate::worker::protocol::{Details, Query};

const FAILURES: &str = "container_wasm_http_request_failures_total";
const SERVER_ERRORS: &str = "container_wasm_http_server_errors_total";
const IN_FLIGHT: &str = "container_wasm_http_requests_in_flight";
const REQUESTS: &str = "container_wasm_http_requests_total";
const LOCAL_REQUESTS: &str = "container_wasm_http_local_requests_total";
const LATENCY: &str = "container_wasm_http_request_duration_seconds_bucket";
const DEAD_LETTERS: &str = "container_wasm_dead_letters";
const DEAD_LETTER_BYTES: &str = "container_wasm_dead_letter_bytes";
const LIVE_CONNECTIONS: &str = "container_wasm_live_connections";
const LIVE_INTERRUPTIONS: &str = "container_wasm_live_interruptions_total";
const INSTANCES: &str = "container_wasm_instances";
const IMPORTS: &str = "container_wasm_import_info";
/// The limit on the series of one metric and container, which a worker chooses.
const SERIES_MAX: usize = 1024;
const LABELS: [&str; 3] = ["container", "namespace", "pod"];

/// Describes the metrics of [`Pods::list_metrics`].
pub fn metric_descriptors() -> Vec<v1::MetricDescriptor> {
    let descriptor = |name: &str, help: &str, extra_labels: &[&str]| v1::MetricDescriptor {
        name: name.to_owned(),
        help: help.to_owned(),
        label_keys: LABELS.iter().chain(extra_labels).map(|key| (*key).to_owned()).collect(),
    };

    let wasm = [
        descriptor(FAILURES, "Requests that failed, by reason.", &["reason"]),
        descriptor(SERVER_ERRORS, "5xx responses that the guest returned, without those to probes.", &[]),
        descriptor(IN_FLIGHT, "Requests that are queued or running.", &[]),
        descriptor(REQUESTS, "Requests received, without the kubelet's probes.", &[]),
        descriptor(LOCAL_REQUESTS, "Requests received through memory from Wasm guests on the same node.", &[]),
        descriptor(LATENCY, "Requests by the time until the head of their response.", &["le"]),
        descriptor(DEAD_LETTERS, "Dead letters of the container's workload.", &[]),
        descriptor(DEAD_LETTER_BYTES, "Size of the dead letters of the container's workload.", &[]),
        descriptor(LIVE_CONNECTIONS, "WebSockets, streams and long polls that the runtime holds.", &[]),
        descriptor(
            LIVE_INTERRUPTIONS,
            "Held connections that were closed because they may have missed a message.",
            &[],
        ),
        descriptor(INSTANCES, "Live instances.", &[]),
        descriptor(IMPORTS, "Imports, and whether the host provides them.", &["import", "provided"]),
    ];
    wasm.into_iter().chain(cadvisor::descriptors()).collect()
}

impl Pods {
    /// Returns the metrics of all running containers, grouped by sandbox. `pod_uids` is a comma-separated filter.
    pub async fn list_metrics(&self, pod_uids: Option<&str>, only_http: bool) -> Vec<v1::PodSandboxMetrics> {
        let containers: Vec<_> = {
            let table = self.table.lock();
            match pod_uids {
                Some(uids) => {
                    uids.split(',').flat_map(|uid| table.with_uid(uid)).flat_map(|pod| pod.containers.clone()).collect()
                }
                None => table.containers.values().cloned().collect(),
            }
        };

        let query = Query { stats: !only_http, http: true, details: !only_http && pod_uids.is_some() };
        let measured = measure(containers, query).await;
        let now = self.now();
        blocking::run(move || group_by_sandbox(&measured, only_http, now)).await
    }
}

/// Unless `only_http` is set, this blocks on reading cgroups.
fn group_by_sandbox(containers: &[Measured], only_http: bool, now: i64) -> Vec<v1::PodSandboxMetrics> {
    let mut by_sandbox = BTreeMap::new();
    for measured in containers {
        let Measured { container, workload, report } = measured;
        let mut metrics = report.http.map(|stats| http_metrics(container, stats, now)).unwrap_or_default();
        if !only_http {
            metrics.extend(cadvisor::container_metrics(measured, now));
        }
        if let Some(details) = &report.details {
            metrics.extend(detailed_metrics(container, details, now));
        }
        if metrics.is_empty() {
            continue;
        }

        let sandbox = &container.sandbox;
        let of_sandbox = by_sandbox.entry(sandbox.id()).or_insert_with(|| v1::PodSandboxMetrics {
            pod_sandbox_id: sandbox.id().to_owned(),
            metrics: if only_http {
                Vec::new()
            } else {
                cadvisor::network_metrics(sandbox, &cadvisor::cgroup_path(container, workload), now)
            },
            container_metrics: Vec::new(),
        });
        of_sandbox.container_metrics.push(v1::ContainerMetrics { container_id: container.id().to_owned(), metrics });
    }
    by_sandbox.into_values().collect()
}

/// Builds a series of `container`. As in Prometheus, the names of counters end in `_total` or `_bucket`.
fn metric(container: &Container, name: &str, extra_labels: &[&str], value: u64, timestamp: i64) -> v1::Metric {
    let pod = &container.sandbox.record.metadata;
    let labels = [container.record.metadata.name.as_str(), &pod.namespace, &pod.name];
    let is_counter = name.ends_with("_total") || name.ends_with("_bucket");
    v1::Metric {
        name: name.to_owned(),
        timestamp,
        metric_type: if is_counter { MetricType::Counter } else { MetricType::Gauge }.into(),
        label_values: labels.iter().chain(extra_labels).map(|label| (*label).to_owned()).collect(),
        value: Some(v1::UInt64Value { value }),
    }
}

fn http_metrics(container: &Container, stats: runtime_wasm::HttpStats, now: i64) -> Vec<v1::Metric> {
    let failures = stats.failures.map(|(reason, count)| metric(container, FAILURES, &[reason.label()], count, now));
    let requests = [
        (IN_FLIGHT, stats.in_flight),
        (REQUESTS, stats.requests),
        (LOCAL_REQUESTS, stats.local_requests),
        (SERVER_ERRORS, stats.server_errors),
    ];
    let dead_letters = stats.dead_letters.map(|it| [(DEAD_LETTERS, it.count), (DEAD_LETTER_BYTES, it.bytes)]);
    let live = stats.live.map(|it| [(LIVE_CONNECTIONS, it.connections), (LIVE_INTERRUPTIONS, it.interruptions)]);

    let unlabelled = requests.into_iter().chain([dead_letters, live].into_iter().flatten().flatten());
    failures.into_iter().chain(unlabelled.map(|(name, value)| metric(container, name, &[], value, now))).collect()
}

/// Returns about 50 series per container, which is too many for a scrape of the whole node.
fn detailed_metrics(container: &Container, details: &Details, now: i64) -> Vec<v1::Metric> {
    let latency = details.latency.iter().take(SERIES_MAX).map(|bucket| {
        let bound = bucket.bound.map_or_else(|| "+Inf".to_owned(), |bound| bound.as_secs_f64().to_string());
        metric(container, LATENCY, &[&bound], bucket.count, now)
    });
    let imports = details.imports.iter().take(SERIES_MAX);
    let imports =
        imports.map(|(name, provided)| metric(container, IMPORTS, &[name.as_str(), &provided.to_string()], 1, now));

    let instances = metric(container, INSTANCES, &[], details.instances, now);
    latency.chain(imports).chain([instances]).collect()
}
