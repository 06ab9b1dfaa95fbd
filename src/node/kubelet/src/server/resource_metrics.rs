//! `/metrics/resource` and `/metrics/cadvisor`: resource usage for Prometheus and metrics-server, under the upstream
//! metric names.

use std::{collections::HashMap, fmt::Display};

use component_base::metrics::text::{
    FamilyWriter,
    MetricType::{Counter, Gauge},
    TextWriter,
};
use jiff::Timestamp;

use super::summary::{ContainerStats, PodReference, ResourceUsage, Summary};
use crate::context::Context;

/// The stability marker in upstream help texts.
const STABLE: &str = "[STABLE]";

type Labels<'a> = Vec<(&'static str, &'a str)>;

/// Renders `/metrics/resource`.
pub(super) fn render(summary: &Summary, now: Timestamp) -> String {
    let containers = container_series(summary, |name, _| vec![("container", name)]);
    let container_usage: Vec<_> = containers.iter().map(|(labels, stats)| (labels.clone(), &stats.usage)).collect();
    let pods: Vec<_> = summary.pods.iter().map(|pod| (pod_labels(&pod.pod_ref), &pod.usage)).collect();
    let node = [(Labels::new(), &summary.node.usage)];

    let mut text = TextWriter::with_timestamp(now);
    for (scope, series) in [("container", &container_usage[..]), ("node", &node[..]), ("pod", &pods[..])] {
        let name = format!("{scope}_cpu_usage_seconds_total");
        let help = format!("{STABLE} Cumulative cpu time consumed by the {scope} in core-seconds");
        samples(text.family(&name, Counter, &help), series, cpu_seconds);

        let name = format!("{scope}_memory_working_set_bytes");
        let help = format!("{STABLE} Current working set of the {scope} in bytes");
        samples(text.family(&name, Gauge, &help), series, |usage| usage.memory.working_set_bytes);
    }

    let help = format!("{STABLE} Start time of the container since unix epoch in seconds");
    samples(text.family("container_start_time_seconds", Gauge, &help), &containers, start_seconds);

    let help = format!("{STABLE} 1 if there was an error while getting container metrics, 0 otherwise");
    text.family("resource_scrape_error", Gauge, &help).sample(&[], 0);
    text.finish()
}

/// Renders container usage under cAdvisor's metric names, which dashboards expect. `cgroups` has the `id` label by
/// container ID.
pub(super) fn cadvisor(summary: &Summary, cgroups: &HashMap<String, String>, now: Timestamp) -> String {
    let all = container_series(summary, |name, stats| {
        let mut labels = vec![("container", name)];
        labels.extend(cgroups.get(&stats.id).map(|cgroup| ("id", cgroup.as_str())));
        labels.extend([("image", stats.image.as_str()), ("name", stats.id.as_str())]);
        labels
    });
    let mut totals = all.clone();
    for (labels, _) in &mut totals {
        labels.insert(1, ("cpu", "total"));
    }

    let mut text = TextWriter::with_timestamp(now);
    let family = text.family("container_cpu_usage_seconds_total", Counter, "Cumulative cpu time consumed in seconds.");
    samples(family, &totals, |stats| cpu_seconds(&stats.usage));

    let family = text.family("container_memory_rss", Gauge, "Size of RSS in bytes.");
    samples(family, &all, |stats| stats.usage.memory.rss_bytes);

    let help = "Current memory usage in bytes, including all memory regardless of when it was accessed";
    samples(text.family("container_memory_usage_bytes", Gauge, help), &all, |stats| stats.usage.memory.usage_bytes);

    let family = text.family("container_memory_working_set_bytes", Gauge, "Current working set in bytes.");
    samples(family, &all, |stats| stats.usage.memory.working_set_bytes);

    let help = "Start time of the container since unix epoch in seconds.";
    samples(text.family("container_start_time_seconds", Gauge, help), &all, start_seconds);
    text.finish()
}

/// Renders the node's capacity under cAdvisor's metric names.
pub(super) fn machine(context: &Context) -> String {
    let mut text = TextWriter::default();
    text.family("machine_cpu_cores", Gauge, "Number of logical CPU cores.").sample(&[], context.cpu_capacity);
    text.family("machine_memory_bytes", Gauge, "Installed memory.").sample(&[], context.memory_capacity);
    text.finish()
}

/// Pairs each container that has a name with its own labels, followed by those of its Pod.
fn container_series<'a>(
    summary: &'a Summary,
    own_labels: impl Fn(&'a str, &'a ContainerStats) -> Labels<'a>,
) -> Vec<(Labels<'a>, &'a ContainerStats)> {
    let mut series = Vec::new();
    for pod in &summary.pods {
        for stats in &pod.containers {
            let Some(name) = &stats.name else { continue };
            series.push(([own_labels(name, stats), pod_labels(&pod.pod_ref)].concat(), stats));
        }
    }
    series
}

fn pod_labels(pod: &PodReference) -> Labels<'_> {
    vec![("namespace", &pod.namespace), ("pod", &pod.name)]
}

/// Writes one sample for each series that has a value.
fn samples<T, V: Display>(mut family: FamilyWriter<'_>, series: &[(Labels<'_>, &T)], value: fn(&T) -> Option<V>) {
    for (labels, stats) in series {
        if let Some(value) = value(stats) {
            family.sample(labels, value);
        }
    }
}

fn cpu_seconds(usage: &ResourceUsage) -> Option<String> {
    let nanoseconds = usage.cpu.usage_core_nano_seconds?;
    Some(format!("{}.{:09}", nanoseconds / 1_000_000_000, nanoseconds % 1_000_000_000))
}

fn start_seconds(container: &ContainerStats) -> Option<i64> {
    container.start_time.as_ref().map(|time| time.0.as_second())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::{
        super::summary::{Cpu, Memory, NodeStats, PodStats},
        *,
    };

    #[test]
    fn metrics_use_upstream_names() {
        let usage = |usage_core_nano_seconds, working_set_bytes| ResourceUsage {
            cpu: Cpu { usage_core_nano_seconds, ..Cpu::default() },
            memory: Memory { working_set_bytes, ..Memory::default() },
        };
        let container = |name: Option<&str>, usage| ContainerStats {
            name: name.map(str::to_owned),
            image: "\"c\\".to_owned(),
            id: "1f".to_owned(),
            start_time: Timestamp::from_second(60).ok().map(Time),
            usage,
        };
        let pod = PodStats {
            pod_ref: PodReference { name: "p".to_owned(), namespace: "n".to_owned(), uid: "u".to_owned() },
            start_time: None,
            usage: usage(None, Some(3)),
            volumes: Vec::new(),
            containers: vec![
                container(Some("c"), usage(Some(20_000_000), Some(3))),
                container(None, usage(Some(1), None)),
            ],
        };
        let node = NodeStats { node_name: "node".to_owned(), usage: usage(Some(5_000_000_001), Some(7)) };
        let summary = Summary { node, pods: vec![pod] };

        let text = render(&summary, Timestamp::from_second(90).expect("a time"));
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(
            lines,
            [
                "container_cpu_usage_seconds_total{container=\"c\",namespace=\"n\",pod=\"p\"} 0.020000000 90000",
                "container_memory_working_set_bytes{container=\"c\",namespace=\"n\",pod=\"p\"} 3 90000",
                "node_cpu_usage_seconds_total 5.000000001 90000",
                "node_memory_working_set_bytes 7 90000",
                "pod_memory_working_set_bytes{namespace=\"n\",pod=\"p\"} 3 90000",
                "container_start_time_seconds{container=\"c\",namespace=\"n\",pod=\"p\"} 60 90000",
                "resource_scrape_error 0 90000",
            ]
        );

        assert!(text.starts_with("# HELP container_cpu_usage_seconds_total [STABLE] Cumulative cpu time"), "{text}");

        let text = cadvisor(&summary, &[("1f".to_owned(), "/podu/1f".to_owned())].into(), Timestamp::UNIX_EPOCH);
        let expected = r#"container_cpu_usage_seconds_total{container="c",cpu="total",id="/podu/1f",image="\"c\\",name="1f",namespace="n",pod="p"} 0.02"#;
        assert!(text.contains(expected), "{text}");
    }
}
