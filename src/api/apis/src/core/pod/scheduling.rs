//! Validation of tolerations, topology spread constraints, and scheduling and readiness gates.

use std::collections::{HashMap, HashSet};

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    meta, names,
};
use serde_json::{Value, json};

use super::affinity::{PREFERRED, REQUIRED, check_label_keys};
use crate::{
    checks,
    json::{default, field, for_each_item, has, int, list, non_null, text, with_field},
    labels,
};

/// Validates a list of tolerations.
pub(crate) fn check_tolerations(errors: &mut ErrorList, path: &Path, tolerations: &[Value]) {
    for (index, toleration) in tolerations.iter().enumerate() {
        let path = path.index(index);
        let [key, operator, value, effect] = ["key", "operator", "value", "effect"].map(|name| text(toleration, name));
        let operator_path = path.child("operator");
        if !key.is_empty() {
            checks::label_name(errors, &path.child("key"), key);
        } else if operator != "Exists" {
            let detail = "operator must be Exists when `key` is empty, which means \"match all values and all keys\"";
            errors.push(FieldError::invalid(&operator_path, operator, detail));
        }

        if has(toleration, "tolerationSeconds") && effect != "NoExecute" {
            let detail = "effect must be 'NoExecute' when `tolerationSeconds` is set";
            errors.push(FieldError::invalid(&path.child("effect"), effect, detail));
        }

        match operator {
            "Equal" | "" => {
                let problems = names::is_label_value(value);
                if !problems.is_empty() {
                    errors.push(FieldError::invalid(&operator_path, value, problems.join(";")));
                }
            }
            "Exists" if !value.is_empty() => {
                errors.push(FieldError::invalid(
                    &operator_path,
                    value,
                    "value must be empty when `operator` is 'Exists'",
                ));
            }
            "Exists" => {}
            other => errors.push(FieldError::not_supported(&operator_path, other, &["Equal", "Exists"])),
        }

        if !effect.is_empty() {
            checks::one_of(errors, &path.child("effect"), effect, &["NoSchedule", "PreferNoSchedule", "NoExecute"]);
        }
    }
}

/// Validates `topologySpreadConstraints`.
pub(crate) fn check_spread(errors: &mut ErrorList, path: &Path, constraints: &[Value]) {
    let identity = |constraint| (text(constraint, "topologyKey"), text(constraint, "whenUnsatisfiable"));
    let last_indexes: HashMap<_, usize> = constraints.iter().map(identity).zip(0..).collect();

    for (index, constraint) in constraints.iter().enumerate() {
        let path = path.index(index);
        let skew = int(constraint, "maxSkew").unwrap_or_default();
        if skew <= 0 {
            errors.push(FieldError::invalid(&path.child("maxSkew"), skew, "must be greater than zero"));
        }

        let topology = text(constraint, "topologyKey");
        if topology.is_empty() {
            errors.push(FieldError::required(&path.child("topologyKey"), "can not be empty"));
        } else {
            checks::label_name(errors, &path.child("topologyKey"), topology);
        }

        let action = text(constraint, "whenUnsatisfiable");
        checks::one_of(errors, &path.child("whenUnsatisfiable"), action, &["DoNotSchedule", "ScheduleAnyway"]);
        if index < last_indexes[&identity(constraint)] {
            let path = path.child("{topologyKey, whenUnsatisfiable}");
            errors.push(FieldError::duplicate(&path, format!("{{{topology}, {action}}}")));
        }

        if let Some(domains) = int(constraint, "minDomains") {
            let path = path.child("minDomains");
            if domains <= 0 {
                errors.push(FieldError::invalid(&path, domains, "must be greater than zero"));
            }
            if action != "DoNotSchedule" {
                let detail = format!("can only use minDomains if whenUnsatisfiable=DoNotSchedule, not {action}");
                errors.push(FieldError::invalid(&path, domains, detail));
            }
        }

        for name in ["nodeAffinityPolicy", "nodeTaintsPolicy"] {
            if let Some(policy) = non_null(constraint, name).and_then(Value::as_str) {
                checks::one_of(errors, &path.child(name), policy, &["Honor", "Ignore"]);
            }
        }

        let selector = field(constraint, "labelSelector");
        check_label_keys(errors, &path.child("matchLabelKeys"), list(constraint, "matchLabelKeys"), selector);
        labels::check_selector(errors, &path.child("labelSelector"), selector);
    }
}

/// Validates `schedulingGates`.
pub(crate) fn check_gates(errors: &mut ErrorList, path: &Path, gates: &[Value]) {
    let mut seen = HashSet::new();
    for (index, gate) in gates.iter().enumerate() {
        let path = path.index(index);
        let name = text(gate, "name");
        checks::label_name(errors, &path, name);
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(&path, name));
        }
    }
}

/// Validates `readinessGates`.
pub(crate) fn check_readiness_gates(errors: &mut ErrorList, path: &Path, gates: &[Value]) {
    for (index, gate) in gates.iter().enumerate() {
        checks::label_name(errors, &path.index(index).child("conditionType"), text(gate, "conditionType"));
    }
}

/// Returns the `PodScheduled` condition for a new Pod with scheduling gates. Its transition time is the Pod's creation
/// time.
pub(crate) fn scheduling_gated_condition(pod: &Value) -> Value {
    json!({
        "type": "PodScheduled",
        "status": "False",
        "lastProbeTime": null,
        "lastTransitionTime": field(field(pod, "metadata"), "creationTimestamp"),
        "reason": "SchedulingGated",
        "message": "Scheduling is blocked due to non-empty scheduling gates",
    })
}

/// Expands `matchLabelKeys` and `mismatchLabelKeys` of a new Pod into selector requirements on its label values.
pub(crate) fn merge_match_label_keys(pod: &mut Value) {
    let spec = field(pod, "spec");
    if !has(spec, "affinity") && !has(spec, "topologySpreadConstraints") {
        return;
    }

    let pod_labels = meta::labels(pod);
    let merge = |term: &mut Value| {
        for (keys, operator) in [("matchLabelKeys", "In"), ("mismatchLabelKeys", "NotIn")] {
            let requirements: Vec<Value> = list(term, keys)
                .iter()
                .filter_map(|key| {
                    let key = key.as_str()?;
                    Some(json!({"key": key, "operator": operator, "values": [pod_labels.get(key)?]}))
                })
                .collect();
            if requirements.is_empty() {
                continue;
            }

            with_field(term, "labelSelector", |selector| {
                default(selector, "matchExpressions", json!([]));
                if let Some(expressions) = selector.get_mut("matchExpressions").and_then(Value::as_array_mut) {
                    expressions.extend(requirements);
                }
            });
        }
    };

    with_field(pod, "spec", |spec| {
        for_each_item(spec, "topologySpreadConstraints", merge);
        with_field(spec, "affinity", |affinity| {
            for kind in ["podAffinity", "podAntiAffinity"] {
                with_field(affinity, kind, |pods| {
                    for_each_item(pods, REQUIRED, merge);
                    for_each_item(pods, PREFERRED, |term| with_field(term, "podAffinityTerm", merge));
                });
            }
        });
    });
}
