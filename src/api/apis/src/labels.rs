//! Validation of labels and label selectors.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
};
use serde_json::Value;

use crate::{checks, json, metadata};

/// Validates a label map, where `null` counts as empty. Errors in keys and values are reported at the map's path.
pub(crate) fn check(errors: &mut ErrorList, path: &Path, labels: &Value) {
    metadata::check_labels(labels, path, errors);
}

/// How to validate the values in a selector's `matchExpressions`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Values {
    /// They must be valid label values.
    Checked,
    /// Any value is accepted, because the stored object already has an invalid one.
    Any,
}

/// Validates a `LabelSelector`. `null` is valid and selects nothing.
pub(crate) fn check_selector(errors: &mut ErrorList, path: &Path, selector: &Value) {
    check_selector_with(errors, path, selector, Values::Checked);
}

/// Like [`check_selector`], with the given strictness for values.
pub(crate) fn check_selector_with(errors: &mut ErrorList, path: &Path, selector: &Value, values: Values) {
    if selector.is_null() {
        return;
    }
    check(errors, &path.child("matchLabels"), json::field(selector, "matchLabels"));
    let path = path.child("matchExpressions");
    for (index, expression) in json::list(selector, "matchExpressions").iter().enumerate() {
        check_expression(errors, &path.index(index), expression, values);
    }
}

/// Validates one entry of `matchExpressions`.
pub(crate) fn check_expression(errors: &mut ErrorList, path: &Path, expression: &Value, strict: Values) {
    let values = json::list(expression, "values");
    match json::text(expression, "operator") {
        "In" | "NotIn" if values.is_empty() => {
            let detail = "must be specified when `operator` is 'In' or 'NotIn'";
            errors.push(FieldError::required(&path.child("values"), detail));
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            let detail = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
            errors.push(FieldError::forbidden(&path.child("values"), detail));
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        other => errors.push(FieldError::invalid(&path.child("operator"), other, "not a valid selector operator")),
    }

    check_operands(errors, path, expression, strict);
}

/// Validates the key and the values of an entry of `matchExpressions`, whatever its operator.
pub(crate) fn check_operands(errors: &mut ErrorList, path: &Path, expression: &Value, strict: Values) {
    checks::label_name(errors, &path.child("key"), json::text(expression, "key"));
    if strict == Values::Checked {
        for (index, value) in json::list(expression, "values").iter().enumerate() {
            let value = value.as_str().unwrap_or_default();
            checks::invalid(errors, &path.child("values").index(index), value, names::is_label_value(value));
        }
    }
}

/// Whether a `LabelSelector` has an invalid label value in its expressions.
pub(crate) fn has_invalid_value(selector: &Value) -> bool {
    json::list(selector, "matchExpressions")
        .iter()
        .flat_map(|expression| json::list(expression, "values"))
        .any(|value| !names::is_label_value(value.as_str().unwrap_or_default()).is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors_for(selector: &Value) -> Vec<String> {
        let mut errors = ErrorList::new();
        check_selector(&mut errors, &Path::new("s"), selector);
        errors.iter().map(|error| error.to_string().chars().take(60).collect()).collect()
    }

    #[test]
    fn selector_errors_are_ordered_operator_key_values() {
        assert!(errors_for(&Value::Null).is_empty());
        assert!(
            errors_for(&json!({"matchLabels": {"a": ""}, "matchExpressions": [{"key": "a", "operator": "Exists"}]}))
                .is_empty()
        );

        let invalid_selector = json!({"matchExpressions": [{"key": "a b", "operator": "x", "values": ["!"]}, {"key": "a", "operator": "In"}]});
        let errors = errors_for(&invalid_selector);
        assert_eq!(errors[0], "s.matchExpressions[0].operator: Invalid value: \"x\": not a va");
        assert!(errors[1].starts_with("s.matchExpressions[0].key: Invalid"));
        assert!(errors[2].starts_with("s.matchExpressions[0].values[0]: Invalid"));
        assert!(errors[3].starts_with("s.matchExpressions[1].values: Required value: must be"));
        assert!(has_invalid_value(&invalid_selector));
    }
}
