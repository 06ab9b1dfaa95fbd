//! The status of a PVC during volume expansion. A controller expands the PV, and a node then expands the filesystem.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaimCondition, PersistentVolumeClaimStatus},
    apimachinery::pkg::{api::resource::Quantity, apis::meta::v1::Time},
};

/// The key of a volume's size in a resource list.
pub const STORAGE: &str = "storage";

const NODE_RESIZE_PENDING: &str = "NodeResizePending";
const NODE_RESIZE_IN_PROGRESS: &str = "NodeResizeInProgress";
const NODE_RESIZE_INFEASIBLE: &str = "NodeResizeInfeasible";

const PENDING_CONDITION: &str = "FileSystemResizePending";
const ERROR_CONDITION: &str = "NodeResizeError";
const CONDITIONS: [&str; 4] = ["Resizing", PENDING_CONDITION, "ControllerResizeError", ERROR_CONDITION];

/// Returns the size in a resource list, or 0 if it has none.
pub fn storage_bytes(resources: Option<&BTreeMap<String, Quantity>>) -> i64 {
    let size = resources.and_then(|resources| resources.get(STORAGE)?.0.parse().ok());
    size.as_ref().map_or(0, apimachinery::quantity::Quantity::value)
}

/// Returns whether a node must expand the volume.
pub fn awaits_node(status: &PersistentVolumeClaimStatus) -> bool {
    match status.allocated_resource_statuses.as_ref().and_then(|states| states.get(STORAGE)) {
        Some(state) => [NODE_RESIZE_PENDING, NODE_RESIZE_IN_PROGRESS].contains(&state.as_str()),
        // Older resizers set only the condition.
        None => status.conditions.iter().flatten().any(|condition| condition.type_ == PENDING_CONDITION),
    }
}

/// Records that the PV has grown to `size`, and that the node is next.
pub fn mark_pending(status: &mut PersistentVolumeClaimStatus, size: &Quantity, now: Time) {
    status.allocated_resources.get_or_insert_default().insert(STORAGE.to_owned(), size.clone());
    set_state(status, NODE_RESIZE_PENDING);
    let message = "Waiting for user to (re-)start a pod to finish file system resize of volume on node.";
    set_condition(status, PENDING_CONDITION, message, now);
}

/// Records that a node has started to expand the volume.
pub fn mark_in_progress(status: &mut PersistentVolumeClaimStatus) {
    set_state(status, NODE_RESIZE_IN_PROGRESS);
}

/// Records a node's error. An infeasible expansion is not retried.
pub fn mark_failed(status: &mut PersistentVolumeClaimStatus, message: &str, is_infeasible: bool, now: Time) {
    set_condition(status, ERROR_CONDITION, message, now);
    if is_infeasible {
        set_state(status, NODE_RESIZE_INFEASIBLE);
    }
}

/// Records that Pods can use `size`.
pub fn mark_finished(status: &mut PersistentVolumeClaimStatus, size: &Quantity) {
    status.capacity.get_or_insert_default().insert(STORAGE.to_owned(), size.clone());
    if let Some(states) = &mut status.allocated_resource_statuses {
        states.remove(STORAGE);
    }
    if let Some(conditions) = &mut status.conditions {
        conditions.retain(|condition| !CONDITIONS.contains(&condition.type_.as_str()));
    }
}

fn set_state(status: &mut PersistentVolumeClaimStatus, state: &str) {
    status.allocated_resource_statuses.get_or_insert_default().insert(STORAGE.to_owned(), state.to_owned());
}

fn set_condition(status: &mut PersistentVolumeClaimStatus, kind: &str, message: &str, now: Time) {
    let conditions = status.conditions.get_or_insert_default();
    match conditions.iter_mut().find(|condition| condition.type_ == kind) {
        Some(condition) => condition.message = Some(message.to_owned()),
        None => conditions.push(PersistentVolumeClaimCondition {
            type_: kind.to_owned(),
            status: "True".to_owned(),
            message: Some(message.to_owned()),
            last_transition_time: Some(now),
            ..Default::default()
        }),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn node_retries_until_the_expansion_finishes_or_is_infeasible() {
        let now = || Time(Default::default());
        let size = Quantity("2Ki".to_owned());
        let other = json!([{"type": "ModifyingVolume", "status": "True"}]);
        let mut status = from_value(json!({"conditions": other})).expect("a status");
        assert!(!awaits_node(&status));

        mark_pending(&mut status, &size, now());
        mark_in_progress(&mut status);
        mark_failed(&mut status, "busy", false, now());
        assert!(awaits_node(&status));

        let mut infeasible = status.clone();
        mark_failed(&mut infeasible, "too large", true, now());
        assert!(!awaits_node(&infeasible));

        mark_finished(&mut status, &size);
        assert!(!awaits_node(&status));
        assert_eq!(storage_bytes(status.capacity.as_ref()), 2048);
        assert_eq!(json!(status.conditions), other);
    }
}
