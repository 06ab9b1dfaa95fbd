//! A Deployment's [`files`](SUBRESOURCE) subresource: the files that its Pods have written outside volumes.
//!
//! A deleted Pod can have left them on any node, so each request goes to all nodes that are up.

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::status::Status;
use http::{Method, StatusCode};
use k8s_openapi::api::core::v1::Node;
use pod_annotations::written_files::{KUBELET_PATH, POD_PARAMETER, SUBRESOURCE, TEMPORARY_PARAMETER};
use serde_json::{Value, json};

use crate::{
    cacher::Scope,
    chain::RequestInfo,
    core::Core,
    endpoints::{Context, HandlerResult},
    fail, keys,
    kubelet_stats::{self, ScrapeError},
    query::{Query, encode},
    respond,
};

/// Whether a request is for the subresource.
pub fn is_requested(info: &RequestInfo) -> bool {
    info.group == "apps" && info.resource == "deployments" && info.subresource == SUBRESOURCE
}

/// Responds with each node's `layers`, and with the `errors` of the other nodes.
///
/// # Errors
/// Returns 404 if the Namespace does not exist.
pub async fn handle(core: &Core, context: &Context) -> HandlerResult {
    let RequestInfo { verb, namespace, name, .. } = &context.info;
    let query = Query::from_uri(&context.uri);
    let method = match verb.as_str() {
        _ if query.get("dryRun").is_some() => return Err(Status::method_not_allowed().into()),
        "get" => Method::GET,
        "create" => Method::POST,
        "delete" => Method::DELETE,
        _ => return Err(Status::method_not_allowed().into()),
    };

    core.cacher.sync().await?;
    let entry = core.cacher.resource("", "namespaces").and_then(|cache| cache.get(&keys::object("", namespace)));
    let uid = entry.ok_or_else(|| Box::new(fail::not_found("", "namespaces", namespace)))?.encoded.uid();

    let mut path = format!("{}&app={}", namespace_path(namespace, &uid), encode(name));
    for parameter in [POD_PARAMETER, TEMPORARY_PARAMETER] {
        path.extend(query.get(parameter).map(|value| format!("&{parameter}={}", encode(value))));
    }

    let mut layers = BTreeMap::new();
    let mut errors = BTreeMap::new();
    for (node, result) in send_to_nodes(core, &method, &path).await {
        match result {
            Ok(found) => layers.extend((!found.is_empty()).then_some((node, found))),
            // A node of the previous release, or of another distribution, keeps no files.
            Err(error) if error.is_not_found() => {}
            Err(error) => {
                errors.insert(node, error.to_string());
            }
        }
    }
    Ok(respond::json(StatusCode::OK, &json!({"layers": layers, "errors": errors})))
}

/// Deletes the files of an emptied Namespace in the background. A node that misses this keeps them, out of every Pod's reach.
pub fn remove_namespace(core: &Arc<Core>, name: &str, uid: &str) {
    let path = namespace_path(name, uid);
    let sender = core.clone();
    core.tasks.spawn("written files", async move {
        send_to_nodes(&sender, &Method::DELETE, &path).await;
    });
}

fn namespace_path(name: &str, uid: &str) -> String {
    format!("{KUBELET_PATH}?namespace={}&uid={}", encode(name), encode(uid))
}

async fn send_to_nodes(core: &Core, method: &Method, path: &str) -> Vec<(String, Result<Vec<Value>, ScrapeError>)> {
    let entries = core.cacher.resource("", "nodes").map(|nodes| nodes.list(&Scope::All, None, |_| true).0);
    let nodes = entries.iter().flatten().filter_map(|entry| kubelet_stats::decode::<Node>(entry));
    let names = Vec::from_iter(nodes.filter(is_up).filter_map(|node| node.metadata.name));

    let requests = names.iter().map(|name| (name.clone(), path.to_owned())).collect();
    names.into_iter().zip(kubelet_stats::send_all(core, method, requests).await).collect()
}

fn is_up(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status != "Unknown")
}
