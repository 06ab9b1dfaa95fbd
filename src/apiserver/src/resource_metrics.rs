//! The resource metrics API (`metrics.k8s.io`) for `kubectl top` and autoscalers, compatible with metrics-server.
//!
//! Nothing is cached: each request scrapes the kubelets. The API is not served until a Node reports a kubelet endpoint,
//! as in a cluster without metrics-server.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use apimachinery::quantity::{Format, Quantity};
use component_base::rate::SAMPLE_INTERVAL;
use futures::{StreamExt, stream};
use http::{Method, StatusCode};
use http_body_util::BodyExt;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::{
    cacher::{Entry, Scope},
    core::Core,
    endpoints::{Context, HandlerResult, Renderer, options::ListOptions, selectors::Selection},
    fail, keys,
    registry::meta,
    resources::{Resource, Table},
    subresources,
};

const GROUP: &str = "metrics.k8s.io";
const VERSION: &str = "v1beta1";
/// A node that does not respond within this time is omitted, along with its Pods.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of kubelets scraped concurrently.
const SCRAPE_CONCURRENCY: usize = 64;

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
    let (mut changes, stopping) = (nodes.snapshot(&Scope::All).1, core.tasks.stopping());
    let has_kubelet = |node: &Entry| {
        let port = "/status/daemonEndpoints/kubeletEndpoint/Port";
        node.object().pointer(port).and_then(Value::as_u64).is_some_and(|port| port > 0)
    };

    while nodes.list(&Scope::All, None, has_kubelet).0.is_empty() {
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
    let core_resource = table.find("", "v1", &resource.name).ok_or_else(|| Box::new(fail::no_resource()))?;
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

/// Collects the metrics of the given Nodes or Pods.
async fn collect_metrics(core: &Core, resource: &Resource, entries: Vec<Arc<Entry>>) -> Vec<Value> {
    let is_nodes = !resource.namespaced;
    let mut by_node: BTreeMap<String, Vec<Arc<Entry>>> = BTreeMap::new();
    for entry in entries {
        let node = if is_nodes { entry.name() } else { entry.field("spec.nodeName") }.to_owned();
        // An unscheduled Pod has no metrics.
        if !node.is_empty() {
            by_node.entry(node).or_default().push(entry);
        }
    }

    let scrapes = by_node.into_iter().map(|(node, entries)| async move { (summary(core, &node).await, entries) });
    let summaries: Vec<_> = stream::iter(scrapes).buffered(SCRAPE_CONCURRENCY).collect().await;
    let now = core.clock.now();
    let mut items = Vec::new();
    for (summary, entries) in summaries {
        let Some(summary) = summary else { continue };
        if is_nodes {
            items.extend(entries.iter().filter_map(|node| node_metrics(node, &summary["node"], now)));
            continue;
        }

        let pods: HashMap<&str, &Value> = summary["pods"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|pod| Some((pod["podRef"]["uid"].as_str()?, pod)))
            .collect();
        items.extend(entries.iter().filter_map(|pod| {
            let object = pod.object();
            pod_metrics(pod, pods.get(meta::str_field(&object, "uid"))?, now)
        }));
    }

    for item in &mut items {
        item["apiVersion"] = resource.api_version().into();
        item["kind"] = resource.kind.clone().into();
    }
    items
}

/// Fetches a kubelet's `/stats/summary`. Logs the error and returns `None` on failure.
async fn summary(core: &Core, node: &str) -> Option<Value> {
    let scrape = async {
        let location = subresources::locate(core, node).map_err(|status| status.message)?;
        let request = subresources::request(Method::GET, "/stats/summary").map_err(|status| status.message)?;
        let response = core.kubelets.send(&location, request).await.map_err(|status| status.message)?;
        let code = response.status();
        let body = response.into_body().collect().await.map_err(|error| error.to_string())?.to_bytes();
        if !code.is_success() {
            return Err(format!("{code}: {}", String::from_utf8_lossy(&body)));
        }
        serde_json::from_slice(&body).map_err(|error| error.to_string())
    };
    let result = tokio::time::timeout(SCRAPE_TIMEOUT, scrape).await;
    match result.unwrap_or_else(|_| Err(format!("no response within {} s", SCRAPE_TIMEOUT.as_secs()))) {
        Ok(summary) => Some(summary),
        Err(msg) => {
            tracing::warn!(node, error = msg, "failed to scrape kubelet stats summary");
            None
        }
    }
}

fn node_metrics(node: &Entry, stats: &Value, now: Timestamp) -> Option<Value> {
    Some(json!({
        "metadata": {"name": node.name(), "labels": node.labels, "creationTimestamp": meta::time(now)},
        "timestamp": stats["cpu"]["time"],
        "window": window(),
        "usage": usage(stats)?,
    }))
}

/// Returns `None` if any container lacks metrics, because an autoscaler would mistake a partial sum for the total.
fn pod_metrics(pod: &Entry, stats: &Value, now: Timestamp) -> Option<Value> {
    let containers = stats["containers"].as_array().filter(|containers| !containers.is_empty())?;
    let containers: Option<Vec<Value>> =
        containers.iter().map(|item| Some(json!({"name": item["name"].as_str()?, "usage": usage(item)?}))).collect();
    Some(json!({
        "metadata": {
            "name": pod.name(), "namespace": pod.namespace(), "labels": pod.labels, "creationTimestamp": meta::time(now),
        },
        "timestamp": stats["cpu"]["time"],
        "window": window(),
        "containers": containers?,
    }))
}

fn usage(stats: &Value) -> Option<Value> {
    let nanocores: Quantity = format!("{}n", stats["cpu"]["usageNanoCores"].as_u64()?).parse().ok()?;
    let bytes = i64::try_from(stats["memory"]["workingSetBytes"].as_u64()?).ok()?;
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

    #[test]
    fn pod_metrics_list_container_usage() {
        let container_stats = |name: &str, cpu: u64| json!({"name": name, "cpu": {"usageNanoCores": cpu}, "memory": {"workingSetBytes": 2 << 20}});
        let stats = json!({"cpu": {"time": "2026-01-01T00:00:00Z"}, "containers": [container_stats("c", 1_500_000), container_stats("d", 0)]});
        let metrics = pod_metrics(&pod(), &stats, Timestamp::UNIX_EPOCH).unwrap();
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
            assert_eq!(pod_metrics(&pod(), &json!({"containers": [known, other]}), Timestamp::UNIX_EPOCH), None);
        }
        assert_eq!(pod_metrics(&pod(), &json!({"containers": []}), Timestamp::UNIX_EPOCH), None);
    }
}
