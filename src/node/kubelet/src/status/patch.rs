//! Builds Pod status patches.

use k8s_openapi::api::core::v1::{Pod, PodCondition, PodStatus};
use serde_json::{Map, Value, json};

use super::{
    conditions::{BROKERS_CONNECTED, REQUESTS_FAILING},
    resize,
};

/// The kubelet's conditions that are deleted when they no longer apply.
const REMOVABLE_TYPES: [&str; 4] = [resize::TYPES[0], resize::TYPES[1], BROKERS_CONNECTED, REQUESTS_FAILING];

/// A cheap check that `pod` has the status `desired`. If it is true, [`status_patch`] returns `None`.
pub fn is_reported(pod: &Pod, desired: &PodStatus) -> bool {
    let Some(old) = &pod.status else { return false };
    let [old_conditions, new_conditions] =
        [old, desired].map(|status| status.conditions.as_deref().unwrap_or_default());
    let is_obsolete =
        |old: &PodCondition| REMOVABLE_TYPES.contains(&old.type_.as_str()) && !new_conditions.contains(old);
    let other_fields = |status: &PodStatus| PodStatus { conditions: None, ..status.clone() };

    new_conditions.iter().all(|condition| old_conditions.contains(condition))
        && !old_conditions.iter().any(is_obsolete)
        && other_fields(old) == other_fields(desired)
}

/// Returns the strategic merge patch from the status of `pod` to `desired`, or `None` if they do not differ.
///
/// Conditions merge by type, which preserves those owned by others, such as readiness gates. The UID makes the API
/// server reject the patch if a new Pod has taken the name.
pub fn status_patch(pod: &Pod, desired: &PodStatus) -> Option<Value> {
    let encode = |status: &PodStatus| match serde_json::to_value(status) {
        Ok(Value::Object(fields)) => fields,
        _ => Map::new(),
    };
    let old = pod.status.as_ref().map(encode).unwrap_or_default();
    let new = encode(desired);
    let mut fields = Map::new();
    for (name, value) in &new {
        if old.get(name) == Some(value) {
            continue;
        }

        if name == "conditions" {
            let before = old.get(name).and_then(Value::as_array).cloned().unwrap_or_default();
            let items = value.as_array().into_iter().flatten();
            let mut changed: Vec<Value> = items
                .clone()
                .filter(|item| !before.contains(item))
                .map(|item| with_removed_fields(item, &before))
                .collect();

            for kind in REMOVABLE_TYPES {
                let has_type = |condition: &&Value| condition["type"] == kind;
                if before.iter().any(|old| has_type(&old)) && !items.clone().any(|new| has_type(&new)) {
                    changed.push(json!({"type": kind, "$patch": "delete"}));
                }
            }

            if !changed.is_empty() {
                fields.insert(name.clone(), Value::Array(changed));
            }
        } else {
            fields.insert(name.clone(), value.clone());
        }
    }

    const OWNED: [&str; 4] = ["podIP", "podIPs", "reason", "message"];

    for name in OWNED {
        if old.contains_key(name) && !new.contains_key(name) {
            fields.insert(name.to_owned(), Value::Null);
        }
    }

    // These lists merge by key, so replace them explicitly to drop old entries.
    for name in ["podIPs", "hostIPs"] {
        if let Some(Value::Array(ips)) = fields.get_mut(name)
            && old.contains_key(name)
        {
            ips.insert(0, json!({"$patch": "replace"}));
        }
    }

    if fields.is_empty() {
        return None;
    }
    Some(json!({"metadata": {"uid": pod.metadata.uid}, "status": fields}))
}

/// Returns `condition` with an explicit null for each field that it no longer has, so that the merge removes them.
fn with_removed_fields(condition: &Value, before: &[Value]) -> Value {
    let mut merged = condition.clone();
    let old = before.iter().find(|old| old["type"] == condition["type"]).and_then(Value::as_object);
    if let Some(merged) = merged.as_object_mut() {
        for field in old.into_iter().flatten().map(|(field, _)| field) {
            merged.entry(field.clone()).or_insert(Value::Null);
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_condition_fields_are_nulled() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": "u"}, "status": {"conditions": [
            {"type": "Ready", "status": "False", "reason": "ContainersNotReady", "message": "unready"}]}}))
        .expect("a pod");
        let desired = serde_json::from_value(json!({"conditions": [{"type": "Ready", "status": "True"}]}));
        let patch = status_patch(&pod, &desired.expect("a status")).expect("a difference");
        let merged = json!([{"type": "Ready", "status": "True", "reason": null, "message": null}]);
        assert_eq!(patch["status"]["conditions"], merged, "a merge would keep omitted fields");
    }

    #[test]
    fn changed_host_ip_replaces_the_old_one() {
        let status = |ip: &str| json!({"hostIP": ip, "hostIPs": [{"ip": ip}]});
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "status": status("10.0.0.1")})).expect("a pod");
        let desired = serde_json::from_value(status("10.0.0.2")).expect("a status");
        let patch = status_patch(&pod, &desired).expect("a difference");
        assert_eq!(patch["status"]["hostIPs"], json!([{"$patch": "replace"}, {"ip": "10.0.0.2"}]));
    }

    #[test]
    fn finished_resize_deletes_its_condition() {
        let pod: Pod = serde_json::from_value(json!({"metadata": {"uid": "u"}, "status": {"conditions": [
            {"type": "PodResizeInProgress", "status": "True"}, {"type": "Ready", "status": "True"}]}}))
        .expect("a pod");
        let desired = serde_json::from_value(json!({"conditions": [{"type": "Ready", "status": "True"}]}));
        let patch = status_patch(&pod, &desired.expect("a status")).expect("a difference");
        assert_eq!(patch["status"]["conditions"], json!([{"type": "PodResizeInProgress", "$patch": "delete"}]));
    }

    #[test]
    fn patch_contains_only_changed_fields() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"uid": "u"},
            "status": {"phase": "Pending", "hostIP": "1.1.1.1", "podIP": "2.2.2.2", "conditions": [
                {"type": "Ready", "status": "False"}, {"type": "Initialized", "status": "True"},
                {"type": "example.com/gate", "status": "True"}]}
        }))
        .expect("a pod");

        let desired: PodStatus = serde_json::from_value(json!({
            "phase": "Running", "hostIP": "1.1.1.1", "conditions": [
                {"type": "Ready", "status": "True"}, {"type": "Initialized", "status": "True"}]
        }))
        .expect("a status");
        assert_eq!(
            status_patch(&pod, &desired),
            Some(json!({"metadata": {"uid": "u"}, "status": {"phase": "Running", "podIP": null,
                "conditions": [{"type": "Ready", "status": "True"}]}}))
        );

        let same = pod.status.clone().expect("is set");
        assert_eq!(status_patch(&pod, &same), None);
    }

    #[test]
    fn reported_status_needs_no_patch() {
        let condition = |kind: &str, status: &str| json!({"type": kind, "status": status});
        let status = |phase: &str, conditions: &[&Value]| json!({"phase": phase, "conditions": conditions});
        let ready = condition("Ready", "True");
        let gate = condition("example.com/gate", "True");
        let desired: PodStatus = serde_json::from_value(status("Running", &[&ready])).expect("a status");

        for (old, expected) in [
            (status("Running", &[&gate, &ready]), true),
            (status("Pending", &[&ready]), false),
            (status("Running", &[&condition("Ready", "False")]), false),
            (status("Running", &[&ready, &condition(resize::TYPES[0], "True")]), false),
            (status("Running", &[&ready, &condition(BROKERS_CONNECTED, "True")]), false),
        ] {
            let pod = serde_json::from_value(json!({"status": old})).expect("a pod");
            assert_eq!((is_reported(&pod, &desired), status_patch(&pod, &desired).is_none()), (expected, expected));
        }
    }
}
