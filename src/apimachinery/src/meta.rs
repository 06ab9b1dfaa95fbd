//! Accessors for the `metadata` of an unstructured object.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde_json::{Map, Value};

use crate::json;

/// The Node annotation in which an agent reports the generation of its certificates.
pub const CERTIFICATE_GENERATION: &str = "coracle.dev/certificate-generation";

/// Returns `metadata`, or `None` if it is missing or not an object.
pub fn metadata(object: &Value) -> Option<&Map<String, Value>> {
    object.get("metadata")?.as_object()
}

/// Returns `metadata`, creating it if it is missing or null. Returns `None` if it or `object` is not a JSON object.
pub fn metadata_mut(object: &mut Value) -> Option<&mut Map<String, Value>> {
    let entry = object.as_object_mut()?.entry("metadata").or_insert_with(|| Value::Object(Map::new()));
    if entry.is_null() {
        *entry = Value::Object(Map::new());
    }
    entry.as_object_mut()
}

/// Returns the string in `metadata.<field>`, or `""`.
pub fn str_field<'a>(object: &'a Value, field: &str) -> &'a str {
    json::str_field(&object["metadata"], field)
}

/// Returns `metadata.name`, or `""`.
pub fn name(object: &Value) -> &str {
    str_field(object, "name")
}

/// Returns `metadata.namespace`, or `""` for a cluster-scoped object.
pub fn namespace(object: &Value) -> &str {
    str_field(object, "namespace")
}

/// Returns `metadata.uid`, or `""`.
pub fn uid(object: &Value) -> &str {
    str_field(object, "uid")
}

/// Returns `metadata.resourceVersion`, or `""`.
pub fn resource_version(object: &Value) -> &str {
    str_field(object, "resourceVersion")
}

/// Returns `metadata.generation`, or 0.
pub fn generation(object: &Value) -> i64 {
    metadata(object).and_then(|meta| meta.get("generation")).and_then(Value::as_i64).unwrap_or_default()
}

/// Returns whether `metadata.deletionTimestamp` is set.
pub fn is_deleting(object: &Value) -> bool {
    !str_field(object, "deletionTimestamp").is_empty()
}

/// Sets `metadata.<field>`, creating `metadata` if needed.
pub fn set(object: &mut Value, field: &str, value: impl Into<Value>) {
    if let Some(meta) = metadata_mut(object) {
        meta.insert(field.to_owned(), value.into());
    }
}

/// Removes `metadata.<field>` and returns its previous value.
pub fn remove(object: &mut Value, field: &str) -> Option<Value> {
    object.get_mut("metadata")?.as_object_mut()?.remove(field)
}

fn string_map(object: &Value, field: &str) -> BTreeMap<String, String> {
    let map = metadata(object).and_then(|meta| meta.get(field)).and_then(Value::as_object);
    let pairs = map.into_iter().flatten();
    pairs.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

/// Returns a copy of the labels.
pub fn labels(object: &Value) -> BTreeMap<String, String> {
    string_map(object, "labels")
}

/// Returns a copy of the annotations.
pub fn annotations(object: &Value) -> BTreeMap<String, String> {
    string_map(object, "annotations")
}

/// Returns the annotation `key`, or `None` if it is absent.
pub fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    metadata(object)?.get("annotations")?.get(key)?.as_str()
}

/// Returns the label `key`, or `None` if it is absent.
pub fn label<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    metadata(object)?.get("labels")?.get(key)?.as_str()
}

/// Returns `metadata.finalizers`, in order.
pub fn finalizers(object: &Value) -> Vec<&str> {
    json::strs_field(&object["metadata"], "finalizers").collect()
}

/// A borrowed entry of `metadata.ownerReferences`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnerReference<'a> {
    /// The owner's `apiVersion`.
    pub api_version: &'a str,
    /// The owner's kind.
    pub kind: &'a str,
    /// The owner's name.
    pub name: &'a str,
    /// The owner's UID.
    pub uid: &'a str,
    /// Whether the owner is the object's managing controller.
    pub controller: bool,
    /// Whether foreground deletion of the owner waits for this object.
    pub block_owner_deletion: bool,
}

/// Returns `metadata.ownerReferences`, in order.
pub fn owner_references(object: &Value) -> Vec<OwnerReference<'_>> {
    json::array_field(&object["metadata"], "ownerReferences")
        .iter()
        .map(|entry| OwnerReference {
            api_version: json::str_field(entry, "apiVersion"),
            kind: json::str_field(entry, "kind"),
            name: json::str_field(entry, "name"),
            uid: json::str_field(entry, "uid"),
            controller: entry["controller"] == true,
            block_owner_deletion: entry["blockOwnerDeletion"] == true,
        })
        .collect()
}

/// Returns the owner reference that has `controller: true`, if any.
pub fn controller_of(object: &Value) -> Option<OwnerReference<'_>> {
    owner_references(object).into_iter().find(|owner| owner.controller)
}

/// Formats a `metav1.Time`: RFC 3339 in UTC, with second precision.
pub fn time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
}

/// Formats a `metav1.MicroTime`, as used by Leases and Events: RFC 3339 in UTC, with microsecond precision.
pub fn micro_time(at: Timestamp) -> String {
    at.strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string()
}

/// Returns the object's `apiVersion` and `kind`. Each is `""` if missing.
pub fn type_of(object: &Value) -> (&str, &str) {
    (json::str_field(object, "apiVersion"), json::str_field(object, "kind"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn metadata_is_read_and_written_in_place() {
        let mut object = json!({"kind": "Pod", "apiVersion": "v1"});
        assert_eq!(name(&object), "");
        set(&mut object, "name", "a");
        set(&mut object, "generation", 3);
        assert_eq!((name(&object), generation(&object), type_of(&object)), ("a", 3, ("v1", "Pod")));
        assert_eq!(remove(&mut object, "name"), Some(json!("a")));
    }

    #[test]
    fn finds_controller_owner_reference() {
        let owners = json!([{"kind": "Node", "uid": "1"}, {"kind": "ReplicaSet", "uid": "2", "controller": true}]);
        let object = json!({"metadata": {"ownerReferences": owners}});
        assert_eq!(controller_of(&object).expect("a controller").kind, "ReplicaSet");
        assert_eq!(owner_references(&object).len(), 2);
    }

    #[test]
    fn timestamps_have_second_or_microsecond_precision() {
        let at: Timestamp = "2026-11-24T02:03:04.567891Z".parse().expect("valid timestamp");
        assert_eq!(time(at), "2026-11-24T02:03:04Z");
        assert_eq!(micro_time(at), "2026-11-24T02:03:04.567891Z");
    }
}
