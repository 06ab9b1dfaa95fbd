//! The metrics of Coracle's runtime, appended to `/metrics/cadvisor`.

use std::fmt::Write;

use cri::v1;

use super::{pod_filter::PodFilter, resource_metrics::escaped};
use crate::context::Context;

/// Returns the metrics in Prometheus' text format. Those of other runtimes would repeat the ones from container stats.
pub(super) async fn scrape(context: &Context, filter: &PodFilter) -> String {
    if **context.runtime_name.load() != cri::RUNTIME_NAME {
        return String::new();
    }

    let cri = &context.cri;
    let (mut first, mut second) = (cri.runtime.clone(), cri.runtime.clone());
    let metrics = async {
        let (descriptors, metrics) = tokio::try_join!(
            first.list_metric_descriptors(v1::ListMetricDescriptorsRequest {}),
            second.list_pod_sandbox_metrics(filter.metrics_request()),
        )?;
        Ok(render(&descriptors.get_ref().descriptors, &metrics.get_ref().pod_metrics))
    };

    metrics.await.unwrap_or_else(|status: tonic::Status| {
        tracing::debug!(%status, "failed to list runtime metrics");
        String::new()
    })
}

fn render(descriptors: &[v1::MetricDescriptor], pods: &[v1::PodSandboxMetrics]) -> String {
    let of_containers = pods.iter().flat_map(|pod| &pod.container_metrics).flat_map(|container| &container.metrics);
    let all = pods.iter().flat_map(|pod| &pod.metrics).chain(of_containers);

    // Writing to a `String` cannot fail.
    let mut out = String::new();
    for v1::MetricDescriptor { name, help, label_keys } in descriptors {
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
