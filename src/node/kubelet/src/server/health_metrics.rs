//! `/metrics/probes` and `/metrics/slis`: the results of the Pods' probes and of the kubelet's own health check.

use component_base::metrics::text::{MetricType, TextWriter};
use kubelet_base::pod::PodExt;

use crate::{pod::worker::Snapshot, probes::ProbeCounts};

/// Renders `/metrics/probes`.
pub(super) fn probes(pods: &[Snapshot]) -> String {
    let mut text = TextWriter::default();
    let mut family = text.family("prober_probe_total", MetricType::Counter, "Probe attempts by result.");

    for Snapshot { pod, probes, .. } in pods {
        for ProbeCounts { container, kind, successful, failed, unknown } in probes.counts() {
            let results = [("failed", failed), ("successful", successful), ("unknown", unknown)];
            for (result, count) in results.into_iter().filter(|(_, count)| *count > 0) {
                let labels = [
                    ("container", &*container),
                    ("namespace", pod.namespace()),
                    ("pod", pod.name()),
                    ("pod_uid", pod.uid()),
                    ("probe_type", kind.as_str()),
                    ("result", result),
                ];
                family.sample(&labels, count);
            }
        }
    }

    text.finish()
}

/// Renders `/metrics/slis`. The only check is `ping`, which passes whenever the kubelet responds.
pub(super) fn slis(health_checks: u64) -> String {
    let mut text = TextWriter::default();
    text.family("kubernetes_healthcheck", MetricType::Gauge, "The result of a health check.")
        .sample(&[("name", "ping"), ("type", "healthz")], 1);
    text.family("kubernetes_healthchecks_total", MetricType::Counter, "Health checks by result.")
        .sample(&[("name", "ping"), ("status", "success"), ("type", "healthz")], health_checks);
    text.finish()
}
