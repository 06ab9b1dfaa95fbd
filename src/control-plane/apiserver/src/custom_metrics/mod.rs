//! The built-in `custom.metrics.k8s.io`: the traffic of Pods and Services.
//!
//! Nothing is cached: each request queries the kubelets. The API is served along with `metrics.k8s.io`, unless an APIService
//! registers any version of the group.
//!
//! The kubelets read the counters of the runtime, the ingress proxy and the kernel.

mod service;

use std::sync::Arc;

use apimachinery::{
    quantity::{Format, Quantity},
    status::Status,
};
use http::StatusCode;
use serde_json::{Value, json};
use service_traffic::stats::{self, Load, Metric, PodLoads, Source};

use crate::{
    cacher::{Entry, Scope},
    core::Core,
    endpoints::{Context, Failure, HandlerResult, options::ListOptions, selectors::Selection},
    fail, keys, kubelet_stats,
    query::{self, Query},
    registry::meta,
    resources::{Resource, Table},
    respond,
};

/// The API group.
pub const GROUP: &str = "custom.metrics.k8s.io";
const VERSION: &str = "v1beta2";

/// Returns the discovery entries, which are named `RESOURCE/METRIC` as in any adapter.
pub fn resources() -> impl Iterator<Item = Resource> {
    let pods =
        Metric::ALL.into_iter().filter(|metric| metric.source == Source::WasmHttp).map(|metric| ("pods", metric));
    pods.chain(Metric::ALL.map(|metric| ("services", metric))).map(|(resource, metric)| Resource {
        group: GROUP.into(),
        version: VERSION.into(),
        name: format!("{resource}/{}", metric.name),
        singular: String::new(),
        kind: "MetricValueList".into(),
        namespaced: true,
        verbs: vec!["get".into()],
        short_names: Vec::new(),
        categories: Vec::new(),
        subresources: Vec::new(),
        custom: None,
        is_aggregated: false,
    })
}

/// Whether `table` serves this group version from this module.
pub fn is_built_in(table: &Table, group: &str, version: &str) -> bool {
    (group, version) == (GROUP, VERSION)
        && table.serves_metrics()
        && table.api_services().all(|service| service.group != GROUP)
}

/// Handles `namespaces/NAMESPACE/RESOURCE/NAME/METRIC`, where the name may be `*` with a `labelSelector`.
///
/// # Errors
/// Returns 404 for an unknown metric or object, and 503 if the value cannot be determined.
pub async fn handle(core: &Core, context: &Context) -> HandlerResult {
    let info = &context.info;
    if info.verb != "get" {
        return Err(Status::method_not_allowed().into());
    }
    let is_pods = info.resource == "pods";
    let metric = Metric::find(&info.subresource)
        .filter(|metric| info.resource == "services" || is_pods && metric.source == Source::WasmHttp)
        .filter(|_| !info.namespace.is_empty() && info.rest.is_empty())
        .ok_or_else(|| no_metric(&info.subresource, &info.resource))?;
    if Query::from_uri(&context.uri).text("metricLabelSelector").is_some_and(|selector| !selector.is_empty()) {
        return Err(Status::bad_request(format!("the metric {} has no labels to select", metric.name)).into());
    }

    let objects = select(core, context).await?;
    let mut loads = Vec::new();
    if is_pods {
        loads = pod_loads(core, objects).await;
    } else {
        for object in objects {
            let load = service::measure(core, &object, metric).await?;
            loads.extend(load.map(|load| (object, load)));
        }
    }
    if loads.is_empty() && info.name != "*" {
        return Err(no_metric(metric.name, &format!("{} {}: it has no Wasm HTTP component", info.resource, info.name)));
    }

    let kind = if is_pods { "Pod" } else { "Service" };
    let now = meta::time(core.clock.now());
    let items: Vec<_> = loads.iter().map(|(object, load)| metric_value(kind, object, metric, *load, &now)).collect();
    let list =
        json!({"kind": "MetricValueList", "apiVersion": format!("{GROUP}/{VERSION}"), "metadata": {}, "items": items});
    Ok(respond::json(StatusCode::OK, &list))
}

/// Handles [`stats::ACTIVITY_PATH`].
///
/// # Errors
/// Returns 404 for an unknown Service, and 503 if it seems idle but a node did not confirm that.
pub async fn handle_activity(core: &Core, context: &Context) -> HandlerResult {
    if context.info.verb != "get" {
        return Err(Status::method_not_allowed().into());
    }
    let path = context.info.path.strip_prefix(stats::ACTIVITY_PATH).and_then(|path| path.strip_prefix('/'));
    let (namespace, name) =
        path.and_then(|path| path.split_once('/')).ok_or_else(|| Box::new(Status::no_resource()))?;

    core.cacher.sync().await?;
    let service = get(core, "services", &query::decode_path(namespace), &query::decode_path(name))?;
    let is_draining = Query::from_uri(&context.uri).flag(stats::DRAINING_PARAMETER);
    Ok(respond::json(StatusCode::OK, &service::activity(core, &service, is_draining).await?.into()))
}

async fn select(core: &Core, context: &Context) -> Result<Vec<Arc<Entry>>, Failure> {
    let info = &context.info;
    core.cacher.sync().await?;
    if info.name != "*" {
        return Ok(vec![get(core, &info.resource, &info.namespace, &info.name)?]);
    }

    let table = core.table();
    let resource = table.find("", "v1", &info.resource).ok_or_else(|| Box::new(Status::no_resource()))?;
    let selection = Selection::new(resource, &ListOptions::parse(&context.uri, false)?)?;
    let scope = Scope::Namespace(info.namespace.clone());
    Ok(resource.cache(&core.cacher).list(&scope, None, |entry| selection.selects(entry)).0)
}

fn get(core: &Core, resource: &str, namespace: &str, name: &str) -> Result<Arc<Entry>, Failure> {
    let entry = core.cacher.resource("", resource).and_then(|cache| cache.get(&keys::object(namespace, name)));
    entry.ok_or_else(|| fail::not_found("", resource, name).into())
}

/// Omits Pods that have no HTTP component or whose node does not respond. An HPA treats those as missing.
async fn pod_loads(core: &Core, pods: Vec<Arc<Entry>>) -> Vec<(Arc<Entry>, Load)> {
    let by_node = kubelet_stats::pods_by_node(pods);
    let requests =
        by_node.iter().map(|(node, pods)| (node.clone(), kubelet_stats::path_for_pods(stats::PODS_PATH, pods.keys())));
    let responses = kubelet_stats::scrape::<PodLoads>(core, requests.collect()).await;

    let mut loads = Vec::new();
    for (pods, response) in by_node.into_values().zip(responses) {
        let Ok(by_uid) = response else { continue };
        loads.extend(pods.into_iter().filter_map(|(uid, pod)| Some((pod, *by_uid.get(&uid)?))));
    }
    loads
}

fn metric_value(kind: &str, object: &Entry, metric: Metric, load: Load, now: &str) -> Value {
    let value = Quantity::from_millis(i64::try_from(metric.millis(load)).unwrap_or(i64::MAX), Format::DecimalSi);
    json!({
        "describedObject": {"kind": kind, "namespace": object.namespace(), "name": object.name(), "apiVersion": "/v1"},
        "metric": {"name": metric.name, "selector": null},
        "timestamp": now,
        "windowSeconds": if metric.is_rate { load.window_seconds } else { 0 },
        "value": value.canonical(),
    })
}

/// The message is that of upstream's adapter library.
fn no_metric(metric: &str, subject: &str) -> Failure {
    fail::status(404, "NotFound", format!("the server could not find the metric {metric} for {subject}"), None).into()
}
