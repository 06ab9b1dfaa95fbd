//! Defaulting and validation for Node.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    names,
};
use serde_json::{Value, json};

use super::pod::resources;
use crate::{
    checks,
    golang::{Shape, Struct},
    ip,
    json::{entries, field, has, list, remove_field, text, with_field},
    kind::Kind,
    metadata,
};

const EFFECTS: &[&str] = &["NoSchedule", "PreferNoSchedule", "NoExecute"];

static TAINT: Struct = Struct(&[
    ("Key", "key", Shape::Str),
    ("Value", "value", Shape::Str),
    ("Effect", "effect", Shape::Str),
    ("TimeAdded", "timeAdded", Shape::Any),
]);

pub(crate) struct Node;

impl Kind for Node {
    fn has_status(&self) -> bool {
        true
    }

    fn initial_status(&self, object: &Value) -> Value {
        object.get("status").cloned().unwrap_or_else(|| json!({}))
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", |spec| {
            remove_field(spec, "configSource");
            sync_pod_cidrs(spec);
        });
        with_field(object, "status", |status| {
            if !has(status, "allocatable")
                && let Some(capacity) = status.get("capacity").filter(|capacity| !capacity.is_null()).cloned()
            {
                status["allocatable"] = capacity;
            }
        });
    }

    fn validate_metadata_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        metadata::validate_change(new, old, errors);
        if subresource != Some("status") {
            metadata::validate(&|name| self.check_name(name), new, errors);
        }
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        validate(object, &Value::Null, errors);
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            check_update(new, old, errors);
        } else {
            validate(new, old, errors);
            check_update(new, old, errors);
        }
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>, warnings: &mut Vec<String>) {
        let path = Path::new("spec");
        let spec = field(object, "spec");
        if has(spec, "configSource") {
            warnings.push("spec.configSource: the feature is no longer supported".into());
        }
        if !text(spec, "externalID").is_empty() {
            warnings.push("spec.externalID: this field is deprecated, and is unused by Kubernetes".into());
        }
        for (index, cidr) in list(spec, "podCIDRs").iter().enumerate() {
            let path = path.child("podCIDRs").index(index);
            ip::warn_cidr(&path, cidr.as_str().unwrap_or_default(), warnings);
        }
    }
}

/// Keeps `podCIDR` equal to the first of `podCIDRs`. If they differ, the legacy `podCIDR` wins.
fn sync_pod_cidrs(spec: &mut Value) {
    let pod_cidr = text(spec, "podCIDR").to_owned();
    let first = list(spec, "podCIDRs").first().and_then(Value::as_str).unwrap_or_default().to_owned();
    if pod_cidr.is_empty() && !first.is_empty() {
        spec["podCIDR"] = first.into();
    } else if !pod_cidr.is_empty() && pod_cidr != first {
        spec["podCIDRs"] = json!([pod_cidr]);
    }
}

fn validate(node: &Value, old: &Value, errors: &mut ErrorList) {
    let spec = field(node, "spec");
    check_taints(list(spec, "taints"), errors);
    check_resources(field(node, "status"), errors);
    check_features(field(node, "status"), errors);
    let path = Path::new("spec").child("podCIDRs");
    let cidrs: Vec<&str> = list(spec, "podCIDRs").iter().filter_map(Value::as_str).collect();
    let stored: HashSet<&str> = list(field(old, "spec"), "podCIDRs").iter().filter_map(Value::as_str).collect();
    let before = errors.len();
    for (index, cidr) in cidrs.iter().enumerate() {
        ip::check_cidr_legacy(errors, &path.index(index), cidr, &stored);
    }

    let families: HashSet<bool> = cidrs.iter().map(|cidr| ip::is_v6(cidr)).collect();
    if errors.len() == before && cidrs.len() > 1 && (cidrs.len() > 2 || families.len() < 2) {
        let detail = "may specify no more than one CIDR for each IP family";
        errors.push(FieldError::invalid(&path, list(spec, "podCIDRs").to_vec(), detail));
    }
}

fn check_taints(taints: &[Value], errors: &mut ErrorList) {
    let path = Path::new("metadata").child("taints");
    let mut seen = HashSet::new();
    for (index, taint) in taints.iter().enumerate() {
        let path = path.index(index);
        let key = text(taint, "key");
        let value = text(taint, "value");
        let effect = text(taint, "effect");
        checks::label_name(errors, &path.child("key"), key);
        let problems = names::is_label_value(value);
        if !problems.is_empty() {
            errors.push(FieldError::invalid(&path.child("value"), value, problems.join(";")));
        }

        checks::required_one_of(errors, &path.child("effect"), effect, EFFECTS);
        if !seen.insert((effect, key)) {
            let detail = "taints must be unique by key and effect pair";
            errors.push(checks::rendered_error(ErrorKind::Duplicate, &path, &TAINT.render(taint), detail));
        }
    }
}

fn check_resources(status: &Value, errors: &mut ErrorList) {
    for name in ["capacity", "allocatable"] {
        for (resource, quantity) in entries(status, name) {
            resources::check_quantity(errors, &Path::new("status").child(name).child(resource), resource, quantity);
        }
    }
}

/// Validates a Node update. `podCIDRs` and `providerID` are immutable once set.
fn check_update(new: &Value, old: &Value, errors: &mut ErrorList) {
    let spec = field(new, "spec");
    let old_spec = field(old, "spec");
    let path = Path::new("spec");
    let status = field(new, "status");
    check_resources(status, errors);
    check_features(status, errors);

    let mut seen = HashSet::new();
    for (index, address) in list(status, "addresses").iter().enumerate() {
        if !seen.insert((text(address, "type"), text(address, "address"))) {
            let path = Path::new("status").child("addresses").index(index);
            let rendered = Struct(&[("Type", "type", Shape::Str), ("Address", "address", Shape::Str)]).render(address);
            errors.push(checks::rendered_error(ErrorKind::Duplicate, &path, &rendered, ""));
        }
    }

    if !list(old_spec, "podCIDRs").is_empty() && field(spec, "podCIDRs") != field(old_spec, "podCIDRs") {
        let detail = "node updates may not change podCIDR except from \"\" to valid";
        errors.push(FieldError::forbidden(&path.child("podCIDRs"), detail));
    }

    let old_provider_id = text(old_spec, "providerID");
    if !old_provider_id.is_empty() && old_provider_id != text(spec, "providerID") {
        let detail = "node updates may not change providerID except from \"\" to valid";
        errors.push(FieldError::forbidden(&path.child("providerID"), detail));
    }

    check_taints(list(spec, "taints"), errors);
    if text(spec, "externalID") != text(old_spec, "externalID") {
        errors.push(FieldError::forbidden(&path.child("externalID"), "may not be updated"));
    }
}

/// `declaredFeatures` must be a sorted list of unique feature names.
fn check_features(status: &Value, errors: &mut ErrorList) {
    let path = Path::new("status").child("declaredFeatures");
    let features: Vec<&str> =
        list(status, "declaredFeatures").iter().map(|name| name.as_str().unwrap_or_default()).collect();
    for (index, name) in features.iter().enumerate() {
        let path = path.index(index);
        if index > 0 && features[index - 1] > *name {
            errors.push(FieldError::invalid(&path, *name, "list must be sorted alphabetically"));
        }
        if index > 0 && features[index - 1] == *name {
            errors.push(FieldError::duplicate(&path, *name));
        }

        if !is_feature_name(name) {
            let detail = format!(
                "invalid feature name {name:?}: must start with an UpperCamelCase segment, with subsequent segments separated by '/' (e.g., \
                 MyFeature or MyFeature/mySubFeature), and contain only alphanumeric characters and slashes"
            );
            errors.push(FieldError::invalid(&path, *name, detail));
        }
    }
}

fn is_feature_name(name: &str) -> bool {
    let part = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric());
    name.starts_with(|first: char| first.is_ascii_uppercase()) && name.split('/').all(part)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(spec: Value) -> Value {
        let mut node = json!({"metadata": {"name": "n", "resourceVersion": "1"}, "spec": spec});
        crate::set_defaults("", "v1", "Node", &mut node);
        node
    }

    #[test]
    fn pod_cidr_and_pod_cidrs_default_each_other() {
        assert_eq!(node(json!({"podCIDR": "10.0.0.0/8"}))["spec"]["podCIDRs"], json!(["10.0.0.0/8"]));
        assert_eq!(node(json!({"podCIDRs": ["10.0.0.0/8"]}))["spec"]["podCIDR"], "10.0.0.0/8");
    }

    #[test]
    fn pod_cidr_and_provider_id_are_immutable_once_set() {
        let old = node(json!({"podCIDR": "10.0.0.0/8", "providerID": "a"}));
        let new = node(json!({"podCIDR": "10.0.0.0/16", "providerID": "b"}));
        assert_eq!(crate::validate_update("", "Node", None, &new, &old).len(), 2);
        assert!(crate::validate_update("", "Node", None, &old, &old).is_empty());
    }

    #[test]
    fn taints_must_be_unique_by_key_and_effect() {
        let taint = json!({"key": "a", "effect": "NoSchedule"});
        let errors = crate::validate_create("", "Node", &node(json!({"taints": [taint, taint]})));
        assert_eq!(
            errors.to_string(),
            "metadata.taints[1]: Duplicate value: {\"Key\":\"a\",\"Value\":\"\",\"Effect\":\"NoSchedule\",\"TimeAdded\":null}: taints must be unique by key and effect pair"
        );
    }

    #[test]
    fn extended_resources_must_be_integers() {
        let mut node = node(json!({}));
        node["status"]["capacity"] = json!({"example.com/a": "500m", "cpu": "500m"});
        let errors = crate::validate_update("", "Node", Some("status"), &node, &node);
        assert_eq!(
            errors.iter().map(|error| error.field.as_str()).collect::<Vec<_>>(),
            ["status.capacity.example.com/a"]
        );
    }
}
