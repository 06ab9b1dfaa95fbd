//! The API errors that only the server returns, and shorthands for the constructors of [`Status`].

use apimachinery::status::{GroupResource, Status, qualified};
use serde_json::{Value, json};
use storage::StoreError;

use crate::cacher::{RevisionTimeout, SyncError};

/// Builds a failure `Status`. An empty `reason` is omitted, which means unknown.
pub fn status(code: u16, reason: &str, message: impl Into<String>, details: Option<Value>) -> Status {
    let mut body = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "message": message.into(), "code": code,
    });
    if !reason.is_empty() {
        body["reason"] = reason.into();
    }
    if let Some(details) = details {
        body["details"] = details;
    }
    serde_json::from_value(body).expect("the JSON matches the Status type")
}

fn details(group: &str, resource: &str, name: &str) -> Value {
    let mut details = json!({});
    for (key, value) in [("name", name), ("group", group), ("kind", resource)] {
        if !value.is_empty() {
            details[key] = value.into();
        }
    }
    details
}

/// 404 `NotFound` for an object.
pub fn not_found(group: &str, resource: &str, name: &str) -> Status {
    Status::not_found(&GroupResource::new(group, resource), name)
}

/// 409 `AlreadyExists`.
pub fn already_exists(group: &str, resource: &str, name: &str) -> Status {
    Status::already_exists(&GroupResource::new(group, resource), name)
}

/// 409 `Conflict` with the given cause.
pub fn conflict(group: &str, resource: &str, name: &str, msg: &str) -> Status {
    Status::conflict(&GroupResource::new(group, resource), name, msg)
}

/// 409 `Conflict` for a stale `resourceVersion`.
pub fn modified(group: &str, resource: &str, name: &str) -> Status {
    Status::modified(&GroupResource::new(group, resource), name)
}

/// 403 `Forbidden` for an object, or for a collection if `name` is empty.
pub fn forbidden(group: &str, resource: &str, name: &str, msg: &str) -> Status {
    Status::forbidden(&GroupResource::new(group, resource), name, msg)
}

/// 403 `Forbidden` for a non-resource URL.
pub fn forbidden_path(message: impl Into<String>) -> Status {
    status(403, "Forbidden", message, Some(json!({})))
}

/// 422 `Invalid` with one cause.
pub fn invalid_one(group: &str, kind: &str, name: &str, field: &str, reason: &str, message: &str) -> Status {
    invalid(group, kind, name, &[(field.to_owned(), reason.to_owned(), message.to_owned())])
}

/// 422 `Invalid` with (field, reason, message) causes.
pub fn invalid(group: &str, kind: &str, name: &str, causes: &[(String, String, String)]) -> Status {
    let texts: Vec<String> = causes.iter().map(|(field, _, message)| format!("{field}: {message}")).collect();
    let text = if let [one] = texts.as_slice() { one.clone() } else { format!("[{}]", texts.join(", ")) };
    let mut details = details(group, kind, name);
    details["causes"] = causes
        .iter()
        .map(|(field, reason, message)| json!({"reason": reason, "message": message, "field": field}))
        .collect();
    status(422, "Invalid", format!("{} \"{name}\" is invalid: {text}", qualified(group, kind)), Some(details))
}

/// 406 `NotAcceptable`.
pub fn not_acceptable() -> Status {
    let message = "406: Not Acceptable\n\nAvailable representations: application/json, application/yaml, \
                   application/vnd.kubernetes.protobuf, application/json;stream=watch, \
                   application/vnd.kubernetes.protobuf;stream=watch";
    status(406, "NotAcceptable", message, Some(json!({})))
}

/// 406 `NotAcceptable` for a known format that the requested kind does not have.
pub fn unsupported_format() -> Status {
    let message = "only the following media types are accepted: application/json, application/yaml, \
                   application/vnd.kubernetes.protobuf";
    status(406, "NotAcceptable", message, None)
}

/// 415 `UnsupportedMediaType` for an object body.
pub fn unknown_body() -> Status {
    let message = "the body of the request was in an unknown format - accepted media types include: application/json, \
                   application/yaml, application/vnd.kubernetes.protobuf";
    status(415, "UnsupportedMediaType", message, None)
}

/// 415 `UnsupportedMediaType` for an unknown patch type.
pub fn unknown_patch() -> Status {
    status(415, "UnsupportedMediaType", "415: Unsupported Media Type", Some(json!({})))
}

/// 413 `RequestEntityTooLarge`; `limit` is in bytes.
pub fn too_large(limit: usize) -> Status {
    Status::request_entity_too_large(format!("limit is {limit}"))
}

/// 413 for an object with more than `limit` of `what`, such as values.
pub fn too_many(limit: usize, what: &str) -> Status {
    let message = format!("Request entity too large: the object has more than {limit} {what}");
    status(413, "RequestEntityTooLarge", message, None)
}

/// 410 `Expired` for a watch that is behind the history.
pub fn too_old(requested: u64, oldest: u64) -> Status {
    Status::expired(format!("too old resource version: {requested} ({oldest})"))
}

/// 504 `Timeout`.
pub fn timeout(message: impl Into<String>) -> Status {
    status(504, "Timeout", format!("Timeout: {}", message.into()), Some(json!({})))
}

impl From<SyncError> for Box<Status> {
    fn from(reason: SyncError) -> Self {
        match reason {
            SyncError::RevisionTimeout(timeout) => timeout.into(),
            SyncError::Store(error) => store(&error).into(),
        }
    }
}

impl From<RevisionTimeout> for Box<Status> {
    fn from(timeout: RevisionTimeout) -> Self {
        Box::new(too_large_version(timeout.requested, timeout.current))
    }
}

/// 504 `Timeout` for a revision that has not been reached yet.
pub fn too_large_version(requested: u64, current: u64) -> Status {
    let details = json!({
        "causes": [{"reason": "ResourceVersionTooLarge", "message": "Too large resource version"}], "retryAfterSeconds": 1,
    });
    let message = format!("Timeout: Too large resource version: {requested}, current: {current}");
    status(504, "Timeout", message, Some(details))
}

/// Maps a store error to the `Status` sent to the client.
pub fn store(error: &StoreError) -> Status {
    match error {
        StoreError::Compacted { .. } => {
            Status::expired("The provided continue parameter is too old to display a consistent list result.")
        }
        // Nothing was written, so a retry is safe on any server. client-go retries when `Retry-After` is set.
        StoreError::Unavailable(_) => Status::service_unavailable(error.to_string()).with_retry_after(1),
        StoreError::UnknownOutcome(_) => status(504, "Timeout", error.to_string(), None),
        // kube-apiserver passes etcd errors through without a reason.
        StoreError::NoSpace => Status::unknown(format!("etcdserver: {error}")),
        StoreError::ClusterCorrupt => Status::unknown(format!("etcdserver: corrupt cluster: {error}")),
        StoreError::TooLarge { .. } => status(413, "RequestEntityTooLarge", error.to_string(), None),
        other => Status::internal(other),
    }
}
