//! Builds a DaemonSet's Pods from its template and decides which nodes are eligible.

use k8s_openapi::api::{
    apps::v1::DaemonSet,
    core::v1::{
        Affinity, Node, NodeAffinity, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec,
        PodTemplateSpec, Toleration,
    },
};
use kube::ResourceExt;
use pod_annotations::CRON_ON_EVERY_REPLICA;

use crate::{framework::controller_ref, nodes, pods};

/// The Pod label that holds the revision hash.
pub const REVISION: &str = "controller-revision-hash";
/// The Pod label that holds the template generation.
const GENERATION_LABEL: &str = "pod-template-generation";
/// The DaemonSet annotation that holds the template generation.
const GENERATION: &str = "deprecated.daemonset.template.generation";
/// The node field that a Pod's node affinity matches on.
const NODE_NAME: &str = "metadata.name";

/// Returns the DaemonSet's template generation, if it has the annotation.
pub fn generation(set: &DaemonSet) -> Option<i64> {
    set.metadata.annotations.as_ref()?.get(GENERATION)?.parse().ok()
}

/// Returns whether a Pod has the current revision hash or template generation.
pub fn is_updated(pod: &Pod, hash: &str, generation: Option<i64>) -> bool {
    let label = |name: &str| pod.metadata.labels.as_ref().and_then(|labels| labels.get(name));
    label(REVISION).is_some_and(|label| !hash.is_empty() && label == hash)
        || generation.is_some_and(|number| label(GENERATION_LABEL) == Some(&number.to_string()))
}

/// Returns the node that a Pod is scheduled on, or else the node that its affinity targets.
pub fn target_node(pod: &Pod) -> Option<&str> {
    let scheduled_on = pods::node_name(pod);
    if !scheduled_on.is_empty() {
        return Some(scheduled_on);
    }

    let affinity = pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()?;
    let terms = &affinity.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
    let fields = terms.iter().flat_map(|term| term.match_fields.iter().flatten());
    let mut names = fields.filter(|field| field.key == NODE_NAME && field.operator == "In");
    match names.find_map(|field| field.values.as_deref())? {
        [name] => Some(name),
        _ => None,
    }
}

/// Returns the DaemonSet's template with the default tolerations and the revision labels added.
pub fn build(set: &DaemonSet, hash: &str) -> PodTemplateSpec {
    let mut template = set.spec.as_ref().map(|spec| spec.template.clone()).unwrap_or_default();
    let spec = template.spec.get_or_insert_default();
    add_tolerations(spec);
    let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
    labels.extend(generation(set).map(|number| (GENERATION_LABEL.to_owned(), number.to_string())));
    if !hash.is_empty() {
        labels.insert(REVISION.to_owned(), hash.to_owned());
    }
    template
}

/// Builds a Pod from `template` that targets `node`.
pub fn pod_for(set: &DaemonSet, template: &PodTemplateSpec, node: &str) -> Pod {
    let name = set.metadata.name.as_deref().unwrap_or_default();
    let mut pod = pods::from_template(template, name, controller_ref(set));
    pin_to_node(pod.spec.get_or_insert_default(), node);
    pod
}

/// Makes a Pod on a node of release 0.2.0 run every cron tick, unless its template decides. Later kubelets apply that default.
pub fn add_cron_default(pod: &mut Pod, node: &Node) {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    if info.is_some_and(|info| info.kubelet_version.ends_with("+coracle.1.0.2.0")) {
        pod.annotations_mut().entry(CRON_ON_EVERY_REPLICA.key.to_owned()).or_insert_with(|| true.to_string());
    }
}

/// Restricts the Pod to `node`. This replaces the template's required node affinity, which the node already satisfies.
fn pin_to_node(spec: &mut PodSpec, node: &str) {
    let requirement = NodeSelectorRequirement {
        key: NODE_NAME.to_owned(),
        operator: "In".to_owned(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm { match_fields: Some(vec![requirement]), match_expressions: None };
    let affinity: &mut Affinity = spec.affinity.get_or_insert_default();
    let affinity: &mut NodeAffinity = affinity.node_affinity.get_or_insert_default();
    affinity.required_during_scheduling_ignored_during_execution =
        Some(NodeSelector { node_selector_terms: vec![term] });
}

fn add_tolerations(spec: &mut PodSpec) {
    let always = [
        ("not-ready", "NoExecute"),
        ("unreachable", "NoExecute"),
        ("disk-pressure", "NoSchedule"),
        ("memory-pressure", "NoSchedule"),
        ("pid-pressure", "NoSchedule"),
        ("unschedulable", "NoSchedule"),
    ];

    let host_network = spec.host_network == Some(true);
    let host_network = host_network.then_some(("network-unavailable", "NoSchedule"));
    let tolerations = spec.tolerations.get_or_insert_default();
    for (condition, effect) in always.into_iter().chain(host_network) {
        let toleration = Toleration {
            key: Some(format!("node.kubernetes.io/{condition}")),
            operator: Some("Exists".to_owned()),
            effect: Some(effect.to_owned()),
            ..Toleration::default()
        };

        let same = |existing: &Toleration| {
            existing.key == toleration.key
                && existing.effect == toleration.effect
                && existing.operator == toleration.operator
        };
        match tolerations.iter().position(same) {
            Some(index) => tolerations[index] = toleration,
            None => tolerations.push(toleration),
        }
    }
}

/// Whether a DaemonSet's Pod should run on a node, as in upstream's `NodeShouldRunDaemonPod`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Eligibility {
    /// The node should have a Pod.
    pub should_run: bool,
    /// An existing Pod may keep running.
    pub should_continue_running: bool,
}

/// Evaluates the node name, node affinity and tolerations of `template` against `node`.
pub fn eligibility(template: &PodTemplateSpec, node: &Node) -> Eligibility {
    let Some(spec) = &template.spec else { return Eligibility { should_run: false, should_continue_running: false } };
    let requested_node = spec.node_name.as_deref().filter(|name| !name.is_empty());
    if requested_node.is_some_and(|name| name != nodes::name(node)) || !nodes::is_selected(spec, node) {
        return Eligibility { should_run: false, should_continue_running: false };
    }
    let should_continue_running = nodes::tolerates_taints(spec, node, &["NoExecute"]);
    Eligibility {
        should_run: should_continue_running && nodes::tolerates_taints(spec, node, &["NoSchedule"]),
        should_continue_running,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn cron_default_is_added_only_for_a_node_of_the_previous_release() {
        for (version, own, expected) in [
            (apimachinery::VERSION, None, None),
            ("v1.36.0", None, None),
            ("v1.36.0+coracle.1.0.2.0", None, Some("true")),
            ("v1.36.0+coracle.1.0.2.0", Some("false"), Some("false")),
        ] {
            let node = from_value(json!({"status": {"nodeInfo": {"kubeletVersion": version}}})).expect("a Node");
            let mut pod = Pod::default();
            pod.annotations_mut()
                .extend(own.map(|value: &str| (CRON_ON_EVERY_REPLICA.key.to_owned(), value.to_owned())));

            add_cron_default(&mut pod, &node);
            assert_eq!(pod.annotations().get(CRON_ON_EVERY_REPLICA.key).map(String::as_str), expected, "{version}");
        }
    }
}
