//! Accessors for `metadata`, and handling of its server-managed fields.

use std::collections::HashSet;

use serde_json::{Map, Value};

pub use apimachinery::meta::{str_field, time};

/// `generateName` is truncated to this length, so that the name with its suffix fits in 63 bytes.
const GENERATE_BASE_MAX: usize = 58;
/// Length of the random suffix of a generated name.
pub const SUFFIX: usize = 5;

/// Returns `metadata`, creating it if needed.
pub fn metadata(object: &mut Value) -> &mut Map<String, Value> {
    if !object.is_object() {
        *object = Value::Object(Map::new());
    }
    let fields = object.as_object_mut().expect("set to an object above");
    let metadata = fields.entry("metadata").or_insert_with(|| Value::Object(Map::new()));
    if !metadata.is_object() {
        *metadata = Value::Object(Map::new());
    }
    metadata.as_object_mut().expect("set to an object above")
}

/// Returns an integer field of `metadata`.
pub fn number(object: &Value, field: &str) -> Option<i64> {
    object.get("metadata").and_then(|metadata| metadata.get(field)).and_then(Value::as_i64)
}

/// Returns a string array field of `metadata`; empty if absent.
pub fn list<'a>(object: &'a Value, field: &str) -> Vec<&'a str> {
    apimachinery::json::strs_field(&object["metadata"], field).collect()
}

/// Sets a field of `metadata`.
pub fn set(object: &mut Value, field: &str, value: impl Into<Value>) {
    metadata(object).insert(field.to_owned(), value.into());
}

/// Removes a field of `metadata`.
pub fn remove(object: &mut Value, field: &str) {
    metadata(object).remove(field);
}

/// Sets the finalizers, removing the field if there are none.
pub fn set_finalizers(object: &mut Value, finalizers: Vec<String>) {
    if finalizers.is_empty() { remove(object, "finalizers") } else { set(object, "finalizers", finalizers) }
}

/// Builds a name from a `generateName` prefix and a suffix.
pub fn generated(base: &str, suffix: &str) -> String {
    let end = base.floor_char_boundary(GENERATE_BASE_MAX);
    format!("{}{suffix}", &base[..end])
}

/// Copies the server-managed fields from `old`. `uid` and `deletionGracePeriodSeconds` are only copied if omitted, so
/// that validation can reject a change to them.
pub fn preserve_system_fields(new: &mut Value, old: &Value) {
    let old_field = |field: &str| old.get("metadata").and_then(|metadata| metadata.get(field)).cloned();
    for field in ["creationTimestamp", "generation"] {
        match old_field(field) {
            Some(value) => set(new, field, value),
            None => remove(new, field),
        }
    }

    if let Some(value) = old_field("deletionTimestamp") {
        set(new, "deletionTimestamp", value);
    }

    for field in ["uid", "deletionGracePeriodSeconds"] {
        if let Some(value) = old_field(field) {
            metadata(new).entry(field).or_insert(value);
        }
    }
}

/// Warning suffix for [`dedup_owner_references`] after mutating admission, which may have added duplicates.
pub const AFTER_ADMISSION: &str = " after mutating admission happens";

/// Removes duplicate owner references. Returns kube-apiserver's warning if there were any.
pub fn dedup_owner_references(object: &mut Value, when: &str) -> Option<String> {
    let owners = object.get_mut("metadata")?.get_mut("ownerReferences")?.as_array_mut()?;
    let mut seen = HashSet::new();
    let mut unique = Vec::with_capacity(owners.len());
    let mut duplicates = Vec::new();
    for owner in owners.iter() {
        if seen.insert(owner) {
            unique.push(owner.clone());
        } else {
            duplicates.push(owner["uid"].as_str().unwrap_or_default().to_owned());
        }
    }

    *owners = unique;
    let uids = duplicates.join(", ");
    (!duplicates.is_empty()).then(|| {
        format!(
            ".metadata.ownerReferences contains duplicate entries{when}; API server dedups owner references in 1.20+, and may \
             reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: {uids}"
        )
    })
}

/// Removes null and empty fields from `metadata`, like Go's `omitempty`.
pub fn omit_empty(object: &mut Value) {
    metadata(object).retain(|_, value| match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        Value::String(text) => !text.is_empty(),
        _ => true,
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn generated_name_is_truncated_to_63_bytes() {
        assert_eq!(generated("web-", "abcde"), "web-abcde");
        assert_eq!(generated(&"x".repeat(100), "abcde").len(), 63);
    }

    #[test]
    fn update_preserves_server_managed_fields() {
        let old = json!({"metadata": {"uid": "a", "generation": 2, "deletionTimestamp": "x"}});
        let mut new = json!({"metadata": {"generation": 7, "deletionTimestamp": "y", "name": "n"}});
        preserve_system_fields(&mut new, &old);
        assert_eq!(new, json!({"metadata": {"uid": "a", "generation": 2, "deletionTimestamp": "x", "name": "n"}}));
    }

    #[test]
    fn duplicate_owner_references_are_removed() {
        let owner = |uid: &str| json!({"kind": "A", "name": "a", "uid": uid});
        let mut object = json!({"metadata": {"ownerReferences": [owner("1"), owner("2"), owner("1")]}});
        let warning = dedup_owner_references(&mut object, "").unwrap();
        assert!(warning.ends_with(
            "may reject such requests as early as 1.24; please fix your requests; duplicate UID(s) observed: 1"
        ));
        assert_eq!(object["metadata"]["ownerReferences"], json!([owner("1"), owner("2")]));
        assert_eq!(dedup_owner_references(&mut object, ""), None);
    }

    #[test]
    fn time_is_truncated_to_seconds() {
        assert_eq!(time("2026-01-02T03:04:05.678Z".parse().unwrap()), "2026-01-02T03:04:05Z");
    }
}
