//! Writes the status conditions that the API server itself maintains.

use serde_json::json;

use crate::{
    cacher::Entry,
    core::Core,
    custom::set_condition,
    encoding, keys,
    registry::{commit::Mutation, meta},
};

/// Sets a condition (status, reason, message) on a cluster-scoped object, unless its status and reason are unchanged.
pub async fn update_condition(
    core: &Core,
    (group, resource): (&str, &str),
    entry: &Entry,
    kind: &str,
    condition: (&str, &str, String),
) {
    let mut object = entry.decode();
    if !object["status"].is_object() {
        object["status"] = json!({});
    }

    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    let existing = conditions.find(|existing| existing["type"] == kind);
    // Ignore message-only changes: messages can vary between checks, and every write triggers the next check.
    if existing.is_some_and(|existing| existing["status"] == condition.0 && existing["reason"] == condition.1) {
        return;
    }

    set_condition(&mut object["status"], kind, condition, &meta::time(core.clock.now()));
    let key = keys::full(group, resource, "", entry.name());
    let mut mutation = Mutation::default();
    mutation.unchanged(key.clone(), entry.revision).put(key, encoding::encode(&object).stored().clone());

    // A conflict needs no retry, since the conflicting write triggers another reconcile.
    if let Err(error) = mutation.commit(&core.store).await {
        tracing::warn!(%error, resource, name = entry.name(), condition = kind, "failed to update condition");
    }
}
