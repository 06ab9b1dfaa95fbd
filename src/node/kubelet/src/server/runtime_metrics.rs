//! The metrics of Coracle's runtime, appended to `/metrics/cadvisor`.

use std::collections::HashMap;

use component_base::metrics::text::{MetricType, TextWriter};
use cri::v1;

use super::pod_filter::PodFilter;
use crate::context::Context;

/// The runtime's part of a scrape.
#[derive(Default)]
pub(super) struct RuntimeMetrics {
    /// The metrics in Prometheus' text format.
    pub text: String,
    /// cAdvisor's `id` label by container ID, for the series that the kubelet derives from container stats.
    pub cgroups: HashMap<String, String>,
}

/// Returns nothing for other runtimes, whose metrics would repeat the ones from container stats.
pub(super) async fn scrape(context: &Context, filter: &PodFilter) -> RuntimeMetrics {
    if **context.runtime_name.load() != cri::RUNTIME_NAME {
        return RuntimeMetrics::default();
    }

    let cri = &context.cri;
    let mut first = cri.runtime.clone();
    let mut second = cri.runtime.clone();
    let metrics = async {
        let (descriptors, metrics) = tokio::try_join!(
            first.list_metric_descriptors(v1::ListMetricDescriptorsRequest {}),
            second.list_pod_sandbox_metrics(filter.metrics_request()),
        )?;
        let descriptors = &descriptors.get_ref().descriptors;
        let pods = &metrics.get_ref().pod_metrics;
        Ok(RuntimeMetrics { text: render(descriptors, pods), cgroups: cgroups(descriptors, pods) })
    };

    metrics.await.unwrap_or_else(|status: tonic::Status| {
        tracing::debug!(%status, "failed to list runtime metrics");
        RuntimeMetrics::default()
    })
}

fn cgroups(descriptors: &[v1::MetricDescriptor], pods: &[v1::PodSandboxMetrics]) -> HashMap<String, String> {
    let id_label = |metric: &v1::Metric| {
        let descriptor = descriptors.iter().find(|descriptor| descriptor.name == metric.name)?;
        metric.label_values.get(descriptor.label_keys.iter().position(|key| key == "id")?).cloned()
    };
    let containers = pods.iter().flat_map(|pod| &pod.container_metrics);
    containers.filter_map(|it| Some((it.container_id.clone(), it.metrics.iter().find_map(id_label)?))).collect()
}

fn render(descriptors: &[v1::MetricDescriptor], pods: &[v1::PodSandboxMetrics]) -> String {
    let of_containers = pods.iter().flat_map(|pod| &pod.container_metrics).flat_map(|container| &container.metrics);
    let all = pods.iter().flat_map(|pod| &pod.metrics).chain(of_containers);

    let mut text = TextWriter::default();
    for v1::MetricDescriptor { name, help, label_keys } in descriptors {
        let mut series = all.clone().filter(|metric| metric.name == *name).peekable();
        let Some(first) = series.peek() else { continue };
        let metric_type = match first.metric_type() {
            v1::MetricType::Counter => MetricType::Counter,
            v1::MetricType::Gauge => MetricType::Gauge,
        };

        let mut family = text.family(name, metric_type, help);
        for metric in series {
            let labels = label_keys.iter().zip(&metric.label_values);
            let labels: Vec<_> = labels.map(|(key, value)| (key.as_str(), value.as_str())).collect();
            family.sample(&labels, metric.value.unwrap_or_default().value);
        }
    }

    text.finish()
}
