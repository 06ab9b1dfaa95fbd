//! Defaulting and validation for LimitRange.

use std::collections::{BTreeSet, HashSet};

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
    quantity::Quantity,
};
use serde_json::Value;

use super::pod::resources;
use crate::{
    checks,
    json::{entries, field, for_each_item, list, map, object_at, text, with_field},
    kind::Kind,
    metadata,
};

const TYPES: &[&str] = &["Pod", "Container", "PersistentVolumeClaim"];
/// Each container gets the defaults of all resources.
const RESOURCES_MAX: usize = 64;

pub(crate) struct LimitRange;

impl Kind for LimitRange {
    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", |spec| for_each_item(spec, "limits", item_defaults));
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        validate(object, errors);
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, _old: &Value, errors: &mut ErrorList) {
        metadata::validate(&|name| self.check_name(name), new, errors);
        validate(new, errors);
    }
}

/// For containers, `default` defaults to `max`, and `defaultRequest` to `default` and then `min`.
fn item_defaults(item: &mut Value) {
    if text(item, "type") != "Container" {
        return;
    }

    for (to, from) in [("default", "max"), ("defaultRequest", "default"), ("defaultRequest", "min")] {
        let quantities: Vec<(String, Value)> =
            entries(item, from).map(|(key, value)| (key.clone(), value.clone())).collect();
        if let Some(to) = object_at(item, to).and_then(Value::as_object_mut) {
            for (key, value) in quantities {
                to.entry(key).or_insert(value);
            }
        }
    }

    for name in ["default", "defaultRequest"] {
        if map(item, name).is_some_and(serde_json::Map::is_empty) {
            crate::json::remove_field(item, name);
        }
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec").child("limits");
    let mut seen = HashSet::new();
    for (index, item) in list(field(object, "spec"), "limits").iter().enumerate() {
        let path = path.index(index);
        let kind = text(item, "type");
        check_type(errors, &path.child("type"), kind);
        if !seen.insert(kind) {
            errors.push(FieldError::duplicate(&path.child("type"), kind));
        }

        check_names(errors, &path, item, kind);
        let names = ["max", "min", "default", "defaultRequest", "maxLimitRequestRatio"];
        let resources: BTreeSet<&str> =
            names.iter().flat_map(|name| entries(item, name)).map(|(resource, _)| resource.as_str()).collect();
        if resources.len() > RESOURCES_MAX {
            errors.push(FieldError::too_many(&path, resources.len(), RESOURCES_MAX));
        }
        for resource in resources {
            check_order(errors, &path, item, resource);
        }
    }
}

fn check_type(errors: &mut ErrorList, path: &Path, kind: &str) {
    let problems = names::is_qualified_name(kind);
    if problems.is_empty() && !kind.contains('/') && !TYPES.contains(&kind) {
        errors.push(FieldError::invalid(path, kind, "must be a standard limit type or fully qualified"));
    }
    checks::invalid(errors, path, kind, problems);
}

fn check_names(errors: &mut ErrorList, path: &Path, item: &Value, kind: &str) {
    let check = |errors: &mut ErrorList, name: &str| {
        for (resource, _) in entries(item, name) {
            let path = path.child(name).key(resource);
            if matches!(kind, "Pod" | "Container") {
                resources::check_container_name(errors, &path, resource);
            } else {
                resources::check_standard_name(errors, &path, resource);
            }
        }
    };
    check(errors, "max");
    check(errors, "min");

    for name in ["default", "defaultRequest"] {
        if kind != "Pod" {
            check(errors, name);
        } else if entries(item, name).next().is_some() {
            errors.push(FieldError::forbidden(&path.child(name), "may not be specified when `type` is 'Pod'"));
        }
    }

    if kind == "PersistentVolumeClaim" && ["min", "max"].iter().all(|name| field(item, name).get("storage").is_none()) {
        let detail = "either minimum or maximum storage value is required, but neither was provided";
        errors.push(FieldError::required(&path.child("limits"), detail));
    }
    check(errors, "maxLimitRequestRatio");
}

/// Requires min ≤ default request ≤ default ≤ max, and a ratio of at most max/min.
fn check_order(errors: &mut ErrorList, path: &Path, item: &Value, resource: &str) {
    let quantity = |name: &str| field(item, name).get(resource).and_then(|value| Quantity::from_json(value).ok());
    let min = quantity("min");
    let max = quantity("max");
    let default = quantity("default");
    let request = quantity("defaultRequest");
    let ratio = quantity("maxLimitRequestRatio");

    let mut order =
        |field_name: &str, low: &Option<Quantity>, low_name: &str, high: &Option<Quantity>, high_name: &str| {
            if let (Some(low), Some(high)) = (low, high)
                && low > high
            {
                let detail = format!("{low_name} value {low} is greater than {high_name} value {high}");
                // Quote the same one of the two values as kube-apiserver.
                let rendered = match (field_name, low_name) {
                    ("default", "default") => high,
                    _ if low_name == "min" && field_name == "defaultRequest" => high,
                    _ => low,
                };
                errors.push(FieldError::invalid(&path.child(field_name).key(resource), rendered.to_string(), detail));
            }
        };
    order("min", &min, "min", &max, "max");
    order("defaultRequest", &min, "min", &request, "default request");
    order("defaultRequest", &request, "default request", &max, "max");
    order("defaultRequest", &request, "default request", &default, "default limit");
    order("default", &min, "min", &default, "default");
    order("default", &default, "default", &max, "max");
    if let Some(ratio) = ratio {
        check_ratio(errors, &path.child("maxLimitRequestRatio").key(resource), &ratio, min, max);
    }

    if let (Some(request), Some(default)) = (request, default)
        && request != default
        && !resources::may_be_overcommitted(resource)
    {
        let detail = format!("default value {default} must equal to defaultRequest value {request} in {resource}");
        errors.push(FieldError::invalid(&path.child("defaultRequest").key(resource), request.to_string(), detail));
    }
}

fn check_ratio(
    errors: &mut ErrorList,
    field_path: &Path,
    ratio: &Quantity,
    min: Option<Quantity>,
    max: Option<Quantity>,
) {
    if *ratio < Quantity::from_i64(1, ratio.format()) {
        errors.push(FieldError::invalid(field_path, ratio.to_string(), format!("ratio {ratio} is less than 1")));
    }
    if let (Some(min), Some(max)) = (min, max) {
        let max_ratio = max.as_f64() / min.as_f64();
        if ratio.as_f64() > max_ratio {
            let detail = format!("ratio {ratio} is greater than max/min = {max_ratio:.6}");
            errors.push(FieldError::invalid(field_path, ratio.to_string(), detail));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn limit_range(item: Value) -> Value {
        let mut object = json!({"metadata": {"name": "l"}, "spec": {"limits": [item]}});
        crate::set_defaults("", "v1", "LimitRange", &mut object);
        object
    }

    #[test]
    fn container_defaults_come_from_max_and_min() {
        let item =
            limit_range(json!({"type": "Container", "max": {"cpu": "2"}, "min": {"memory": "1Mi"}}))["spec"]["limits"]
                [0]
            .clone();
        assert_eq!(item["default"], json!({"cpu": "2"}));
        assert_eq!(item["defaultRequest"], json!({"cpu": "2", "memory": "1Mi"}));
    }

    #[test]
    fn limits_must_be_ordered() {
        let errors_for = |item: Value| {
            let errors = crate::validate_create("", "LimitRange", &limit_range(item));
            errors.iter().map(|error| error.to_string()).collect::<Vec<_>>()
        };

        assert!(
            errors_for(
                json!({"type": "Pod", "min": {"cpu": "1"}, "max": {"cpu": "2"}, "maxLimitRequestRatio": {"cpu": "2"}})
            )
            .is_empty()
        );
        assert_eq!(
            errors_for(json!({"type": "Pod", "min": {"cpu": "2"}, "max": {"cpu": "1"}})),
            ["spec.limits[0].min[cpu]: Invalid value: \"2\": min value 2 is greater than max value 1"]
        );

        assert_eq!(
            errors_for(
                json!({"type": "Pod", "min": {"cpu": "1"}, "max": {"cpu": "2"}, "maxLimitRequestRatio": {"cpu": "3"}})
            )
            .len(),
            1
        );
        assert_eq!(errors_for(json!({"type": "PersistentVolumeClaim"})).len(), 1);
    }

    #[test]
    fn non_overcommittable_resource_needs_equal_defaults() {
        let item =
            json!({"type": "Container", "default": {"example.com/a": "2"}, "defaultRequest": {"example.com/a": "1"}});
        assert_eq!(
            crate::validate_create("", "LimitRange", &limit_range(item)).to_string(),
            "spec.limits[0].defaultRequest[example.com/a]: Invalid value: \"1\": default value 2 must equal to defaultRequest value 1 in example.com/a"
        );
    }
}
