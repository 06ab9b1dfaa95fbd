//! Validation of a HorizontalPodAutoscaler's `spec.metrics`.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
    quantity::Quantity,
};
use serde_json::Value;

use super::check_reference;
use crate::{
    checks,
    core::pod::resources::check_container_name,
    json::{field, has, int, list, text},
};

const SOURCES: &[&str] = &["ContainerResource", "External", "Object", "Pods", "Resource"];
/// Each metric source type and its field, in validation order.
const FIELDS: [(&str, &str); 5] = [
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];

/// Whether the spec has a metric that can be measured without Pods.
pub(super) fn allow_scale_to_zero(spec: &Value) -> bool {
    list(spec, "metrics").iter().any(|metric| matches!(text(metric, "type"), "Object" | "External"))
}

/// Validates the metrics of a spec whose `minReplicas` is `min`.
pub(super) fn check(spec: &Value, min: Option<i64>, path: &Path, errors: &mut ErrorList) {
    let metrics = list(spec, "metrics");
    for (index, metric) in metrics.iter().enumerate() {
        check_metric(metric, &path.index(index), errors);
    }
    if min == Some(0) && !allow_scale_to_zero(spec) {
        let detail = "must specify at least one Object or External metric to support scaling to zero replicas";
        errors.push(FieldError::forbidden(path, detail));
    }
}

fn check_metric(metric: &Value, path: &Path, errors: &mut ErrorList) {
    let (field_path, kind) = (path.child("type"), text(metric, "type"));
    if kind.is_empty() {
        errors.push(FieldError::required(&field_path, "must specify a metric source type"));
    }

    checks::one_of(errors, &field_path, kind, SOURCES);
    let mut present: Vec<&str> = Vec::new();
    for (_, name) in FIELDS.iter().filter(|(_, name)| has(metric, name)) {
        present.push(name);
        if present.len() == 1 {
            check_source(name, field(metric, name), &path.child(name), errors);
        }
    }

    let expected = FIELDS.iter().find(|(source, _)| *source == kind).map(|(_, name)| *name);
    match expected {
        None => errors.push(FieldError::not_supported(&field_path, kind, SOURCES)),
        Some(name) if !present.contains(&name) => {
            errors
                .push(FieldError::required(&path.child(name), "must populate information for the given metric source"));
        }
        Some(_) => {}
    }

    if present.len() != 1 {
        present.sort_unstable();
        for name in present.into_iter().filter(|name| expected != Some(name)) {
            errors.push(FieldError::forbidden(&path.child(name), "must populate the given metric source only"));
        }
    }
}

fn check_source(name: &str, source: &Value, path: &Path, errors: &mut ErrorList) {
    match name {
        "object" => {
            check_reference(field(source, "describedObject"), &path.child("describedObject"), errors);
            check_identifier(source, path, errors);
        }
        "external" | "pods" => check_identifier(source, path, errors),
        _ => check_resource(name, source, path, errors),
    }

    let (path, target) = (path.child("target"), field(source, "target"));
    check_target(target, &path, errors);

    let mut require = |name: &str, detail: &str| errors.push(FieldError::required(&path.child(name), detail));
    let (value, average, utilization) =
        (has(target, "value"), has(target, "averageValue"), has(target, "averageUtilization"));
    match name {
        "object" if !value && !average => require("averageValue", "must set either a target value or averageValue"),
        "external" if !value && !average => {
            require("averageValue", "must set either a target value for metric or a per-pod target");
        }
        "external" if value && average => {
            let detail = "may not set both a target value for metric and a per-pod target";
            errors.push(FieldError::forbidden(&path.child("value"), detail));
        }
        "pods" if !is_positive(field(target, "averageValue")) => {
            require("averageValue", "must specify a positive target averageValue");
        }
        "resource" | "containerResource" if !utilization && !average => {
            require("averageUtilization", "must set either a target raw value or a target utilization");
        }
        "resource" | "containerResource" if utilization && average => {
            let detail = "may not set both a target raw value and a target utilization";
            errors.push(FieldError::forbidden(&path.child("averageValue"), detail));
        }
        _ => {}
    }
}

fn check_identifier(source: &Value, path: &Path, errors: &mut ErrorList) {
    let (path, name) = (path.child("metric").child("name"), text(field(source, "metric"), "name"));
    if name.is_empty() {
        errors.push(FieldError::required(&path, "must specify a metric name"));
    } else {
        checks::invalid(errors, &path, name, names::is_path_segment_name(name));
    }
}

fn check_resource(kind: &str, source: &Value, path: &Path, errors: &mut ErrorList) {
    let name = text(source, "name");
    if name.is_empty() {
        errors.push(FieldError::required(&path.child("name"), "must specify a resource name"));
    } else if kind == "containerResource" {
        check_container_name(errors, &path.child("name"), name);
    }

    if kind == "containerResource" {
        let (path, container) = (path.child("container"), text(source, "container"));
        if container.is_empty() {
            errors.push(FieldError::required(&path, "must specify a container"));
        } else {
            checks::dns_label(errors, &path, container);
        }
    }
}

fn check_target(target: &Value, path: &Path, errors: &mut ErrorList) {
    let (field_path, kind) = (path.child("type"), text(target, "type"));
    if kind.is_empty() {
        errors.push(FieldError::required(&field_path, "must specify a metric target type"));
    }
    if !matches!(kind, "Utilization" | "Value" | "AverageValue") {
        errors.push(FieldError::invalid(&field_path, kind, "must be either Utilization, Value, or AverageValue"));
    }

    for name in ["value", "averageValue"] {
        let quantity = field(target, name);
        if !quantity.is_null() && !is_positive(quantity) {
            let rendered =
                Quantity::from_json(quantity).map_or_else(|_| quantity.to_string(), |quantity| quantity.to_string());
            errors.push(FieldError::invalid(&path.child(name), rendered, "must be positive"));
        }
    }

    if let Some(utilization) = int(target, "averageUtilization").filter(|utilization| *utilization < 1) {
        errors.push(FieldError::invalid(&path.child("averageUtilization"), utilization, "must be greater than 0"));
    }
}

fn is_positive(quantity: &Value) -> bool {
    !quantity.is_null() && Quantity::from_json(quantity).is_ok_and(|quantity| quantity.sign() > 0)
}
