//! The resource metrics API (`metrics.k8s.io`) for `kubectl top` and autoscalers, compatible with metrics-server.
//!
//! Nothing is cached: each request scrapes the kubelets. The API is not served until a Node reports a kubelet endpoint,
//! as in a cluster without metrics-server.

use std::{iter, sync::Arc};

use apimachinery::{
    quantity::{Format, Quantity},
    status::Status,
};
use component_base::rate::SAMPLE_INTERVAL;
use http::StatusCode;
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    cacher::{Entry, Scope, extract},
    core::Core,
    endpoints::{Context, HandlerResult, Renderer, options::ListOptions, selectors::Selection},
    fail, keys,
    kubelet_stats::{path_for_pods, pods_by_node, scrape},
    registry::meta,
    resources::{Resource, Table},
};

const GROUP: &str = "metrics.k8s.io";
const VERSION: &str = "v1beta1";
const SUMMARY_PATH: &str = "/stats/summary";

/// Returns the `nodes` and `pods` resources of the group.
pub fn resources() -> [Resource; 2] {
    [("nodes", "NodeMetrics", false), ("pods", "PodMetrics", true)].map(|(name, kind, namespaced)| Resource {
        group: GROUP.into(),
        version: VERSION.into(),
        name: name.into(),
        singular: String::new(),
        kind: kind.into(),
        namespaced,
        verbs: vec!["get".into(), "list".into()],
        short_names: Vec::new(),
        categories: Vec::new(),
        subresources: Vec::new(),
        custom: None,
        is_aggregated: false,
    })
}

/// Adds the API to the resource table once any Node reports a kubelet port.
pub async fn enable_when_ready(core: Arc<Core>) {
    let Some(nodes) = core.cacher.resource("", "nodes") else { return };
    let stopping = core.tasks.stopping();
    let has_kubelet = |node: &Entry| {
        let port = extract(node.encoded.stored(), &["/status/daemonEndpoints/kubeletEndpoint/Port"]);
        port.is_ok_and(|port| port.iter().any(|port| port.as_u64().is_some_and(|port| port > 0)))
    };

    // Each version of a Node is read once.
    let mut changes = nodes.cursor(None);
    let mut checked = 0;
    loop {
        let (found, revision) = nodes.list(&Scope::All, None, |node| node.revision > checked && has_kubelet(node));
        if !found.is_empty() {
            break;
        }

        checked = revision;
        tokio::select! {
            () = changes.changed() => {}
            () = stopping.cancelled() => return,
        }
    }

    core.tables.rcu(|table| Table::with(table.cloned_custom(), table.api_services().cloned().collect(), true));
}

/// Returns whether `resource` belongs to `metrics.k8s.io`.
pub fn is_metrics_resource(resource: &Resource) -> bool {
    resource.group == GROUP
}

/// Returns the OpenAPI schema of `NodeMetrics` or `PodMetrics`.
pub fn schema(kind: &str) -> Value {
    let quantity = json!({"type": "string"});
    let usage = json!({
        "type": "object", "additionalProperties": quantity, "description": "Usage is the quantity of each resource in use.",
    });
    let container = json!({"type": "object", "properties": {
        "name": {"type": "string", "description": "Name is the name of the container in the pod."}, "usage": usage,
    }});
    let mut properties = json!({
        "timestamp": {"type": "string", "format": "date-time", "description": "Timestamp is the end of the measurement window."},
        "window": {"type": "string", "description": "Window is the duration of the measurement."},
    });

    if kind == "PodMetrics" {
        properties["containers"] = json!({"type": "array", "items": container, "description": "Containers holds the metrics of each running container."});
    } else {
        properties["usage"] = usage;
    }
    json!({"type": "object", "description": format!("{kind} reports current resource usage."), "properties": properties})
}

/// Handles a get or list request. Lists omit objects without metrics.
///
/// # Errors
/// Returns 404 for a get if the object does not exist or has no metrics.
pub async fn handle(core: &Arc<Core>, context: &Context, resource: &Arc<Resource>) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let info = &context.info;
    let table = core.table();
    let core_resource = table.find("", "v1", &resource.name).ok_or_else(|| Box::new(Status::no_resource()))?;
    core.cacher.sync().await?;

    let cache = core_resource.cache(&core.cacher);
    if info.verb == "get" {
        let key = keys::object(resource.namespace_of(info), &info.name);
        let entry = cache.get(&key).ok_or_else(|| Box::new(fail::not_found("", &resource.name, &info.name)))?;
        let metrics = collect_metrics(core, resource, vec![entry]).await.pop();
        // Same message as metrics-server, since users search for it.
        let unknown = || Box::new(fail::not_found(GROUP, &resource.kind.to_lowercase(), &key));
        return renderer.object(StatusCode::OK, metrics.ok_or_else(unknown)?);
    }

    let options = ListOptions::parse(&context.uri, false)?;
    let selection = Selection::new(core_resource, &options)?;
    let (entries, _) = cache.list(&resource.scope_of(info), None, |entry| selection.selects(entry));
    renderer.objects(collect_metrics(core, resource, entries).await)
}

/// The parts of a kubelet's `/stats/summary` that the API needs.
#[derive(Deserialize)]
struct Summary {
    node: Stats,
    pods: Option<Vec<PodStats>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PodStats {
    pod_ref: PodReference,
    cpu: Option<Cpu>,
    containers: Option<Vec<Stats>>,
}

#[derive(Deserialize)]
struct PodReference {
    uid: String,
}

/// The usage of a node or a container.
#[derive(Deserialize)]
struct Stats {
    name: Option<String>,
    cpu: Option<Cpu>,
    memory: Option<Memory>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cpu {
    time: Option<String>,
    usage_nano_cores: Option<u64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Memory {
    working_set_bytes: Option<u64>,
}

/// Collects the metrics of the given Nodes or Pods. A node that does not respond is omitted, along with its Pods.
async fn collect_metrics(core: &Core, resource: &Resource, entries: Vec<Arc<Entry>>) -> Vec<Value> {
    let mut items =
        if resource.namespaced { collect_pods(core, entries).await } else { collect_nodes(core, entries).await };
    for item in &mut items {
        item["apiVersion"] = resource.api_version().into();
        item["kind"] = resource.kind.clone().into();
    }
    items
}

async fn collect_nodes(core: &Core, nodes: Vec<Arc<Entry>>) -> Vec<Value> {
    let path = path_for_pods(SUMMARY_PATH, iter::empty());
    let requests = nodes.iter().map(|node| (node.name().to_owned(), path.clone())).collect();
    let summaries = scrape::<Summary>(core, requests).await;

    let now = core.clock.now();
    nodes.iter().zip(summaries).filter_map(|(node, summary)| node_metrics(node, &summary.ok()?.node, now)).collect()
}

async fn collect_pods(core: &Core, pods: Vec<Arc<Entry>>) -> Vec<Value> {
    let by_node = pods_by_node(pods);
    let requests =
        by_node.iter().map(|(node, pods)| (node.clone(), path_for_pods(SUMMARY_PATH, pods.keys()))).collect();
    let summaries = scrape::<Summary>(core, requests).await;

    let mut found = Vec::new();
    for (pods, summary) in by_node.values().zip(&summaries) {
        let stats = summary.iter().flat_map(|summary| summary.pods.iter().flatten());
        found.extend(stats.filter_map(|stats| Some((pods.get(&stats.pod_ref.uid)?, stats))));
    }
    found.sort_by(|(a, _), (b, _)| (a.namespace(), a.name()).cmp(&(b.namespace(), b.name())));

    let now = core.clock.now();
    found.into_iter().filter_map(|(pod, stats)| pod_metrics(pod, stats, now)).collect()
}

fn node_metrics(node: &Entry, stats: &Stats, now: Timestamp) -> Option<Value> {
    Some(json!({
        "metadata": {"name": node.name(), "labels": node.labels, "creationTimestamp": meta::time(now)},
        "timestamp": stats.cpu.as_ref()?.time,
        "window": window(),
        "usage": usage(stats)?,
    }))
}

/// Returns `None` if any container lacks metrics, because an autoscaler would mistake a partial sum for the total.
fn pod_metrics(pod: &Entry, stats: &PodStats, now: Timestamp) -> Option<Value> {
    let containers = stats.containers.as_ref().filter(|containers| !containers.is_empty())?;
    let containers: Option<Vec<Value>> =
        containers.iter().map(|item| Some(json!({"name": item.name.as_ref()?, "usage": usage(item)?}))).collect();
    Some(json!({
        "metadata": {
            "name": pod.name(), "namespace": pod.namespace(), "labels": pod.labels, "creationTimestamp": meta::time(now),
        },
        "timestamp": stats.cpu.as_ref().map(|cpu| &cpu.time),
        "window": window(),
        "containers": containers?,
    }))
}

fn usage(stats: &Stats) -> Option<Value> {
    let nanocores: Quantity = format!("{}n", stats.cpu.as_ref()?.usage_nano_cores?).parse().ok()?;
    let bytes = i64::try_from(stats.memory.as_ref()?.working_set_bytes?).ok()?;
    Some(json!({"cpu": nanocores.canonical(), "memory": Quantity::from_i64(bytes, Format::BinarySi).canonical()}))
}

/// Returns the longest window over which a kubelet computes CPU rates.
fn window() -> String {
    format!("{}s", 2 * SAMPLE_INTERVAL.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod() -> Entry {
        let object = json!({"metadata": {"name": "p", "namespace": "n", "labels": {"a": "b"}}});
        Entry::read("", "pods", "n/p".into(), object.to_string().into_bytes().into(), 1).unwrap()
    }

    fn metrics_of(mut stats: Value) -> Option<Value> {
        stats["podRef"] = json!({"uid": "u"});
        pod_metrics(&pod(), &serde_json::from_value(stats).unwrap(), Timestamp::UNIX_EPOCH)
    }

    #[test]
    fn pod_metrics_list_container_usage() {
        let container_stats = |name: &str, cpu: u64| json!({"name": name, "cpu": {"usageNanoCores": cpu}, "memory": {"workingSetBytes": 2 << 20}});
        let stats = json!({"cpu": {"time": "2026-01-01T00:00:00Z"}, "containers": [container_stats("c", 1_500_000), container_stats("d", 0)]});
        let metrics = metrics_of(stats).unwrap();
        assert_eq!(
            metrics["containers"],
            json!([
                {"name": "c", "usage": {"cpu": "1500u", "memory": "2Mi"}}, {"name": "d", "usage": {"cpu": "0", "memory": "2Mi"}},
            ])
        );
        assert_eq!((&metrics["metadata"]["labels"]["a"], &metrics["window"]), (&json!("b"), &json!("20s")));
    }

    #[test]
    fn pod_with_incomplete_stats_has_no_metrics() {
        let known = json!({"name": "c", "cpu": {"usageNanoCores": 1}, "memory": {"workingSetBytes": 1}});
        for other in [json!({"name": "d", "cpu": {}, "memory": {"workingSetBytes": 1}}), json!({"name": null})] {
            assert_eq!(metrics_of(json!({"containers": [known, other]})), None);
        }
        assert_eq!(metrics_of(json!({"containers": []})), None);
    }
}
