//! `/metrics/resource` and `/metrics/cadvisor`: resource usage for Prometheus and metrics-server, under the upstream
//! metric names.

use std::fmt::Write;

use jiff::Timestamp;
use serde_json::Value;

/// The stability marker in upstream help texts.
const STABLE: &str = "[STABLE]";

/// Renders [`super::stats::summary`] as `/metrics/resource`.
pub(super) fn render(summary: &Value, now: Timestamp) -> String {
    let mut text = Encoder { out: String::new(), now_ms: now.as_millisecond() };
    let (mut containers, mut pods) = (Vec::new(), Vec::new());
    for pod in list(&summary["pods"]) {
        let name = |field: &str| pod["podRef"][field].as_str().unwrap_or_default().to_owned();
        let labels = format!("namespace=\"{}\",pod=\"{}\"", name("namespace"), name("name"));
        for container in list(&pod["containers"]) {
            // A container that the kubelet has not observed yet has no name.
            let Some(name) = container["name"].as_str() else { continue };
            containers.push((format!("{{container=\"{name}\",{labels}}}"), container));
        }
        pods.push((format!("{{{labels}}}"), pod));
    }

    let node = [(String::new(), &summary["node"])];
    for (scope, series) in [("container", &containers[..]), ("node", &node[..]), ("pod", &pods[..])] {
        let help = format!("{STABLE} Cumulative cpu time consumed by the {scope} in core-seconds");
        text.family(&format!("{scope}_cpu_usage_seconds_total"), "counter", &help, series, cpu_seconds);
        let help = format!("{STABLE} Current working set of the {scope} in bytes");
        text.family(&format!("{scope}_memory_working_set_bytes"), "gauge", &help, series, working_set_bytes);
    }

    let help = format!("{STABLE} Start time of the container since unix epoch in seconds");
    text.family("container_start_time_seconds", "gauge", &help, &containers, start_seconds);
    let help = format!("{STABLE} 1 if there was an error while getting container metrics, 0 otherwise");
    text.family("resource_scrape_error", "gauge", &help, &[(String::new(), &Value::Null)], |_| Some("0".to_owned()));
    text.out
}

/// Renders container usage under cAdvisor's metric names, which dashboards expect. `image` looks up an image by
/// namespace, Pod and container name.
pub(super) fn cadvisor(summary: &Value, now: Timestamp, image: impl Fn(&str, &str, &str) -> String) -> String {
    let mut text = Encoder { out: String::new(), now_ms: now.as_millisecond() };
    let (mut all, mut total) = (Vec::new(), Vec::new());
    for pod in list(&summary["pods"]) {
        let named = |field: &str| pod["podRef"][field].as_str().unwrap_or_default();
        let (namespace, name) = (named("namespace"), named("name"));
        for container in list(&pod["containers"]) {
            let Some(container_name) = container["name"].as_str() else { continue };
            let image = escaped(&image(namespace, name, container_name));
            let rest = format!("image=\"{image}\",namespace=\"{namespace}\",pod=\"{name}\"");
            all.push((format!("{{container=\"{container_name}\",{rest}}}"), container));
            total.push((format!("{{container=\"{container_name}\",cpu=\"total\",{rest}}}"), container));
        }
    }

    let help = "Cumulative cpu time consumed in seconds.";
    text.family("container_cpu_usage_seconds_total", "counter", help, &total, cpu_seconds);
    text.family("container_memory_rss", "gauge", "Size of RSS in bytes.", &all, |stats| memory(stats, "rssBytes"));
    let help = "Current memory usage in bytes, including all memory regardless of when it was accessed";
    text.family("container_memory_usage_bytes", "gauge", help, &all, |stats| memory(stats, "usageBytes"));

    text.family(
        "container_memory_working_set_bytes",
        "gauge",
        "Current working set in bytes.",
        &all,
        working_set_bytes,
    );

    let help = "Start time of the container since unix epoch in seconds.";
    text.family("container_start_time_seconds", "gauge", help, &all, start_seconds);
    text.out
}

/// Escapes a label value.
pub(super) fn escaped(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

struct Encoder {
    out: String,
    now_ms: i64,
}

impl Encoder {
    /// Writes a metric family with one sample for each series that has a value.
    fn family(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        series: &[(String, &Value)],
        value: fn(&Value) -> Option<String>,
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

fn cpu_seconds(stats: &Value) -> Option<String> {
    let nanoseconds = stats["cpu"]["usageCoreNanoSeconds"].as_u64()?;
    Some(format!("{}.{:09}", nanoseconds / 1_000_000_000, nanoseconds % 1_000_000_000))
}

fn working_set_bytes(stats: &Value) -> Option<String> {
    memory(stats, "workingSetBytes")
}

fn memory(stats: &Value, field: &str) -> Option<String> {
    stats["memory"][field].as_u64().map(|bytes| bytes.to_string())
}

fn start_seconds(container: &Value) -> Option<String> {
    let started: Timestamp = container["startTime"].as_str()?.parse().ok()?;
    Some(started.as_second().to_string())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn metrics_use_upstream_names() {
        let summary = json!({
            "node": {"cpu": {"usageCoreNanoSeconds": 5_000_000_001_u64}, "memory": {"workingSetBytes": 7}},
            "pods": [{
                "podRef": {"name": "p", "namespace": "n"}, "cpu": {}, "memory": {"workingSetBytes": 3},
                "containers": [
                    {"name": "c", "startTime": "1970-01-01T00:01:00Z", "cpu": {"usageCoreNanoSeconds": 20_000_000},
                     "memory": {"workingSetBytes": 3}},
                    {"name": null, "cpu": {"usageCoreNanoSeconds": 1}},
                ],
            }],
        });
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

        let text = cadvisor(&summary, Timestamp::UNIX_EPOCH, |_, _, name| format!("\"{name}\\"));
        let expected =
            r#"container_cpu_usage_seconds_total{container="c",cpu="total",image="\"c\\",namespace="n",pod="p"} 0.02"#;
        assert!(text.contains(expected), "{text}");
    }
}
