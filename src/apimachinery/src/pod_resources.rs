//! The effective resource requests and limits of a Pod, and its QoS class.

use std::collections::BTreeMap;

use crate::quantity::Quantity;
use serde_json::Value;

/// Quantities by resource name (upstream: `ResourceList`).
pub type Resources = BTreeMap<String, Quantity>;

/// Parses a JSON `ResourceList`, skipping invalid quantities.
pub fn read(map: Option<&Value>) -> Resources {
    let fields = map.and_then(Value::as_object).into_iter().flatten();
    fields.filter_map(|(name, value)| Some((name.clone(), Quantity::from_json(value).ok()?))).collect()
}

/// Adds each quantity of `more` to `sum`.
pub fn add(sum: &mut Resources, more: &Resources) {
    for (name, quantity) in more {
        match sum.get_mut(name) {
            Some(current) => current.add(quantity),
            None => {
                sum.insert(name.clone(), quantity.clone());
            }
        }
    }
}

/// Sets each quantity in `sum` to the larger of itself and the one in `other` (upstream: `maxResourceList`).
pub fn max_resources(sum: &mut Resources, other: &Resources) {
    for (name, quantity) in other {
        match sum.get_mut(name) {
            Some(current) if *current >= *quantity => {}
            _ => {
                sum.insert(name.clone(), quantity.clone());
            }
        }
    }
}

/// Iterates over `spec.<list>`, where `list` is `containers`, `initContainers` or `ephemeralContainers`.
pub fn containers<'a>(pod: &'a Value, list: &str) -> impl Iterator<Item = &'a Value> {
    pod.pointer(&format!("/spec/{list}")).and_then(Value::as_array).into_iter().flatten()
}

/// Computes the peak usage of a Pod's containers. That is the larger of the regular containers plus all sidecars, and
/// of any init container plus the sidecars that start before it.
///
/// Each item of `init` says whether the container is a sidecar. `A` is any resource type, with `add` and `max` updating
/// their first argument in place.
pub fn peak_usage<A: Clone + Default>(
    containers: impl IntoIterator<Item = A>,
    init: impl IntoIterator<Item = (A, bool)>,
    add: fn(&mut A, &A),
    max: fn(&mut A, &A),
) -> A {
    let (mut sum, mut sidecars, mut init_peak) = (A::default(), A::default(), A::default());
    containers.into_iter().for_each(|container| add(&mut sum, &container));
    for (container, is_sidecar) in init {
        let mut with_sidecars = sidecars.clone();
        add(&mut with_sidecars, &container);
        max(&mut init_peak, &with_sidecars);
        if is_sidecar {
            add(&mut sum, &container);
            sidecars = with_sidecars;
        }
    }

    max(&mut sum, &init_peak);
    sum
}

/// Returns the [`peak_usage`] of a PodSpec's containers. `requirement` is `requests` or `limits`.
pub fn container_totals(spec: &Value, requirement: &str) -> Resources {
    let resources = |container: &Value| read(container.pointer(&format!("/resources/{requirement}")));
    let list = |name: &str| spec.get(name).and_then(Value::as_array).into_iter().flatten();
    let init = list("initContainers").map(|container| (resources(container), container["restartPolicy"] == "Always"));
    peak_usage(list("containers").map(resources), init, add, max_resources)
}

/// Returns the effective `requests` or `limits` of a Pod, excluding overhead.
pub fn total(pod: &Value, requirement: &str) -> Resources {
    let mut sum = container_totals(&pod["spec"], requirement);
    // Pod-level resources override the containers' total.
    sum.extend(read(pod.pointer(&format!("/spec/resources/{requirement}"))));
    sum
}

/// Returns the QoS class of a PodSpec: `Guaranteed` if all CPU and memory requests equal their limits, `BestEffort` if
/// none are set, and `Burstable` otherwise. If Pod-level resources are set, only they count.
pub fn qos_class(spec: &Value) -> &'static str {
    let requirements = |resources: &Value| ["requests", "limits"].map(|requirement| read(resources.get(requirement)));
    let pod_level = requirements(&spec["resources"]);
    let all = if pod_level.iter().any(|list| !list.is_empty()) {
        vec![pod_level]
    } else {
        let lists = ["containers", "initContainers"].map(|name| spec.get(name).and_then(Value::as_array));
        lists.into_iter().flatten().flatten().map(|container| requirements(&container["resources"])).collect()
    };

    let (mut any, mut guaranteed) = (false, true);
    for [requests, limits] in &all {
        for name in ["cpu", "memory"] {
            let quantity = |list: &Resources| list.get(name).filter(|quantity| !quantity.is_zero()).cloned();
            let (request, limit) = (quantity(requests), quantity(limits));
            any |= request.is_some() || limit.is_some();
            guaranteed &= limit.is_some() && (request.is_none() || request == limit);
        }
    }

    match (any, guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_request_is_the_peak_of_containers_and_init_containers() {
        let cpu = |quantity: &str| json!({"resources": {"requests": {"cpu": quantity}}});
        let mut sidecar = cpu("100m");
        sidecar["restartPolicy"] = "Always".into();
        let pod = json!({"spec": {"containers": [cpu("1"), cpu("500m")], "initContainers": [sidecar, cpu("2")]}});
        assert_eq!(total(&pod, "requests")["cpu"].to_string(), "2100m");
        assert!(total(&pod, "limits").is_empty());
        let pod = json!({"spec": {"containers": [cpu("1")], "resources": {"requests": {"cpu": "3"}}}});
        assert_eq!(total(&pod, "requests")["cpu"].to_string(), "3");
    }

    #[test]
    fn pod_level_resources_determine_qos_class() {
        let some = json!({"requests": {"cpu": "1", "memory": "1Gi"}, "limits": {"cpu": "1000m", "memory": "1Gi"}});
        let class = |container: &Value, pod_level: &Value| {
            qos_class(&json!({"resources": pod_level, "containers": [{"resources": container}]}))
        };
        let none = json!({});
        assert_eq!(
            [class(&none, &none), class(&some, &none), class(&none, &some)],
            ["BestEffort", "Guaranteed", "Guaranteed"]
        );
        assert_eq!(class(&some, &json!({"limits": {"cpu": "2"}})), "Burstable");
    }

    #[test]
    fn sidecars_count_only_towards_later_init_containers() {
        let peak = |init: &[(u32, bool)]| {
            peak_usage([1, 2], init.to_vec(), |sum, more| *sum += more, |sum, other| *sum = (*sum).max(*other))
        };
        assert_eq!(peak(&[]), 3);
        assert_eq!(peak(&[(9, false), (4, true)]), 9);
        assert_eq!(peak(&[(4, true), (9, false)]), 13);
        assert_eq!(peak(&[(4, true), (1, false), (5, true)]), 12);
    }
}
