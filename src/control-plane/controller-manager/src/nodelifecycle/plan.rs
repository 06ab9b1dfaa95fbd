//! Computes a node's conditions after missed heartbeats, its condition taints, and each zone's eviction rate.

use std::collections::{BTreeMap, HashMap};

use api_client::node_liveness::SHUTDOWN_MESSAGE;
use component_helpers::taints::AUTONOMOUS;
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{Node, NodeCondition, Taint},
    apimachinery::pkg::apis::meta::v1::Time,
};

/// The grace period of a node whose kubelet has never posted a status.
pub const STARTUP_GRACE_SECONDS: i64 = 60;

pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// Condition type, condition status and the resulting taint key.
const TAINTS: [(&str, &str, &str); 8] = [
    ("Ready", "False", NOT_READY),
    ("Ready", "Unknown", UNREACHABLE),
    ("MemoryPressure", "True", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "True", "node.kubernetes.io/disk-pressure"),
    ("NetworkUnavailable", "True", "node.kubernetes.io/network-unavailable"),
    ("PIDPressure", "True", "node.kubernetes.io/pid-pressure"),
    ("OutOfCapacity", "True", "coracle.dev/out-of-capacity"),
    ("ReadonlyFilesystem", "True", "coracle.dev/readonly-filesystem"),
];
/// The conditions that become `Unknown` when heartbeats stop.
const HEARTBEAT_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];
/// The reason set on those conditions.
const REASON_STATUS_UNKNOWN: &str = "NodeStatusUnknown";
/// The reason of the `Ready` condition if fast failover has set it.
const REASON_UNREACHABLE: &str = "NodeUnreachable";
const REGION: &str = "topology.kubernetes.io/region";
const ZONE: &str = "topology.kubernetes.io/zone";
/// Stable labels and their deprecated beta equivalents.
const BETA_LABELS: [(&str, &str); 2] =
    [("kubernetes.io/os", "beta.kubernetes.io/os"), ("kubernetes.io/arch", "beta.kubernetes.io/arch")];

/// Returns the node's condition of type `kind`.
pub fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == kind)
}

/// Returns the status of the `Ready` condition, or `Unknown` if it is absent.
pub fn readiness(node: &Node) -> &str {
    condition(node, "Ready").map_or("Unknown", |condition| &condition.status)
}

/// Returns whether the node's Pods stay bound to it while it is not ready.
pub fn is_autonomous(node: &Node) -> bool {
    node.metadata
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(AUTONOMOUS))
        .is_some_and(|it| it == "true")
}

/// Returns whether the node's conditions record that its kubelet stopped posting status.
pub fn has_stopped_posting_status(node: &Node) -> bool {
    is_unknown_with_reason(node, REASON_STATUS_UNKNOWN) || has_failed_early(node)
}

/// Returns whether fast failover has declared the node failed.
pub fn has_failed_early(node: &Node) -> bool {
    is_unknown_with_reason(node, REASON_UNREACHABLE)
}

fn is_unknown_with_reason(node: &Node, reason: &str) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready.status == "Unknown" && ready.reason.as_deref() == Some(reason))
}

/// Returns whether the node's kubelet has announced that it stops its Pods.
pub fn is_shutting_down(node: &Node) -> bool {
    condition(node, "Ready").is_some_and(|ready| ready.message.as_deref() == Some(SHUTDOWN_MESSAGE))
}

/// Like [`unknown_conditions`], for a node that fast failover has declared failed.
pub fn unreachable_conditions(node: &Node, message: &str, now: Timestamp) -> Option<Vec<NodeCondition>> {
    let mut conditions = unknown_conditions(node, now)?;
    let ready = conditions.iter_mut().find(|condition| condition.type_ == "Ready")?;
    ready.reason = Some(REASON_UNREACHABLE.to_owned());
    ready.message = Some(message.to_owned());
    Some(conditions)
}

/// Returns the conditions for a node whose heartbeats have stopped, or `None` if they are already set.
pub fn unknown_conditions(node: &Node, now: Timestamp) -> Option<Vec<NodeCondition>> {
    let current = node.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
    let mut conditions = current.clone();
    for kind in HEARTBEAT_CONDITIONS {
        match conditions.iter_mut().find(|condition| condition.type_ == kind) {
            None => conditions.push(NodeCondition {
                type_: kind.to_owned(),
                status: "Unknown".to_owned(),
                reason: Some("NodeStatusNeverUpdated".to_owned()),
                message: Some("Kubelet never posted node status.".to_owned()),
                last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                last_transition_time: Some(Time(now)),
            }),
            Some(condition) if condition.status == "Unknown" => {}
            Some(condition) => {
                condition.status = "Unknown".to_owned();
                condition.reason = Some(REASON_STATUS_UNKNOWN.to_owned());
                condition.message = Some("Kubelet stopped posting node status.".to_owned());
                condition.last_transition_time = Some(Time(now));
            }
        }
    }

    (conditions != current).then_some(conditions)
}

/// Returns the node's desired taints, or `None` if they are unchanged. `evict` allows a `NoExecute` taint on a node
/// that is not ready.
pub fn taints(node: &Node, evict: bool, now: Timestamp) -> Option<Vec<Taint>> {
    let current = node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    let mut desired: Vec<(&str, &str)> = TAINTS
        .iter()
        .filter(|(kind, status, _)| condition(node, kind).is_some_and(|condition| condition.status == *status))
        .map(|(_, _, key)| (*key, "NoSchedule"))
        .collect();
    if node.spec.as_ref().and_then(|spec| spec.unschedulable) == Some(true) {
        desired.push((UNSCHEDULABLE, "NoSchedule"));
    }

    match condition(node, "Ready").map(|condition| condition.status.as_str()) {
        Some("False") if evict => desired.push((NOT_READY, "NoExecute")),
        Some("Unknown") if evict => desired.push((UNREACHABLE, "NoExecute")),
        _ => {}
    }

    let matches = |taint: &Taint, (key, effect): (&str, &str)| taint.key == key && taint.effect == effect;
    let is_managed = |taint: &Taint| match taint.effect.as_str() {
        "NoSchedule" => taint.key == UNSCHEDULABLE || TAINTS.iter().any(|(_, _, key)| taint.key == *key),
        "NoExecute" => matches!(taint.key.as_str(), NOT_READY | UNREACHABLE),
        _ => false,
    };

    let mut taints: Vec<Taint> = current
        .iter()
        .filter(|taint| !is_managed(taint) || desired.iter().any(|key_and_effect| matches(taint, *key_and_effect)))
        .cloned()
        .collect();

    for key_and_effect in desired {
        if !taints.iter().any(|taint| matches(taint, key_and_effect)) {
            taints.push(Taint {
                key: key_and_effect.0.to_owned(),
                effect: key_and_effect.1.to_owned(),
                time_added: Some(Time(now)),
                ..Taint::default()
            });
        }
    }

    (taints != current).then_some(taints)
}

/// Returns the beta labels that are missing or differ from their stable equivalents.
pub fn labels(node: &Node) -> BTreeMap<&'static str, String> {
    let labels = node.metadata.labels.as_ref();
    let value = |key: &str| labels.and_then(|labels| labels.get(key));
    let missing = BETA_LABELS.iter().filter_map(|(key, old)| Some((*old, value(key)?.clone(), value(old))));
    missing.filter(|(_, new, old)| *old != Some(new)).map(|(key, value, _)| (key, value)).collect()
}

/// The health of a zone, as in upstream's node lifecycle controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ZoneState {
    /// Neither partially nor fully disrupted.
    Normal,
    /// At least three nodes, and at least 55% of the zone, are not ready.
    PartialDisruption,
    /// No node is ready.
    FullDisruption,
}

/// Returns the node's zone key, `<region>:<zone>`.
pub fn zone(node: &Node) -> String {
    let label = |key: &str| node.metadata.labels.as_ref().and_then(|labels| labels.get(key)).map_or("", String::as_str);
    format!("{}:{}", label(REGION), label(ZONE))
}

/// Returns the state and node count of every zone. An autonomous node that is offline is no sign of a disruption, and
/// is not counted.
pub fn zones<'a>(nodes: impl IntoIterator<Item = &'a Node>) -> HashMap<String, (ZoneState, usize)> {
    let mut counts: HashMap<String, (usize, usize)> = HashMap::new();
    for node in nodes.into_iter().filter(|node| readiness(node) == "True" || !is_autonomous(node)) {
        let (ready, not_ready) = counts.entry(zone(node)).or_default();
        *(if readiness(node) == "True" { ready } else { not_ready }) += 1;
    }

    let state = |ready: usize, not_ready: usize| match (ready, not_ready) {
        (0, 1..) => ZoneState::FullDisruption,
        // The default `--unhealthy-zone-threshold` of kube-controller-manager.
        (ready, 3..) if not_ready * 100 >= (ready + not_ready) * 55 => ZoneState::PartialDisruption,
        _ => ZoneState::Normal,
    };
    counts.into_iter().map(|(zone, (ready, not))| (zone, (state(ready, not), ready + not))).collect()
}

/// Returns the minimum seconds between `NoExecute` taints in a zone, or `None` if evictions are suspended.
pub fn eviction_interval(zones: &HashMap<String, (ZoneState, usize)>, zone: &str) -> Option<i64> {
    if zones.values().all(|(state, _)| *state == ZoneState::FullDisruption) {
        // If no node at all is ready, the control plane's own connectivity is the likely problem.
        return None;
    }
    match zones.get(zone)? {
        (ZoneState::Normal | ZoneState::FullDisruption, _) => Some(10),
        (ZoneState::PartialDisruption, nodes) => (*nodes > 50).then_some(100),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(ready: &str, taints: &Value) -> Node {
        serde_json::from_value(json!({
            "metadata": {"name": "n", "labels": {"topology.kubernetes.io/zone": "z"}},
            "spec": {"taints": taints},
            "status": {"conditions": [{"type": "Ready", "status": ready, "reason": "KubeletReady"}]},
        }))
        .expect("a node")
    }

    fn now() -> Timestamp {
        "2026-01-01T00:00:00Z".parse().expect("a timestamp")
    }

    fn keys(taints: Option<Vec<Taint>>) -> Vec<String> {
        taints.expect("changed").iter().map(|taint| format!("{}:{}", taint.key, taint.effect)).collect()
    }

    #[test]
    fn missed_heartbeats_set_conditions_to_unknown_once() {
        let node_with = |conditions| {
            let mut node = node("True", &json!([]));
            node.status.as_mut().expect("a status").conditions = conditions;
            node
        };

        let first = unknown_conditions(&node("True", &json!([])), now()).expect("changed");
        let reasons: Vec<_> = first
            .iter()
            .map(|condition| (condition.type_.as_str(), condition.reason.as_deref().unwrap_or_default()))
            .collect();
        assert_eq!(reasons[..2], [("Ready", "NodeStatusUnknown"), ("MemoryPressure", "NodeStatusNeverUpdated")]);
        assert_eq!(unknown_conditions(&node_with(Some(first)), now()), None);
    }

    #[test]
    fn conditions_map_to_taints_and_other_taints_are_kept() {
        let other = json!([{"key": "mine", "effect": "NoExecute"}]);
        let unknown = node("Unknown", &other);
        let tainted = taints(&unknown, true, now());
        assert_eq!(
            keys(tainted.clone()),
            ["mine:NoExecute", "node.kubernetes.io/unreachable:NoSchedule", "node.kubernetes.io/unreachable:NoExecute"]
        );
        let ready = node("True", &json!(tainted));
        assert_eq!(keys(taints(&ready, true, now())), ["mine:NoExecute"]);
        assert_eq!(keys(taints(&node("False", &json!([])), false, now())), ["node.kubernetes.io/not-ready:NoSchedule"]);
        assert_eq!(taints(&node("True", &other), true, now()), None);
    }

    #[test]
    fn offline_autonomous_nodes_do_not_suspend_the_eviction_from_others() {
        let healthy = node("True", &json!([]));
        let unhealthy = node("Unknown", &json!([]));
        let mut autonomous = unhealthy.clone();
        autonomous.metadata.annotations = Some([(AUTONOMOUS.to_owned(), "true".to_owned())].into());

        let zones = zones([&autonomous, &autonomous, &autonomous, &unhealthy, &healthy]);
        assert_eq!(eviction_interval(&zones, &zone(&unhealthy)), Some(10));
    }

    #[test]
    fn eviction_stops_when_all_or_most_nodes_are_not_ready() {
        let healthy = node("True", &json!([]));
        let unhealthy = node("Unknown", &json!([]));
        let interval = |nodes: &[&Node]| eviction_interval(&zones(nodes.iter().copied()), &zone(&healthy));
        assert_eq!(interval(&[&unhealthy]), None);
        assert_eq!(interval(&[&unhealthy, &healthy]), Some(10));
        assert_eq!(
            interval(&[&unhealthy, &unhealthy, &unhealthy, &healthy]),
            None,
            "a small, partially disrupted zone"
        );
    }
}
