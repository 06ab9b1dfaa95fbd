//! CRI's `ListPodSandboxMetrics`: the requests of HTTP components, and the metrics of [`cadvisor`].

use std::collections::BTreeMap;

use cri::v1::{self, MetricType};

use super::{Container, Pods, cadvisor, containers::running};

const FAILURES: &str = "container_wasm_http_request_failures_total";
const IN_FLIGHT: &str = "container_wasm_http_requests_in_flight";
const REQUESTS: &str = "container_wasm_http_requests_total";
const LOCAL_REQUESTS: &str = "container_wasm_http_local_requests_total";
const LABELS: [&str; 3] = ["container", "namespace", "pod"];

/// Describes the metrics of [`Pods::list_metrics`].
pub fn metric_descriptors() -> Vec<v1::MetricDescriptor> {
    let descriptor = |name: &str, help: &str, extra_label: Option<&str>| v1::MetricDescriptor {
        name: name.to_owned(),
        help: help.to_owned(),
        label_keys: LABELS.into_iter().chain(extra_label).map(str::to_owned).collect(),
    };

    let http = [
        descriptor(FAILURES, "Requests that failed, by reason.", Some("reason")),
        descriptor(IN_FLIGHT, "Requests that are queued or running.", None),
        descriptor(REQUESTS, "Requests received, without the kubelet's probes.", None),
        descriptor(LOCAL_REQUESTS, "Requests received through memory from Wasm guests on the same node.", None),
    ];
    http.into_iter().chain(cadvisor::descriptors()).collect()
}

impl Pods {
    /// Returns the metrics of all running containers, grouped by sandbox. `pod_uids` is a comma-separated filter. Unless
    /// `only_http` is set, this blocks on reading cgroups.
    pub fn list_metrics(&self, pod_uids: Option<&str>, only_http: bool) -> Vec<v1::PodSandboxMetrics> {
        let containers: Vec<_> = {
            let table = self.table.lock();
            match pod_uids {
                Some(uids) => {
                    uids.split(',').flat_map(|uid| table.with_uid(uid)).flat_map(|pod| pod.containers.clone()).collect()
                }
                None => table.containers.values().cloned().collect(),
            }
        };

        let (mut by_sandbox, now) = (BTreeMap::new(), self.now());
        for container in &containers {
            let Ok(workload) = running(container) else { continue };
            let mut metrics =
                workload.http_stats().map(|stats| http_metrics(container, stats, now)).unwrap_or_default();
            if !only_http {
                metrics.extend(cadvisor::container_metrics(container, &workload, now));
            }
            if metrics.is_empty() {
                continue;
            }

            let sandbox = &container.sandbox;
            let of_sandbox = by_sandbox.entry(sandbox.id()).or_insert_with(|| v1::PodSandboxMetrics {
                pod_sandbox_id: sandbox.id().to_owned(),
                metrics: if only_http { Vec::new() } else { cadvisor::network_metrics(sandbox, now) },
                container_metrics: Vec::new(),
            });
            of_sandbox
                .container_metrics
                .push(v1::ContainerMetrics { container_id: container.id().to_owned(), metrics });
        }
        by_sandbox.into_values().collect()
    }
}

fn http_metrics(container: &Container, stats: runtime_wasm::HttpStats, timestamp: i64) -> Vec<v1::Metric> {
    let pod = &container.sandbox.record.metadata;
    let labels = [container.record.metadata.name.as_str(), &pod.namespace, &pod.name];
    let metric = |name: &str, metric_type: MetricType, extra_label: Option<&str>, value| v1::Metric {
        name: name.to_owned(),
        timestamp,
        metric_type: metric_type.into(),
        label_values: labels.into_iter().chain(extra_label).map(str::to_owned).collect(),
        value: Some(v1::UInt64Value { value }),
    };

    let failures =
        stats.failures.map(|(reason, count)| metric(FAILURES, MetricType::Counter, Some(reason.label()), count));
    let requests = [
        metric(IN_FLIGHT, MetricType::Gauge, None, stats.in_flight),
        metric(REQUESTS, MetricType::Counter, None, stats.requests),
        metric(LOCAL_REQUESTS, MetricType::Counter, None, stats.local_requests),
    ];
    failures.into_iter().chain(requests).collect()
}
