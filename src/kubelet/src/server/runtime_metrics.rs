//! The runtime's Wasm metrics, appended to `/metrics/cadvisor`.

use std::fmt::Write;

use cri::v1;

use super::resource_metrics::escaped;

/// Other runtimes serve cAdvisor's metrics over CRI, which the kubelet already derives from container stats.
const PREFIX: &str = "container_wasm_";

/// Returns the metrics in Prometheus' text format, or nothing if the runtime serves none.
pub(super) async fn scrape(cri: &cri::Clients) -> String {
    let (mut first, mut second) = (cri.runtime.clone(), cri.runtime.clone());
    let metrics = async {
        let (descriptors, metrics) = tokio::try_join!(
            first.list_metric_descriptors(v1::ListMetricDescriptorsRequest {}),
            second.list_pod_sandbox_metrics(v1::ListPodSandboxMetricsRequest {}),
        )?;
        Ok(render(&descriptors.get_ref().descriptors, &metrics.get_ref().pod_metrics))
    };

    metrics.await.unwrap_or_else(|status: tonic::Status| {
        tracing::debug!(%status, "failed to list runtime metrics");
        String::new()
    })
}

fn render(descriptors: &[v1::MetricDescriptor], pods: &[v1::PodSandboxMetrics]) -> String {
    let all = pods.iter().flat_map(|pod| &pod.container_metrics).flat_map(|container| &container.metrics);

    // Writing to a `String` cannot fail.
    let mut out = String::new();
    for v1::MetricDescriptor { name, help, label_keys } in descriptors.iter().filter(|it| it.name.starts_with(PREFIX)) {
        let mut series = all.clone().filter(|metric| metric.name == *name).peekable();
        let Some(first) = series.peek() else { continue };
        let metric_type = first.metric_type().as_str_name().to_ascii_lowercase();
        let _ = writeln!(out, "# HELP {name} {help}\n# TYPE {name} {metric_type}");

        for metric in series {
            let labels = label_keys.iter().zip(&metric.label_values);
            let labels: Vec<_> = labels.map(|(key, value)| format!("{key}=\"{}\"", escaped(value))).collect();
            let _ = writeln!(out, "{name}{{{}}} {}", labels.join(","), metric.value.unwrap_or_default().value);
        }
    }

    out
}
