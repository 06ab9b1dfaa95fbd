//! Removes Secret data and tokens from the objects in audit events.
//!
//! For a Secret, every value is redacted unless its field is known to be harmless. That also covers misspelled fields,
//! patches, lists and tables. Annotations count as data, because `kubectl apply` copies the whole object into one.

use serde_json::Value;

use crate::chain::RequestInfo;

pub(super) const REDACTED: &str = "[REDACTED]";

/// What the objects of a request must be assumed to contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sensitivity {
    None,
    /// A TokenRequest or TokenReview.
    Token,
    Secret,
}

impl Sensitivity {
    pub fn of(info: &RequestInfo) -> Self {
        match (info.group.as_str(), info.resource.as_str(), info.subresource.as_str()) {
            ("", "secrets", _) => Self::Secret,
            ("", "serviceaccounts", "token") | ("authentication.k8s.io", "tokenreviews", _) => Self::Token,
            _ => Self::None,
        }
    }
}

/// Redacts a request or response object, or a patch.
pub(super) fn object(sensitivity: Sensitivity, value: &mut Value) {
    // A Secret may have been sent to the URL of another resource.
    if sensitivity == Sensitivity::Secret || (value["kind"] == "Secret" && value["apiVersion"] == "v1") {
        secret(value);
    } else if sensitivity == Sensitivity::Token {
        redact_at(value, &["/spec/token", "/status/token", "/status/error", "/metadata/annotations"]);
    }
}

/// Redacts the parts of a `Status` that can quote a request.
pub(super) fn status(value: &mut Value) {
    redact_at(value, &["/message"]);
    let causes = value.pointer_mut("/details/causes").and_then(Value::as_array_mut);
    causes.into_iter().flatten().for_each(|cause| redact_at(cause, &["/message"]));
}

/// Removes `managedFields` from an object, or from the items of a list or table.
pub(super) fn managed_fields(value: &mut Value) {
    let remove = |value: &mut Value, metadata: &str| {
        if let Some(Value::Object(metadata)) = value.pointer_mut(metadata) {
            metadata.remove("managedFields");
        }
    };
    remove(value, "/metadata");
    for (list, metadata) in [("items", "/metadata"), ("rows", "/object/metadata")] {
        let items = value.get_mut(list).and_then(Value::as_array_mut);
        items.into_iter().flatten().for_each(|item| remove(item, metadata));
    }
}

fn secret(value: &mut Value) {
    let fields = match value {
        Value::Object(fields) => fields,
        // List items, table rows, or the operations of a JSON patch.
        Value::Array(items) => return items.iter_mut().for_each(secret),
        scalar => return redact_all(scalar),
    };

    for (key, field) in fields {
        match key.as_str() {
            "apiVersion" | "kind" | "type" | "op" | "path" | "from" if field.is_string() => {}
            "immutable" if field.is_boolean() => {}
            "columnDefinitions" | "cells" => {}
            "items" | "rows" | "object" => secret(field),
            "metadata" if field.is_object() => metadata(field),
            _ => redact_all(field),
        }
    }
}

fn metadata(value: &mut Value) {
    const HARMLESS: [&str; 16] = [
        "name",
        "generateName",
        "namespace",
        "uid",
        "resourceVersion",
        "generation",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "labels",
        "ownerReferences",
        "finalizers",
        "managedFields",
        "continue",
        "remainingItemCount",
        "selfLink",
    ];
    let fields = value.as_object_mut().into_iter().flatten();
    fields.filter(|(key, _)| !HARMLESS.contains(&key.as_str())).for_each(|(_, field)| redact_all(field));
}

fn redact_at(value: &mut Value, pointers: &[&str]) {
    for pointer in pointers {
        value.pointer_mut(pointer).into_iter().for_each(redact_all);
    }
}

/// Replaces every scalar. Keys stay, and so does `null`, which deletes a key in a patch.
fn redact_all(value: &mut Value) {
    match value {
        Value::Null => {}
        Value::Object(fields) => fields.values_mut().for_each(redact_all),
        Value::Array(items) => items.iter_mut().for_each(redact_all),
        scalar => *scalar = REDACTED.into(),
    }
}
