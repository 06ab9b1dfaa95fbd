//! Computes Pod and container requests and limits, in API and CRI form.

use std::collections::BTreeMap;

use apimachinery::{
    pod_resources::{self, Resources, add, max_resources, peak_usage},
    quantity::Quantity as ParsedQuantity,
};
use cri::v1;
use k8s_openapi::{
    api::core::v1::{Container, Pod, ResourceRequirements},
    apimachinery::pkg::api::resource::Quantity,
};

use crate::{
    pod::{PodExt, is_sidecar},
    quantity,
};

const CPU_PERIOD_MICROSECONDS: i64 = 100_000;

type List = BTreeMap<String, Quantity>;
type Selector = fn(&ResourceRequirements) -> Option<&List>;

/// Returns the Pod's effective requests, including overhead.
pub fn requests(pod: &Pod) -> Resources {
    let mut all = total(pod, |resources| resources.requests.as_ref());
    add(&mut all, &overhead(pod));
    all
}

/// Returns the Pod's effective limits. Overhead is added only to resources that have a limit.
pub fn limits(pod: &Pod) -> Resources {
    let mut all = total(pod, |resources| resources.limits.as_ref());
    let mut overhead_limits = overhead(pod);
    overhead_limits.retain(|name, _| all.contains_key(name));
    add(&mut all, &overhead_limits);
    all
}

/// Returns the QoS class from the status, or computes it: `Guaranteed`, `Burstable` or `BestEffort`.
pub fn qos_class(pod: &Pod) -> &str {
    let reported = pod.status.as_ref().and_then(|status| status.qos_class.as_deref());
    reported.unwrap_or_else(|| pod_resources::qos_class(&serde_json::json!(pod.spec)))
}

/// The resources of a Pod's cgroup.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PodResources {
    /// The resources as reported in `status.resources`.
    pub status: ResourceRequirements,
    /// The cgroup limits in CRI form.
    pub limits: v1::LinuxContainerResources,
}

impl PodResources {
    /// Computes the resources of `pod`. A resource is limited only if every container or the Pod itself sets a limit.
    pub fn of(pod: &Pod) -> Self {
        let pod_level = pod.pod_spec().and_then(|spec| spec.resources.as_ref());
        let has = |resources: Option<&ResourceRequirements>, name: &str| {
            resources.is_some_and(|resources| milli_of(resources.limits.as_ref(), name) > 0)
        };
        let all = || pod.containers().iter().chain(pod.init_containers());
        let is_limited = |name: &str| has(pod_level, name) || all().all(|one| has(one.resources.as_ref(), name));
        let mut limits = limits(pod);
        limits.retain(|name, _| matches!(name.as_str(), "cpu" | "memory") && is_limited(name));

        let mut requests = requests(pod);
        requests.retain(|name, _| matches!(name.as_str(), "cpu" | "memory"));

        let milli = |list: &Resources| list.get("cpu").map_or(0, ParsedQuantity::milli_value);
        Self {
            limits: v1::LinuxContainerResources {
                cpu_shares: shares(milli(&requests)),
                memory_limit_in_bytes: limits.get("memory").map_or(0, ParsedQuantity::value),
                ..with_quota(milli(&limits))
            },
            status: ResourceRequirements {
                requests: to_resource_list(&requests),
                limits: to_resource_list(&limits),
                claims: None,
            },
        }
    }
}

/// Converts quantities to a ResourceList. Returns `None` if there are none.
pub fn to_resource_list(all: &Resources) -> Option<List> {
    let all = all.iter().map(|(name, milli_of)| (name.clone(), Quantity(milli_of.canonical())));
    Some(all.collect::<List>()).filter(|all| !all.is_empty())
}

/// Returns a container's `own` resources with unset CPU and memory limits inherited from the Pod.
pub fn inherited(pod: &Pod, own: &ResourceRequirements) -> ResourceRequirements {
    let mut all = own.clone();
    let pod_level = pod.pod_spec().and_then(|spec| spec.resources.as_ref()?.limits.as_ref());
    for name in ["cpu", "memory"] {
        if let Some(limit) =
            pod_level.and_then(|list| list.get(name)).filter(|_| milli_of(own.limits.as_ref(), name) == 0)
        {
            all.limits.get_or_insert_default().insert(name.to_owned(), limit.clone());
        }
    }
    all
}

/// Returns a container's CRI resources on a node with `memory_capacity` bytes of memory.
pub fn for_container(pod: &Pod, container: &Container, memory_capacity: i64) -> v1::LinuxContainerResources {
    let all = inherited(pod, &container.resources.clone().unwrap_or_default());
    let milli = |list: &Option<List>, name: &str| i64::try_from(milli_of(list.as_ref(), name)).unwrap_or(i64::MAX);
    let request = milli(&all.requests, "cpu");
    let limit = milli(&all.limits, "cpu");
    v1::LinuxContainerResources {
        cpu_shares: shares(if request == 0 { limit } else { request }),
        memory_limit_in_bytes: milli(&all.limits, "memory") / 1_000,
        oom_score_adj: oom_score(pod, container, memory_capacity),
        ..with_quota(limit)
    }
}

fn shares(milli: i64) -> i64 {
    (milli.saturating_mul(1_024) / 1_000).clamp(2, 262_144)
}

/// Converts a CPU limit in millicores to a CFS quota. Zero means unlimited.
fn with_quota(milli: i64) -> v1::LinuxContainerResources {
    if milli <= 0 {
        return v1::LinuxContainerResources::default();
    }
    let cpu_quota = (milli.saturating_mul(CPU_PERIOD_MICROSECONDS) / 1_000).max(1_000);
    v1::LinuxContainerResources { cpu_period: CPU_PERIOD_MICROSECONDS, cpu_quota, ..Default::default() }
}

/// Returns `oom_score_adj`. The larger a container's memory request, the later it is OOM-killed.
fn oom_score(pod: &Pod, container: &Container, memory_capacity: i64) -> i64 {
    let class = pod.pod_spec().and_then(|spec| spec.priority_class_name.as_deref());
    match qos_class(pod) {
        quality if quality == "Guaranteed" || class == Some("system-node-critical") => -997,
        "BestEffort" => 1_000,
        _ => {
            let request = |container: &Container| {
                milli_of(container.resources.as_ref().and_then(|resources| resources.requests.as_ref()), "memory")
            };
            let mut own = request(container);
            if is_sidecar(container) {
                // A sidecar must not be killed before the containers that it supports.
                own = own.max(pod.containers().iter().map(request).min().unwrap_or(0));
            }
            let share = (own + unshared_memory(pod)) / i128::from(memory_capacity.max(1));
            (1_000 - i64::try_from(share).unwrap_or(1_000)).clamp(3, 999)
        }
    }
}

/// Returns each container's share of the Pod-level memory request that no container requests, in milli-bytes.
fn unshared_memory(pod: &Pod) -> i128 {
    let pod_level = pod.pod_spec().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let requests_sum = sum_containers(pod, |resources| resources.requests.as_ref());
    let rest = milli_of(pod_level, "memory") - requests_sum.get("memory").map_or(0, |all| all.milli_value().into());
    let count = pod.containers().len() + pod.init_containers().len();
    rest.max(0) / i128::try_from(count.max(1)).unwrap_or(i128::MAX)
}

/// Returns a quantity in milli-units, or zero if it is unset.
fn milli_of(list: Option<&List>, name: &str) -> i128 {
    list.and_then(|list| list.get(name)).and_then(quantity::milli).unwrap_or(0)
}

fn total(pod: &Pod, select: Selector) -> Resources {
    let mut sum = sum_containers(pod, select);
    // Pod-level resources override the sum over containers.
    sum.extend(parsed(pod.pod_spec().and_then(|spec| spec.resources.as_ref().and_then(select))));
    sum
}

fn sum_containers(pod: &Pod, select: Selector) -> Resources {
    let of = |container: &Container| parsed(container.resources.as_ref().and_then(select));
    let init = pod.init_containers().iter().map(|container| (of(container), is_sidecar(container)));
    peak_usage(pod.containers().iter().map(of), init, add, max_resources)
}

fn overhead(pod: &Pod) -> Resources {
    parsed(pod.pod_spec().and_then(|spec| spec.overhead.as_ref()))
}

fn parsed(list: Option<&List>) -> Resources {
    let list = list.into_iter().flatten();
    list.filter_map(|(name, quantity)| Some((name.clone(), quantity.0.parse().ok()?))).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Pod {
        serde_json::from_value(json!({"spec": spec})).expect("a pod")
    }

    fn container(limits: Value) -> Value {
        json!({"name": "c", "resources": {"requests": {"cpu": "100m"}, "limits": limits}})
    }

    #[test]
    fn container_inherits_unset_limits_from_pod() {
        let limits = json!({"limits": {"cpu": "1", "memory": "1Gi"}});
        let pod =
            pod(json!({"resources": limits, "containers": [container(json!({"cpu": "500m"})), {"name": "none"}]}));
        let resources = |index: usize| {
            let resources = for_container(&pod, &pod.containers()[index], 1 << 30);
            (resources.cpu_quota, resources.memory_limit_in_bytes)
        };
        assert_eq!((resources(0), resources(1)), ((50_000, 1 << 30), (100_000, 1 << 30)));
    }

    #[test]
    fn pod_cgroup_is_limited_by_pod_level_or_complete_container_limits() {
        let limits = |spec: Value| {
            let PodResources { limits, .. } = PodResources::of(&pod(spec));
            (limits.cpu_shares, limits.cpu_quota, limits.memory_limit_in_bytes)
        };
        let both = container(json!({"cpu": "500m", "memory": "1Mi"}));
        let one = container(json!({"memory": "1Mi"}));
        assert_eq!(limits(json!({"containers": [both, both]})), (204, 100_000, 2 << 20));
        assert_eq!(limits(json!({"containers": [both, one]})), (204, 0, 2 << 20));

        let pod_level = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}});
        let spec =
            json!({"containers": [both, one, {"name": "none"}], "resources": pod_level, "overhead": {"cpu": "1"}});
        assert_eq!(limits(spec), (2_048, 300_000, 0));
        assert_eq!(limits(json!({"containers": [{"name": "none"}]})), (2, 0, 0));
    }

    #[test]
    fn oom_score_reflects_container_and_pod_memory_requests() {
        let score = |spec: Value| {
            let pod = pod(spec);
            oom_score(&pod, &pod.containers()[0], 1 << 30)
        };
        let burstable = json!({"name": "c", "resources": {"requests": {"memory": "256Mi"}}});
        assert_eq!(score(json!({"containers": [burstable]})), 750);
        let pod_level = json!({"requests": {"memory": "768Mi"}});
        assert_eq!(score(json!({"containers": [burstable, {"name": "d"}], "resources": pod_level})), 500);
        assert_eq!(score(json!({"containers": [{"name": "c"}]})), 1_000);
        assert_eq!(score(json!({"containers": [burstable], "priorityClassName": "system-node-critical"})), -997);
    }
}
