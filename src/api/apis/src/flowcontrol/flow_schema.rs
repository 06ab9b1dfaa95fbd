//! Defaulting and validation for FlowSchema.

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    meta,
};
use serde_json::{Value, json};

use super::check_status;
use crate::{
    checks,
    golang::{Shape, Struct},
    json::{default, default_int, field, flag, has, int, list, text, with_field},
    kind::Kind,
    metadata,
};

const PRECEDENCE_MAX: i64 = 10_000;
const VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
/// Each subject kind and the field that describes it.
const SUBJECTS: [(&str, &str); 3] = [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];

static DISTINGUISHER: Struct = Struct(&[("Type", "type", Shape::Str)]);

pub(crate) struct FlowSchema;

impl Kind for FlowSchema {
    fn has_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        true
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        default(object, "spec", json!({}));
        with_field(object, "spec", |spec| default_int(spec, "matchingPrecedence", 1000));
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        validate(object, errors);
    }

    fn validate_metadata_update(&self, subresource: Option<&str>, new: &Value, _old: &Value, errors: &mut ErrorList) {
        if subresource.is_none() {
            metadata::validate(&|name| self.check_name(name), new, errors);
        }
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, _old: &Value, errors: &mut ErrorList) {
        if subresource == Some("status") {
            check_status(new, errors);
        } else {
            validate(new, errors);
        }
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec");
    let spec = field(object, "spec");
    let field_path = path.child("matchingPrecedence");
    let precedence = int(spec, "matchingPrecedence").unwrap_or_default();
    let mut reject = |detail: &str| errors.push(FieldError::invalid(&field_path, precedence, detail));
    if precedence <= 0 {
        reject("must be a positive value");
    }
    if precedence > PRECEDENCE_MAX {
        reject(&format!("must not be greater than {PRECEDENCE_MAX}"));
    }
    if precedence == 1 && meta::name(object) != "exempt" {
        reject("only the schema named 'exempt' may have matchingPrecedence 1");
    }

    if has(spec, "distinguisherMethod") {
        let method = field(spec, "distinguisherMethod");
        if !matches!(text(method, "type"), "ByNamespace" | "ByUser") {
            let detail = "supported values: \"ByNamespace\", \"ByUser\"";
            let rendered = DISTINGUISHER.render(method);
            errors.push(checks::rendered_error(
                ErrorKind::NotSupported,
                &path.child("distinguisherMethod"),
                &rendered,
                detail,
            ));
        }
    }

    let field_path = path.child("priorityLevelConfiguration").child("name");
    let level = text(field(spec, "priorityLevelConfiguration"), "name");
    if level.is_empty() {
        errors.push(FieldError::required(&field_path, "must reference a priority level"));
    } else {
        checks::dns_subdomain(errors, &field_path, level);
    }

    for (index, rule) in list(spec, "rules").iter().enumerate() {
        check_rule(rule, &path.child("rules").index(index), errors);
    }
    super::mandatory::check("FlowSchema", object, errors);
    check_status(object, errors);
}

fn check_rule(rule: &Value, path: &Path, errors: &mut ErrorList) {
    let field_path = path.child("subjects");
    let subjects = list(rule, "subjects");
    if subjects.is_empty() {
        errors.push(FieldError::required(&field_path, "subjects must contain at least one value"));
    }

    for (index, subject) in subjects.iter().enumerate() {
        check_subject(subject, &field_path.index(index), errors);
    }

    let resources = list(rule, "resourceRules");
    let urls = list(rule, "nonResourceRules");
    if resources.is_empty() && urls.is_empty() {
        let detail = "at least one of resourceRules and nonResourceRules has to be non-empty";
        errors.push(FieldError::required(path, detail));
    }

    for (index, rule) in resources.iter().enumerate() {
        check_resources(rule, &path.child("resourceRules").index(index), errors);
    }
    for (index, rule) in urls.iter().enumerate() {
        check_urls(rule, &path.child("nonResourceRules").index(index), errors);
    }
}

fn check_subject(subject: &Value, path: &Path, errors: &mut ErrorList) {
    let kind = text(subject, "kind");
    let Some((_, subject_field)) = SUBJECTS.iter().find(|(supported, _)| *supported == kind) else {
        let kinds = SUBJECTS.map(|(kind, _)| kind);
        errors.push(FieldError::not_supported(&path.child("kind"), kind, &kinds));
        return;
    };
    let field_path = path.child(subject_field);
    let details = field(subject, subject_field);
    if details.is_null() {
        errors.push(FieldError::required(
            &field_path,
            format!("{subject_field} is required when subject kind is '{kind}'"),
        ));
    } else {
        let field_path = field_path.child("name");
        let name = text(details, "name");
        if checks::required(errors, &field_path, name) && kind == "ServiceAccount" && name != "*" {
            checks::dns_subdomain(errors, &field_path, name);
        }

        if kind == "ServiceAccount" {
            let field_path = path.child(subject_field).child("namespace");
            let namespace = text(details, "namespace");
            if namespace.is_empty() {
                errors.push(FieldError::required(&field_path, "must specify namespace for service account"));
            } else {
                checks::dns_label(errors, &field_path, namespace);
            }
        }
    }

    for (other, name) in SUBJECTS.iter().rev().filter(|(other, name)| *other != kind && has(subject, name)) {
        let detail = format!("{name} is forbidden when subject kind is not '{other}'");
        errors.push(FieldError::forbidden(&path.child(name), detail));
    }
}

fn check_verbs(rule: &Value, supported: &[&str], path: &Path, errors: &mut ErrorList) {
    checks::wildcard_list(errors, path, rule, "verbs", "verbs must contain at least one value", "verbs");
    let verbs = list(rule, "verbs");
    let is_supported = |verb: &Value| verb == "*" || supported.contains(&verb.as_str().unwrap_or_default());
    if !verbs.iter().all(is_supported) {
        errors.push(FieldError::not_supported(&path.child("verbs"), verbs.to_vec(), supported));
    }
}

fn check_resources(rule: &Value, path: &Path, errors: &mut ErrorList) {
    check_verbs(rule, VERBS, path, errors);
    let empty_detail = "resource rules must supply at least one api group";
    checks::wildcard_list(errors, path, rule, "apiGroups", empty_detail, "api groups");
    let empty_detail = "resource rules must supply at least one resource";
    checks::wildcard_list(errors, path, rule, "resources", empty_detail, "resources");
    let namespaces = list(rule, "namespaces");
    if namespaces.is_empty() && flag(rule, "clusterScope") {
        return;
    }

    let empty_detail = "resource rules that are not cluster scoped must supply at least one namespace";
    checks::wildcard_list(errors, path, rule, "namespaces", empty_detail, "namespaces");
    let path = path.child("namespaces");
    let named = namespaces.iter().enumerate().filter(|(_, namespace)| *namespace != "*");
    for (index, namespace) in named {
        checks::dns_label(errors, &path.index(index), namespace.as_str().unwrap_or_default());
    }
}

fn check_urls(rule: &Value, path: &Path, errors: &mut ErrorList) {
    let supported = ["delete", "get", "head", "options", "patch", "post", "put"];
    check_verbs(rule, &supported, path, errors);
    let empty_detail = "nonResourceURLs must contain at least one value";
    checks::wildcard_list(errors, path, rule, "nonResourceURLs", empty_detail, "non-resource URLs");
    let path = path.child("nonResourceURLs");
    let urls = list(rule, "nonResourceURLs");
    if matches!(urls, [only] if only == "*") {
        return;
    }

    for (index, url) in urls.iter().enumerate() {
        let url = url.as_str().unwrap_or_default();
        if let Some(detail) = url_problem(url) {
            errors.push(FieldError::invalid(&path.index(index), url, detail));
        }
    }
}

fn url_problem(url: &str) -> Option<&'static str> {
    if url.is_empty() {
        return Some("must not be empty");
    }
    if url == "/" {
        return None;
    }

    let stars = url.matches('*').count();
    if !url.starts_with('/') {
        Some("must start with slash")
    } else if url.contains(' ') {
        Some("must not contain white-space")
    } else if url.contains("//") {
        Some("must not contain double slash")
    } else if stars > 1 || (stars == 1 && !url.ends_with("/*")) {
        Some("wildcard can only do suffix matching")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_for(spec: Value) -> Vec<String> {
        let mut object = json!({"metadata": {"name": "f"}, "spec": spec});
        crate::set_defaults("flowcontrol.apiserver.k8s.io", "v1", "FlowSchema", &mut object);
        let errors = crate::validate_create("flowcontrol.apiserver.k8s.io", "FlowSchema", &object);
        errors.iter().map(|error| format!("{}: {}", error.field, error.detail)).collect()
    }

    #[test]
    fn rule_requires_valid_subjects_and_resources() {
        let schema = |rule: Value| errors_for(json!({"priorityLevelConfiguration": {"name": "l"}, "rules": [rule]}));
        let subjects = json!([{"kind": "User", "user": {"name": "u"}}]);
        let resource_rules = json!([{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"]}]);
        assert!(schema(json!({"subjects": subjects, "resourceRules": resource_rules})).is_empty());
        assert!(
            schema(
                json!({"subjects": subjects, "nonResourceRules": [{"verbs": ["get"], "nonResourceURLs": ["/a/*"]}]})
            )
            .is_empty()
        );

        assert_eq!(
            schema(json!({"subjects": [{"kind": "Group", "user": {"name": "u"}}], "resourceRules": resource_rules})),
            [
                "spec.rules[0].subjects[0].group: group is required when subject kind is 'Group'",
                "spec.rules[0].subjects[0].user: user is forbidden when subject kind is not 'User'",
            ]
        );

        let urls = json!([{"verbs": ["get"], "nonResourceURLs": ["/a*/b"]}]);
        assert_eq!(schema(json!({"subjects": subjects, "nonResourceRules": urls})).len(), 1);
    }
}
