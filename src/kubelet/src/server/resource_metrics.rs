//! `/metrics/resource` and `/metrics/cadvisor`: what pods and the node use, for Prometheus and metrics-server, under the names
//! that Kubernetes' kubelet gives it.

use std::fmt::Write;

use jiff::Timestamp;
use serde_json::Value;

/// How Kubernetes marks what will keep its name.
const STABLE: &str = "[STABLE]";

/// What [`super::stats::summary`] says, in Prometheus' text format.
pub(super) fn render(summary: &Value, now: Timestamp) -> String {
    let mut text = Text { out: String::new(), now_ms: now.as_millisecond() };
    let (mut containers, mut pods) = (Vec::new(), Vec::new());
    for pod in list(&summary["pods"]) {
        let name = |field: &str| pod["podRef"][field].as_str().unwrap_or_default().to_owned();
        let labels = format!("namespace=\"{}\",pod=\"{}\"", name("namespace"), name("name"));
        for container in list(&pod["containers"]) {
            // One that the kubelet does not know yet has no name.
            let Some(name) = container["name"].as_str() else { continue };
            containers.push((format!("{{container=\"{name}\",{labels}}}"), container));
        }
        pods.push((format!("{{{labels}}}"), pod));
    }
    let node = [(String::new(), &summary["node"])];
    for (what, things) in [("container", &containers[..]), ("node", &node[..]), ("pod", &pods[..])] {
        let help = format!("{STABLE} Cumulative cpu time consumed by the {what} in core-seconds");
        text.family(&format!("{what}_cpu_usage_seconds_total"), "counter", &help, things, cpu_seconds);
        let help = format!("{STABLE} Current working set of the {what} in bytes");
        text.family(&format!("{what}_memory_working_set_bytes"), "gauge", &help, things, working_set_bytes);
    }
    let help = format!("{STABLE} Start time of the container since unix epoch in seconds");
    text.family("container_start_time_seconds", "gauge", &help, &containers, start_seconds);
    let help = format!("{STABLE} 1 if there was an error while getting container metrics, 0 otherwise");
    text.family("resource_scrape_error", "gauge", &help, &[(String::new(), &Value::Null)], |_| Some("0".to_owned()));
    text.out
}

/// What containers use, under the names of cAdvisor, by which dashboards know it; `image` tells the image of one by namespace, pod
/// and name.
pub(super) fn cadvisor(summary: &Value, now: Timestamp, image: impl Fn(&str, &str, &str) -> String) -> String {
    let mut text = Text { out: String::new(), now_ms: now.as_millisecond() };
    let (mut all, mut total) = (Vec::new(), Vec::new());
    for pod in list(&summary["pods"]) {
        let named = |field: &str| pod["podRef"][field].as_str().unwrap_or_default();
        let (namespace, name) = (named("namespace"), named("name"));
        for container in list(&pod["containers"]) {
            let Some(own) = container["name"].as_str() else { continue };
            let image = escaped(&image(namespace, name, own));
            let rest = format!("image=\"{image}\",namespace=\"{namespace}\",pod=\"{name}\"");
            all.push((format!("{{container=\"{own}\",{rest}}}"), container));
            total.push((format!("{{container=\"{own}\",cpu=\"total\",{rest}}}"), container));
        }
    }
    let help = "Cumulative cpu time consumed in seconds.";
    text.family("container_cpu_usage_seconds_total", "counter", help, &total, cpu_seconds);
    text.family("container_memory_rss", "gauge", "Size of RSS in bytes.", &all, |it| memory(it, "rssBytes"));
    let help = "Current memory usage in bytes, including all memory regardless of when it was accessed";
    text.family("container_memory_usage_bytes", "gauge", help, &all, |it| memory(it, "usageBytes"));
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

/// A text as the value of a label.
pub(super) fn escaped(text: &str) -> String {
    text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

struct Text {
    out: String,
    now_ms: i64,
}

impl Text {
    /// A metric, of all things that have it.
    fn family(
        &mut self,
        name: &str,
        kind: &str,
        help: &str,
        of: &[(String, &Value)],
        value: fn(&Value) -> Option<String>,
    ) {
        // Writing into a String cannot fail.
        let _ = writeln!(self.out, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for (labels, thing) in of {
            if let Some(value) = value(thing) {
                let _ = writeln!(self.out, "{name}{labels} {value} {}", self.now_ms);
            }
        }
    }
}

fn cpu_seconds(thing: &Value) -> Option<String> {
    let nanoseconds = thing["cpu"]["usageCoreNanoSeconds"].as_u64()?;
    Some(format!("{}.{:09}", nanoseconds / 1_000_000_000, nanoseconds % 1_000_000_000))
}

fn working_set_bytes(thing: &Value) -> Option<String> {
    memory(thing, "workingSetBytes")
}

fn memory(thing: &Value, figure: &str) -> Option<String> {
    thing["memory"][figure].as_u64().map(|bytes| bytes.to_string())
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
    fn figures_have_the_names_that_prometheus_knows() {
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
        let wanted =
            r#"container_cpu_usage_seconds_total{container="c",cpu="total",image="\"c\\",namespace="n",pod="p"} 0.02"#;
        assert!(text.contains(wanted), "{text}");
    }
}
