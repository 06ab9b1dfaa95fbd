//! Defaulting and validation for Namespace.

use apimachinery::{
    field::{ErrorList, FieldError, Path},
    meta, names,
};
use serde_json::{Value, json};

use crate::{
    checks,
    json::{self, copy_field, object_at},
    kind::Kind,
};

pub(crate) struct Namespace;

impl Kind for Namespace {
    fn has_status(&self) -> bool {
        true
    }

    fn initial_status(&self, _object: &Value) -> Value {
        json!({"phase": "Active"})
    }

    fn check_name(&self, name: &str) -> Vec<String> {
        names::is_dns1123_label(name)
    }

    fn defaults(&self, _version: &str, object: &mut Value) {
        set_name_label(object);
    }

    fn prepare_for_create(&self, object: &mut Value) {
        // The name may have been generated after defaulting.
        set_name_label(object);
        let Some(spec) = object_at(object, "spec") else { return };
        let Some(finalizers) = spec.as_object_mut().map(|spec| spec.entry("finalizers").or_insert_with(|| json!([])))
        else {
            return;
        };
        if finalizers.is_null() {
            *finalizers = json!([]);
        }

        if let Some(list) = finalizers.as_array_mut()
            && !list.iter().any(|finalizer| finalizer == "kubernetes")
        {
            list.push("kubernetes".into());
        }
    }

    fn prepare_for_update(&self, subresource: Option<&str>, new: &mut Value, old: &Value) {
        match subresource {
            Some("finalize") => copy_field(new, old, "status"),
            _ => copy_field(new, old, "spec"),
        }
    }

    fn validate_create(&self, object: &Value, errors: &mut ErrorList) {
        let path = Path::new("spec").child("finalizers");
        for finalizer in json::list(json::field(object, "spec"), "finalizers") {
            check_finalizer(errors, &path, finalizer.as_str().unwrap_or_default());
        }
    }

    fn validate_update(&self, subresource: Option<&str>, new: &Value, _old: &Value, errors: &mut ErrorList) {
        match subresource {
            Some("status") => {
                let phase = json::text(json::field(new, "status"), "phase");
                let (expected, state) =
                    if meta::is_deleting(new) { ("Terminating", "not empty") } else { ("Active", "empty") };
                if phase != expected {
                    let detail = format!("may only be '{expected}' if `deletionTimestamp` is {state}");
                    errors.push(FieldError::invalid(&Path::new("status").child("Phase"), phase, detail));
                }
            }
            Some("finalize") => {
                let path = Path::new("spec").child("finalizers");
                for (index, finalizer) in json::list(json::field(new, "spec"), "finalizers").iter().enumerate() {
                    check_finalizer(errors, &path.index(index), finalizer.as_str().unwrap_or_default());
                }
            }
            _ => {}
        }
    }
}

/// Sets the `kubernetes.io/metadata.name` label, overwriting any value from the client.
fn set_name_label(object: &mut Value) {
    let name = meta::name(object).to_owned();
    if !name.is_empty()
        && let Some(metadata) = object.get_mut("metadata")
        && let Some(labels) = object_at(metadata, "labels")
    {
        labels["kubernetes.io/metadata.name"] = name.into();
    }
}

/// A finalizer name must be a standard one or have a domain prefix.
pub(crate) fn check_finalizer(errors: &mut ErrorList, path: &Path, finalizer: &str) {
    checks::label_name(errors, path, finalizer);
    if !finalizer.contains('/') && !matches!(finalizer, "kubernetes" | "orphan" | "foregroundDeletion") {
        let detail = "name is neither a standard finalizer name nor is it fully qualified";
        errors.push(FieldError::invalid(path, finalizer, detail));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phase_must_match_deletion_timestamp() {
        let mut namespace = json!({"metadata": {"name": "n", "resourceVersion": "1"}, "status": {"phase": "Active"}});
        let check = |new: &Value| crate::validate_update("", "Namespace", Some("status"), new, new).len();
        assert_eq!(check(&namespace), 0);
        namespace["metadata"]["deletionTimestamp"] = "2024-01-01T00:00:00Z".into();
        assert_eq!(check(&namespace), 1);
    }

    #[test]
    fn name_label_cannot_be_overridden() {
        let mut namespace =
            json!({"metadata": {"name": "n", "labels": {"kubernetes.io/metadata.name": "x", "a": "b"}}});
        crate::set_defaults("", "v1", "Namespace", &mut namespace);
        assert_eq!(namespace["metadata"]["labels"], json!({"kubernetes.io/metadata.name": "n", "a": "b"}));
        let mut generated = json!({"metadata": {"name": "n-x"}});
        crate::prepare_for_create("", "Namespace", &mut generated);
        assert_eq!(generated["metadata"]["labels"], json!({"kubernetes.io/metadata.name": "n-x"}));
    }

    #[test]
    fn finalizers_change_only_through_finalize_subresource() {
        let old =
            json!({"metadata": {"name": "n"}, "spec": {"finalizers": ["kubernetes"]}, "status": {"phase": "Active"}});
        let mut new = old.clone();
        new["spec"]["finalizers"] = json!([]);
        crate::prepare_for_update("", "Namespace", None, &mut new, &old);
        assert_eq!(new["spec"], old["spec"]);
        new["spec"]["finalizers"] = json!([]);
        crate::prepare_for_update("", "Namespace", Some("finalize"), &mut new, &old);
        assert_eq!(new["spec"]["finalizers"], json!([]));
    }
}
