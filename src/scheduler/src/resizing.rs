//! What a pod takes of its node while its containers are being resized: the most of what it asks for, was promised and
//! has. What its node can never give does not count.

use std::{borrow::Cow, collections::BTreeMap};

use component_helpers::resources::amount;
use k8s_openapi::{
    api::core::v1::{ContainerStatus, Pod, PodSpec, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};

type List = BTreeMap<String, Quantity>;

/// The pod's specification, whose requests are what the pod takes.
pub fn specification(pod: &Pod) -> Option<Cow<'_, PodSpec>> {
    let spec = pod.spec.as_ref()?;
    let Some(status) = &pod.status else { return Some(Cow::Borrowed(spec)) };
    let mut conditions = status.conditions.iter().flatten();
    let resizing = conditions.clone().any(|condition| condition.type_.starts_with("PodResize"));
    if !resizing {
        return Some(Cow::Borrowed(spec));
    }
    let infeasible = conditions
        .any(|condition| condition.type_ == "PodResizePending" && condition.reason.as_deref() == Some("Infeasible"));
    let raise = |asked: &mut ResourceRequirements, promised: Option<&List>, has: Option<&ResourceRequirements>| {
        let requests = if infeasible { List::new() } else { asked.requests.take().unwrap_or_default() };
        let lists = [promised, has.and_then(|has| has.requests.as_ref())];
        asked.requests = Some(lists.into_iter().flatten().fold(requests, most));
    };
    let mut spec = spec.clone();
    let statuses: Vec<&ContainerStatus> =
        status.container_statuses.iter().flatten().chain(status.init_container_statuses.iter().flatten()).collect();
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let Some(status) = statuses.iter().find(|status| status.name == container.name) else { continue };
        let resources = container.resources.get_or_insert_default();
        raise(resources, status.allocated_resources.as_ref(), status.resources.as_ref());
    }
    // What a pod as a whole was promised has its overhead in it, which is added to what is found here.
    let has_own = spec.overhead.is_none() && spec.resources.as_ref().is_some_and(|whole| whole.requests.is_some());
    if let Some(whole) = spec.resources.as_mut().filter(|_| has_own) {
        raise(whole, status.allocated_resources.as_ref(), status.resources.as_ref());
    }
    Some(Cow::Owned(spec))
}

fn most(mut all: List, other: &List) -> List {
    for (name, quantity) in other {
        if all.get(name).is_none_or(|known| amount(name, &known.0) < amount(name, &quantity.0)) {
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
    fn a_pod_that_is_resized_takes_the_most_it_may_have() {
        let cpu = |asked: &str, condition: serde_json::Value| {
            let requests = |cpu: &str| json!({"requests": {"cpu": cpu}});
            let status = json!({"name": "c", "allocatedResources": {"cpu": "2"}, "resources": requests("1")});
            let pod = json!({
                "spec": {"containers": [{"name": "c", "resources": requests(asked)}]},
                "status": {"conditions": [condition], "containerStatuses": [status]},
            });
            let pod: Pod = from_value(pod).expect("a pod");
            Requests::of(&specification(&pod).expect("it has one")).real.get("cpu")
        };
        let deferred = json!({"type": "PodResizePending", "status": "True", "reason": "Deferred"});
        let infeasible = json!({"type": "PodResizePending", "status": "True", "reason": "Infeasible"});
        assert_eq!(cpu("3", deferred.clone()), 3_000);
        assert_eq!(cpu("500m", deferred), 2_000);
        assert_eq!(cpu("1000", infeasible), 2_000);
        assert_eq!(cpu("500m", json!({"type": "Ready", "status": "True"})), 500);
    }

    #[test]
    fn so_does_one_that_is_resized_as_a_whole() {
        let pod = json!({
            "spec": {"containers": [{"name": "c"}], "resources": {"requests": {"cpu": "1"}}},
            "status": {"conditions": [{"type": "PodResizeInProgress"}], "allocatedResources": {"cpu": "1"},
                       "resources": {"requests": {"cpu": "2"}}},
        });
        let pod: Pod = from_value(pod).expect("a pod");
        assert_eq!(Requests::of(&specification(&pod).expect("it has one")).real.get("cpu"), 2_000);
    }
}
