//! The `LimitRanger` plugin: defaults container resources, and enforces LimitRanges on Pods, containers and PVCs.

use apimachinery::{
    field,
    json::{array_at, str_field},
    pod_resources::{self, Resources, containers},
    quantity::Quantity,
    status::Status,
};
use auth::ObjectReader;
use serde_json::{Value, json};

use crate::{Operation, Request};

const ANNOTATION: &str = "kubernetes.io/limit-ranger";

/// Returns whether LimitRanges apply to this request.
fn applies_to(request: &Request<'_>) -> bool {
    let is_main_resource = request.subresource.is_empty();
    match (request.group, request.resource) {
        ("", "pods") => is_main_resource && request.operation == Operation::Create || request.subresource == "resize",
        ("", "persistentvolumeclaims") => {
            is_main_resource && matches!(request.operation, Operation::Create | Operation::Update)
        }
        _ => false,
    }
}

/// Applies default requests and limits to the containers of a new Pod.
pub fn admit(request: &mut Request<'_>, reader: &dyn ObjectReader) {
    if !request.creates("pods") {
        return;
    }

    let ranges = reader.list("", "limitranges", Some(request.namespace));
    let Some(pod) = request.object.as_deref_mut() else { return };
    for range in ranges {
        let mut applied = Vec::new();
        for limit in limits_of_type(&range, "Container") {
            for (list, container_kind) in [("containers", "container"), ("initContainers", "init container")] {
                let items = pod.pointer_mut(&format!("/spec/{list}")).and_then(Value::as_array_mut);
                for container in items.into_iter().flatten().filter(|container| container.is_object()) {
                    apply_defaults(container, limit, container_kind, &mut applied);
                }
            }
        }

        if !applied.is_empty() && pod["metadata"].is_object() {
            if !pod["metadata"]["annotations"].is_object() {
                pod["metadata"]["annotations"] = json!({});
            }
            pod["metadata"]["annotations"][ANNOTATION] =
                format!("LimitRanger plugin set: {}", applied.join("; ")).into();
        }
    }
}

fn limits_of_type<'a>(range: &'a Value, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    array_at(range, "/spec/limits").iter().filter(move |limit| limit["type"] == kind)
}

fn apply_defaults(container: &mut Value, limit: &Value, container_kind: &str, applied: &mut Vec<String>) {
    let name = str_field(container, "name").to_owned();
    for (requirement, source, noun) in [("requests", "defaultRequest", "request"), ("limits", "default", "limit")] {
        let mut defaulted = Vec::new();
        for (resource, quantity) in limit.get(source).and_then(Value::as_object).into_iter().flatten() {
            if !container["resources"].is_object() {
                container["resources"] = json!({});
            }
            let resources = &mut container["resources"][requirement];
            if !resources.is_object() {
                *resources = json!({});
            }
            if resources.get(resource).is_none() {
                resources[resource.as_str()] = quantity.clone();
                defaulted.push(resource.as_str());
            }
        }

        if !defaulted.is_empty() {
            defaulted.sort_unstable();
            applied.push(format!("{} {noun} for {container_kind} {name}", defaulted.join(", ")));
        }
    }
}

/// Rejects a Pod or PVC that violates a LimitRange in its namespace.
pub fn validate(request: &Request<'_>, reader: &dyn ObjectReader) -> Result<(), Status> {
    if !applies_to(request) {
        return Ok(());
    }

    let Some(object) = request.object.as_deref() else { return Ok(()) };
    for range in reader.list("", "limitranges", Some(request.namespace)) {
        let violations =
            if request.resource == "pods" { check_pod(object, &range) } else { check_claim(object, &range) };
        if let Some(reason) = field::aggregate(&violations) {
            return Err(request.forbidden(&reason));
        }
    }
    Ok(())
}

fn check_pod(pod: &Value, range: &Value) -> Vec<String> {
    let mut violations = Vec::new();
    for limit in array_at(range, "/spec/limits") {
        match str_field(limit, "type") {
            "Container" => {
                for container in containers(pod, "containers").chain(containers(pod, "initContainers")) {
                    let requirement = |requirement: &str| {
                        pod_resources::read(container.pointer(&format!("/resources/{requirement}")))
                    };
                    check_constraints(
                        limit,
                        "Container",
                        &requirement("requests"),
                        &requirement("limits"),
                        &mut violations,
                    );
                }
            }
            "Pod" => {
                let (requests, limits) = (pod_resources::total(pod, "requests"), pod_resources::total(pod, "limits"));
                check_constraints(limit, "Pod", &requests, &limits, &mut violations);
            }
            _ => {}
        }
    }

    violations
}

fn check_constraints(
    limit: &Value,
    kind: &str,
    requests: &Resources,
    limits: &Resources,
    violations: &mut Vec<String>,
) {
    for (resource, min) in pod_resources::read(limit.get("min")) {
        violations.extend(check_min(kind, &resource, &min, requests.get(&resource), limits.get(&resource)));
    }
    for (resource, max) in pod_resources::read(limit.get("max")) {
        violations.extend(check_max(kind, &resource, &max, requests.get(&resource), limits.get(&resource)));
    }
    for (resource, ratio) in pod_resources::read(limit.get("maxLimitRequestRatio")) {
        violations.extend(check_ratio(kind, &resource, &ratio, requests.get(&resource), limits.get(&resource)));
    }
}

fn check_min(
    kind: &str,
    resource: &str,
    min: &Quantity,
    request: Option<&Quantity>,
    limit: Option<&Quantity>,
) -> Option<String> {
    let prefix = format!("minimum {resource} usage per {kind} is {min}");
    let Some(request) = request else { return Some(format!("{prefix}.  No request is specified")) };
    if request < min {
        return Some(format!("{prefix}, but request is {request}"));
    }
    limit.filter(|limit| *limit < min).map(|limit| format!("{prefix}, but limit is {limit}"))
}

fn check_max(
    kind: &str,
    resource: &str,
    max: &Quantity,
    request: Option<&Quantity>,
    limit: Option<&Quantity>,
) -> Option<String> {
    let prefix = format!("maximum {resource} usage per {kind} is {max}");
    let Some(limit) = limit else { return Some(format!("{prefix}.  No limit is specified")) };
    if limit > max {
        return Some(format!("{prefix}, but limit is {limit}"));
    }
    request.filter(|request| *request > max).map(|request| format!("{prefix}, but request is {request}"))
}

fn check_ratio(
    kind: &str,
    resource: &str,
    ratio: &Quantity,
    request: Option<&Quantity>,
    limit: Option<&Quantity>,
) -> Option<String> {
    let prefix = format!("{resource} max limit to request ratio per {kind} is {ratio}");
    let Some(request) = request.filter(|request| !request.is_zero()) else {
        return Some(format!("{prefix}, but no request is specified or request is 0"));
    };
    let Some(limit) = limit.filter(|limit| !limit.is_zero()) else {
        return Some(format!("{prefix}, but no limit is specified or limit is 0"));
    };
    let observed = limit.as_f64() / request.as_f64();
    (observed > ratio.as_f64()).then(|| format!("{prefix}, but provided ratio is {observed:.6}"))
}

fn check_claim(claim: &Value, range: &Value) -> Vec<String> {
    const KIND: &str = "PersistentVolumeClaim";
    let requests = pod_resources::read(claim.pointer("/spec/resources/requests"));
    let mut violations = Vec::new();
    for limit in limits_of_type(range, KIND) {
        for (resource, min) in pod_resources::read(limit.get("min")) {
            violations.extend(check_min(KIND, &resource, &min, requests.get(&resource), None));
        }
        for (resource, max) in pod_resources::read(limit.get("max")) {
            let prefix = format!("maximum {resource} usage per {KIND} is {max}");
            match requests.get(&resource) {
                None => violations.push(format!("{prefix}.  No request is specified")),
                Some(request) if *request > max => violations.push(format!("{prefix}, but request is {request}")),
                Some(_) => {}
            }
        }
    }

    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range() -> Value {
        json!({"spec": {"limits": [
            {"type": "Container", "default": {"cpu": "200m", "memory": "64Mi"}, "defaultRequest": {"cpu": "100m", "memory": "64Mi"},
             "max": {"cpu": "1"}, "min": {"memory": "8Mi"}, "maxLimitRequestRatio": {"cpu": "4"}},
            {"type": "Pod", "max": {"memory": "256Mi"}}]}})
    }

    #[test]
    fn defaults_fill_only_unset_requests_and_limits() {
        let mut container = json!({"name": "c", "resources": {"limits": {"cpu": "1"}}});
        let mut applied = Vec::new();
        apply_defaults(
            &mut container,
            limits_of_type(&range(), "Container").next().unwrap(),
            "container",
            &mut applied,
        );
        assert_eq!(applied, ["cpu, memory request for container c", "memory limit for container c"]);
        assert_eq!(container["resources"]["limits"], json!({"cpu": "1", "memory": "64Mi"}));
    }

    #[test]
    fn violations_use_upstream_messages() {
        let container = |limits: Value, requests: Value| json!({"resources": {"limits": limits, "requests": requests}});
        for (containers, expected) in [
            (
                vec![container(json!({"cpu": "3", "memory": "1Mi"}), json!({"cpu": "3", "memory": "1Mi"}))],
                vec![
                    "minimum memory usage per Container is 8Mi, but request is 1Mi",
                    "maximum cpu usage per Container is 1, but limit is 3",
                ],
            ),
            (
                vec![
                    container(json!({"cpu": "1", "memory": "200Mi"}), json!({"cpu": "10m", "memory": "200Mi"})),
                    container(json!({"cpu": "200m", "memory": "200Mi"}), json!({"cpu": "100m", "memory": "200Mi"})),
                ],
                vec![
                    "cpu max limit to request ratio per Container is 4, but provided ratio is 100.000000",
                    "maximum memory usage per Pod is 256Mi, but limit is 400Mi",
                ],
            ),
        ] {
            assert_eq!(check_pod(&json!({"spec": {"containers": containers}}), &range()), expected);
        }
    }
}
