//! Constructors for API errors, with kube-apiserver's codes, reasons and messages.

use apimachinery::status::Status;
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

/// Returns the HTTP status code, or 500 if it is out of range.
pub fn code_of(status: &Status) -> u16 {
    u16::try_from(i64::from(status.code)).unwrap_or(500)
}

/// Formats `resource.group`, or just `resource` for the core group.
pub fn qualified(group: &str, resource: &str) -> String {
    if group.is_empty() { resource.to_owned() } else { format!("{resource}.{group}") }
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
    let message = format!("{} \"{name}\" not found", qualified(group, resource));
    status(404, "NotFound", message, Some(details(group, resource, name)))
}

/// 404 `NotFound` for an unknown resource.
pub fn no_resource() -> Status {
    status(404, "NotFound", "the server could not find the requested resource", Some(json!({})))
}

/// 405 `MethodNotAllowed`.
pub fn no_method() -> Status {
    Status::method_not_allowed()
}

/// 409 `AlreadyExists`.
pub fn already_exists(group: &str, resource: &str, name: &str) -> Status {
    let message = format!("{} \"{name}\" already exists", qualified(group, resource));
    status(409, "AlreadyExists", message, Some(details(group, resource, name)))
}

/// 409 `Conflict` with the given cause.
pub fn conflict(group: &str, resource: &str, name: &str, msg: &str) -> Status {
    let message = format!("Operation cannot be fulfilled on {} \"{name}\": {msg}", qualified(group, resource));
    status(409, "Conflict", message, Some(details(group, resource, name)))
}

/// 409 `Conflict` for a stale `resourceVersion`.
pub fn modified(group: &str, resource: &str, name: &str) -> Status {
    let msg = "the object has been modified; please apply your changes to the latest version and try again";
    conflict(group, resource, name, msg)
}

/// 400 `BadRequest`.
pub fn bad_request(message: impl Into<String>) -> Status {
    status(400, "BadRequest", message, None)
}

/// 401 `Unauthorized`.
pub fn unauthorized() -> Status {
    status(401, "Unauthorized", "Unauthorized", None)
}

/// 403 `Forbidden` for an object, or for a collection if `name` is empty.
pub fn forbidden(group: &str, resource: &str, name: &str, msg: &str) -> Status {
    let subject = qualified(group, resource);
    let message = if name.is_empty() {
        format!("{subject} is forbidden: {msg}")
    } else {
        format!("{subject} \"{name}\" is forbidden: {msg}")
    };
    status(403, "Forbidden", message, Some(details(group, resource, name)))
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

/// 422 `Invalid` with the generic message that kube-apiserver returns for a patch that cannot be applied.
pub fn unprocessable() -> Status {
    let message = "the server rejected our request due to an error in our request";
    status(422, "Invalid", message, Some(json!({})))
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

/// 415 `UnsupportedMediaType` with a custom message.
pub fn unsupported_media_type(message: impl Into<String>) -> Status {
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

/// 410 `Expired` for a compacted revision.
pub fn expired(message: impl Into<String>) -> Status {
    status(410, "Expired", message, None)
}

/// 410 `Expired` for a watch that is behind the history.
pub fn too_old(requested: u64, oldest: u64) -> Status {
    expired(format!("too old resource version: {requested} ({oldest})"))
}

/// 500 without a reason.
pub fn unknown(message: impl Into<String>) -> Status {
    status(500, "", message, None)
}

/// 500 `InternalError`.
pub fn internal(message: impl std::fmt::Display) -> Status {
    let details = json!({"causes": [{"message": message.to_string()}]});
    status(500, "InternalError", format!("Internal error occurred: {message}"), Some(details))
}

/// 503 `ServiceUnavailable`.
pub fn unavailable(message: impl Into<String>) -> Status {
    Status::service_unavailable(message)
}

/// 504 `Timeout`.
pub fn timeout(message: impl Into<String>) -> Status {
    status(504, "Timeout", format!("Timeout: {}", message.into()), Some(json!({})))
}

/// 429 `TooManyRequests`, with `Retry-After` unless `retry_after_seconds` is 0.
pub fn too_many(message: impl Into<String>, retry_after_seconds: u32) -> Status {
    let details = json!({"retryAfterSeconds": retry_after_seconds});
    status(429, "TooManyRequests", message, (retry_after_seconds > 0).then_some(details))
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
            expired("The provided continue parameter is too old to display a consistent list result.")
        }
        // Nothing was written, so a retry is safe on any server. client-go retries when `Retry-After` is set.
        StoreError::Unavailable(_) => unavailable(error.to_string()).with_retry_after(1),
        StoreError::UnknownOutcome(_) => status(504, "Timeout", error.to_string(), None),
        // kube-apiserver passes etcd errors through without a reason.
        StoreError::NoSpace => status(500, "", format!("etcdserver: {error}"), None),
        StoreError::ClusterCorrupt => status(500, "", format!("etcdserver: corrupt cluster: {error}"), None),
        StoreError::TooLarge { .. } => status(413, "RequestEntityTooLarge", error.to_string(), None),
        other => internal(other),
    }
}
