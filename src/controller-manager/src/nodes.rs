//! Checks whether a Pod fits a node, using the shared node affinity and taint predicates.

use std::collections::BTreeMap;

use component_helpers::node_affinity;
use k8s_openapi::api::core::v1::{Node, PodSpec};

/// Returns the node's name, or an empty string.
pub fn name(node: &Node) -> &str {
    node.metadata.name.as_deref().unwrap_or_default()
}

/// Returns whether the node matches the Pod's node selector and required node affinity.
pub fn is_selected(spec: &PodSpec, node: &Node) -> bool {
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    node_affinity::matches_required(spec, name(node), node.metadata.labels.as_ref().unwrap_or(&NONE))
}

/// Returns whether the Pod tolerates all of the node's taints that have one of `effects`.
pub fn tolerates_taints(spec: &PodSpec, node: &Node, effects: &[&str]) -> bool {
    let tolerations = spec.tolerations.as_deref().unwrap_or_default();
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    component_helpers::taints::tolerates_all(tolerations, taints, effects)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn node_is_filtered_by_labels_name_and_taints() {
        let node: Node = from_value(json!({
            "metadata": {"name": "n1", "labels": {"zone": "a", "size": "4"}},
            "spec": {"taints": [{"key": "gpu", "value": "yes", "effect": "NoSchedule"}]},
        }))
        .expect("a Node");

        let required = |terms: Value| json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}});
        let expression = |key: &str, operator: &str, values: &[&str]| {
            required(json!([{"matchExpressions": [{"key": key, "operator": operator, "values": values}]}]))
        };
        let by_name = |name: &str| {
            required(json!([{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [name]}]}]))
        };
        let cases = [
            (json!({}), true),
            (json!({"nodeSelector": {"zone": "a"}}), true),
            (json!({"nodeSelector": {"zone": "b"}}), false),
            (expression("zone", "NotIn", &["b"]), true),
            (expression("zone", "DoesNotExist", &[]), false),
            (expression("size", "Gt", &["3"]), true),
            (expression("size", "Lt", &["x"]), false),
            (by_name("n1"), true),
            (by_name("n2"), false),
            (required(json!([{}])), false),
        ];

        for (mut spec, selected) in cases {
            spec["containers"] = json!([]);
            let spec: PodSpec = from_value(spec).expect("a PodSpec");
            assert_eq!(is_selected(&spec, &node), selected, "{spec:?}");
        }

        let tolerates = |tolerations: Value| {
            let spec: PodSpec = from_value(json!({"containers": [], "tolerations": tolerations})).expect("a PodSpec");
            (tolerates_taints(&spec, &node, &["NoSchedule"]), tolerates_taints(&spec, &node, &["NoExecute"]))
        };
        assert_eq!(tolerates(json!([])), (false, true));
        assert_eq!(tolerates(json!([{"key": "gpu", "value": "yes"}])), (true, true));
        assert_eq!(tolerates(json!([{"key": "gpu", "operator": "Exists", "effect": "NoExecute"}])), (false, true));
        assert_eq!(tolerates(json!([{"operator": "Exists"}])), (true, true));
    }
}
