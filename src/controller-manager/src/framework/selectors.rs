//! Selectors and labels of typed objects.

use std::{collections::BTreeMap, fmt::Write};

use apimachinery::selectors::LabelSelector;
use k8s_openapi::apimachinery::pkg::apis::meta::v1;
use kube::Resource;

use super::SyncError;

/// Parses a label selector. A missing selector matches nothing and an empty one matches everything.
///
/// # Errors
/// Fails if a key, value or operator is invalid.
pub fn parse_selector(selector: Option<&v1::LabelSelector>) -> Result<LabelSelector, SyncError> {
    LabelSelector::from_typed(selector).map_err(|error| SyncError::Other(error.to_string()))
}

/// Returns an object's labels, or an empty map.
pub fn labels_of<K: Resource>(object: &K) -> &BTreeMap<String, String> {
    static NONE: BTreeMap<String, String> = BTreeMap::new();
    object.meta().labels.as_ref().unwrap_or(&NONE)
}

/// Formats a selector like Go's `LabelSelector.String()`, for messages that mirror Kubernetes.
pub fn format_selector(selector: Option<&v1::LabelSelector>) -> String {
    let Some(selector) = selector else { return "nil".to_owned() };
    let mut text = "&LabelSelector{MatchLabels:map[string]string{".to_owned();
    for (key, value) in selector.match_labels.iter().flatten() {
        let _ = write!(text, "{key}: {value},");
    }

    text.push_str("},MatchExpressions:[]LabelSelectorRequirement{");
    for requirement in selector.match_expressions.iter().flatten() {
        let values = requirement.values.as_deref().unwrap_or_default().join(" ");
        let _ = write!(
            text,
            "LabelSelectorRequirement{{Key:{},Operator:{},Values:[{values}],}},",
            requirement.key, requirement.operator
        );
    }

    text.push_str("},}");
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn selector_format_matches_go() {
        let format = |value| format_selector(Some(&from_value(value).expect("a selector")));
        assert_eq!(format_selector(None), "nil");
        assert_eq!(
            format(
                json!({"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "k", "operator": "In", "values": ["v", "w"]}]})
            ),
            "&LabelSelector{MatchLabels:map[string]string{a: b,},MatchExpressions:[]LabelSelectorRequirement{\
             LabelSelectorRequirement{Key:k,Operator:In,Values:[v w],},},}"
        );
    }
}
