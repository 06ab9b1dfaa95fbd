//! Defaulting and validation for HorizontalPodAutoscaler. Validation uses the `autoscaling/v2` representation.

mod metrics;

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
    quantity::Quantity,
};
use serde_json::{Value, json};

use crate::{
    checks,
    json::{default, field, has, int, list, text, with_field},
    kind::Kind,
};

const WINDOW_SECONDS_MAX: i64 = 3600;
const PERIOD_SECONDS_MAX: i64 = 1800;

pub(crate) struct HorizontalPodAutoscaler;

impl Kind for HorizontalPodAutoscaler {
    fn has_status(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Value {
        json!({"currentMetrics": null, "desiredReplicas": 0})
    }

    fn defaults(&self, version: &str, object: &mut Value) {
        with_field(object, "spec", |spec| {
            default(spec, "minReplicas", 1);
            if version == "v1" {
                return;
            }
            if list(spec, "metrics").is_empty() {
                let target = json!({"type": "Utilization", "averageUtilization": 80});
                spec["metrics"] = json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}]);
            }
            with_field(spec, "behavior", behavior_defaults);
        });
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        validate(field(object, "spec"), errors);
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, _old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            let path = Path::new("status");
            let status = field(new, "status");
            for name in ["currentReplicas", "desiredReplicas"] {
                checks::non_negative(errors, &path.child(name), int(status, name));
            }
        } else {
            validate(field(new, "spec"), errors);
        }
    }
}

/// Defaults both scaling directions, even if `behavior` specifies only one.
fn behavior_defaults(behavior: &mut Value) {
    let policy = |kind: &str, value: i64| json!({"type": kind, "value": value, "periodSeconds": 15});
    for (name, policies) in [
        ("scaleUp", json!([policy("Pods", 4), policy("Percent", 100)])),
        ("scaleDown", json!([policy("Percent", 100)])),
    ] {
        default(behavior, name, json!({}));
        with_field(behavior, name, |rules| {
            default(rules, "selectPolicy", "Max");
            if rules.get("policies").is_none_or(Value::is_null) {
                rules["policies"] = policies;
            }
            if name == "scaleUp" {
                default(rules, "stabilizationWindowSeconds", 0);
            }
        });
    }
}

fn validate(spec: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec");
    let min = int(spec, "minReplicas");
    let max = int(spec, "maxReplicas").unwrap_or_default();
    let lowest = i64::from(!metrics::allow_scale_to_zero(spec));
    if let Some(min) = min.filter(|min| *min < lowest) {
        let detail = format!("must be greater than or equal to {lowest}");
        errors.push(FieldError::invalid(&path.child("minReplicas"), min, detail));
    }

    let field_path = path.child("maxReplicas");
    if max < 1 {
        errors.push(FieldError::required(&field_path, "must be set and greater than 0"));
    }
    if min.is_some_and(|min| max < min) {
        errors.push(FieldError::invalid(&field_path, max, "must be greater than or equal to `minReplicas`"));
    }

    let field_path = path.child("scaleTargetRef");
    let target = field(spec, "scaleTargetRef");
    check_reference(target, &field_path, errors);
    check_version(text(target, "apiVersion"), &field_path.child("apiVersion"), errors);
    metrics::check(spec, min, &path.child("metrics"), errors);
    let path = path.child("behavior");
    let behavior = field(spec, "behavior");
    for name in ["scaleUp", "scaleDown"] {
        if has(behavior, name) {
            check_rules(field(behavior, name), &path.child(name), errors);
        }
    }
}

/// Validates a `CrossVersionObjectReference`.
fn check_reference(reference: &Value, path: &Path, errors: &mut ErrorList) {
    for name in ["kind", "name"] {
        let path = path.child(name);
        let value = text(reference, name);
        if checks::required(errors, &path, value) {
            checks::invalid(errors, &path, value, names::is_path_segment_name(value));
        }
    }
}

/// The scale target needs an API group. `v1` is allowed for ReplicationControllers.
fn check_version(version: &str, path: &Path, errors: &mut ErrorList) {
    if version.matches('/').count() > 1 {
        errors.push(FieldError::invalid(path, version, format!("unexpected GroupVersion string: {version}")));
    } else if version != "v1" && version.split_once('/').is_none_or(|(group, _)| group.is_empty()) {
        errors.push(FieldError::invalid(path, version, "apiVersion must specify API group"));
    }
}

fn check_rules(rules: &Value, path: &Path, errors: &mut ErrorList) {
    let check_range = |errors: &mut ErrorList, path: &Path, value: i64, low: (i64, &str), high: i64| {
        if value < low.0 {
            errors.push(FieldError::invalid(path, value, format!("must be {}", low.1)));
        } else if value > high {
            errors.push(FieldError::invalid(path, value, format!("must be less than or equal to {high}")));
        }
    };
    if let Some(seconds) = int(rules, "stabilizationWindowSeconds") {
        let field_path = path.child("stabilizationWindowSeconds");
        check_range(errors, &field_path, seconds, (0, "greater than or equal to zero"), WINDOW_SECONDS_MAX);
    }

    if has(rules, "selectPolicy") {
        let policy = text(rules, "selectPolicy");
        checks::one_of(errors, &path.child("selectPolicy"), policy, &["Disabled", "Max", "Min"]);
    }

    let field_path = path.child("policies");
    let policies = list(rules, "policies");
    if policies.is_empty() {
        errors.push(FieldError::required(&field_path, "must specify at least one Policy"));
    }

    for (index, policy) in policies.iter().enumerate() {
        let path = field_path.index(index);
        checks::one_of(errors, &path.child("type"), text(policy, "type"), &["Percent", "Pods"]);
        let value = int(policy, "value").unwrap_or_default();
        check_range(errors, &path.child("value"), value, (1, "greater than zero"), i64::MAX);
        let seconds = int(policy, "periodSeconds").unwrap_or_default();
        check_range(errors, &path.child("periodSeconds"), seconds, (1, "greater than zero"), PERIOD_SECONDS_MAX);
    }

    if has(rules, "tolerance")
        && let Ok(quantity) = Quantity::from_json(field(rules, "tolerance"))
        && quantity.sign() < 0
    {
        let detail = "must be greater than or equal to 0";
        errors.push(FieldError::invalid(&path.child("tolerance"), quantity.to_string(), detail));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hpa(change: impl Fn(&mut Value)) -> Value {
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"});
        let mut object = json!({"metadata": {"name": "h"}, "spec": {"maxReplicas": 3, "scaleTargetRef": target}});
        change(&mut object["spec"]);
        crate::set_defaults("autoscaling", "v2", "HorizontalPodAutoscaler", &mut object);
        object
    }

    fn errors_for(change: impl Fn(&mut Value)) -> Vec<String> {
        let errors = crate::validate_create("autoscaling", "HorizontalPodAutoscaler", &hpa(change));
        errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect()
    }

    #[test]
    fn defaults_to_cpu_target_and_fills_in_behavior() {
        let object = hpa(|spec| spec["behavior"] = json!({"scaleUp": {"selectPolicy": "Min"}}));
        assert_eq!(object["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"], 80);
        assert_eq!(object["spec"]["behavior"]["scaleUp"]["selectPolicy"], "Min");
        assert_eq!(object["spec"]["behavior"]["scaleUp"]["policies"][0]["type"], "Pods");
        assert_eq!(object["spec"]["behavior"]["scaleDown"]["selectPolicy"], "Max");
    }

    #[test]
    fn zero_min_replicas_needs_an_object_or_external_metric() {
        let source = json!({"metric": {"name": "m"}, "target": {"type": "Value", "value": "1"}});
        let with_external_metric = |min: i64| {
            errors_for(|spec| {
                spec["minReplicas"] = min.into();
                spec["metrics"] = json!([{"type": "External", "external": source}]);
            })
        };

        assert!(with_external_metric(0).is_empty());
        assert_eq!(with_external_metric(-1), ["spec.minReplicas: Invalid value"]);
        assert!(errors_for(|spec| spec["minReplicas"] = 0.into()).contains(&"spec.metrics: Forbidden".to_owned()));
    }

    #[test]
    fn replica_bounds_target_and_metrics_are_validated() {
        assert!(errors_for(|_| {}).is_empty());
        assert_eq!(errors_for(|spec| spec["maxReplicas"] = 0.into()).len(), 2);
        assert_eq!(
            errors_for(|spec| spec["scaleTargetRef"]["apiVersion"] = "apps".into()),
            ["spec.scaleTargetRef.apiVersion: Invalid value"]
        );
        assert_eq!(
            errors_for(|spec| spec["behavior"] = json!({"scaleUp": {"policies": []}})),
            ["spec.behavior.scaleUp.policies: Required value"]
        );

        let pods = json!({"type": "Pods", "pods": {"metric": {"name": "m"}, "target": {"type": "AverageValue"}}});
        assert_eq!(
            errors_for(|spec| spec["metrics"] = json!([pods])),
            ["spec.metrics[0].pods.target.averageValue: Required value"]
        );

        let two = json!({"type": "Resource", "resource": {"name": "cpu", "target": {"type": "Utilization", "averageUtilization": 1}}, "pods": {}});
        assert!(
            errors_for(|spec| spec["metrics"] = json!([two])).contains(&"spec.metrics[0].pods: Forbidden".to_owned())
        );
    }
}
