//! ResourceQuota scopes. Admission and the quota controller share this code, so that charging and recalculation agree.

use serde_json::{Value, json};

use crate::{
    json::{array_at, str_at},
    pod_resources,
    quantity::Quantity,
};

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
        return name == "VolumeAttributesClass" && compare(str_at(object, "/spec/volumeAttributesClassName"));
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
