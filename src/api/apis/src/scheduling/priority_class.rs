//! Defaulting and validation for PriorityClass.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    meta,
};
use serde_json::Value;

use crate::{
    checks,
    json::{default, flag, int, text},
    kind::Kind,
};

/// The highest priority of a user-defined class.
const USER_MAX: i64 = 1_000_000_000;
const POLICIES: &[&str] = &["PreemptLowerPriority", "Never"];
/// The built-in classes and their values.
const SYSTEM_CLASSES: &[(&str, i64)] =
    &[("system-node-critical", 2_000_001_000), ("system-cluster-critical", 2_000_000_000)];

pub(crate) struct PriorityClass;

impl Kind for PriorityClass {
    fn has_generation(&self) -> bool {
        true
    }

    /// The generation stays at 1.
    fn is_new_generation(&self, _new: &Value, _old: &Value) -> bool {
        false
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        default(object, "preemptionPolicy", "PreemptLowerPriority");
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        let name = meta::name(object);
        let value = int(object, "value").unwrap_or_default();
        if name.starts_with("system-") {
            if let Some(cause) = system_class_error(name, value, flag(object, "globalDefault")) {
                let detail = format!(
                    "priority class names with 'system-' prefix are reserved for system use only. error: {cause}"
                );
                errors.push(FieldError::forbidden(&Path::new("metadata").child("name"), detail));
            }
        } else if value > USER_MAX {
            let detail = format!("maximum allowed value of a user defined priority is {USER_MAX}");
            errors.push(FieldError::forbidden(&Path::new("value"), detail));
        }

        checks::required_one_of(errors, &Path::new("preemptionPolicy"), text(object, "preemptionPolicy"), POLICIES);
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if int(new, "value").unwrap_or_default() != int(old, "value").unwrap_or_default() {
            errors.push(FieldError::forbidden(&Path::new("value"), "may not be changed in an update."));
        }
        checks::immutable_string(errors, &Path::new("preemptionPolicy"), new, old, "preemptionPolicy");
    }
}

fn system_class_error(name: &str, value: i64, is_default: bool) -> Option<String> {
    let Some((_, expected)) = SYSTEM_CLASSES.iter().find(|(system_name, _)| *system_name == name) else {
        return Some(format!("{name} is not a known system priority class"));
    };
    if value != *expected {
        Some(format!("value of {name} PriorityClass must be {expected}"))
    } else if is_default {
        Some(format!("globalDefault of {name} PriorityClass must be false"))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn high_priorities_are_reserved_for_system_classes() {
        let errors_for = |name: &str, value: i64| {
            let mut object = json!({"metadata": {"name": name}, "value": value});
            crate::set_defaults("scheduling.k8s.io", "v1", "PriorityClass", &mut object);
            crate::validate_create("scheduling.k8s.io", "PriorityClass", &object).to_string()
        };
        assert_eq!(errors_for("a", USER_MAX), "");
        assert_eq!(errors_for("system-node-critical", 2_000_001_000), "");
        assert!(errors_for("a", USER_MAX + 1).contains("maximum allowed value"));
        assert!(errors_for("system-x", 1).ends_with("system-x is not a known system priority class"));
    }
}
