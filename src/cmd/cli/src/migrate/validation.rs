//! Runs the API server's decoding, defaulting and validation on manifests. Admission and the schemas of CRDs need a cluster.

use apimachinery::{
    json::str_field,
    kinds::{Registry, split_api_version},
    meta,
    schema::{
        builtin,
        decode::{DecodeOutput, decode},
    },
};
use serde_json::Value;

use super::{
    report::{Findings, Severity, Subject},
    site::{Object, Site},
};

/// Starts a variable of Flux or `envsubst`.
const VARIABLE: &str = "${";

/// Returns an object with its defaults, or `None` if it cannot be decoded.
pub fn defaulted(object: &Object) -> Option<Value> {
    let (group, version) = split_api_version(str_field(&object.value, "apiVersion"));
    let Some(schema) = builtin::of(group, version, &object.id.kind) else { return Some(object.value.clone()) };
    let mut value = decode(&schema, object.value.clone().into()).ok()?.value;
    apis::set_defaults(group, version, &object.id.kind, &mut value);
    Some(value)
}

pub fn check(site: &Site, findings: &mut Findings) {
    // A cluster's objects have passed the same validation.
    for object in site.objects.iter().filter(|_| !site.is_cluster) {
        validate(object, findings);
    }
}

fn validate(object: &Object, findings: &mut Findings) {
    let (group, version) = split_api_version(str_field(&object.value, "apiVersion"));
    let kind = object.id.kind.as_str();
    let registry = Registry::builtin();
    let Some(schema) = registry.kind(group, version, kind).and_then(|_| builtin::of(group, version, kind)) else {
        if group == "extensions" || registry.groups().iter().any(|known| known.name == group) {
            let message = format!("Kubernetes 1.36 has no {kind} in {}", str_field(&object.value, "apiVersion"));
            findings.add(Severity::Error, &object.id, "UnknownVersion", message, "convert it to a current version");
        }
        return;
    };

    let is_secret = kind == "Secret";
    let mut reject = |message: String, has_variable: bool| {
        if has_variable {
            let fix = "check the output of `flux build` or `envsubst`";
            findings.add(Severity::Note, &object.id, "Variable", "it is invalid until its variables are replaced", fix);
        } else if object.is_exported {
            // It was valid in its cluster, and a backup can have many such objects.
            let message = "it is an export of a cluster, with objects that cannot be created as they are";
            let fix = "apply the original manifests instead, or find the objects with `kubectl apply --dry-run=server`";
            findings.add(Severity::Warning, &Subject::file(&object.id.file), "Exported", message, fix);
        } else {
            findings.add(Severity::Error, &object.id, "Invalid", format!("the API rejects it: {message}"), "");
        }
    };

    let DecodeOutput { mut value, problems } = match decode(&schema, object.value.clone().into()) {
        Ok(decoded) => decoded,
        Err(error) => {
            let message =
                if is_secret { "a value has the wrong type or encoding".to_owned() } else { error.to_string() };
            return reject(message, has_variable(&object.value));
        }
    };
    apis::set_defaults(group, version, kind, &mut value);
    // The selector of a Job is generated from its UID.
    meta::set(&mut value, "uid", "00000000-0000-0000-0000-000000000000");
    apis::prepare_for_create(group, kind, &mut value);

    for mut error in apis::validate_create(group, kind, &value) {
        let is_variable = error.value.as_ref().is_some_and(has_variable);
        if is_secret {
            error.value = None;
            error.detail.clear();
        }
        reject(error.to_string(), is_variable);
    }

    for problem in problems {
        findings.add(Severity::Warning, &object.id, "UnknownField", problem, "remove it; kubectl rejects the object");
    }
}

fn has_variable(value: &Value) -> bool {
    value.to_string().contains(VARIABLE)
}
