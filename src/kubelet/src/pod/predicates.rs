//! Whether a pod fits this node, as a kubelet judges what the scheduler or somebody else has sent. Pure.
//!
//! The scheduler's own functions are asked, so that both agree.

use std::borrow::Cow;

use component_helpers::{
    host_ports::{self, HostPort},
    node_affinity,
    resource_fit::{InsufficientResource, insufficient_resources},
    resources::Resources,
    taints,
};
use k8s_openapi::api::core::v1::{Node, Pod, Taint};

use super::{admission::Rejected, traits::PodExt};
use crate::allocations::Share;

/// A node as it decides which pods it takes.
#[derive(Debug, Clone, Default)]
pub struct NodeView {
    /// Its name.
    pub name: String,
    /// Its uid, once the API server has it.
    pub uid: String,
    /// Its labels.
    pub labels: std::collections::BTreeMap<String, String>,
    /// Its taints.
    pub taints: Vec<Taint>,
    /// What pods may have of it.
    pub allocatable: Resources,
}

/// What the node's other pods have.
pub struct Others<'a> {
    /// What they ask for together.
    pub used: &'a Resources,
    /// How many they are.
    pub count: usize,
    /// Whether one of them has a port that conflicts with this one.
    pub host_ports: &'a dyn Fn(&HostPort) -> bool,
}

/// Something for which a pod is not taken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Misfit {
    /// There is too little of something.
    Lacking(InsufficientResource),
    /// Something else, by the name of the scheduler's plug-in.
    Predicate(&'static str, &'static str),
}

impl NodeView {
    /// What the API server has of the node.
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

    /// Whether the pod's node selector and the affinity that it requires allow this node.
    pub fn is_selected(&self, pod: &Pod) -> bool {
        pod.pod_spec().is_none_or(|spec| node_affinity::matches_required(spec, &self.name, &self.labels))
    }
}

/// Why `pod`, which asks for `share`, does not fit the node, in the order in which a kubelet looks.
pub fn misfits(pod: &Pod, share: &Share, node: &NodeView, others: &Others<'_>) -> Vec<Misfit> {
    // What this node has never heard of may be the cluster's: it is nobody's here.
    let mut wanted = Resources::default();
    let is_known = |name: &str| !name.contains('/') || node.allocatable.iter().any(|(known, _)| known == name);
    share.requests.iter().filter(|(name, _)| is_known(name)).for_each(|(name, amount)| wanted.set(name, amount));
    let lacking = insufficient_resources(&wanted, others.used, &node.allocatable, others.count);
    let mut found: Vec<_> = lacking.into_iter().map(Misfit::Lacking).collect();
    if !node.is_selected(pod) {
        found.push(Misfit::Predicate("NodeAffinity", node_affinity::MISMATCH_REASON));
    }
    if share.host_ports.iter().any(others.host_ports) {
        found.push(Misfit::Predicate("NodePorts", host_ports::CONFLICT_REASON));
    }
    let tolerations = pod.pod_spec().and_then(|spec| spec.tolerations.as_deref()).unwrap_or_default();
    if !pod.is_static() && !taints::tolerates_all(tolerations, &node.taints, &["NoExecute"]) {
        found.push(Misfit::Predicate("TaintToleration", "node(s) had taints that the pod didn't tolerate"));
    }
    found
}

/// Why a pod is for another operating system, which nothing changes.
pub fn check_system(pod: &Pod) -> Result<(), Rejected> {
    let rejected = |reason, message: &str| Err(Rejected { reason: Cow::Borrowed(reason), message: message.to_owned() });
    let label = pod.metadata.labels.as_ref().and_then(|labels| labels.get("kubernetes.io/os"));
    if label.is_some_and(|system| system != "linux") {
        let message = "Failed to admit pod as the `kubernetes.io/os` label doesn't match node label";
        return rejected("PodOSSelectorNodeLabelDoesNotMatch", message);
    }
    let system = pod.pod_spec().and_then(|spec| spec.os.as_ref());
    if system.is_some_and(|system| system.name != "linux") {
        return rejected("PodOSNotSupported", "Failed to admit pod as the OS field doesn't match node OS");
    }
    Ok(())
}

impl From<&Misfit> for Rejected {
    fn from(misfit: &Misfit) -> Self {
        match misfit {
            Misfit::Lacking(InsufficientResource { name, requested, used, capacity }) => Self {
                reason: Cow::Owned(format!("OutOf{name}")),
                message: format!(
                    "Node didn't have enough resource: {name}, requested: {requested}, used: {used}, capacity: {capacity}"
                ),
            },
            Misfit::Predicate(name, why) => {
                Self { reason: Cow::Borrowed(name), message: format!("Predicate {name} failed: {why}") }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn judged(pod: Value) -> Vec<String> {
        let node = json!({"metadata": {"name": "n", "labels": {"disk": "ssd"}},
            "spec": {"taints": [{"key": "a", "effect": "NoSchedule"}, {"key": "b", "effect": "NoExecute"}]},
            "status": {"allocatable": {"cpu": "2", "memory": "1Gi", "ephemeral-storage": "1Gi", "pods": "9",
                "example.com/dongle": "1"}}});
        let node = NodeView::of(&serde_json::from_value(node).expect("a node"));
        let pod: Pod = serde_json::from_value(pod).expect("a pod");
        let taken = HostPort { protocol: "TCP".to_owned(), ip: "0.0.0.0".to_owned(), port: 80 };
        let used = Resources::default();
        let others = Others { used: &used, count: 1, host_ports: &|port| port.conflicts(&taken) };
        let found = misfits(&pod, &Share::of(&pod), &node, &others);
        let rejected = found.iter().map(Rejected::from);
        rejected.map(|rejected| format!("{}: {}", rejected.reason, rejected.message)).collect()
    }

    #[test]
    fn everything_that_does_not_fit_is_named_in_order() {
        let tolerant = json!([{"key": "b", "operator": "Exists"}]);
        let pod = |requests: Value| json!({"spec": {"tolerations": tolerant, "containers": [{"name": "c", "resources": {"requests": requests}}]}});
        let lacking = |name: &str, requested: i64, capacity: i64| {
            let amounts = format!("requested: {requested}, used: 0, capacity: {capacity}");
            format!("OutOf{name}: Node didn't have enough resource: {name}, {amounts}")
        };
        assert!(judged(pod(json!({"cpu": "2", "example.com/unheard-of": "7"}))).is_empty());
        assert_eq!(
            judged(pod(json!({"ephemeral-storage": "2Gi", "example.com/dongle": "2", "memory": "2Gi", "cpu": "4"}))),
            [
                lacking("cpu", 4_000, 2_000),
                lacking("memory", 2 << 30, 1 << 30),
                lacking("ephemeral-storage", 2 << 30, 1 << 30),
                lacking("example.com/dongle", 2, 1),
            ]
        );
        let spec = json!({"nodeSelector": {"disk": "tape"},
            "containers": [{"name": "c", "ports": [{"containerPort": 1, "hostPort": 80}]}]});
        assert_eq!(
            judged(json!({"spec": spec})),
            [
                "NodeAffinity: Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector",
                "NodePorts: Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports",
                "TaintToleration: Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate",
            ]
        );
        let annotations = json!({"kubernetes.io/config.source": "file"});
        let of_file = json!({"metadata": {"annotations": annotations}, "spec": {"containers": [{"name": "c"}]}});
        assert!(judged(of_file).is_empty(), "no taint drives a static pod away");
    }
}
