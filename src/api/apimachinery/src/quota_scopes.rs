//! ResourceQuota scopes. Admission and the quota controller share this code, so that charging and recalculation agree.

use serde_json::{Value, json};

use crate::{
    json::{array_at, str_at},
    pod_resources,
    quantity::Quantity,
};

/// The desired, current and target VolumeAttributesClass of a PVC. While it is modified, it counts towards each.
const ATTRIBUTES_CLASSES: [&str; 3] = [
    "/spec/volumeAttributesClassName",
    "/status/currentVolumeAttributesClassName",
    "/status/modifyVolumeStatus/targetVolumeAttributesClassName",
];

/// Returns whether `object`, of the resource `plural` in `group`, matches every scope of `quota`.
pub fn in_scope(group: &str, plural: &str, object: &Value, quota: &Value) -> bool {
    let scopes = array_at(quota, "/spec/scopes").iter().map(|scope| json!({"scopeName": scope, "operator": "Exists"}));
    let selected = array_at(quota, "/spec/scopeSelector/matchExpressions").iter().cloned();
    scopes.chain(selected).all(|scope| matches_scope(group, plural, object, &scope))
}

fn matches_scope(group: &str, plural: &str, object: &Value, scope: &Value) -> bool {
    let values: Vec<&str> = array_at(scope, "/values").iter().filter_map(Value::as_str).collect();
    let compare = |value: &str| match str_at(scope, "/operator") {
        "In" => values.contains(&value),
        "NotIn" => !values.contains(&value),
        "DoesNotExist" => value.is_empty(),
        _ => !value.is_empty(),
    };

    let name = str_at(scope, "/scopeName");
    if (group, plural) == ("", "persistentvolumeclaims") {
        let classes = ATTRIBUTES_CLASSES.map(|pointer| str_at(object, pointer));
        let mut named = classes.into_iter().filter(|class| !class.is_empty()).peekable();
        return name == "VolumeAttributesClass"
            && if named.peek().is_some() { named.any(compare) } else { compare("") };
    }
    if (group, plural) != ("", "pods") {
        return false;
    }

    let terminating =
        object.pointer("/spec/activeDeadlineSeconds").and_then(Value::as_i64).is_some_and(|seconds| seconds >= 0);
    let best_effort = || {
        ["requests", "limits"].iter().all(|requirement| {
            let total = pod_resources::total(object, requirement);
            ["cpu", "memory"].iter().all(|name| total.get(*name).is_none_or(Quantity::is_zero))
        })
    };

    match name {
        "Terminating" => terminating,
        "NotTerminating" => !terminating,
        "BestEffort" => best_effort(),
        "NotBestEffort" => !best_effort(),
        "PriorityClass" => compare(str_at(object, "/spec/priorityClassName")),
        "CrossNamespacePodAffinity" => crosses_namespaces(object.pointer("/spec/affinity").unwrap_or(&Value::Null)),
        _ => false,
    }
}

/// Returns whether any affinity term has `namespaces` or a `namespaceSelector`.
fn crosses_namespaces(affinity: &Value) -> bool {
    match affinity {
        Value::Object(fields) => fields.iter().any(|(name, value)| {
            (name == "namespaces" && value.as_array().is_some_and(|list| !list.is_empty()))
                || (name == "namespaceSelector" && value.is_object())
                || crosses_namespaces(value)
        }),
        Value::Array(items) => items.iter().any(crosses_namespaces),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matches(claim: &Value, operator: &str, values: &[&str]) -> bool {
        let scope = json!({"scopeName": "VolumeAttributesClass", "operator": operator, "values": values});
        in_scope(
            "",
            "persistentvolumeclaims",
            claim,
            &json!({"spec": {"scopeSelector": {"matchExpressions": [scope]}}}),
        )
    }

    #[test]
    fn pvc_is_in_the_scope_of_its_desired_current_and_target_class() {
        let claim = json!({"spec": {"volumeAttributesClassName": "a"}, "status": {
            "currentVolumeAttributesClassName": "b", "modifyVolumeStatus": {"targetVolumeAttributesClassName": "c"}}});
        assert_eq!(["a", "b", "c", "d"].map(|class| matches(&claim, "In", &[class])), [true, true, true, false]);
        assert!(!matches(&claim, "NotIn", &["a", "b", "c"]));
    }

    #[test]
    fn pvc_without_a_class_matches_only_negative_operators() {
        let operators = ["In", "Exists", "NotIn", "DoesNotExist"];
        assert_eq!(operators.map(|operator| matches(&json!({}), operator, &["a"])), [false, false, true, true]);
    }
}
