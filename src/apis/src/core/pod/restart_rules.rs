//! Validation of restart policies, container restart rules and `activeDeadlineSeconds`.

use apimachinery::field::{ErrorList, FieldError, Path};
use serde_json::Value;

use crate::{
    checks,
    json::{has, int, list, non_null, text},
};

/// Maximum restart rules per container.
const RULES_MAX: usize = 20;
/// Maximum exit codes per rule.
const CODES_MAX: usize = 255;

/// Validates a container's `restartPolicy` and `restartPolicyRules`.
pub(crate) fn check_container(errors: &mut ErrorList, path: &Path, container: &Value, is_init: bool) {
    let rules = list(container, "restartPolicyRules");
    let policy_path = path.child("restartPolicy");
    match non_null(container, "restartPolicy").and_then(Value::as_str) {
        Some(policy) => checks::one_of(errors, &policy_path, policy, &["Always", "Never", "OnFailure"]),
        None if rules.is_empty() => return,
        None => {
            errors.push(FieldError::required(&policy_path, "must specify restartPolicy when restart rules are used"));
            if is_init {
                return;
            }
        }
    }

    let path = path.child("restartPolicyRules");
    if rules.len() > RULES_MAX {
        errors.push(FieldError::too_many(&path, rules.len(), RULES_MAX));
    }

    for (index, rule) in rules.iter().enumerate() {
        let path = path.index(index);
        checks::one_of(errors, &path.child("action"), text(rule, "action"), &["Restart", "RestartAllContainers"]);
        let codes_path = path.child("exitCodes");
        let Some(codes) = non_null(rule, "exitCodes") else {
            errors.push(FieldError::required(&codes_path, "must be specified"));
            continue;
        };
        checks::one_of(errors, &codes_path.child("operator"), text(codes, "operator"), &["In", "NotIn"]);

        let values = list(codes, "values");
        let values_path = codes_path.child("values");
        if values.len() > CODES_MAX {
            errors.push(FieldError::too_many(&values_path, values.len(), CODES_MAX));
        }
    }
}

/// Whether an init container is a sidecar, that is, has `restartPolicy: Always`.
pub(crate) fn is_sidecar(container: &Value) -> bool {
    text(container, "restartPolicy") == "Always"
}

/// Validates a Pod's `restartPolicy`.
pub(crate) fn check_pod(errors: &mut ErrorList, path: &Path, policy: &str) {
    checks::required_one_of(errors, path, policy, &["Always", "OnFailure", "Never"]);
}

/// Validates `activeDeadlineSeconds`, if set.
pub(crate) fn check_deadline(errors: &mut ErrorList, path: &Path, spec: &Value) {
    if !has(spec, "activeDeadlineSeconds") {
        return;
    }
    let seconds = int(spec, "activeDeadlineSeconds").unwrap_or_default();
    let problems = apimachinery::names::is_in_range(seconds, 1, i64::from(i32::MAX));
    checks::invalid(errors, path, seconds, problems);
}
