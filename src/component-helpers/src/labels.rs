//! Node selectors over typed objects. Label selectors are in [`apimachinery::selectors`].

use std::collections::BTreeMap;

use apimachinery::selectors::Operator;
use k8s_openapi::api::core::v1::{NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};

/// An object's `metadata.labels`.
pub type Labels = BTreeMap<String, String>;

/// Returns whether a node satisfies `selector`. Terms are ORed and the requirements within a term are ANDed.
pub fn node_matches(selector: &NodeSelector, name: &str, labels: &Labels) -> bool {
    selector.node_selector_terms.iter().any(|term| node_matches_term(term, name, labels))
}

/// Returns whether a node satisfies every requirement of `term`. An empty term matches no node.
pub fn node_matches_term(term: &NodeSelectorTerm, name: &str, labels: &Labels) -> bool {
    let expressions = term.match_expressions.as_deref().unwrap_or_default();
    let fields = term.match_fields.as_deref().unwrap_or_default();
    if expressions.is_empty() && fields.is_empty() {
        return false;
    }
    expressions.iter().all(|requirement| is_satisfied(requirement, labels.get(&requirement.key).map(String::as_str)))
        && fields.iter().all(|requirement| requirement.key == "metadata.name" && is_satisfied(requirement, Some(name)))
}

fn is_satisfied(requirement: &NodeSelectorRequirement, value: Option<&str>) -> bool {
    let values = requirement.values.as_deref().unwrap_or_default();
    Operator::from_name(&requirement.operator).is_some_and(|operator| operator.matches(value, values))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn labels() -> Labels {
        [("disk", "ssd"), ("cores", "8")].into_iter().map(|(key, value)| (key.into(), value.into())).collect()
    }

    #[test]
    fn node_selector_operators_follow_api_semantics() {
        let holds = |operator: &str, key: &str, values: &[&str]| {
            let term = json!({"matchExpressions": [{"key": key, "operator": operator, "values": values}]});
            node_matches_term(&from_value(term).expect("a term"), "a", &labels())
        };
        assert!(holds("In", "disk", &["ssd", "nvme"]) && !holds("In", "zone", &["a"]));
        assert!(holds("NotIn", "zone", &["a"]) && !holds("NotIn", "disk", &["ssd"]));
        assert!(holds("Exists", "disk", &[]) && holds("DoesNotExist", "zone", &[]));
        assert!(holds("Gt", "cores", &["7"]) && !holds("Lt", "cores", &["8"]) && !holds("Gt", "disk", &["1"]));
    }
}
