//! Defaults the timestamps of PersistentVolumes (`lastPhaseTransitionTime`), CSR conditions and device taints.

use jiff::Timestamp;
use serde_json::{Map, Value};

use super::meta;
use crate::resources::Resource;

const PHASE_TIME: &str = "lastPhaseTransitionTime";
const CSRS: (&str, &str) = ("certificates.k8s.io", "certificatesigningrequests");

/// Sets `lastPhaseTransitionTime` on a new PersistentVolume, and `timeAdded` on the taints of a new ResourceSlice.
pub fn on_create(resource: &Resource, object: &mut Value, now: Timestamp) {
    default_taint_times(resource, object, now);
    if is_volume(resource)
        && let Some(status) = object.get_mut("status").and_then(Value::as_object_mut)
    {
        status.insert(PHASE_TIME.to_owned(), meta::time(now).into());
    }
}

/// Fills in the timestamps that an update omits.
pub fn on_update(resource: &Resource, subresource: Option<&str>, new: &mut Value, old: &Value, now: Timestamp) {
    default_taint_times(resource, new, now);
    let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) else { return };
    let old_status = &old["status"];
    if subresource == Some("status") && is_volume(resource) {
        default_phase_time(status, old_status, now);
    }
    let updates_conditions = matches!(subresource, Some("status" | "approval"));
    if updates_conditions && (resource.group.as_str(), resource.name.as_str()) == CSRS {
        let conditions = status.get_mut("conditions").and_then(Value::as_array_mut).into_iter().flatten();
        conditions.for_each(|condition| default_condition_times(condition, old_status, now));
    }
}

fn is_volume(resource: &Resource) -> bool {
    resource.group.is_empty() && resource.name == "persistentvolumes"
}

/// Sets `timeAdded`, from which `tolerationSeconds` count.
fn default_taint_times(resource: &Resource, slice: &mut Value, now: Timestamp) {
    if resource.group != "resource.k8s.io" || resource.name != "resourceslices" {
        return;
    }

    let devices = slice.pointer_mut("/spec/devices").and_then(Value::as_array_mut).into_iter().flatten();
    let taints = devices.filter_map(|device| device.get_mut("taints")?.as_array_mut()).flatten();
    for taint in taints.filter_map(Value::as_object_mut) {
        if taint.get("timeAdded").is_none_or(Value::is_null) {
            taint.insert("timeAdded".to_owned(), meta::time(now).into());
        }
    }
}

fn default_phase_time(status: &mut Map<String, Value>, old_status: &Value, now: Timestamp) {
    let provided = status.get(PHASE_TIME).filter(|time| !time.is_null());
    if status.get("phase") != old_status.get("phase") {
        if provided.is_none_or(|time| *time == old_status[PHASE_TIME]) {
            status.insert(PHASE_TIME.to_owned(), meta::time(now).into());
        }
    } else if provided.is_none()
        && let Some(since) = old_status.get(PHASE_TIME)
    {
        status.insert(PHASE_TIME.to_owned(), since.clone());
    }
}

fn default_condition_times(condition: &mut Value, old_status: &Value, now: Timestamp) {
    let Some(condition) = condition.as_object_mut() else { return };
    let is_unset = |condition: &Map<String, Value>, field: &str| condition.get(field).is_none_or(Value::is_null);
    let now = || Value::from(meta::time(now));
    if is_unset(condition, "lastUpdateTime") {
        condition.insert("lastUpdateTime".to_owned(), now());
    }

    if is_unset(condition, "lastTransitionTime") {
        let same = |other: &&Value| ["type", "status"].iter().all(|field| other.get(field) == condition.get(*field));
        let existing = old_status["conditions"].as_array().into_iter().flatten().filter(same);
        let since = existing.map(|other| &other["lastTransitionTime"]).find(|time| !time.is_null()).cloned();
        condition.insert("lastTransitionTime".to_owned(), since.unwrap_or_else(now));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NOW: &str = "2026-01-02T00:00:00Z";
    const THEN: &str = "2026-01-01T00:00:00Z";

    #[test]
    fn phase_transition_time_changes_with_phase() {
        let after = |status: Value| {
            let mut status = status.as_object().unwrap().clone();
            default_phase_time(&mut status, &json!({"phase": "Available", PHASE_TIME: THEN}), NOW.parse().unwrap());
            status[PHASE_TIME].clone()
        };
        assert_eq!(after(json!({"phase": "Bound"})), NOW);
        assert_eq!(after(json!({"phase": "Bound", PHASE_TIME: THEN})), NOW);
        assert_eq!(after(json!({"phase": "Bound", PHASE_TIME: "2026-01-03T00:00:00Z"})), "2026-01-03T00:00:00Z");
        assert_eq!(after(json!({"phase": "Available"})), THEN);
    }

    #[test]
    fn condition_transition_time_changes_with_status() {
        let old_status = json!({"conditions": [{"type": "Approved", "status": "True", "lastTransitionTime": THEN}]});
        let after = |mut condition: Value| {
            default_condition_times(&mut condition, &old_status, NOW.parse().unwrap());
            (condition["lastUpdateTime"].clone(), condition["lastTransitionTime"].clone())
        };
        assert_eq!(after(json!({"type": "Approved", "status": "True"})), (json!(NOW), json!(THEN)));
        let failed = json!({"type": "Failed", "status": "True", "lastUpdateTime": THEN, "lastTransitionTime": null});
        assert_eq!(after(failed), (json!(THEN), json!(NOW)));
    }
}
