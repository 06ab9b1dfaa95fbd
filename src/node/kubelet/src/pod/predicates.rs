//! The kubelet's admission predicates: whether a Pod that is assigned to this node fits it.
//!
//! They use the same `component-helpers` functions as the scheduler, so that the two agree.

use std::borrow::Cow;

use component_helpers::{
    host_ports::{self, HostPort},
    node_affinity,
    resource_fit::{InsufficientResource, insufficient_resources},
    resources::Resources,
    taints,
};
use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use kubelet_base::pod::PodExt;
use kubelet_plugins::backs_extended_resource;

use super::admission::AdmissionRejection;
use crate::allocations::PodAllocation;

/// The Node fields that admission depends on.
#[derive(Debug, Clone, Default)]
pub struct NodeView {
    /// The node name.
    pub name: String,
    /// The Node's UID, empty until it is registered.
    pub uid: String,
    /// The node's `metadata.labels`.
    pub labels: std::collections::BTreeMap<String, String>,
    /// The node's `spec.taints`.
    pub taints: Vec<Taint>,
    /// The resources available to Pods.
    pub allocatable: Resources,
}

/// The usage of the Pods that are already admitted.
pub struct OtherPods<'a> {
    /// The sum of their requests.
    pub used: &'a Resources,
    /// The number of Pods.
    pub count: usize,
    /// Returns whether a host port conflicts with one of theirs.
    pub host_ports: &'a dyn Fn(&HostPort) -> bool,
}

/// A failed admission predicate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PredicateFailure {
    /// A resource is insufficient.
    Insufficient(InsufficientResource),
    /// Another predicate failed: the scheduler plugin's name and its reason.
    Predicate(&'static str, &'static str),
}

impl NodeView {
    /// Extracts the relevant fields of a Node.
    pub fn of(node: &Node) -> Self {
        let status = node.status.as_ref();
        Self {
            name: node.metadata.name.clone().unwrap_or_default(),
            uid: node.metadata.uid.clone().unwrap_or_default(),
            labels: node.metadata.labels.clone().unwrap_or_default(),
            taints: node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default(),
            allocatable: Resources::from_list(status.and_then(|status| status.allocatable.as_ref())),
        }
    }

    /// Returns whether the node matches the Pod's `nodeSelector` and required node affinity.
    pub fn is_selected(&self, pod: &Pod) -> bool {
        pod.pod_spec().is_none_or(|spec| node_affinity::matches_required(spec, &self.name, &self.labels))
    }
}

/// Returns the predicates that `pod` fails, in upstream's order.
pub fn check_predicates(
    pod: &Pod,
    allocation: &PodAllocation,
    node: &NodeView,
    others: &OtherPods<'_>,
) -> Vec<PredicateFailure> {
    // After a reboot, a Pod that has run here waits for its device plugin instead of failing.
    let may_wait = pod.is_static() || pod.status.as_ref().is_some_and(|status| status.start_time.is_some());
    let is_claimed = |name: &str| {
        let mut containers = pod.init_containers().iter().chain(pod.containers());
        containers.any(|container| backs_extended_resource(pod, &container.name, name))
    };
    // An extended resource that the node does not advertise may be managed at cluster level.
    let is_advertised = |name: &str| node.allocatable.iter().any(|(known, _)| known == name);
    let is_known = |name: &str| !name.contains('/') || is_advertised(name) && !may_wait && !is_claimed(name);
    let mut requests = Resources::default();
    allocation.requests.iter().filter(|(name, _)| is_known(name)).for_each(|(name, amount)| requests.set(name, amount));

    let insufficient = insufficient_resources(&requests, others.used, &node.allocatable, others.count);
    let mut failures: Vec<_> = insufficient.into_iter().map(PredicateFailure::Insufficient).collect();
    if !node.is_selected(pod) {
        failures.push(PredicateFailure::Predicate("NodeAffinity", node_affinity::MISMATCH_REASON));
    }
    if allocation.host_ports.iter().any(others.host_ports) {
        failures.push(PredicateFailure::Predicate("NodePorts", host_ports::CONFLICT_REASON));
    }

    let tolerations = pod.pod_spec().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    if !pod.is_static() && !taints::tolerates_all(tolerations, &node.taints, &["NoExecute"]) {
        failures
            .push(PredicateFailure::Predicate("TaintToleration", "node(s) had taints that the pod didn't tolerate"));
    }
    failures
}

/// Rejects a Pod that requires an operating system other than Linux.
pub fn check_os(pod: &Pod) -> Result<(), AdmissionRejection> {
    let rejected =
        |reason, message: &str| Err(AdmissionRejection { reason: Cow::Borrowed(reason), message: message.to_owned() });
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    if label.is_some_and(|os| os != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return rejected("PodOSSelectorNodeLabelDoesNotMatch", message);
    }

    let os = pod.pod_spec().and_then(|spec| spec.os.as_ref());
    if os.is_some_and(|os| os.name != "linux") {
        return rejected("PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS");
    }
    Ok(())
}

impl From<&PredicateFailure> for AdmissionRejection {
    fn from(failure: &PredicateFailure) -> Self {
        match failure {
            PredicateFailure::Insufficient(InsufficientResource { name, requested, used, capacity }) => Self {
                reason: Cow::Owned(format!("OutOf{name}")),
                message: format!(
                    "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, capacity: {capacity}"
                ),
            },
            PredicateFailure::Predicate(name, cause) => {
                Self { reason: Cow::Borrowed(name), message: format!("Predicate {name} failed: {cause}") }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn rejections(pod: Value) -> Vec<String> {
        let node = json!({"metadata": {"name": "n", "labels": {"disk": "ssd"}},
            "spec": {"taints": [{"key": "a", "effect": "NoSchedule"}, {"key": "b", "effect": "NoExecute"}]},
            "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "ephemeral-storage": "1Gi", "pods": "9",
                "example.com/dongle": "1"}}});
        let node = NodeView::of(&serde_json::from_value(node).expect("a node"));
        let pod: Pod = serde_json::from_value(pod).expect("a pod");
        let used_port = HostPort { protocol: "TCP".to_owned(), ip: "0.0.0.0".to_owned(), port: 80 };
        let used = Resources::default();
        let others = OtherPods { used: &used, count: 1, host_ports: &|port| port.conflicts(&used_port) };
        let failures = check_predicates(&pod, &PodAllocation::of(&pod), &node, &others);
        let rejected = failures.iter().map(AdmissionRejection::from);
        rejected.map(|rejected| format!("{}: {}", rejected.reason, rejected.message)).collect()
    }

    #[test]
    fn failed_predicates_are_reported_in_order() {
        let tolerant = json!([{"key": "b", "operator": "Exists"}]);
        let pod = |requests: Value| json!({"spec": {"tolerations": tolerant, "containers": [{"name": "c", "resources": {"requests": requests}}]}});
        let insufficient = |name: &str, requested: i64, capacity: i64| {
            let amounts = format!("requested: {requested}, used: 0, capacity: {capacity}");
            format!("OutOf{name}: Node didn't have enough resource: {name}, {amounts}")
        };

        assert!(rejections(pod(json!({"cpu": "2", "example.com/unheard-of": "7"}))).is_empty());
        assert_eq!(
            rejections(pod(
                json!({"ephemeral-storage": "2Gi", "example.com/dongle": "2", "memory": "2Gi", "cpu": "4"})
            )),
            [
                insufficient("cpu", 4_000, 2_000),
                insufficient("memory", 2 << 30, 1 << 30),
                insufficient("ephemeral-storage", 2 << 30, 1 << 30),
                insufficient("example.com/dongle", 2, 1),
            ]
        );

        let spec = json!({"nodeSelector": {"disk": "tape"},
            "containers": [{"name": "c", "ports": [{"containerPort": 1, "hostPort": 80}]}]});
        assert_eq!(
            rejections(json!({"spec": spec})),
            [
                "NodeAffinity: Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector",
                "NodePorts: Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports",
                "TaintToleration: Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate",
            ]
        );

        let annotations = json!({"kubernetes.io/config.source": "file"});
        let static_pod = json!({"metadata": {"annotations": annotations}, "spec": {"containers": [{"name": "c"}]}});
        assert!(rejections(static_pod).is_empty(), "static Pods ignore taints");
    }
}
