//! Resource accounting during an in-place resize. A Pod counts with the maximum of its desired, allocated and actual
//! requests. The desired requests of an infeasible resize are ignored.

use std::{borrow::Cow, collections::BTreeMap};

use component_helpers::resources::amount;
use k8s_openapi::{
    api::core::v1::{ContainerStatus, Pod, PodSpec, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};

type ResourceList = BTreeMap<String, Quantity>;

/// Returns the Pod spec with its requests replaced by those that the Pod counts with.
pub fn effective_spec(pod: &Pod) -> Option<Cow<'_, PodSpec>> {
    let spec = pod.spec.as_ref()?;
    let Some(status) = &pod.status else { return Some(Cow::Borrowed(spec)) };
    let mut conditions = status.conditions.iter().flatten();
    let resizing = conditions.clone().any(|condition| condition.type_.starts_with("PodResize"));
    if !resizing {
        return Some(Cow::Borrowed(spec));
    }

    let infeasible = conditions
        .any(|condition| condition.type_ == "PodResizePending" && condition.reason.as_deref() == Some("Infeasible"));
    let raise = |desired: &mut ResourceRequirements,
                 allocated: Option<&ResourceList>,
                 actual: Option<&ResourceRequirements>| {
        let requests = if infeasible { ResourceList::new() } else { desired.requests.take().unwrap_or_default() };
        let lists = [allocated, actual.and_then(|actual| actual.requests.as_ref())];
        desired.requests = Some(lists.into_iter().flatten().fold(requests, max_by_resource));
    };

    let mut spec = spec.clone();
    let statuses: Vec<&ContainerStatus> =
        status.container_statuses.iter().flatten().chain(status.init_container_statuses.iter().flatten()).collect();
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let Some(status) = statuses.iter().find(|status| status.name == container.name) else { continue };
        let resources = container.resources.get_or_insert_default();
        raise(resources, status.allocated_resources.as_ref(), status.resources.as_ref());
    }

    // Pod-level `allocatedResources` includes the overhead, which the caller would add a second time.
    let use_pod_level =
        spec.overhead.is_none() && spec.resources.as_ref().is_some_and(|pod_level| pod_level.requests.is_some());
    if let Some(pod_level) = spec.resources.as_mut().filter(|_| use_pod_level) {
        raise(pod_level, status.allocated_resources.as_ref(), status.resources.as_ref());
    }
    Some(Cow::Owned(spec))
}

fn max_by_resource(mut all: ResourceList, other: &ResourceList) -> ResourceList {
    for (name, quantity) in other {
        if all.get(name).is_none_or(|current| amount(name, &current.0) < amount(name, &quantity.0)) {
            all.insert(name.clone(), quantity.clone());
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use component_helpers::resources::Requests;
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn resizing_pod_counts_with_maximum_requests() {
        let cpu = |desired: &str, condition: serde_json::Value| {
            let requests = |cpu: &str| json!({"requests": {"cpu": cpu}});
            let status = json!({"name": "c", "allocatedResources": {"cpu": "2"}, "resources": requests("1")});
            let pod = json!({
                "spec": {"containers": [{"name": "c", "resources": requests(desired)}]},
                "status": {"conditions": [condition], "containerStatuses": [status]},
            });
            let pod: Pod = from_value(pod).expect("a pod");
            Requests::of(&effective_spec(&pod).expect("a spec")).real.get("cpu")
        };

        let deferred = json!({"type": "PodResizePending", "status": "True", "reason": "Deferred"});
        let infeasible = json!({"type": "PodResizePending", "status": "True", "reason": "Infeasible"});
        assert_eq!(cpu("3", deferred.clone()), 3_000);
        assert_eq!(cpu("500m", deferred), 2_000);
        assert_eq!(cpu("1000", infeasible), 2_000);
        assert_eq!(cpu("500m", json!({"type": "Ready", "status": "True"})), 500);
    }

    #[test]
    fn pod_level_resize_counts_with_maximum_requests() {
        let pod = json!({
            "spec": {"containers": [{"name": "c"}], "resources": {"requests": {"cpu": "1"}}},
            "status": {"conditions": [{"type": "PodResizeInProgress"}], "allocatedResources": {"cpu": "1"},
                       "resources": {"requests": {"cpu": "2"}}},
        });
        let pod: Pod = from_value(pod).expect("a pod");
        assert_eq!(Requests::of(&effective_spec(&pod).expect("a spec")).real.get("cpu"), 2_000);
    }
}
