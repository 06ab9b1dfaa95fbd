//! Ranks Pods for eviction and builds the eviction message.

use std::{cmp::Reverse, fmt::Write, sync::Arc};

use apimachinery::quantity::Quantity;
use k8s_openapi::api::core::v1::{Container, Pod};
use kubelet_base::{pod::PodExt, quantity, resources::requests};

use super::{Signal, pressure::Observation, thresholds::Threshold};

/// A Pod that can be evicted.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// The API object.
    pub pod: Arc<Pod>,
    /// The Pod's usage of the starved resource.
    pub used: i64,
    /// Usage by container name, for resources that are measured per container.
    pub containers: Vec<(String, i64)>,
}

/// Sorts Pods whose usage exceeds their requests first, then by ascending priority, then by largest excess. PIDs have
/// no requests, so for them priority comes first.
pub fn rank(signal: Signal, candidates: &mut [Candidate]) {
    candidates.sort_by_cached_key(|candidate| {
        let requested = requests(&candidate.pod).get(signal.resource()).map_or(0, Quantity::value);
        let excess = candidate.used.saturating_sub(requested);
        let priority = candidate.pod.pod_spec().and_then(|spec| spec.priority).unwrap_or(0);
        (signal != Signal::Pids && excess <= 0, priority, Reverse(excess))
    });
}

/// Builds the upstream eviction message for `candidate`.
pub fn message(threshold: &Threshold, observation: Observation, candidate: &Candidate) -> String {
    let signal = threshold.signal;
    let resource = threshold.signal.resource();
    let mut message = format!(
        "The node was low on resource: {resource}. Threshold quantity: {}, available: {}. ",
        signal.format_quantity(threshold.min_available(observation.capacity)),
        signal.format_quantity(observation.available)
    );

    let mut add = |kind: &str, name: &str, used: i64, requested: &str| {
        let used = signal.format_quantity(used);
        // Writing to a `String` cannot fail.
        let _ = write!(
            message,
            "{kind} {name} was using {used}, request is {requested}, has larger consumption of {resource}. "
        );
    };

    let pod = &candidate.pod;
    let pod_level = pod.pod_spec().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()?.get(resource));
    if let Some(requested) = pod_level {
        add("Pod", pod.name(), candidate.used, &requested.0);
    }

    for (name, used) in &candidate.containers {
        let has_name = |container: &&Container| container.name == *name;
        let Some(container) = pod.containers().iter().chain(pod.init_containers()).find(has_name) else { continue };
        let requested = container.resources.as_ref().and_then(|resources| resources.requests.as_ref()?.get(resource));
        if *used > requested.and_then(quantity::units).unwrap_or(0) {
            add("Container", name, *used, requested.map_or("0", |requested| &requested.0));
        }
    }
    message
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::eviction::EvictionSettings;

    fn candidate(name: &str, priority: i32, requested: &str, used: i64) -> Candidate {
        let container = json!({"name": "c", "resources": {"requests": {"memory": requested}}});
        let pod = json!({"metadata": {"name": name}, "spec": {"priority": priority, "containers": [container]}});
        let pod = Arc::new(serde_json::from_value(pod).expect("a pod"));
        Candidate { pod, used, containers: vec![("c".to_owned(), used)] }
    }

    #[test]
    fn pods_rank_by_exceeding_requests_then_priority() {
        let mut all = [
            candidate("modest", 0, "2Gi", 1 << 30),
            candidate("important", 1, "0", 2 << 30),
            candidate("greedy", 0, "1Gi", 3 << 30),
            candidate("small", 0, "0", 1 << 30),
        ];
        let mut ranked = |signal| {
            rank(signal, &mut all);
            all.iter().map(|candidate| candidate.pod.name().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(ranked(Signal::Memory), ["greedy", "small", "important", "modest"]);
        assert_eq!(ranked(Signal::Pids), ["greedy", "small", "modest", "important"]);
    }

    #[test]
    fn message_names_resource_and_containers_over_request() {
        let hard = ["memory.available<100Mi".to_owned()];
        let settings = EvictionSettings::parse(&hard, &[], &[], &[], Duration::ZERO).expect("valid settings");
        let observation = Observation { available: 59_860 << 10, capacity: 1 << 30 };
        let message_for = |candidate| message(&settings.thresholds[0], observation, &candidate);
        let low = "The node was low on resource: memory. Threshold quantity: 100Mi, available: 59860Ki. ";
        assert_eq!(message_for(candidate("p", 0, "1Gi", 1 << 30)), low);
        let used = "Container c was using 2Gi, request is 1Gi, has larger consumption of memory. ";
        assert_eq!(message_for(candidate("p", 0, "1Gi", 2 << 30)), format!("{low}{used}"));
    }
}
