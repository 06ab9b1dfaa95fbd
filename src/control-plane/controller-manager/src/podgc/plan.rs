//! Selects the Pods to garbage-collect.

use std::sync::Arc;

use component_helpers::taints::OUT_OF_SERVICE;
use k8s_openapi::api::core::v1::{Node, Pod};

use crate::{nodelifecycle, pods};

/// Maximum number of terminated Pods to keep, as with the default `--terminated-pod-gc-threshold`.
const TERMINATED_PODS_MAX: u64 = 12_500;
/// A server keeps one terminated Pod for each such share of its memory. The Pod takes less than a tenth of it.
const MEMORY_PER_TERMINATED_POD: u64 = 512 << 10;

/// Returns the number of terminated Pods that a server with this much memory keeps.
pub fn terminated_threshold(memory_bytes: Option<u64>) -> usize {
    memory_bytes.map_or(TERMINATED_PODS_MAX, |bytes| (bytes / MEMORY_PER_TERMINATED_POD).min(TERMINATED_PODS_MAX))
        as usize
}

/// The state of a Pod's node.
#[derive(Debug, Clone, Copy)]
pub enum Placement<'a> {
    /// The Pod is not scheduled.
    Unscheduled,
    /// The node is not in the cache.
    Missing,
    /// The node exists.
    Node(&'a Node),
}

/// The action to take on a Pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Leave the Pod alone.
    Keep,
    /// Force-delete the Pod, after setting a `DisruptionTarget` condition with this reason and message if given.
    Remove(Option<(&'static str, &'static str)>),
    /// Delete the Pod if its node is still missing after the quarantine.
    Quarantine,
}

/// The `DisruptionTarget` reason and message for a Pod whose node was deleted.
pub const NODE_DELETED: (&str, &str) = ("DeletionByPodGC", "PodGC: node no longer exists");

/// Returns the action for a Pod.
pub fn plan(pod: &Pod, placement: Placement<'_>) -> Step {
    match placement {
        Placement::Unscheduled if pods::is_deleting(pod) => Step::Remove(None),
        Placement::Unscheduled => Step::Keep,
        Placement::Missing => Step::Quarantine,
        Placement::Node(node) => {
            let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
            let out_of_service = taints.into_iter().any(|taint| taint.key == OUT_OF_SERVICE);
            if pods::is_deleting(pod) && out_of_service && nodelifecycle::plan::readiness(node) != "True" {
                Step::Remove(None)
            } else {
                Step::Keep
            }
        }
    }
}

/// Returns the terminated Pods in excess of `keep`, evicted ones first and then the oldest.
pub fn excess_terminated(pods: Vec<Arc<Pod>>, keep: usize) -> Vec<Arc<Pod>> {
    let mut terminated: Vec<_> = pods.into_iter().filter(|pod| pods::is_finished(pod)).collect();
    let excess = terminated.len().saturating_sub(keep);
    if excess == 0 {
        return Vec::new();
    }

    let evicted = |pod: &Pod| pod.status.as_ref().and_then(|status| status.reason.as_deref()) == Some("Evicted");
    terminated.sort_by_key(|pod| {
        let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
        (!evicted(pod), created, pod.metadata.name.clone())
    });
    terminated.truncate(excess);
    terminated
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(meta: &Value, status: &Value) -> Pod {
        serde_json::from_value(json!({"metadata": meta, "status": status})).expect("a pod")
    }

    #[test]
    fn stuck_and_orphaned_pods_are_collected() {
        let deleting = pod(&json!({"deletionTimestamp": "2026-01-01T00:00:00Z"}), &json!({}));
        let alive = pod(&json!({}), &json!({}));
        let node = |ready: &str, key: &str| -> Node {
            serde_json::from_value(json!({"metadata": {}, "spec": {"taints": [{"key": key, "effect": "NoExecute"}]},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}}))
            .expect("a node")
        };

        assert_eq!(plan(&deleting, Placement::Unscheduled), Step::Remove(None));
        assert_eq!(plan(&alive, Placement::Unscheduled), Step::Keep);
        assert_eq!(plan(&alive, Placement::Missing), Step::Quarantine);
        assert_eq!(plan(&deleting, Placement::Node(&node("Unknown", OUT_OF_SERVICE))), Step::Remove(None));
        assert_eq!(plan(&deleting, Placement::Node(&node("Unknown", "other"))), Step::Keep);
        assert_eq!(plan(&deleting, Placement::Node(&node("True", OUT_OF_SERVICE))), Step::Keep);
    }

    #[test]
    fn evicted_then_oldest_terminated_pods_are_collected() {
        let terminated = |name: &str, hour: u8, reason: &str| {
            let meta = json!({"name": name, "creationTimestamp": format!("2026-01-01T{hour:02}:00:00Z")});
            Arc::new(pod(&meta, &json!({"phase": "Failed", "reason": reason})))
        };

        let pods = vec![
            terminated("young", 3, ""),
            terminated("old", 1, ""),
            terminated("evicted", 4, "Evicted"),
            Arc::new(pod(&json!({}), &json!({}))),
        ];
        let names: Vec<_> = excess_terminated(pods, 1).iter().filter_map(|pod| pod.metadata.name.clone()).collect();
        assert_eq!(names, ["evicted", "old"]);
    }
}
