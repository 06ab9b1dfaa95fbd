//! The `NodeDeclaredFeatureValidator` and `PodResizeValidator` plugins: reject a resize that the Pod's node can never apply.

use apimachinery::{
    json::{array_at, str_at},
    meta,
    pod_resources::{self, containers},
    quantity::Quantity,
    status::{Status, StatusCause},
};
use auth::ObjectReader;
use serde_json::Value;

use crate::Request;

/// Rejects a resize of a bound Pod if its node lacks the features or the allocatable resources for it.
pub fn validate(request: &Request<'_>, reader: &dyn ObjectReader) -> Result<(), Status> {
    if (request.group, request.resource, request.subresource) != ("", "pods", "resize") {
        return Ok(());
    }
    let (Some(pod), Some(old)) = (request.object.as_deref(), request.old) else { return Ok(()) };
    let node_name = str_at(pod, "/spec/nodeName");
    if node_name.is_empty() || pod["spec"] == old["spec"] {
        return Ok(());
    }

    let node = reader.get("", "nodes", "", node_name);
    let node = node.ok_or_else(|| request.forbidden(&format!("node {node_name:?} not found")))?;
    let missing = missing_features(pod, old, &node);
    if !missing.is_empty() {
        let features = missing.join(", ");
        let reason = format!("pod update requires features {features} which are not available on node {node_name:?}");
        return Err(request.forbidden(&reason));
    }

    if let Some(os) = node["metadata"]["labels"]["kubernetes.io/os"].as_str().filter(|os| *os != "linux") {
        let reason = format!("pod resize is only supported on linux nodes, node {:?} is {os:?}", meta::name(&node));
        return Err(with_cause(request.forbidden(&reason), "UnsupportedPlatform"));
    }

    let shortages = shortages(pod, &node);
    if !shortages.is_empty() {
        let reason = format!("node didn't have enough allocatable resources: {}", shortages.join("; "));
        return Err(with_cause(request.forbidden(&reason), "NodeCapacity"));
    }
    Ok(())
}

/// Returns the features that the resize requires and the node does not declare. An older kubelet would ignore the change.
fn missing_features(pod: &Value, old: &Value, node: &Value) -> Vec<&'static str> {
    let resizes_init_container = containers(pod, "initContainers")
        .zip(containers(old, "initContainers"))
        .any(|(new, old)| old["restartPolicy"] != "Always" && new["resources"] != old["resources"]);
    let required = [
        ("InPlacePodLevelResourcesVerticalScaling", pod["spec"]["resources"] != old["spec"]["resources"]),
        ("InPlacePodVerticalScalingInitContainers", resizes_init_container),
    ];

    let is_declared = |feature: &str| array_at(node, "/status/declaredFeatures").iter().any(|name| name == feature);
    let missing = required.into_iter().filter(|(feature, is_required)| *is_required && !is_declared(feature));
    missing.map(|(feature, _)| feature).collect()
}

/// Describes each resource of which the Pod requests more than the whole node has.
fn shortages(pod: &Value, node: &Value) -> Vec<String> {
    let mut requests = pod_resources::total(pod, "requests");
    pod_resources::add(&mut requests, &pod_resources::read(pod.pointer("/spec/overhead")));
    let allocatable = pod_resources::read(node.pointer("/status/allocatable"));

    let zero = Quantity::zero();
    let describe = |name: &str, number: fn(&Quantity) -> i64| {
        let requested = requests.get(name)?;
        let available = allocatable.get(name).unwrap_or(&zero);
        (requested > available)
            .then(|| format!("{name}, requested: {}, allocatable: {}", number(requested), number(available)))
    };
    [describe("cpu", Quantity::milli_value), describe("memory", Quantity::value)].into_iter().flatten().collect()
}

/// Adds the cause by which clients such as the Vertical Pod Autoscaler recognize the error.
fn with_cause(mut status: Status, reason: &str) -> Status {
    let cause = StatusCause { reason: reason.to_owned(), ..StatusCause::default() };
    status.details.get_or_insert_default().causes.push(cause);
    status
}
