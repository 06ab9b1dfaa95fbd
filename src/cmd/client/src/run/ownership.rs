//! Returns the fields that `restart`, `rollback` and `scale` have patched to the manager of `coracle run`.
//!
//! Server-side apply removes only the fields that its own manager holds. Without this transfer, a variable that a
//! rollback has brought back would outlive every later deployment.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use serde_json::{Map, Value, json};

use super::{objects::MANAGER, revisions::UPDATE_MANAGER};

/// Returns the `managedFields` after the transfer, or `None` if there is nothing to transfer.
pub fn reclaim(entries: &[ManagedFieldsEntry]) -> Option<Vec<ManagedFieldsEntry>> {
    let (patches, mut others): (Vec<_>, Vec<_>) =
        entries.iter().cloned().partition(|entry| entry.manager.as_deref() == Some(UPDATE_MANAGER));
    if patches.is_empty() {
        return None;
    }

    let owner = others.iter_mut().find(|entry| entry.manager.as_deref() == Some(MANAGER))?;
    let owned = owner.fields_v1.as_mut()?.0.as_object_mut()?;
    for fields in patches.iter().filter_map(|entry| entry.fields_v1.as_ref()?.0.as_object()) {
        add(owned, fields);
    }
    Some(others)
}

/// Adds one field set to another. A field that is itself a member is `{}`, or has the key `.` beside its children.
fn add(set: &mut Map<String, Value>, other: &Map<String, Value>) {
    for (key, value) in other {
        match (set.get_mut(key), value) {
            (Some(Value::Object(children)), Value::Object(more)) => {
                if children.is_empty() != more.is_empty() {
                    children.insert(".".to_owned(), json!({}));
                }
                add(children, more);
            }
            _ => {
                set.insert(key.clone(), value.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(entries: &[(&str, Value)]) -> Vec<ManagedFieldsEntry> {
        let entry = |(manager, fields): &(&str, Value)| json!({"manager": manager, "fieldsV1": fields});
        serde_json::from_value(entries.iter().map(entry).collect()).unwrap()
    }

    #[test]
    fn only_the_fields_of_updates_are_reclaimed() {
        let before = entries(&[
            (MANAGER, json!({"f:spec": {"f:a": {}, "f:b": {}}})),
            (UPDATE_MANAGER, json!({"f:spec": {"f:b": {"f:c": {}}, "f:d": {}}})),
            ("kubectl", json!({"f:spec": {"f:e": {}}})),
        ]);
        let after = entries(&[
            (MANAGER, json!({"f:spec": {"f:a": {}, "f:b": {".": {}, "f:c": {}}, "f:d": {}}})),
            ("kubectl", json!({"f:spec": {"f:e": {}}})),
        ]);

        assert_eq!(reclaim(&before).as_ref(), Some(&after));
        assert_eq!(reclaim(&after), None);
    }
}
