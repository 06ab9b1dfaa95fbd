//! The SubjectAccessReview of a request.

use apimachinery::selectors::{FieldSelector, LabelSelector, Operator};
use auth::Attributes;
use cel::Type;
use serde_json::{Value, json};

use crate::ReviewVersion;

/// Builds a v1 `spec`. Empty fields are present, so that match conditions need not test for them.
pub fn spec(attributes: &Attributes) -> Value {
    let Attributes { user, verb, .. } = attributes;
    let mut spec = json!({"user": user.name, "uid": user.uid, "groups": user.groups, "extra": user.extra});
    if !attributes.resource_request {
        spec["nonResourceAttributes"] = json!({"verb": verb, "path": attributes.path});
        return spec;
    }

    let mut resource = json!({
        "verb": verb, "group": attributes.api_group, "version": attributes.api_version, "resource": attributes.resource,
        "subresource": attributes.subresource, "namespace": attributes.namespace, "name": attributes.name,
    });
    let fields = ("fieldSelector", field_requirements(&attributes.field_selector));
    for (name, requirements) in [fields, ("labelSelector", label_requirements(&attributes.label_selector))] {
        if !requirements.is_empty() {
            resource[name] = json!({"requirements": requirements});
        }
    }
    spec["resourceAttributes"] = resource;
    spec
}

/// An invalid selector has no requirements, which widens the request.
fn field_requirements(selector: &str) -> Vec<Value> {
    let requirement = |(key, equal, value): (&str, bool, &str)| json!({"key": key, "operator": if equal { "In" } else { "NotIn" }, "values": [value]});
    FieldSelector::parse(selector).unwrap_or_default().requirements().map(requirement).collect()
}

fn label_requirements(selector: &str) -> Vec<Value> {
    let Ok(selector) = LabelSelector::parse(selector) else { return Vec::new() };
    let requirements = selector.requirements().iter().filter_map(|requirement| {
        let operator = match requirement.operator {
            Operator::In | Operator::Equals | Operator::DoubleEquals => "In",
            Operator::NotIn | Operator::NotEquals => "NotIn",
            Operator::Exists => "Exists",
            Operator::DoesNotExist => "DoesNotExist",
            Operator::GreaterThan | Operator::LessThan => return None,
        };
        Some(json!({"key": requirement.key, "operator": operator, "values": requirement.values}))
    });
    requirements.collect()
}

/// Encodes the review as kube-apiserver sends it, without empty fields.
pub fn encode(mut spec: Value, version: ReviewVersion) -> String {
    if version == ReviewVersion::V1beta1 {
        spec["group"] = spec["groups"].take();
    }

    let empty = [Value::Null, json!(""), json!([]), json!({})];
    for pointer in ["/resourceAttributes", "/nonResourceAttributes", ""] {
        if let Some(Value::Object(fields)) = spec.pointer_mut(pointer) {
            fields.retain(|name, value| name.ends_with("Attributes") || !empty.contains(value));
        }
    }
    let api_version = format!("authorization.k8s.io/{}", version.as_str());
    json!({"apiVersion": api_version, "kind": "SubjectAccessReview", "metadata": {}, "spec": spec}).to_string()
}

/// Declares `request`, the variable of match conditions.
pub fn variable() -> (&'static str, Type) {
    let strings = || Type::list(Type::String);
    let string_fields = |names: &'static [&'static str]| names.iter().map(|name| (*name, Type::String));

    let requirement = string_fields(&["key", "operator"]).chain([("values", strings())]);
    let requirements = Type::list(Type::object("kubernetes.SelectorRequirement", requirement));
    let selector =
        Type::object("kubernetes.SelectorAttributes", [("rawSelector", Type::String), ("requirements", requirements)]);
    let resource = string_fields(&["verb", "group", "version", "resource", "subresource", "namespace", "name"])
        .chain([("fieldSelector", selector.clone()), ("labelSelector", selector)]);

    let spec = string_fields(&["user", "uid"]).chain([
        ("groups", strings()),
        ("extra", Type::map(Type::String, strings())),
        ("resourceAttributes", Type::object("kubernetes.ResourceAttributes", resource)),
        ("nonResourceAttributes", Type::object("kubernetes.NonResourceAttributes", string_fields(&["verb", "path"]))),
    ]);
    ("request", Type::object("kubernetes.SubjectAccessReviewSpec", spec))
}
