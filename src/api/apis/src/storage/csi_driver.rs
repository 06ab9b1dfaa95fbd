//! Defaulting and validation for CSIDriver.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    meta, names,
};
use serde_json::{Value, json};

use crate::{
    checks,
    core::pod::volume_plugin::check_driver_name,
    json::{default, field, has, int, list, remove_field, text, with_field},
    kind::Kind,
};

const TOKEN_SECONDS_MIN: i64 = 600;
const TOKEN_SECONDS_MAX: i64 = 1 << 32;
const PERIOD_MIN: i64 = 10;

pub(crate) struct CsiDriver;

impl Kind for CsiDriver {
    fn check_name(&self, name: &str) -> Vec<String> {
        names::is_path_segment_name(name)
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        default(object, "spec", json!({}));
        with_field(object, "spec", |spec| {
            for (name, value) in [
                ("attachRequired", json!(true)),
                ("podInfoOnMount", json!(false)),
                ("storageCapacity", json!(false)),
                ("fsGroupPolicy", json!("ReadWriteOnceWithFSType")),
                ("requiresRepublish", json!(false)),
                ("seLinuxMount", json!(false)),
            ] {
                default(spec, name, value);
            }

            if list(spec, "volumeLifecycleModes").is_empty() {
                spec["volumeLifecycleModes"] = json!(["Persistent"]);
            }

            // This field's feature gate is disabled.
            remove_field(spec, "preventPodSchedulingIfMissing");
        });
    }

    fn prepare_for_update(&self, _subresource: Option<&str>, new: &mut Value, old: &Value) {
        // The generation is unset until the first spec change.
        if field(new, "spec") != field(old, "spec") {
            let generation = meta::generation(old) + 1;
            meta::set(new, "generation", generation);
        }
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        check_driver_name(errors, &Path::new("name"), meta::name(object));
        validate(object, errors);
    }

    fn validate_update(&self, _subresource: Option<&str>, new: &Value, old: &Value, errors: &mut ErrorList) {
        validate(new, errors);
        let path = Path::new("spec");
        let spec = field(new, "spec");
        let old_spec = field(old, "spec");
        checks::immutable(errors, &path.child("attachedRequired"), spec, old_spec, "attachRequired");
        checks::immutable(errors, &path.child("volumeLifecycleModes"), spec, old_spec, "volumeLifecycleModes");
    }

    fn warnings(&self, object: &Value, _old: Option<&Value>, warnings: &mut Vec<String>) {
        let spec = field(object, "spec");
        if !list(spec, "tokenRequests").is_empty() && !has(spec, "serviceAccountTokenInSecrets") {
            warnings.push(
                "spec.serviceAccountTokenInSecrets is unset; if supported by this CSI driver, set to true to prevent possible logging of \
                 tokens in volume attributes"
                    .into(),
            );
        }
    }
}

fn validate(object: &Value, errors: &mut ErrorList) {
    let path = Path::new("spec");
    let spec = field(object, "spec");
    for (name, error_name) in [
        ("attachRequired", "attachedRequired"),
        ("podInfoOnMount", "podInfoOnMount"),
        ("storageCapacity", "storageCapacity"),
    ] {
        if !has(spec, name) {
            errors.push(FieldError::required(&path.child(error_name), ""));
        }
    }

    let policy = text(spec, "fsGroupPolicy");
    if has(spec, "fsGroupPolicy") {
        let supported = ["File", "None", "ReadWriteOnceWithFSType"];
        checks::one_of(errors, &path.child("fsGroupPolicy"), policy, &supported);
    } else {
        errors.push(FieldError::required(&path.child("fsGroupPolicy"), ""));
    }

    check_tokens(list(spec, "tokenRequests"), &path.child("tokenRequests"), errors);
    for mode in list(spec, "volumeLifecycleModes") {
        let mode = mode.as_str().unwrap_or_default();
        checks::one_of(errors, &path.child("volumeLifecycleModes"), mode, &["Persistent", "Ephemeral"]);
    }

    if let Some(seconds) = int(spec, "nodeAllocatableUpdatePeriodSeconds").filter(|seconds| *seconds < PERIOD_MIN) {
        let detail = format!("must be greater than or equal to {PERIOD_MIN} seconds");
        errors.push(FieldError::invalid(&path.child("nodeAllocatableUpdatePeriodSeconds"), seconds, detail));
    }

    let secret = field(spec, "serviceAccountTokenInSecrets");
    if !secret.is_null() && list(spec, "tokenRequests").is_empty() {
        let detail = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
        errors.push(FieldError::invalid(&path.child("serviceAccountTokenInSecrets"), secret.clone(), detail));
    }
}

fn check_tokens(requests: &[Value], path: &Path, errors: &mut ErrorList) {
    let mut seen = HashSet::new();
    for (index, request) in requests.iter().enumerate() {
        let path = path.index(index);
        let audience = text(request, "audience");
        if !seen.insert(audience) {
            errors.push(FieldError::duplicate(&path.child("audience"), audience));
        }

        let Some(seconds) = int(request, "expirationSeconds") else { continue };
        let mut reject =
            |detail: &str| errors.push(FieldError::invalid(&path.child("expirationSeconds"), seconds, detail));
        if seconds < TOKEN_SECONDS_MIN {
            reject("may not specify a duration less than 10 minutes");
        }
        if seconds > TOKEN_SECONDS_MAX {
            reject("may not specify a duration larger than 2^32 seconds");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn driver(spec: Value) -> Value {
        let mut object = json!({"metadata": {"name": "a.example", "resourceVersion": "1"}, "spec": spec});
        crate::set_defaults("storage.k8s.io", "v1", "CSIDriver", &mut object);
        object
    }

    #[test]
    fn policies_modes_and_token_requests_are_validated() {
        let count = |spec| crate::validate_create("storage.k8s.io", "CSIDriver", &driver(spec)).len();
        assert_eq!(count(json!({})), 0);
        assert_eq!(count(json!({"fsGroupPolicy": "x", "volumeLifecycleModes": ["y"]})), 2);
        assert_eq!(count(json!({"tokenRequests": [{"audience": "a", "expirationSeconds": 1}, {"audience": "a"}]})), 2);
    }

    #[test]
    fn generation_starts_at_first_spec_change() {
        let old = driver(json!({}));
        let mut new = driver(json!({"seLinuxMount": true}));
        crate::prepare_for_update("storage.k8s.io", "CSIDriver", None, &mut new, &old);
        assert_eq!(new["metadata"]["generation"], 1);
    }
}
