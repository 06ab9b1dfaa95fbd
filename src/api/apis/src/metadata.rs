//! Handling common to all kinds: `ObjectMeta` validation, generations, and the split between spec and status updates.

use std::collections::HashSet;

use apimachinery::{
    field::{ErrorKind, ErrorList, FieldError, Path},
    gotext,
    kinds::split_api_version,
    meta, names,
};
use serde_json::Value;
#[cfg(test)]
use serde_json::json;

use crate::{
    checks,
    json::{copy_field, field, flag, has, int, list, render_ordered, set, text},
    kind::Kind,
};

/// Maximum total size of an object's annotations.
const ANNOTATIONS_BYTES_MAX: usize = 256 * 1024;

/// Sets the initial generation and status of a new object.
pub(crate) fn prepare_for_create(kind: &dyn Kind, object: &mut Value) {
    if kind.has_generation() {
        meta::set(object, "generation", 1);
    }
    if kind.has_status() {
        let status = kind.initial_status(object);
        set(object, "status", status);
    }
}

/// Restores the fields that the request may not change. A status update changes only `status` and `metadata`, and a
/// main update does not change `status`.
pub(crate) fn reset_unwritable_fields(kind: &dyn Kind, subresource: Option<&str>, new: &mut Value, old: &Value) {
    match subresource {
        Some("status") => {
            let (Some(new), Some(old)) = (new.as_object_mut(), old.as_object()) else { return };
            let is_writable = |name: &str| matches!(name, "status" | "metadata");
            new.retain(|name, value| is_writable(name) || old.get(name) == Some(value));
            for (name, value) in old.iter().filter(|(name, _)| !is_writable(name)) {
                new.entry(name).or_insert_with(|| value.clone());
            }
        }
        Some("approval" | "binding" | "finalize") => {}
        _ if kind.has_status() => copy_field(new, old, "status"),
        _ => {}
    }
}

/// Increments the generation if the desired state changed.
pub(crate) fn update_generation(kind: &dyn Kind, subresource: Option<&str>, new: &mut Value, old: &Value) {
    if !kind.has_generation() || matches!(subresource, Some("status" | "approval" | "binding" | "finalize")) {
        return;
    }
    if !new.is_object() || !old.is_object() {
        return;
    }
    let generation = meta::generation(old) + i64::from(kind.is_new_generation(new, old));
    meta::set(new, "generation", generation);
}

/// Whether any field other than `status` and `metadata` differs.
pub(crate) fn is_desired_state_changed(new: &Value, old: &Value) -> bool {
    let (Some(one), Some(other)) = (new.as_object(), old.as_object()) else { return false };
    let is_desired_state = |name: &&String| !matches!(name.as_str(), "status" | "metadata");
    one.keys().chain(other.keys()).filter(is_desired_state).any(|name| one.get(name) != other.get(name))
}

/// Validates the metadata of a new object.
pub(crate) fn validate_create(kind: &dyn Kind, object: &Value, errors: &mut ErrorList) {
    let check_name = |name: &str| kind.check_name(name);
    if kind.allows_unqualified_finalizers() {
        validate_generic(&check_name, object, errors)
    } else {
        validate(&check_name, object, errors)
    }
}

/// Validates the metadata of an update: first generically, then with the kind's own checks, which mostly repeat those.
pub(crate) fn validate_update(
    kind: &dyn Kind,
    subresource: Option<&str>,
    new: &Value,
    old: &Value,
    errors: &mut ErrorList,
) {
    let path = Path::new("metadata");
    check_object_meta(&names::is_path_segment_name, new, &path, errors);
    check_change(new, old, &path, errors);
    kind.validate_metadata_update(subresource, new, old, errors);
}

/// Validates `ObjectMeta` by itself, and requires finalizers to be standard or qualified.
pub(crate) fn validate(check_name: &dyn Fn(&str) -> Vec<String>, object: &Value, errors: &mut ErrorList) {
    let path = Path::new("metadata");
    check_object_meta(check_name, object, &path, errors);
    check_finalizers(object, &path, errors);
}

/// Like [`validate`], but allows unqualified finalizers.
pub(crate) fn validate_generic(check_name: &dyn Fn(&str) -> Vec<String>, object: &Value, errors: &mut ErrorList) {
    check_object_meta(check_name, object, &Path::new("metadata"), errors);
}

/// Like [`validate_change`], but allows unqualified finalizers.
pub(crate) fn validate_generic_change(new: &Value, old: &Value, errors: &mut ErrorList) {
    check_change(new, old, &Path::new("metadata"), errors);
}

/// Validates the metadata of an embedded resource, which needs no name.
pub(crate) fn validate_embedded(object: &Value, path: &Path, errors: &mut ErrorList) {
    let mut all_errors = ErrorList::new();
    check_object_meta(&names::is_path_segment_name, object, &path.child("metadata"), &mut all_errors);
    errors.extend(all_errors.into_iter().filter(|error| error.kind != ErrorKind::Required));
}

/// Validates a change of `ObjectMeta`, and requires finalizers to be standard or qualified.
pub(crate) fn validate_change(new: &Value, old: &Value, errors: &mut ErrorList) {
    let path = Path::new("metadata");
    check_change(new, old, &path, errors);
    check_finalizers(new, &path, errors);
}

fn check_object_meta(check_name: &dyn Fn(&str) -> Vec<String>, object: &Value, path: &Path, errors: &mut ErrorList) {
    let metadata = field(object, "metadata");
    let prefix = text(metadata, "generateName");
    if !prefix.is_empty() {
        let problems = check_name(&names::mask_trailing_dash(prefix)).into_iter();
        errors.extend(problems.map(|problem| FieldError::invalid(&path.child("generateName"), prefix, problem)));
    }

    let name = text(metadata, "name");
    if name.is_empty() {
        errors.push(FieldError::required(&path.child("name"), "name or generateName is required"));
    } else {
        let problems = check_name(name).into_iter();
        errors.extend(problems.map(|problem| FieldError::invalid(&path.child("name"), name, problem)));
    }

    let generation = int(metadata, "generation").unwrap_or_default();
    if generation < 0 {
        let detail = "must be greater than or equal to 0";
        errors.push(FieldError::invalid(&path.child("generation"), generation, detail));
    }

    check_labels_annotations_and_owners(metadata, path, errors);
    let path = path.child("finalizers");
    let finalizers = list(metadata, "finalizers");
    for finalizer in finalizers.iter().filter_map(Value::as_str) {
        let problems = names::is_qualified_name(finalizer).into_iter();
        errors.extend(problems.map(|problem| FieldError::invalid(&path, finalizer, problem)));
    }

    if ["orphan", "foregroundDeletion"].iter().all(|name| finalizers.iter().any(|finalizer| finalizer == name)) {
        let detail = "finalizer orphan and foregroundDeletion cannot be both set";
        errors.push(FieldError::invalid(&path, finalizers.to_vec(), detail));
    }
}

/// Validates labels, annotations and owner references.
fn check_labels_annotations_and_owners(metadata: &Value, path: &Path, errors: &mut ErrorList) {
    check_labels(field(metadata, "labels"), &path.child("labels"), errors);
    check_annotations(field(metadata, "annotations"), &path.child("annotations"), errors);
    check_owner_references(metadata, &path.child("ownerReferences"), errors);
}

/// Validates a label map.
pub(crate) fn check_labels(labels: &Value, path: &Path, errors: &mut ErrorList) {
    for (key, value) in labels.as_object().into_iter().flatten() {
        errors.extend(
            names::is_qualified_name(key).into_iter().map(|detail| FieldError::invalid(path, key.as_str(), detail)),
        );
        let value = value.as_str().unwrap_or_default();
        errors.extend(names::is_label_value(value).into_iter().map(|detail| FieldError::invalid(path, value, detail)));
    }
}

/// Validates an annotation map.
pub(crate) fn check_annotations(annotations: &Value, path: &Path, errors: &mut ErrorList) {
    let mut bytes = 0;
    for (key, value) in annotations.as_object().into_iter().flatten() {
        bytes += key.len() + value.as_str().map_or(0, str::len);
        let problems = names::is_qualified_name(&key.to_lowercase()).into_iter();
        errors.extend(problems.map(|detail| FieldError::invalid(path, key.as_str(), detail)));
    }
    if bytes > ANNOTATIONS_BYTES_MAX {
        errors.push(FieldError::too_long(path, ANNOTATIONS_BYTES_MAX));
    }
}

fn check_owner_references(metadata: &Value, path: &Path, errors: &mut ErrorList) {
    let mut controller: Option<String> = None;
    let owners = list(metadata, "ownerReferences");
    for owner in owners {
        let (_, version) = split_api_version(text(owner, "apiVersion"));
        let mut reject = |name: &str, detail: &str| {
            errors.push(FieldError::invalid(&path.child(name), text(owner, name), detail));
        };
        if version.is_empty() {
            reject("apiVersion", "version must not be empty");
        }

        for name in ["kind", "name", "uid"] {
            if text(owner, name).is_empty() {
                reject(name, "must not be empty");
            }
        }

        if (text(owner, "apiVersion"), text(owner, "kind")) == ("v1", "Event") {
            let detail = "/v1, Kind=Event is disallowed from being an owner";
            errors.push(checks::rendered_error(ErrorKind::Invalid, path, &render_owner(owner), detail));
        }

        if flag(owner, "controller") {
            let owner_name = format!("{}/{}", text(owner, "kind"), text(owner, "name"));
            if let Some(first) = &controller {
                let all = owners.iter().map(render_owner).collect::<Vec<_>>().join(",");
                let detail = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {owner_name}"
                );
                errors.push(checks::rendered_error(ErrorKind::Invalid, path, &format!("[{all}]"), &detail));
            } else {
                controller = Some(owner_name);
            }
        }
    }
}

/// Renders an owner reference with its fields in Go order.
fn render_owner(owner: &Value) -> String {
    render_ordered(owner, &["apiVersion", "kind", "name", "uid", "controller", "blockOwnerDeletion"])
}

fn check_finalizers(object: &Value, path: &Path, errors: &mut ErrorList) {
    let finalizers = list(field(object, "metadata"), "finalizers").iter().enumerate();
    for (index, finalizer) in finalizers.filter_map(|(index, value)| Some((index, value.as_str()?))) {
        if !finalizer.contains('/') && !matches!(finalizer, "kubernetes" | "orphan" | "foregroundDeletion") {
            let detail = "name is neither a standard finalizer name nor is it fully qualified";
            errors.push(FieldError::invalid(&path.child("finalizers").index(index), finalizer, detail));
        }
    }
}

fn check_change(new: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    let new = field(new, "metadata");
    let old = field(old, "metadata");
    if has(old, "deletionTimestamp") {
        let old_finalizers: HashSet<&Value> = list(old, "finalizers").iter().collect();
        let added: Vec<_> = list(new, "finalizers").iter().filter(|name| !old_finalizers.contains(name)).collect();
        if !added.is_empty() {
            // Kubernetes formats the set of added finalizers with `%#v`.
            let set: Vec<_> = added
                .iter()
                .filter_map(|name| name.as_str())
                .collect::<std::collections::BTreeSet<_>>()
                .into_iter()
                .map(|name| format!("{}:sets.Empty{{}}", gotext::quote(name)))
                .collect();
            let detail = format!(
                "no new finalizers can be added if the object is being deleted, found new finalizers sets.String{{{}}}",
                set.join(", ")
            );
            errors.push(FieldError::forbidden(&path.child("finalizers"), detail));
        }
    }

    let generation = int(new, "generation").unwrap_or_default();
    let old_generation = int(old, "generation").unwrap_or_default();
    if generation < old_generation {
        errors.push(FieldError::invalid(&path.child("generation"), generation, "must not be decremented"));
    }

    for name in ["name", "namespace", "uid", "creationTimestamp", "deletionTimestamp", "deletionGracePeriodSeconds"] {
        immutable(field(new, name), field(old, name), &path.child(name), errors);
    }
    check_labels_annotations_and_owners(new, path, errors);
}

/// Rejects a change to a value.
pub(crate) fn immutable(new: &Value, old: &Value, path: &Path, errors: &mut ErrorList) {
    if new != old {
        errors.push(FieldError::invalid(path, new.clone(), checks::IMMUTABLE));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{prepare_for_update, validate_create, validate_update};

    #[test]
    fn only_spec_changes_increment_generation() {
        let old =
            json!({"metadata": {"name": "d", "generation": 1}, "spec": {"replicas": 1}, "status": {"replicas": 1}});
        let mut new = old.clone();
        new["status"]["replicas"] = 5.into();
        prepare_for_update("apps", "Deployment", None, &mut new, &old);
        assert_eq!(new, old, "a main update cannot change the status");

        new["spec"]["replicas"] = 2.into();
        prepare_for_update("apps", "Deployment", None, &mut new, &old);
        assert_eq!(new["metadata"]["generation"], 2);

        let mut status = old.clone();
        status["spec"]["replicas"] = 9.into();
        status["status"]["replicas"] = 3.into();
        prepare_for_update("apps", "Deployment", Some("status"), &mut status, &old);
        assert_eq!((&status["spec"]["replicas"], &status["status"]["replicas"]), (&json!(1), &json!(3)));
    }

    fn messages(errors: &ErrorList) -> Vec<String> {
        errors.iter().map(|error| error.to_string().chars().take(70).collect()).collect()
    }

    #[test]
    fn metadata_errors_match_kubernetes() {
        let cases = [
            (json!({}), vec!["metadata.name: Required value: name or generateName is required"]),
            (json!({"name": "A_b"}), vec!["metadata.name: Invalid value: \"A_b\": a lowercase RFC 1123 subdomain mu"]),
            (
                json!({"name": "a", "generateName": "a--", "finalizers": ["x"], "generation": -1}),
                vec![
                    "metadata.generation: Invalid value: -1: must be greater than or equal ",
                    "metadata.finalizers[0]: Invalid value: \"x\": name is neither a standard",
                ],
            ),
            (
                json!({"name": "a", "ownerReferences": [{"apiVersion": "v1", "kind": "Event", "name": "e", "uid": "u"}]}),
                vec!["metadata.ownerReferences: Invalid value: {\"apiVersion\":\"v1\",\"kind\":\"Ev"],
            ),
        ];
        for (metadata, expected) in cases {
            assert_eq!(messages(&validate_create("", "ConfigMap", &json!({"metadata": metadata}))), expected);
        }
    }

    #[test]
    fn uid_is_immutable_and_finalizers_cannot_be_added_during_deletion() {
        let old = json!({"metadata": {"name": "a", "uid": "1", "deletionTimestamp": "t", "finalizers": ["a/b"]}});
        assert!(validate_update("apps", "ControllerRevision", None, &old, &old).is_empty());
        let mut new = old.clone();
        new["metadata"]["uid"] = "2".into();
        new["metadata"]["finalizers"] = json!(["a/b", "a/c"]);
        let errors = messages(&validate_update("apps", "ControllerRevision", None, &new, &old));
        assert_eq!(errors[1], "metadata.uid: Invalid value: \"2\": field is immutable");
        assert!(errors[0].starts_with("metadata.finalizers: Forbidden: no new finalizers can be added"), "{errors:?}");
    }
}
