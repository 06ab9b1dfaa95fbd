//! Validation shared by the workload kinds: selectors, Pod templates, replica counts and rolling updates.

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    meta, names,
    selectors::LabelSelector,
};
use serde_json::Value;

use crate::{
    checks,
    core::{pod, pod_template},
    golang::LABEL_SELECTOR,
    json::{default, field, int, object_at, text},
    labels,
};

/// Error detail for a template whose labels the selector does not match.
const SELECTOR_MISMATCH: &str = "`selector` does not match template `labels`";

/// Requires the named integer fields to be non-negative.
pub(crate) fn check_counts(errors: &mut ErrorList, path: &Path, parent: &Value, names: &[&str]) {
    for name in names {
        checks::non_negative(errors, &path.child(name), int(parent, name));
    }
}

/// Validates the selector of the spec at `path`, and returns it if it parses. The error details for an empty and for an
/// unparsable selector differ by kind.
pub(crate) fn check_selector(
    errors: &mut ErrorList,
    path: &Path,
    spec: &Value,
    empty_detail: &str,
    invalid_detail: &str,
) -> Option<LabelSelector> {
    let path = path.child("selector");
    let selector = field(spec, "selector");
    if selector.is_null() {
        errors.push(FieldError::required(&path, ""));
    } else {
        labels::check_selector(errors, &path, selector);
        if is_empty(selector) {
            errors.push(invalid_selector(&path, selector, empty_detail));
        }
    }

    let parsed = LabelSelector::from_value(selector).ok();
    if parsed.is_none() {
        errors.push(invalid_selector(&path, selector, invalid_detail));
    }
    parsed
}

/// Whether a selector has no requirements.
pub(crate) fn is_empty(selector: &Value) -> bool {
    field(selector, "matchLabels").as_object().is_none_or(serde_json::Map::is_empty)
        && field(selector, "matchExpressions").as_array().is_none_or(Vec::is_empty)
}

/// Returns an `Invalid` error that quotes the selector.
pub(crate) fn invalid_selector(path: &Path, selector: &Value, detail: &str) -> FieldError {
    checks::rendered_error(ErrorKind::Invalid, path, &LABEL_SELECTOR.render_pointer(selector), detail)
}

/// Rejects a change to the selector. `path` is the path of the spec.
pub(crate) fn check_selector_unchanged(errors: &mut ErrorList, path: &Path, new: &Value, old: &Value) {
    let selector = field(new, "selector");
    if selector != field(old, "selector") {
        errors.push(invalid_selector(&path.child("selector"), selector, checks::IMMUTABLE));
    }
}

/// Requires the selector to match the template's labels. An empty selector is reported elsewhere.
pub(crate) fn check_selector_matches(errors: &mut ErrorList, path: &Path, template: &Value, selector: &LabelSelector) {
    let template_labels = field(field(template, "metadata"), "labels");
    if !selector.is_empty() && !selector.matches_by(|key| field(template_labels, key).as_str()) {
        errors.push(FieldError::invalid(
            &path.child("metadata").child("labels"),
            template_labels.clone(),
            SELECTOR_MISMATCH,
        ));
    }
}

/// Validates the Pod template of a ReplicaSet or Deployment.
pub(crate) fn check_replicated(errors: &mut ErrorList, path: &Path, template: &Value, selector: &LabelSelector) {
    check_selector_matches(errors, path, template, selector);
    pod_template::check(errors, path, template);
    pod_template::check_long_running(errors, path, template, "ReplicaSet");
}

/// Validates a non-negative integer or a percentage.
pub(crate) fn check_int_or_percent(errors: &mut ErrorList, path: &Path, parent: &Value, name: &str) {
    let path = path.child(name);
    match field(parent, name) {
        Value::String(value) => checks::invalid(errors, &path, value.as_str(), names::is_valid_percent(value)),
        value => checks::non_negative(errors, &path, value.as_i64()),
    }
}

/// Returns the numeric part of an integer or percentage, or 0 for any other value.
pub(crate) fn int_or_percent_value(value: &Value) -> i64 {
    match value {
        Value::String(text) => parse_percent(text).unwrap_or_default(),
        value => value.as_i64().unwrap_or_default(),
    }
}

fn parse_percent(text: &str) -> Option<i64> {
    if names::is_valid_percent(text).is_empty() { text.trim_end_matches('%').parse().ok() } else { None }
}

/// Rejects a percentage above 100%.
pub(crate) fn check_at_most_100_percent(errors: &mut ErrorList, path: &Path, parent: &Value, name: &str) {
    let value = field(parent, name);
    if value.as_str().and_then(parse_percent).is_some_and(|percent| percent > 100) {
        errors.push(FieldError::invalid(&path.child(name), value.clone(), "must not be greater than 100%"));
    }
}

/// Requires each count in `parts` to be at most `replicas`, and `availableReplicas` at most `readyReplicas`.
/// `ready_name` is the name of the latter in the message.
pub(crate) fn check_replica_counts(errors: &mut ErrorList, status: &Value, parts: &[&str], ready_name: &str) {
    let path = Path::new("status");
    let count = |name| int(status, name).unwrap_or_default();
    for name in parts.iter().filter(|name| count(name) > count("replicas")) {
        errors.push(FieldError::invalid(&path.child(name), count(name), "cannot be greater than status.replicas"));
    }
    if count("availableReplicas") > count("readyReplicas") {
        let detail = format!("cannot be greater than {ready_name}");
        errors.push(FieldError::invalid(&path.child("availableReplicas"), count("availableReplicas"), detail));
    }
}

/// Validates the status of a ReplicaSet or a ReplicationController, which have the same counts.
pub(crate) fn check_replica_set_status(errors: &mut ErrorList, status: &Value) {
    let counts = ["replicas", "fullyLabeledReplicas", "readyReplicas", "availableReplicas", "observedGeneration"];
    check_counts(errors, &Path::new("status"), status, &counts);
    check_replica_counts(errors, status, &counts[1..4], "readyReplicas");
}

/// Rejects a decrease of `status.collisionCount`.
pub(crate) fn check_collision_count(errors: &mut ErrorList, new: &Value, old: &Value) {
    let (Some(before), after) = (int(old, "collisionCount"), int(new, "collisionCount")) else { return };
    if after.is_none_or(|after| after < before) {
        let path = Path::new("status").child("collisionCount");
        errors.push(FieldError::invalid(&path, after.unwrap_or_default(), "cannot be decremented"));
    }
}

/// Defaults the strategy in the field `name` to `RollingUpdate`, and applies `values` if it has that type.
pub(crate) fn rolling_defaults(spec: &mut Value, name: &str, values: &[(&str, Value)]) {
    let Some(strategy) = object_at(spec, name) else { return };
    crate::json::default_string(strategy, "type", "RollingUpdate");
    if text(strategy, "type") != "RollingUpdate" {
        return;
    }
    if let Some(rolling) = object_at(strategy, "rollingUpdate") {
        for (name, value) in values {
            default(rolling, name, value.clone());
        }
    }
}

/// Adds warnings about the name on create, and about the template on create or when the generation changes.
pub(crate) fn warn(object: &Value, old: Option<&Value>, warnings: &mut Vec<String>) {
    if old.is_none() {
        pod::warn_workload_name(object, warnings);
    }
    warn_template(object, old, warnings);
}

/// Whether this is a create or an update that changes the generation.
pub(crate) fn is_generation_changed(object: &Value, old: Option<&Value>) -> bool {
    old.is_none_or(|old| meta::generation(old) != meta::generation(object))
}

/// Adds warnings about the Pod template on create or when the generation changes.
pub(crate) fn warn_template(object: &Value, old: Option<&Value>, warnings: &mut Vec<String>) {
    if is_generation_changed(object, old) {
        let template = field(field(object, "spec"), "template");
        pod::spec_warnings(&Path::new("spec").child("template"), template, warnings);
    }
}

/// Whether the request is for the status subresource.
pub(crate) fn is_status(subresource: Option<&str>) -> bool {
    subresource == Some("status")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Validates a minimal workload after replacing the value at a JSON pointer.
    fn errors_for(kind: &str, pointer: &str, value: Value) -> Vec<String> {
        let template =
            json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        let spec = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
        let mut object = json!({"metadata": {"name": "w"}, "spec": spec});
        crate::set_defaults("apps", "v1", kind, &mut object);
        crate::prepare_for_create("apps", kind, &mut object);
        if let Some(target) = object.pointer_mut(pointer) {
            *target = value;
        }
        let errors = crate::validate_create("apps", kind, &object);
        errors.iter().map(|error| error.to_string().chars().take(110).collect()).collect()
    }

    #[test]
    fn workload_errors_match_kubernetes() {
        for kind in ["Deployment", "ReplicaSet", "StatefulSet", "DaemonSet"] {
            assert!(errors_for(kind, "/nowhere", Value::Null).is_empty(), "{kind}");
            let errors = errors_for(kind, "/spec/template/metadata/labels", json!({"a": "c"}));
            let detail = "spec.template.metadata.labels: Invalid value: {\"a\":\"c\"}: `selector` does not match template `labels`";
            assert_eq!(errors, [detail], "{kind}");
            let errors = errors_for(kind, "/spec/template/spec/restartPolicy", json!("Never"));
            let detail = "spec.template.spec.restartPolicy: Unsupported value: \"Never\": supported values: \"Always\"";
            assert_eq!(errors, [detail], "{kind}");
        }

        let cases = [
            (
                "Deployment",
                "/spec/strategy/rollingUpdate",
                json!({"maxSurge": 0, "maxUnavailable": "0%"}),
                "spec.strategy.rollingUpdate.maxUnavailable: Invalid value: \"0%\": may not be 0 when `maxSurge` is 0",
            ),
            (
                "Deployment",
                "/spec/progressDeadlineSeconds",
                json!(0),
                "spec.progressDeadlineSeconds: Invalid value: 0: must be greater than minReadySeconds",
            ),
            (
                "DaemonSet",
                "/spec/updateStrategy/type",
                json!("x"),
                "spec.updateStrategy: Unsupported value: {\"Type\":\"x\",\"RollingUpdate\":{\"MaxUnavailable\":1,\"MaxSurge\":0}}: suppor",
            ),
            (
                "StatefulSet",
                "/spec/podManagementPolicy",
                json!("x"),
                "spec.podManagementPolicy: Invalid value: \"x\": must be 'OrderedReady' or 'Parallel'",
            ),
        ];
        for (kind, pointer, value, detail) in cases {
            assert_eq!(errors_for(kind, pointer, value), [detail], "{kind} {pointer}");
        }
    }

    #[test]
    fn selector_is_immutable() {
        let mut old = json!({"metadata": {"name": "w"}, "spec": {
            "selector": {"matchLabels": {"a": "b"}},
            "template": {"metadata": {"labels": {"a": "b", "c": "d"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}},
        }});
        crate::set_defaults("apps", "v1", "Deployment", &mut old);
        let mut new = old.clone();
        new["spec"]["replicas"] = 3.into();
        assert!(crate::validate_update("apps", "Deployment", None, &new, &old).is_empty());

        new["spec"]["selector"] = json!({"matchLabels": {"c": "d"}});
        let errors = crate::validate_update("apps", "Deployment", None, &new, &old);
        let errors: Vec<_> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(errors, ["spec.selector: Invalid value: {\"matchLabels\":{\"c\":\"d\"}}: field is immutable"]);
    }
}
