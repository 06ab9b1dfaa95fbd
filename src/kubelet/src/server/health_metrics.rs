//! `/metrics/probes` and `/metrics/slis`: the results of the Pods' probes and of the kubelet's own health check.

use std::fmt::Write;

use crate::{
    pod::{traits::PodExt, worker::Snapshot},
    probes::ProbeCounts,
};

/// Renders `/metrics/probes`.
pub(super) fn probes(pods: &[Snapshot]) -> String {
    let mut out = "# HELP prober_probe_total Probe attempts by result.\n# TYPE prober_probe_total counter\n".to_owned();
    for Snapshot { pod, probes, .. } in pods {
        let (namespace, name, uid) = (pod.namespace(), pod.name(), pod.uid());
        for ProbeCounts { container, kind, successful, failed, unknown } in probes.counts() {
            let results = [("failed", failed), ("successful", successful), ("unknown", unknown)];
            for (result, count) in results.into_iter().filter(|(_, count)| *count > 0) {
                // Writing to a `String` cannot fail.
                let _ = writeln!(
                    out,
                    "prober_probe_total{{container=\"{container}\",namespace=\"{namespace}\",pod=\"{name}\",pod_uid=\"{uid}\",\
                     probe_type=\"{}\",result=\"{result}\"}} {count}",
                    kind.as_str()
                );
            }
        }
    }
    out
}

/// Renders `/metrics/slis`. The only check is `ping`, which passes whenever the kubelet responds.
pub(super) fn slis(health_checks: u64) -> String {
    format!(
        "# HELP kubernetes_healthcheck The result of a health check.\n\
         # TYPE kubernetes_healthcheck gauge\n\
         kubernetes_healthcheck{{name=\"ping\",type=\"healthz\"}} 1\n\
         # HELP kubernetes_healthchecks_total Health checks by result.\n\
         # TYPE kubernetes_healthchecks_total counter\n\
         kubernetes_healthchecks_total{{name=\"ping\",status=\"success\",type=\"healthz\"}} {health_checks}\n"
    )
}
