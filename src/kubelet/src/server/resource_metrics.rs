//! `/metrics/resource` and `/metrics/cadvisor`: resource usage for Prometheus and metrics-server, under the upstream
//! metric names.

use std::fmt::{Display, Write};

use jiff::Timestamp;

use super::summary::{ContainerStats, PodReference, ResourceUsage, Summary};
use crate::context::Context;

/// The stability marker in upstream help texts.
const STABLE: &str = "[STABLE]";

/// Renders `/metrics/resource`.
pub(super) fn render(summary: &Summary, now: Timestamp) -> String {
    let mut text = Encoder { out: String::new(), now_ms: now.as_millisecond() };
    let pod_labels = |pod: &PodReference| format!("namespace=\"{}\",pod=\"{}\"", pod.namespace, pod.name);
    let containers = container_series(summary, |name, _, pod| format!("{{container=\"{name}\",{}}}", pod_labels(pod)));
    let container_usage: Vec<_> = containers.iter().map(|(labels, stats)| (labels.clone(), &stats.usage)).collect();
    let pods: Vec<_> =
        summary.pods.iter().map(|pod| (format!("{{{}}}", pod_labels(&pod.pod_ref)), &pod.usage)).collect();

    let node = [(String::new(), &summary.node.usage)];
    for (scope, series) in [("container", &container_usage[..]), ("node", &node[..]), ("pod", &pods[..])] {
        let help = format!("{STABLE} Cumulative cpu time consumed by the {scope} in core-seconds");
        text.family(&format!("{scope}_cpu_usage_seconds_total"), "counter", &help, series, cpu_seconds);
        let help = format!("{STABLE} Current working set of the {scope} in bytes");
        let name = format!("{scope}_memory_working_set_bytes");
        text.family(&name, "gauge", &help, series, |usage| usage.memory.working_set_bytes);
    }

    let help = format!("{STABLE} Start time of the container since unix epoch in seconds");
    text.family("container_start_time_seconds", "gauge", &help, &containers, start_seconds);
    let help = format!("{STABLE} 1 if there was an error while getting container metrics, 0 otherwise");
    text.family("resource_scrape_error", "gauge", &help, &node, |_| Some(0_u64));
    text.out
}

/// Renders container usage under cAdvisor's metric names, which dashboards expect.
pub(super) fn cadvisor(summary: &Summary, now: Timestamp) -> String {
    let mut text = Encoder { out: String::new(), now_ms: now.as_millisecond() };
    let series = |cpu: &str| {
        container_series(summary, |name, stats, pod| {
            let (image, PodReference { namespace, name: pod, .. }) = (escaped(&stats.image), pod);
            format!("{{container=\"{name}\",{cpu}image=\"{image}\",namespace=\"{namespace}\",pod=\"{pod}\"}}")
        })
    };

    let help = "Cumulative cpu time consumed in seconds.";
    let totals = series("cpu=\"total\",");
    text.family("container_cpu_usage_seconds_total", "counter", help, &totals, |stats| cpu_seconds(&stats.usage));

    let all = series("");
    text.family("container_memory_rss", "gauge", "Size of RSS in bytes.", &all, |stats| stats.usage.memory.rss_bytes);
    let help = "Current memory usage in bytes, including all memory regardless of when it was accessed";
    text.family("container_memory_usage_bytes", "gauge", help, &all, |stats| stats.usage.memory.usage_bytes);
    let help = "Current working set in bytes.";
    text.family("container_memory_working_set_bytes", "gauge", help, &all, |stats| {
        stats.usage.memory.working_set_bytes
    });
    let help = "Start time of the container since unix epoch in seconds.";
    text.family("container_start_time_seconds", "gauge", help, &all, start_seconds);
    text.out
}

/// Renders the node's capacity under cAdvisor's metric names.
pub(super) fn machine(context: &Context) -> String {
    format!(
        "# HELP machine_cpu_cores Number of logical CPU cores.\n# TYPE machine_cpu_cores gauge\nmachine_cpu_cores {}\n\
         # HELP machine_memory_bytes Installed memory.\n# TYPE machine_memory_bytes gauge\nmachine_memory_bytes {}\n",
        context.cpu_capacity, context.memory_capacity
    )
}

/// Escapes a label value.
pub(super) fn escaped(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

/// Pairs each container that has a name with its label set.
fn container_series(
    summary: &Summary,
    labels: impl Fn(&str, &ContainerStats, &PodReference) -> String,
) -> Vec<(String, &ContainerStats)> {
    let containers = summary.pods.iter().flat_map(|pod| pod.containers.iter().map(|stats| (stats, &pod.pod_ref)));
    containers.filter_map(|(stats, pod)| Some((labels(stats.name.as_ref()?, stats, pod), stats))).collect()
}

struct Encoder {
    out: String,
    now_ms: i64,
}

impl Encoder {
    /// Writes a metric family with one sample for each series that has a value.
    fn family<T, V: Display>(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        series: &[(String, &T)],
        value: fn(&T) -> Option<V>,
    ) {
        // Writing into a String cannot fail.
        let _ = writeln!(self.out, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (labels, stats) in series {
            if let Some(value) = value(stats) {
                let _ = writeln!(self.out, "{name}{labels} {value} {}", self.now_ms);
            }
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
            start_time: Timestamp::from_second(60).ok().map(Time),
            usage,
        };
        let pod = PodStats {
            pod_ref: PodReference { name: "p".to_owned(), namespace: "n".to_owned(), uid: "u".to_owned() },
            start_time: None,
            usage: usage(None, Some(3)),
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

        let text = cadvisor(&summary, Timestamp::UNIX_EPOCH);
        let expected =
            r#"container_cpu_usage_seconds_total{container="c",cpu="total",image="\"c\\",namespace="n",pod="p"} 0.02"#;
        assert!(text.contains(expected), "{text}");
    }
}
