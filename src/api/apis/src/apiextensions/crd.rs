//! Defaulting and validation for CustomResourceDefinition.

use std::collections::HashSet;

use apimachinery::{
    budget::MESSAGES_MAX,
    field::{ErrorList, FieldError, Path},
    json::is_condition_true,
    meta, names,
};
use serde_json::{Value, json};

use super::{
    approval, schema,
    versions::{self, VERSIONS_MAX},
};
use crate::{
    checks,
    json::{default, default_string, field, flag, has, list, text, with_field},
    kind::Kind,
    metadata, url,
};

pub(super) struct CustomResourceDefinition;

impl Kind for CustomResourceDefinition {
    fn has_generation(&self) -> bool {
        true
    }

    fn has_status(&self) -> bool {
        true
    }

    fn allows_unqualified_finalizers(&self) -> bool {
        true
    }

    fn initial_status(&self, object: &Value) -> Value {
        let versions = list(field(object, "spec"), "versions").iter().take(VERSIONS_MAX);
        let mut stored: Vec<&str> = Vec::new();
        for name in versions.filter(|version| flag(version, "storage")).map(|version| text(version, "name")) {
            if !stored.contains(&name) {
                stored.push(name);
            }
        }
        json!({"conditions": null, "acceptedNames": {"plural": "", "kind": ""}, "storedVersions": stored})
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        with_field(object, "spec", |spec| {
            with_field(spec, "names", |names| {
                let kind = text(names, "kind").to_owned();
                if !kind.is_empty() {
                    default_string(names, "singular", &kind.to_lowercase());
                    default_string(names, "listKind", &format!("{kind}List"));
                }
            });
            default(spec, "conversion", json!({"strategy": "None"}));
            if let Some(service) = spec.pointer_mut("/conversion/webhook/clientConfig/service") {
                default(service, "port", 443);
            }
        });
    }

    fn prepare_for_update(&self, subresource: Option<&str>, new: &mut Value, _old: &Value) {
        if subresource.is_none() {
            // Record the storage version in `status.storedVersions`.
            let storage: Vec<String> = list(field(new, "spec"), "versions")
                .iter()
                .take(VERSIONS_MAX)
                .filter(|version| flag(version, "storage"))
                .map(|version| text(version, "name").to_owned())
                .collect();

            if let Some(stored) = new.pointer_mut("/status/storedVersions").and_then(Value::as_array_mut) {
                for name in storage {
                    if !stored.iter().any(|stored| *stored == name) {
                        stored.push(name.into());
                    }
                }
            }
        }
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        check_name(object, errors);
        validate(object, errors);
        check_names(
            field(field(object, "status"), "acceptedNames"),
            &Path::new("status").child("acceptedNames"),
            errors,
        );
        check_stored_versions(object, errors);
        approval::check(object, None, errors);
        check_preserve_unknown_fields(object, None, errors);
    }

    fn validate_metadata_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        metadata::validate_generic_change(new, old, errors);
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        let status = field(new, "status");
        let accepted = Path::new("status").child("acceptedNames");
        if subresource == Some("status") {
            check_names(field(status, "acceptedNames"), &accepted, errors);
            return;
        }

        validate(new, errors);
        let path = Path::new("spec");
        let spec = field(new, "spec");
        let old_spec = field(old, "spec");
        let names_path = path.child("names");
        let names = field(spec, "names");
        let old_names = field(old_spec, "names");
        if is_condition_true(&old["status"], "Established") {
            checks::immutable_string(errors, &path.child("scope"), spec, old_spec, "scope");
            checks::immutable_string(errors, &names_path.child("kind"), names, old_names, "kind");
        }

        checks::immutable_string(errors, &path.child("group"), spec, old_spec, "group");
        checks::immutable_string(errors, &names_path.child("plural"), names, old_names, "plural");
        check_names(field(status, "acceptedNames"), &accepted, errors);
        check_stored_versions(new, errors);
        approval::check(new, Some(old), errors);
        check_preserve_unknown_fields(new, Some(old), errors);
    }

    fn warnings(&self, object: &Value, old: Option<&Value>, warnings: &mut Vec<String>) {
        let formats = |object: &Value| {
            let mut unknown = Vec::new();
            for version in list(field(object, "spec"), "versions") {
                schema::unknown_formats(field(field(version, "schema"), "openAPIV3Schema"), &mut unknown);
            }
            unknown.into_iter().map(schema::unknown_format_warning).collect::<Vec<_>>()
        };
        let old_warnings = old.map(formats).unwrap_or_default();
        for warning in formats(object).into_iter().take(MESSAGES_MAX) {
            if !old_warnings.contains(&warning) && !warnings.contains(&warning) {
                warnings.push(warning);
            }
        }
    }
}

/// Only CRDs that already have the legacy `spec.preserveUnknownFields` may keep it. New ones set it in the schema.
fn check_preserve_unknown_fields(object: &Value, old: Option<&Value>, errors: &mut ErrorList) {
    let preserves = |object: &Value| flag(field(object, "spec"), "preserveUnknownFields");
    if preserves(object) && !old.is_some_and(preserves) {
        let path = Path::new("spec").child("preserveUnknownFields");
        let detail =
            "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        errors.push(FieldError::invalid(&path, true, detail));
    }
}

fn check_name(object: &Value, errors: &mut ErrorList) {
    let spec = field(object, "spec");
    let expected = format!("{}.{}", text(field(spec, "names"), "plural"), text(spec, "group"));
    let name = meta::name(object);
    if !name.is_empty() && name != expected {
        let path = Path::new("metadata").child("name");
        errors.push(FieldError::invalid(&path, name, "must be spec.names.plural+\".\"+spec.group"));
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec");
    let spec = field(object, "spec");
    let field_path = path.child("group");
    let group = text(spec, "group");
    if checks::required(errors, &field_path, group) {
        let problems = names::is_dns1123_subdomain(group);
        if !problems.is_empty() {
            errors.push(FieldError::invalid(&field_path, group, problems.join(",")));
        } else if !group.contains('.') {
            errors.push(FieldError::invalid(&field_path, group, "should be a domain with at least one dot"));
        }
    }

    checks::required_one_of(errors, &path.child("scope"), text(spec, "scope"), &["Cluster", "Namespaced"]);
    versions::check(spec, &path, errors);
    let field_path = path.child("names");
    let names = field(spec, "names");
    for name in ["plural", "singular", "kind", "listKind"] {
        checks::required(errors, &field_path.child(name), text(names, name));
    }

    check_names(names, &field_path, errors);
    versions::check_shared(spec, &path, errors);
    let field_path = path.child("conversion");
    let conversion = field(spec, "conversion");
    if flag(spec, "preserveUnknownFields") && text(conversion, "strategy") != "None" {
        let detail = "must be None if spec.preserveUnknownFields is true";
        errors.push(FieldError::invalid(&field_path.child("strategy"), text(conversion, "strategy"), detail));
    }
    check_conversion(conversion, &field_path, errors);
}

fn check_names(crd_names: &Value, path: &Path, errors: &mut ErrorList) {
    for (name, allows_uppercase) in [("plural", false), ("singular", false), ("kind", true), ("listKind", true)] {
        if !text(crd_names, name).is_empty() {
            check_label(&path.child(name), text(crd_names, name), allows_uppercase, errors);
        }
    }

    for (index, name) in list(crd_names, "shortNames").iter().enumerate() {
        check_label(&path.child("shortNames").index(index), name.as_str().unwrap_or_default(), false, errors);
    }

    let kind = text(crd_names, "kind");
    let list_kind = text(crd_names, "listKind");
    if !kind.is_empty() && kind == list_kind {
        let detail = "kind and listKind may not be the same";
        errors.push(FieldError::invalid(&path.child("listKind"), list_kind, detail));
    }

    for (index, name) in list(crd_names, "categories").iter().enumerate() {
        check_label(&path.child("categories").index(index), name.as_str().unwrap_or_default(), false, errors);
    }
}

fn check_label(path: &Path, value: &str, allows_uppercase: bool, errors: &mut ErrorList) {
    let lower = value.to_lowercase();
    let problems = names::is_dns1035_label(if allows_uppercase { &lower } else { value });
    if !problems.is_empty() {
        let joined = problems.join(",");
        let detail = if allows_uppercase {
            format!("may have mixed case, but should otherwise match: {joined}")
        } else {
            joined
        };
        errors.push(FieldError::invalid(path, value, detail));
    }
}

fn check_conversion(conversion: &Value, path: &Path, errors: &mut ErrorList) {
    if conversion.is_null() {
        return;
    }

    let strategy = text(conversion, "strategy");
    checks::required_one_of(errors, &path.child("strategy"), strategy, &["None", "Webhook"]);

    let webhook = field(conversion, "webhook");
    let client_path = path.child("webhookClientConfig");
    let client = field(webhook, "clientConfig");
    let versions_path = path.child("conversionReviewVersions");
    let versions = list(webhook, "conversionReviewVersions");
    if strategy != "Webhook" {
        let detail = "should not be set when strategy is not set to Webhook";
        if !client.is_null() {
            errors.push(FieldError::forbidden(&client_path, detail));
        }
        if !versions.is_empty() {
            errors.push(FieldError::forbidden(&versions_path, detail));
        }
        return;
    }

    match (client.is_null(), has(client, "url"), has(client, "service")) {
        (true, ..) => {
            errors.push(FieldError::required(&client_path, "required when strategy is set to Webhook"));
        }
        (_, true, false) => url::check(text(client, "url"), &client_path.child("url"), errors),
        (_, false, true) => url::check_service(field(client, "service"), &client_path.child("service"), errors),
        _ => errors.push(FieldError::required(&client_path, "exactly one of url or service is required")),
    }
    check_review_versions(versions, &versions_path, errors);
}

fn check_review_versions(versions: &[Value], path: &Path, errors: &mut ErrorList) {
    let known = ["v1", "v1beta1"];
    if versions.is_empty() {
        errors.push(FieldError::required(path, ""));
        return;
    }

    let mut seen = HashSet::new();
    for (index, version) in versions.iter().enumerate() {
        let path = path.index(index);
        let text = version.as_str().unwrap_or_default();
        if !seen.insert(version) {
            errors.push(FieldError::invalid(&path, text, "duplicate version"));
            continue;
        }
        checks::invalid(errors, &path, text, names::is_dns1035_label(text));
    }

    if !versions.iter().any(|version| known.contains(&version.as_str().unwrap_or_default())) {
        let detail = format!("must include at least one of {}", known.join(", "));
        errors.push(FieldError::invalid(path, versions.to_vec(), detail));
    }
}

/// Every entry of `status.storedVersions` must still be in `spec.versions`, and the storage version must be among them.
fn check_stored_versions(object: &Value, errors: &mut ErrorList) {
    let path = Path::new("status").child("storedVersions");
    let stored = list(field(object, "status"), "storedVersions");
    if stored.is_empty() {
        errors.push(FieldError::invalid(&path, stored.to_vec(), "must have at least one stored version"));
    }

    let mut unmatched: Vec<(usize, &str)> =
        stored.iter().enumerate().map(|(index, name)| (index, name.as_str().unwrap_or_default())).collect();
    for version in list(field(object, "spec"), "versions").iter().take(VERSIONS_MAX) {
        let name = text(version, "name");
        let known = unmatched.iter().any(|(_, stored)| *stored == name);
        if flag(version, "storage") && !known {
            let detail = format!("must have the storage version {name}");
            errors.push(FieldError::invalid(&path, stored.to_vec(), detail));
        }
        unmatched.retain(|(_, stored)| *stored != name);
    }

    for (index, name) in unmatched {
        let detail = format!(
            "missing from spec.versions; {name} was previously a storage version, and must remain in spec.versions until a storage \
             migration ensures no data remains persisted in {name} and removes {name} from status.storedVersions"
        );
        errors.push(FieldError::invalid(&path.index(index), name, detail));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crd(change: impl Fn(&mut Value)) -> Value {
        let schema = json!({"openAPIV3Schema": {"type": "object"}});
        let mut object = json!({"metadata": {"name": "things.a.example", "resourceVersion": "1"}, "spec": {
            "group": "a.example", "scope": "Namespaced", "names": {"plural": "things", "kind": "Thing"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
        }});
        change(&mut object["spec"]);
        crate::set_defaults("apiextensions.k8s.io", "v1", "CustomResourceDefinition", &mut object);
        crate::prepare_for_create("apiextensions.k8s.io", "CustomResourceDefinition", &mut object);
        object
    }

    fn errors_for(change: impl Fn(&mut Value)) -> Vec<String> {
        let object = crd(change);
        let errors = crate::validate_create("apiextensions.k8s.io", "CustomResourceDefinition", &object);
        errors.iter().map(|error| format!("{}: {}", error.field, error.kind)).collect()
    }

    #[test]
    fn crd_is_defaulted_and_named_after_plural_and_group() {
        let object = crd(|_| {});
        assert_eq!(object["spec"]["names"]["listKind"], "ThingList");
        assert_eq!(object["status"]["storedVersions"], json!(["v1"]));
        assert!(errors_for(|_| {}).is_empty());
        assert_eq!(errors_for(|spec| spec["group"] = "b.example".into()), ["metadata.name: Invalid value"]);
        assert_eq!(errors_for(|spec| spec["scope"] = "x".into()), ["spec.scope: Unsupported value"]);
        assert_eq!(
            errors_for(|spec| spec["versions"][0]["storage"] = false.into()),
            ["spec.versions: Invalid value", "status.storedVersions: Invalid value"]
        );

        assert_eq!(
            errors_for(|spec| spec["versions"][0]["additionalPrinterColumns"] =
                json!([{"name": "n", "type": "x", "jsonPath": ".a"}])),
            ["spec.additionalPrinterColumns[0].type: Invalid value"]
        );
    }

    #[test]
    fn webhook_conversion_requires_client_config_and_review_versions() {
        let webhook =
            |webhook: Value| errors_for(|spec| spec["conversion"] = json!({"strategy": "Webhook", "webhook": webhook}));
        let client = json!({"url": "https://a.example"});
        assert!(webhook(json!({"clientConfig": client, "conversionReviewVersions": ["v1"]})).is_empty());
        assert_eq!(webhook(json!({})).len(), 2);
    }

    #[test]
    fn scope_is_immutable_once_established() {
        let mut old = crd(|_| {});
        let new = crd(|spec| spec["scope"] = "Cluster".into());
        let check = |old: &Value| {
            crate::validate_update("apiextensions.k8s.io", "CustomResourceDefinition", None, &new, old).len()
        };
        assert_eq!(check(&old), 0);
        old["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
        assert_eq!(check(&old), 1);
    }
}
