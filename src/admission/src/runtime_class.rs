//! The `RuntimeClass` plugin: a Pod's RuntimeClass must exist, and supplies its overhead, node selector and tolerations.

use std::collections::BTreeMap;

use apimachinery::{quantity::Quantity, status::Status, typed_view};
use auth::ObjectReader;
use k8s_openapi::{
    api::{
        core::v1::PodSpec,
        node::v1::{RuntimeClass, Scheduling},
    },
    apimachinery::pkg::api::resource,
};
use serde_json::json;

use crate::{Request, pod_cache::PodCache};

/// Returns `None` if the Pod names no RuntimeClass, and an error if it names one that does not exist.
fn runtime_class(
    request: &Request<'_>,
    spec: &PodSpec,
    reader: &dyn ObjectReader,
) -> Result<Option<RuntimeClass>, Status> {
    let Some(name) = spec.runtime_class_name.as_deref().filter(|name| !name.is_empty()) else { return Ok(None) };
    let Some(class) = reader.get("node.k8s.io", "runtimeclasses", "", name) else {
        return Err(request.forbidden(&format!("pod rejected: RuntimeClass {name:?} not found")));
    };
    request.decode(&class, typed_view::decode_without_metadata).map(Some)
}

/// Parses the quantities so that they compare by value (`1024` equals `1Ki`).
fn parse_quantities(resources: &BTreeMap<String, resource::Quantity>) -> BTreeMap<&String, Quantity> {
    resources.iter().filter_map(|(name, quantity)| Some((name, quantity.0.parse().ok()?))).collect()
}

/// Merges the RuntimeClass into a new Pod, and rejects a Pod that conflicts with it.
pub fn admit(request: &mut Request<'_>, pods: &PodCache, reader: &dyn ObjectReader) -> Result<(), Status> {
    if !request.creates("pods") {
        return Ok(());
    }
    let Some(spec) = pods.pod(request)?.map(|pod| &pod.spec) else { return Ok(()) };
    let Some(class) = runtime_class(request, spec, reader)? else { return Ok(()) };
    let overhead = class.overhead.and_then(|overhead| overhead.pod_fixed);
    let Scheduling { node_selector, tolerations } = class.scheduling.unwrap_or_default();

    if let (Some(expected), Some(actual)) = (&overhead, &spec.overhead)
        && parse_quantities(expected) != parse_quantities(actual)
    {
        return Err(request.forbidden("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"));
    }

    for (key, expected) in node_selector.iter().flatten() {
        if let Some(actual) = spec.node_selector.as_ref().and_then(|selector| selector.get(key))
            && actual != expected
        {
            let reason = format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {expected}; pod.spec.nodeSelector[{key}] = {actual}"
            );
            return Err(request.forbidden(&reason));
        }
    }

    let Some(pod) = request.object.as_deref_mut() else { return Ok(()) };
    if let Some(overhead) = overhead {
        pod["spec"]["overhead"] = json!(overhead);
    }
    for (key, value) in node_selector.into_iter().flatten() {
        pod["spec"]["nodeSelector"][key] = value.into();
    }

    for toleration in tolerations.iter().flatten().map(|toleration| json!(toleration)) {
        match pod["spec"]["tolerations"].as_array_mut() {
            Some(existing) if existing.contains(&toleration) => {}
            Some(existing) => existing.push(toleration),
            None => pod["spec"]["tolerations"] = json!([toleration]),
        }
    }
    Ok(())
}

/// Rejects a new Pod that sets an overhead although its RuntimeClass defines none.
pub fn validate(request: &Request<'_>, pods: &PodCache, reader: &dyn ObjectReader) -> Result<(), Status> {
    if !request.creates("pods") {
        return Ok(());
    }
    let Some(pod) = pods.pod(request)? else { return Ok(()) };
    let class_overhead = runtime_class(request, &pod.spec, reader)?.and_then(|class| class.overhead?.pod_fixed);
    if pod.spec.overhead.is_some() && class_overhead.is_none() {
        let reason = "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";
        return Err(request.forbidden(reason));
    }
    Ok(())
}
