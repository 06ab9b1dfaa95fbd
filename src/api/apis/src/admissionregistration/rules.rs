//! Rules that select the requests to which an admission webhook or policy applies.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
};
use serde_json::{Value, json};

use crate::{
    checks,
    json::{default, field, for_each_item, has, list, text},
    labels,
};

const OPERATIONS: &[&str] = &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"];

/// Defaults each rule in the list field `name`.
pub(super) fn rules_defaults(object: &mut Value, name: &str) {
    for_each_item(object, name, |rule| default(rule, "scope", "*"));
}

/// Defaults `matchConstraints` or `matchResources`.
pub(super) fn match_defaults(resources: &mut Value) {
    default(resources, "matchPolicy", "Equivalent");
    default(resources, "namespaceSelector", json!({}));
    default(resources, "objectSelector", json!({}));
    rules_defaults(resources, "resourceRules");
    rules_defaults(resources, "excludeResourceRules");
}

/// Validates `matchConstraints` or `matchResources`.
pub(super) fn check_match(resources: &Value, path: &Path, errors: &mut ErrorList) {
    if has(resources, "matchPolicy") {
        let policy = text(resources, "matchPolicy");
        checks::one_of(errors, &path.child("matchPolicy"), policy, &["Equivalent", "Exact"]);
    } else {
        errors.push(FieldError::required(&path.child("matchPolicy"), ""));
    }

    for name in ["namespaceSelector", "objectSelector"] {
        if has(resources, name) {
            labels::check_selector(errors, &path.child(name), field(resources, name));
        } else {
            errors.push(FieldError::required(&path.child(name), ""));
        }
    }

    for name in ["resourceRules", "excludeResourceRules"] {
        for (index, rule) in list(resources, name).iter().enumerate() {
            let path = path.child(name).index(index);
            check_names(rule, &path.child("resourceNames"), errors);
            check(rule, &path, errors);
        }
    }
}

/// Rejects `DELETE` in the rules of a mutating policy, because it has no object to mutate.
pub(super) fn check_mutating_operations(resources: &Value, path: &Path, errors: &mut ErrorList) {
    let path = path.child("resourceRules").child("operations");
    for rule in list(resources, "resourceRules") {
        for operation in list(rule, "operations").iter().map(|operation| operation.as_str().unwrap_or_default()) {
            checks::one_of(errors, &path, operation, &["*", "CONNECT", "CREATE", "UPDATE"]);
        }
    }
}

fn check_names(rule: &Value, path: &Path, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for (index, name) in list(rule, "resourceNames").iter().enumerate() {
        let path = path.index(index);
        let name = name.as_str().unwrap_or_default();
        checks::invalid(errors, &path, name, names::is_path_segment_name(name));
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(&path, name));
        }
    }
}

/// Validates a `RuleWithOperations`.
pub(super) fn check(rule: &Value, path: &Path, errors: &mut ErrorList) {
    let field_path = path.child("operations");
    checks::wildcard_list(errors, path, rule, "operations", "", "operations");
    for (index, operation) in list(rule, "operations").iter().enumerate() {
        checks::one_of(errors, &field_path.index(index), operation.as_str().unwrap_or_default(), OPERATIONS);
    }

    checks::wildcard_list(errors, path, rule, "apiGroups", "", "API groups");
    checks::wildcard_list(errors, path, rule, "apiVersions", "", "API versions");
    for (index, version) in list(rule, "apiVersions").iter().enumerate() {
        checks::required(errors, &path.child("apiVersions").index(index), version.as_str().unwrap_or_default());
    }

    check_resources(list(rule, "resources"), &path.child("resources"), errors);
    if has(rule, "scope") {
        checks::one_of(errors, &path.child("scope"), text(rule, "scope"), &["*", "Cluster", "Namespaced"]);
    }
}

fn check_resources(resources: &[Value], path: &Path, errors: &mut ErrorList) {
    if resources.is_empty() {
        errors.push(FieldError::required(path, ""));
    }

    let mut wildcard_resources = HashSet::new();
    let mut wildcard_subresources = HashSet::new();
    let mut has_plain_resource = false;
    for (index, resource) in resources.iter().enumerate() {
        let path = path.index(index);
        let entry = resource.as_str().unwrap_or_default();
        if !checks::required(errors, &path, entry) || entry == "*/*" {
            continue;
        }

        let Some((resource, subresource)) = entry.split_once('/') else {
            has_plain_resource |= entry != "*";
            continue;
        };
        if wildcard_resources.contains(resource) {
            let detail = format!("if '{resource}/*' is present, must not specify {entry}");
            errors.push(FieldError::invalid(&path, entry, detail));
        }

        if wildcard_subresources.contains(subresource) {
            let detail = format!("if '*/{subresource}' is present, must not specify {entry}");
            errors.push(FieldError::invalid(&path, entry, detail));
        }

        if subresource == "*" {
            wildcard_resources.insert(resource);
        }
        if resource == "*" {
            wildcard_subresources.insert(subresource);
        }
    }

    let has = |name: &str| resources.iter().any(|resource| resource == name);
    let mut reject = |detail: &str| errors.push(FieldError::invalid(path, resources.to_vec(), detail));
    if resources.len() > 1 && has("*/*") {
        reject("if '*/*' is present, must not specify other resources");
    }
    if has("*") && has_plain_resource {
        reject("if '*' is present, must not specify other resources without subresources");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_resources_reject_overlapping_entries() {
        let errors_for = |resources: &[&str]| {
            let rule =
                json!({"operations": ["CREATE"], "apiGroups": ["*"], "apiVersions": ["v1"], "resources": resources});
            let mut errors = ErrorList::new();
            check(&rule, &Path::new("r"), &mut errors);
            errors.into_iter().map(|error| error.detail).collect::<Vec<_>>()
        };
        assert!(errors_for(&["pods", "pods/status", "*/scale"]).is_empty());
        assert_eq!(errors_for(&["*/*", "pods"]), ["if '*/*' is present, must not specify other resources"]);
        assert_eq!(errors_for(&["pods/*", "pods/status"]), ["if 'pods/*' is present, must not specify pods/status"]);
        assert_eq!(errors_for(&["*", "pods"]).len(), 1);
    }
}
