//! The mandatory FlowSchemas and priority levels, whose specs are fixed.

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::{Value, json};

use crate::json::{field, text};

/// The names of the mandatory objects of both kinds.
pub const MANDATORY_FLOW_CONTROL: [&str; 2] = ["exempt", "catch-all"];

/// Returns the spec that a mandatory object must have, or `None` for other objects. `spec.exempt` is free, and is taken from `actual`.
pub fn mandatory_flow_control_spec(kind: &str, name: &str, actual: &Value) -> Option<Value> {
    let match_all = |groups: &[&str]| {
        let subjects: Vec<_> = groups.iter().map(|name| json!({"kind": "Group", "group": {"name": name}})).collect();
        json!([{
            "subjects": subjects,
            "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "clusterScope": true, "namespaces": ["*"]}],
            "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}],
        }])
    };

    Some(match (kind, name) {
        ("FlowSchema", "exempt") => json!({
            "priorityLevelConfiguration": {"name": name}, "matchingPrecedence": 1, "rules": match_all(&["system:masters"]),
        }),
        ("FlowSchema", "catch-all") => json!({
            "priorityLevelConfiguration": {"name": name}, "matchingPrecedence": 10_000, "distinguisherMethod": {"type": "ByUser"},
            "rules": match_all(&["system:unauthenticated", "system:authenticated"]),
        }),
        ("PriorityLevelConfiguration", "exempt") => json!({"type": "Exempt", "exempt": field(actual, "exempt")}),
        ("PriorityLevelConfiguration", "catch-all") => json!({
            "type": "Limited", "limited": {"nominalConcurrencyShares": 5, "lendablePercent": 0, "limitResponse": {"type": "Reject"}},
        }),
        _ => return None,
    })
}

/// Rejects a mandatory object that differs from its fixed spec.
pub(super) fn check(kind: &str, object: &Value, errors: &mut ErrorList) {
    let (name, spec) = (text(field(object, "metadata"), "name"), field(object, "spec"));
    if mandatory_flow_control_spec(kind, name, spec).is_some_and(|fixed| fixed != *spec) {
        let except = if (kind, name) == ("PriorityLevelConfiguration", "exempt") {
            " except the 'spec.exempt' field"
        } else {
            ""
        };
        let detail = format!("spec of '{name}'{except} must equal the fixed value");
        errors.push(FieldError::invalid(&Path::new("spec"), spec.clone(), detail));
    }
}
