//! Pure helpers for in-place resize of CPU and memory.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use kubelet_base::{pod::PodExt, quantity};
use serde::Serialize;

/// The action that gives a running container its desired resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResizeAction {
    /// The container already has them.
    Unchanged,
    /// Update the running container.
    InPlace,
    /// Restart the container, as its `resizePolicy` requires.
    Restart,
}

/// Returns the action that takes `container` from the `applied` to the `desired` resources.
pub fn resize_action(
    container: &Container,
    applied: &ResourceRequirements,
    desired: &ResourceRequirements,
) -> ResizeAction {
    let mut action = ResizeAction::Unchanged;
    for name in ["cpu", "memory"] {
        if request_and_limit(desired, name) == request_and_limit(applied, name) {
            continue;
        }
        let mut policies = container.resize_policy.iter().flatten();
        let restarts =
            policies.any(|policy| policy.resource_name == name && policy.restart_policy == "RestartContainer");
        if restarts {
            return ResizeAction::Restart;
        }
        action = ResizeAction::InPlace;
    }

    action
}

/// Returns the request and the limit of a resource, in milli-units.
fn request_and_limit(resources: &ResourceRequirements, name: &str) -> [Option<i128>; 2] {
    [&resources.requests, &resources.limits].map(|list| list.as_ref()?.get(name).and_then(quantity::milli))
}

/// Returns `pod` with its container resources replaced by `current` and its Pod-level resources by `pod_level`. Returns
/// `None` if they already match.
pub fn with_resources(
    pod: &Arc<Pod>,
    pod_level: Option<&ResourceRequirements>,
    current: impl Fn(&str) -> Option<ResourceRequirements>,
) -> Option<Arc<Pod>> {
    let none = ResourceRequirements::default();
    let is_same = |own: Option<&ResourceRequirements>, current: Option<&ResourceRequirements>| {
        let [own, current] = [own, current].map(|resources| resources.unwrap_or(&none));
        ["cpu", "memory"].iter().all(|name| request_and_limit(own, name) == request_and_limit(current, name))
    };
    let replacement = |container: &Container| {
        current(&container.name).filter(|current| !is_same(container.resources.as_ref(), Some(current)))
    };
    let pod_level_matches = is_same(pod.pod_spec().and_then(|spec| spec.resources.as_ref()), pod_level);
    if pod_level_matches
        && !pod.containers().iter().chain(pod.init_containers()).any(|container| replacement(container).is_some())
    {
        return None;
    }

    let mut changed = (**pod).clone();
    let spec = changed.spec.as_mut()?;
    if !pod_level_matches {
        spec.resources = pod_level.cloned();
    }

    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        if let Some(current) = replacement(container) {
            container.resources = Some(current);
        }
    }
    Some(Arc::new(changed))
}

#[derive(Serialize)]
struct Summary {
    #[serde(rename = "initContainers", skip_serializing_if = "Vec::is_empty")]
    init_containers: Vec<ContainerSummary>,
    containers: Vec<ContainerSummary>,
    generation: i64,
    #[serde(skip_serializing_if = "str::is_empty")]
    error: String,
}

#[derive(Serialize)]
struct ContainerSummary {
    name: String,
    resources: ResourceRequirements,
}

/// Builds a resize event message: the `stage`, followed by all containers' resources as JSON.
pub fn event_message(stage: &str, pod: &Pod, generation: i64, error: &str) -> String {
    let parts = |containers: &[Container]| {
        let part = |container: &Container| ContainerSummary {
            name: container.name.clone(),
            resources: container.resources.clone().unwrap_or_default(),
        };
        containers.iter().map(part).collect()
    };
    let init_containers = parts(pod.init_containers());
    let containers = parts(pod.containers());
    let summary = Summary { init_containers, containers, generation, error: error.to_owned() };
    format!("Pod resize {stage}: {}", serde_json::to_string(&summary).expect("plain data always serializes"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(limits: Value) -> Arc<Pod> {
        let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
        let container = json!({"name": "c", "resources": {"limits": limits}, "resizePolicy": policy});
        Arc::new(serde_json::from_value(json!({"spec": {"containers": [container]}})).expect("a pod"))
    }

    fn resources(limits: Value) -> ResourceRequirements {
        serde_json::from_value(json!({"limits": limits})).expect("resources")
    }

    #[test]
    fn resize_restarts_only_for_resources_with_restart_policy() {
        let pod = pod(json!({"cpu": "1", "memory": "1Gi"}));
        let container = &pod.containers()[0];
        let from = |limits| resize_action(container, &resources(limits), container.resources.as_ref().expect("is set"));
        assert_eq!(from(json!({"cpu": "1000m", "memory": "1024Mi"})), ResizeAction::Unchanged);
        assert_eq!(from(json!({"cpu": "500m", "memory": "1Gi"})), ResizeAction::InPlace);
        assert_eq!(from(json!({"cpu": "500m", "memory": "2Gi"})), ResizeAction::Restart);
    }

    #[test]
    fn unallocated_resources_revert_to_current_values() {
        let pod = pod(json!({"cpu": "2"}));
        let same = with_resources(&pod, None, |_| Some(resources(json!({"cpu": "2000m"}))));
        assert!(same.is_none() && with_resources(&pod, None, |_| None).is_none());
        let one = resources(json!({"cpu": "1"}));
        let current = with_resources(&pod, None, |_| Some(one.clone())).expect("it differs");
        assert_eq!(current.containers()[0].resources.as_ref(), Some(&one));
        let current = with_resources(&pod, Some(&one), |_| None).expect("it differs");
        assert_eq!(current.pod_spec().and_then(|spec| spec.resources.as_ref()), Some(&one));
    }

    #[test]
    fn resize_event_lists_container_resources() {
        let message = event_message("error", &pod(json!({"cpu": "2"})), 3, "no");
        let expected =
            r#"{"containers":[{"name":"c","resources":{"limits":{"cpu":"2"}}}],"generation":3,"error":"no"}"#;
        assert_eq!(message, format!("Pod resize error: {expected}"));
    }
}
