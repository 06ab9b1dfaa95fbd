//! Validation for CertificateSigningRequest.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    names,
};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::{Value, json};

use crate::{
    checks,
    conditions::STATES,
    json::{copy_field, field, has, int, list, remove_field, set, text, with_field},
    kind::Kind,
};

const EXPIRATION_SECONDS_MIN: i64 = 600;
const USAGES: &[&str] = &[
    "any",
    "cert sign",
    "client auth",
    "code signing",
    "content commitment",
    "crl sign",
    "data encipherment",
    "decipher only",
    "digital signature",
    "email protection",
    "encipher only",
    "ipsec end system",
    "ipsec tunnel",
    "ipsec user",
    "key agreement",
    "key encipherment",
    "microsoft sgc",
    "netscape sgc",
    "ocsp signing",
    "s/mime",
    "server auth",
    "signing",
    "timestamping",
];

pub(crate) struct CertificateSigningRequest;

impl Kind for CertificateSigningRequest {
    fn has_status(&self) -> bool {
        true
    }

    fn check_name(&self, name: &str) -> Vec<String> {
        names::is_path_segment_name(name)
    }

    fn prepare_for_update(&self, subresource: Option<&str>, new: &mut Value, old: &Value) {
        copy_field(new, old, "spec");
        match subresource {
            // The status subresource cannot approve or deny, and the approval subresource cannot set the certificate.
            Some("status") => preserve_approval(new, old),
            Some("approval") => preserve_all_but_conditions(new, old),
            _ => {}
        }
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        let path = Path::new("spec");
        let spec = field(object, "spec");
        if let Some(detail) = request_error(text(spec, "request")) {
            errors.push(FieldError::invalid(&path.child("request"), field(spec, "request").clone(), detail));
        }

        check_usages(list(spec, "usages"), &path.child("usages"), errors);
        let field_path = path.child("signerName");
        let signer = text(spec, "signerName");
        if signer == "kubernetes.io/legacy-unknown" {
            let detail = "the legacy signerName is not allowed via this API version";
            errors.push(FieldError::invalid(&field_path, signer, detail));
        } else {
            check_signer(signer, &field_path, errors);
        }

        if let Some(seconds) = int(spec, "expirationSeconds").filter(|seconds| *seconds < EXPIRATION_SECONDS_MIN) {
            let detail = format!("may not specify a duration less than {EXPIRATION_SECONDS_MIN} seconds (10 minutes)");
            errors.push(FieldError::invalid(&path.child("expirationSeconds"), seconds, detail));
        }
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        if subresource.is_none() {
            return;
        }

        let path = Path::new("status");
        let status = field(new, "status");
        let old_status = field(old, "status");
        let conditions = list(status, "conditions");
        let field_path = path.child("conditions");
        check_conditions(conditions, &field_path, errors);
        let certificate = text(status, "certificate");
        let issued = text(old_status, "certificate");
        let certificate_changed = certificate != issued;
        if certificate_changed && let Some(detail) = certificate_error(certificate) {
            errors.push(FieldError::invalid(&path.child("certificate"), "<certificate data>", detail));
        }

        check_approval_change(
            subresource == Some("approval"),
            conditions,
            list(old_status, "conditions"),
            &field_path,
            errors,
        );
        if certificate_changed && !issued.is_empty() {
            let detail = "updates may not modify existing certificate content";
            errors.push(FieldError::forbidden(&path.child("certificate"), detail));
        }
    }
}

/// Iterates over the conditions of type `kind`.
fn of_type<'a>(conditions: &'a [Value], kind: &'a str) -> impl Iterator<Item = &'a Value> {
    conditions.iter().filter(move |condition| text(condition, "type") == kind)
}

/// Restores the contents of the `Approved` and `Denied` conditions. Added or removed ones are left for validation to
/// reject.
fn preserve_approval(new: &mut Value, old: &Value) {
    let old_conditions = list(field(old, "status"), "conditions");
    let Some(conditions) = new.pointer_mut("/status/conditions").and_then(Value::as_array_mut) else { return };
    for kind in ["Approved", "Denied"] {
        if of_type(conditions, kind).count() != of_type(old_conditions, kind).count() {
            continue;
        }
        let same = conditions.iter_mut().filter(|condition| text(condition, "type") == kind);
        same.zip(of_type(old_conditions, kind))
            .for_each(|(condition, old_condition)| condition.clone_from(old_condition));
    }
}

fn preserve_all_but_conditions(new: &mut Value, old: &Value) {
    let conditions = new.pointer_mut("/status/conditions").map(Value::take);
    copy_field(new, old, "status");
    if new.get("status").is_none_or(Value::is_null) {
        set(new, "status", json!({}));
    }
    with_field(new, "status", |status| match conditions {
        Some(conditions) if !conditions.is_null() => set(status, "conditions", conditions),
        _ => remove_field(status, "conditions"),
    });
}

/// `Approved`, `Denied` and `Failed` conditions cannot be removed. Only the approval subresource may add the first two.
fn check_approval_change(may_approve: bool, new: &[Value], old: &[Value], path: &Path, errors: &mut ErrorList) {
    let mut forbid = |verb: &str, kind: &str| {
        errors.push(FieldError::forbidden(path, format!("updates may not {verb} a condition of type {kind:?}")));
    };
    let count_change = |kind: &str| of_type(new, kind).count().cmp(&of_type(old, kind).count());
    for kind in ["Approved", "Denied", "Failed"] {
        if count_change(kind).is_lt() {
            forbid("remove", kind);
        }
    }

    for kind in ["Approved", "Denied"] {
        if !may_approve && count_change(kind).is_gt() {
            forbid("add", kind);
        }
    }
}

/// Returns an error detail unless the base64 value is empty or contains a PEM certificate.
fn certificate_error(encoded: &str) -> Option<&'static str> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    let bytes = STANDARD.decode(encoded).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    (!encoded.is_empty() && !text.lines().any(|line| line.trim() == BEGIN))
        .then_some("must contain one or more CERTIFICATE PEM blocks")
}

/// Returns an error detail unless the base64 value contains a PEM certificate request.
fn request_error(encoded: &str) -> Option<&'static str> {
    const BEGIN: &str = "-----BEGIN CERTIFICATE REQUEST-----";
    let bytes = STANDARD.decode(encoded).unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    (!text.lines().any(|line| line.trim() == BEGIN)).then_some("PEM block type must be CERTIFICATE REQUEST")
}

fn check_usages(usages: &[Value], path: &Path, errors: &mut ErrorList) {
    if usages.is_empty() {
        errors.push(FieldError::required(path, ""));
    }
    let mut seen = HashSet::new();
    for (index, usage) in usages.iter().enumerate() {
        let usage = usage.as_str().unwrap_or_default();
        checks::one_of(errors, &path.index(index), usage, USAGES);
        if !seen.insert(usage) {
            errors.push(FieldError::duplicate(&path.index(index), usage));
        }
    }
}

/// Validates a signer name of the form `example.com/signer`.
fn check_signer(signer: &str, path: &Path, errors: &mut ErrorList) {
    if !checks::required(errors, path, signer) {
        return;
    }

    let parts: Vec<&str> = signer.split('/').collect();
    let [domain, rest] = parts.as_slice() else {
        let detail = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        errors.push(FieldError::invalid(path, signer, detail));
        return;
    };
    if domain.len() > names::SUBDOMAIN_MAX {
        errors.push(FieldError::too_long(path, names::SUBDOMAIN_MAX));
    }

    let labels: Vec<&str> = domain.split('.').collect();
    if labels.len() < 2 {
        let detail = "should be a domain with at least two segments separated by dots";
        errors.push(FieldError::invalid(path, *domain, detail));
    }

    let mut report = |value: &str, label: &str, problems: Vec<String>| {
        for problem in problems {
            errors.push(FieldError::invalid(path, value, format!("validating label {label:?}: {problem}")));
        }
    };
    for label in labels {
        report(domain, label, names::is_dns1123_label(label));
    }

    for label in rest.split('.') {
        report(rest, label, names::is_dns1123_subdomain(label));
    }

    let longest = names::SUBDOMAIN_MAX + names::LABEL_MAX + 1;
    if rest.len() > longest {
        errors.push(FieldError::too_long(path, longest));
    }
}

fn check_conditions(conditions: &[Value], path: &Path, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for (index, condition) in conditions.iter().enumerate() {
        let path = path.index(index);
        let kind = text(condition, "type");
        let state = text(condition, "status");
        checks::required(errors, &path.child("type"), kind);
        checks::required_one_of(errors, &path.child("status"), state, STATES);
        if matches!(kind, "Approved" | "Denied" | "Failed") && STATES.contains(&state) && state != "True" {
            errors.push(FieldError::not_supported(&path.child("status"), state, &["True"]));
        }
        if has(condition, "type") && !seen.insert(kind) {
            errors.push(FieldError::duplicate(&path.child("type"), kind));
        }
    }

    if seen.contains("Approved") && seen.contains("Denied") {
        let detail = "Approved and Denied conditions are mutually exclusive";
        let decisions = conditions.iter().map(|condition| text(condition, "type"));
        let second = decisions.filter(|kind| matches!(*kind, "Approved" | "Denied")).nth(1).unwrap_or_default();
        errors.push(FieldError::invalid(path, second, detail));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(signer: &str, usages: &[&str]) -> Value {
        let pem = STANDARD.encode("-----BEGIN CERTIFICATE REQUEST-----\nAA==\n-----END CERTIFICATE REQUEST-----\n");
        json!({"metadata": {"name": "c"}, "spec": {"request": pem, "signerName": signer, "usages": usages}})
    }

    #[test]
    fn csr_requires_valid_signer_name_and_usages() {
        let count =
            |object: &Value| crate::validate_create("certificates.k8s.io", "CertificateSigningRequest", object).len();
        assert_eq!(count(&request("kubernetes.io/kubelet-serving", &["server auth"])), 0);
        assert_eq!(count(&request("x", &["server auth"])), 1);
        assert_eq!(count(&request("a/b", &["server auth"])), 1);
        assert_eq!(count(&request("kubernetes.io/x", &["x", "signing", "signing"])), 2);
        assert_eq!(count(&request("kubernetes.io/x", &[])), 1);
    }

    /// Updates a subresource of `old`, and returns the resulting status and the validation errors.
    fn update(subresource: &str, old: &Value, status: Value) -> (Value, Vec<String>) {
        const KIND: (&str, &str) = ("certificates.k8s.io", "CertificateSigningRequest");
        let mut new = old.clone();
        new["status"] = status;
        crate::prepare_for_update(KIND.0, KIND.1, Some(subresource), &mut new, old);
        let errors = crate::validate_update(KIND.0, KIND.1, Some(subresource), &new, old);
        (new["status"].take(), errors.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn status_subresource_cannot_change_approval() {
        let approved = json!({"type": "Approved", "status": "True", "message": "by me"});
        let certificate = STANDARD.encode("-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n");
        let mut old = request("a.b/c", &["client auth"]);
        old["status"] = json!({"conditions": [approved]});
        let report = json!({"conditions": [{"type": "Approved", "status": "True"}], "certificate": certificate});
        let (status, errors) = update("status", &old, report);
        assert!(errors.is_empty(), "{errors:?}");
        assert_eq!(status, json!({"conditions": [approved], "certificate": certificate}));

        let (_, errors) = update("status", &old, json!({"conditions": [{"type": "Denied", "status": "True"}]}));
        assert_eq!(
            errors,
            [
                "status.conditions: Forbidden: updates may not remove a condition of type \"Approved\"",
                "status.conditions: Forbidden: updates may not add a condition of type \"Denied\"",
            ]
        );

        let (_, errors) = update("status", &old, json!({"conditions": [approved], "certificate": "YQ=="}));
        let expected = "status.certificate: Invalid value: \"<certificate data>\": must contain one or more CERTIFICATE PEM blocks";
        assert_eq!(errors, [expected]);
        old["status"]["certificate"] = certificate.into();
        let (_, errors) = update("status", &old, json!({"conditions": [approved]}));
        assert_eq!(errors, ["status.certificate: Forbidden: updates may not modify existing certificate content"]);
    }

    #[test]
    fn approval_is_permanent_and_changes_only_conditions() {
        let mut old = request("a.b/c", &["client auth"]);
        let approved = json!({"type": "Approved", "status": "True"});
        let (status, errors) = update("approval", &old, json!({"conditions": [approved], "certificate": "YQ=="}));
        assert!(errors.is_empty(), "{errors:?}");
        assert_eq!(status, json!({"conditions": [approved]}));

        old["status"] = status;
        let (_, errors) = update("approval", &old, json!({}));
        assert_eq!(errors, ["status.conditions: Forbidden: updates may not remove a condition of type \"Approved\""]);

        let both = json!({"conditions": [{"type": "Denied", "status": "True"}, approved]});
        let expected =
            "status.conditions: Invalid value: \"Approved\": Approved and Denied conditions are mutually exclusive";
        assert_eq!(update("approval", &old, both).1, [expected]);
    }
}
