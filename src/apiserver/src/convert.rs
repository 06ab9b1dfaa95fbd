//! Conversion between the served versions of a kind and its storage version.
//!
//! `events.k8s.io` and core Events share storage and differ in field names. `autoscaling/v1` round-trips the fields
//! that it lacks through annotations. Custom resources are converted by a webhook, or only pruned to the target schema.

mod autoscaler;

use std::{borrow::Cow, sync::Arc};

use serde_json::Value;

use crate::{
    cacher::Entry,
    core::Core,
    custom,
    endpoints::{Failure, body::Target},
    resources::Resource,
    schemas,
};

/// Core Event fields and their names in `events.k8s.io`.
const EVENT_FIELDS: &[(&str, &str)] = &[
    ("involvedObject", "regarding"),
    ("message", "note"),
    ("source", "deprecatedSource"),
    ("firstTimestamp", "deprecatedFirstTimestamp"),
    ("lastTimestamp", "deprecatedLastTimestamp"),
    ("count", "deprecatedCount"),
    ("reportingComponent", "reportingController"),
];

/// Converts a stored object to the version of `resource`.
///
/// # Errors
/// Fails if the conversion webhook fails.
pub async fn to_served_version(core: &Core, resource: &Resource, object: Value) -> Result<Value, Failure> {
    match &resource.custom {
        Some(custom) if custom.needs_webhook(&object, &resource.api_version()) => {
            Box::pin(custom.convert(core, custom.prune_and_default(object), &resource.api_version())).await
        }
        _ => Ok(from_storage(resource, object)),
    }
}

/// Converts an object of `resource` to its storage version.
///
/// # Errors
/// Fails if the conversion webhook fails.
pub async fn to_storage_version(core: &Core, resource: &Resource, mut object: Value) -> Result<Value, Failure> {
    if let Some(custom) = &resource.custom {
        let api_version = format!("{}/{}", resource.group, custom.storage_version);
        if custom.needs_webhook(&object, &api_version) {
            object = Box::pin(custom.convert(core, object, &api_version)).await?;
        }
    }
    Ok(to_storage(resource, object))
}

/// Converts an object between two equivalent resources, which share the same storage.
///
/// # Errors
/// Fails if the conversion webhook fails.
pub async fn between(core: &Core, from: &Resource, to: &Resource, mut object: Value) -> Result<Value, Failure> {
    let api_version = to.api_version();
    object = match &from.custom {
        Some(custom) => custom.convert(core, object, &api_version).await?,
        None => from_storage(to, to_storage(from, object)),
    };
    object["apiVersion"] = api_version.into();
    Ok(object)
}

/// Converts the output of [`to_internal`] back to the version of the request. Returns `None` if they are the same.
pub fn from_internal(resource: &Resource, internal: &Value) -> Option<Value> {
    is_v1_autoscaler(resource).then(|| from_storage(resource, internal.clone()))
}

/// Returns whether the served, internal and storage versions of the resource's objects are the same.
pub fn is_identity(resource: &Resource) -> bool {
    resource.custom.is_none() && !needs_conversion(resource)
}

/// Decodes a watch cache entry in the version of `resource`.
///
/// # Errors
/// Fails if the conversion webhook fails.
pub async fn read(core: &Core, resource: &Resource, entry: &Arc<Entry>) -> Result<Value, Failure> {
    if resource.custom.is_none() {
        return Ok(decode_converted(resource, entry));
    }
    let entries = Box::pin(custom::convert_entries(core, resource, vec![entry.clone()])).await?;
    Ok(decode_converted(resource, entries.first().unwrap_or(entry)))
}

/// Decodes an entry returned by [`custom::convert_entries`] in the version of `resource`.
pub fn decode_converted(resource: &Resource, entry: &Entry) -> Value {
    let object = entry.decode();
    if entry.is_converted { object } else { from_storage(resource, object) }
}

/// Returns whether the bytes of an entry returned by [`custom::convert_entries`] can be served without decoding.
pub fn is_served_as_stored(resource: &Resource, entry: &Entry) -> bool {
    entry.is_converted
        || !needs_conversion(resource)
            && resource.custom.as_ref().is_none_or(|custom| custom.is_current(entry.revision))
}

/// Returns whether a built-in resource is stored in a different version.
fn needs_conversion(resource: &Resource) -> bool {
    matches!((resource.group.as_str(), resource.version.as_str()), ("events.k8s.io", _) | ("autoscaling", "v1"))
        && matches!(resource.name.as_str(), "events" | "horizontalpodautoscalers")
}

/// Converts from the storage version without calling a webhook.
fn from_storage(resource: &Resource, mut object: Value) -> Value {
    if let Some(custom) = &resource.custom {
        object = custom.from_storage(object);
        object["apiVersion"] = resource.api_version().into();
        return object;
    }

    if !needs_conversion(resource) {
        return object;
    }

    match resource.name.as_str() {
        "events" => rename(&mut object, |(core, new)| (core, new)),
        _ => autoscaler::to_v1(&mut object),
    }
    object["apiVersion"] = resource.api_version().into();
    canonical(&Target::for_resource(resource), object)
}

/// Converts to the version that strategies and validation operate on. Only `autoscaling/v1` changes, to
/// `autoscaling/v2`.
pub fn to_internal(resource: &Resource, mut object: Value) -> Value {
    if is_v1_autoscaler(resource) && object["apiVersion"] != "autoscaling/v2" {
        autoscaler::from_v1(&mut object);
        object["apiVersion"] = "autoscaling/v2".into();
        // Without metrics, defaulting adds a CPU utilization target.
        apis::set_defaults("autoscaling", "v2", &resource.kind, &mut object);
    }
    object
}

/// Returns the old object for update validation, in the same version as [`to_internal`]. An HPA is decoded from storage,
/// because converting `served` back would not reproduce it exactly.
pub fn internal_old<'v>(resource: &Resource, entry: &Entry, served: &'v Value) -> Cow<'v, Value> {
    if is_v1_autoscaler(resource) { Cow::Owned(entry.decode()) } else { Cow::Borrowed(served) }
}

fn is_v1_autoscaler(resource: &Resource) -> bool {
    needs_conversion(resource) && resource.group == "autoscaling"
}

/// Converts to the storage version without calling a webhook, and canonicalizes whatever was set since decoding.
fn to_storage(resource: &Resource, object: Value) -> Value {
    let mut object = object;
    if let Some(custom) = &resource.custom {
        object = custom.to_storage(object);
        object["apiVersion"] = format!("{}/{}", resource.group, custom.storage_version).into();
        return object;
    }

    let mut target = Target::for_resource(resource);
    if is_v1_autoscaler(resource) {
        object = to_internal(resource, object);
        target.version = "v2".into();
    } else if needs_conversion(resource) {
        rename(&mut object, |(core, new)| (new, core));
        object["apiVersion"] = "v1".into();
        target = Target { group: String::new(), version: "v1".into(), kind: "Event".into(), custom: None };
    }
    canonical(&target, object)
}

/// Canonicalizes an object that already passed decoding. A type error here is a bug in the code that modified it since.
fn canonical(target: &Target, mut object: Value) -> Value {
    if let Err(error) = schemas::canonicalize_stored(target, &mut object) {
        tracing::error!(kind = target.kind, error, "failed to canonicalize object for storage");
    }
    object
}

fn rename(object: &mut Value, direction: impl Fn((&'static str, &'static str)) -> (&'static str, &'static str)) {
    let Some(fields) = object.as_object_mut() else { return };
    for pair in EVENT_FIELDS {
        let (from, to) = direction(*pair);
        if let Some(value) = fields.remove(from) {
            fields.insert(to.to_owned(), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resources::Table;

    #[test]
    fn event_round_trips_between_groups() {
        let table = Table::builtin();
        let events = table.find("events.k8s.io", "v1", "events").unwrap();
        let event = json!({"apiVersion": "events.k8s.io/v1", "kind": "Event", "note": "n", "regarding": {"name": "p"}, "metadata": {"name": "e"}});
        let stored = to_storage(events, event.clone());
        assert_eq!(stored["message"], "n");
        assert_eq!(stored["apiVersion"], "v1");

        let round_tripped = from_storage(events, stored);
        assert_eq!(
            (&round_tripped["note"], &round_tripped["regarding"]["name"]),
            (&event["note"], &event["regarding"]["name"])
        );
        assert!(round_tripped.get("message").is_none());
    }
}
