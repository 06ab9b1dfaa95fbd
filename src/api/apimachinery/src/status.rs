//! The meta/v1 `Status` object that the API returns for errors, with kube-apiserver's constructors and messages.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{field::ErrorList, gotext};

/// A group and a plural resource name. Displays as `deployments.apps`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupResource {
    /// The API group. Empty for the core group.
    pub group: String,
    /// The lower-case plural name, such as `deployments`.
    pub resource: String,
}

impl GroupResource {
    /// Creates a `GroupResource` without validating it.
    pub fn new(group: impl Into<String>, resource: impl Into<String>) -> Self {
        Self { group: group.into(), resource: resource.into() }
    }
}

impl fmt::Display for GroupResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&qualified(&self.group, &self.resource))
    }
}

/// A group and a kind. Displays as `Deployment.apps`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct GroupKind {
    /// The API group. Empty for the core group.
    pub group: String,
    /// The kind, such as `Deployment`.
    pub kind: String,
}

impl GroupKind {
    /// Creates a `GroupKind` without validating it.
    pub fn new(group: impl Into<String>, kind: impl Into<String>) -> Self {
        Self { group: group.into(), kind: kind.into() }
    }
}

impl fmt::Display for GroupKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&qualified(&self.group, &self.kind))
    }
}

/// Formats `name.group`, or just `name` for the core group.
pub fn qualified(group: &str, name: &str) -> String {
    if group.is_empty() { name.to_owned() } else { format!("{name}.{group}") }
}

/// One cause of a failure.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusCause {
    /// Machine-readable reason, e.g. `FieldValueInvalid`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// A human-readable description.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Path of the field that caused it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub field: String,
}

/// The object that a `Status` refers to, and the causes of the failure.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusDetails {
    /// Name of the object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// Group of the resource or kind.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
    /// Resource (or kind, for validation) of the object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// UID of the object.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// The individual causes, such as one per invalid field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub causes: Vec<StatusCause>,
    /// Seconds to wait before retrying. 0 means unset.
    #[serde(skip_serializing_if = "is_zero")]
    pub retry_after_seconds: i32,
}

/// The `ListMeta` of a `Status`. Empty except when a paginated list has expired.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct StatusMeta {
    /// The resource version of the response.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub resource_version: String,
    /// A token for continuing the list, at the cost of consistency.
    #[serde(skip_serializing_if = "String::is_empty", rename = "continue")]
    pub continue_token: String,
}

/// The Kubernetes `Status` object.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// Always `Status`.
    pub kind: String,
    /// Always `v1`.
    pub api_version: String,
    /// List metadata.
    pub metadata: StatusMeta,
    /// `Success` or `Failure`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub status: String,
    /// A human-readable description.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// Machine-readable reason; empty when unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Further details, which depend on the reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub details: Option<Box<StatusDetails>>,
    /// The HTTP status code. 0 means unset; see [`Status::code`].
    #[serde(skip_serializing_if = "is_zero")]
    pub code: i32,
}

fn is_zero(number: &i32) -> bool {
    *number == 0
}

impl Default for Status {
    fn default() -> Self {
        Self {
            kind: "Status".into(),
            api_version: "v1".into(),
            metadata: StatusMeta::default(),
            status: String::new(),
            message: String::new(),
            reason: String::new(),
            details: None,
            code: 0,
        }
    }
}

impl Status {
    /// Creates a `Failure` status without details.
    pub fn failure(code: u16, reason: &str, message: impl Into<String>) -> Self {
        Self {
            status: "Failure".into(),
            message: message.into(),
            reason: reason.into(),
            code: i32::from(code),
            ..Self::default()
        }
    }

    /// Creates a `Success` status without details.
    pub fn success() -> Self {
        Self { status: "Success".into(), ..Self::default() }
    }

    /// Replaces the details.
    #[must_use]
    pub fn with_details(mut self, details: StatusDetails) -> Self {
        self.details = Some(Box::new(details));
        self
    }

    /// Sets `details.retryAfterSeconds`.
    #[must_use]
    pub fn with_retry_after(mut self, seconds: i32) -> Self {
        self.details.get_or_insert_default().retry_after_seconds = seconds;
        self
    }

    fn for_object(self, group: &str, kind: &str, name: &str) -> Self {
        self.with_details(StatusDetails {
            name: name.into(),
            group: group.into(),
            kind: kind.into(),
            ..StatusDetails::default()
        })
    }

    /// 404 for an object that does not exist.
    pub fn not_found(resource: &GroupResource, name: &str) -> Self {
        let message = format!("{resource} {} not found", gotext::quote(name));
        Self::failure(404, "NotFound", message).for_object(&resource.group, &resource.resource, name)
    }

    /// 404 for a path that is not a known resource.
    pub fn no_resource() -> Self {
        Self::failure(404, "NotFound", "the server could not find the requested resource").for_object("", "", "")
    }

    /// 409 for a name that is already in use.
    pub fn already_exists(resource: &GroupResource, name: &str) -> Self {
        let message = format!("{resource} {} already exists", gotext::quote(name));
        Self::failure(409, "AlreadyExists", message).for_object(&resource.group, &resource.resource, name)
    }

    /// 409 Conflict, with `reason` appended to the message.
    pub fn conflict(resource: &GroupResource, name: &str, reason: &str) -> Self {
        let message = format!("Operation cannot be fulfilled on {resource} {}: {reason}", gotext::quote(name));
        Self::failure(409, "Conflict", message).for_object(&resource.group, &resource.resource, name)
    }

    /// 409 for a stale `resourceVersion` (an optimistic concurrency failure).
    pub fn modified(resource: &GroupResource, name: &str) -> Self {
        let reason = "the object has been modified; please apply your changes to the latest version and try again";
        Self::conflict(resource, name, reason)
    }

    /// 409 for a server-side apply that conflicts with other field managers.
    pub fn apply_conflict(message: impl Into<String>, causes: Vec<StatusCause>) -> Self {
        Self::failure(409, "Conflict", message).with_details(StatusDetails { causes, ..StatusDetails::default() })
    }

    /// 422 with one cause per validation error.
    pub fn invalid(kind: &GroupKind, name: &str, errors: &ErrorList) -> Self {
        let quoted = gotext::quote(name);
        let message = match errors.aggregate() {
            None => format!("{kind} {quoted} is invalid"),
            Some(all) => format!("{kind} {quoted} is invalid: {all}"),
        };

        let causes = errors
            .iter()
            .map(|error| StatusCause {
                reason: error.kind.reason().into(),
                message: error.body(),
                field: error.field.clone(),
            })
            .collect();

        Self::failure(422, "Invalid", message).with_details(StatusDetails {
            name: name.into(),
            group: kind.group.clone(),
            kind: kind.kind.clone(),
            causes,
            ..StatusDetails::default()
        })
    }

    /// 422 with a generic message, returned for a patch that cannot be applied.
    pub fn unprocessable() -> Self {
        Self::failure(422, "Invalid", "the server rejected our request due to an error in our request")
            .for_object("", "", "")
    }

    /// 400 Bad Request.
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::failure(400, "BadRequest", message)
    }

    /// 401 Unauthorized.
    pub fn unauthorized() -> Self {
        Self::failure(401, "Unauthorized", "Unauthorized")
    }

    /// 403 for an object, a collection (empty `name`) or a non-resource path (empty `resource`).
    pub fn forbidden(resource: &GroupResource, name: &str, reason: &str) -> Self {
        let message = if resource.resource.is_empty() && resource.group.is_empty() {
            format!("forbidden: {reason}")
        } else if name.is_empty() {
            format!("{resource} is forbidden: {reason}")
        } else {
            format!("{resource} {} is forbidden: {reason}", gotext::quote(name))
        };
        Self::failure(403, "Forbidden", message).for_object(&resource.group, &resource.resource, name)
    }

    /// 405 for a path that does not support the HTTP method.
    pub fn method_not_allowed() -> Self {
        Self::failure(405, "MethodNotAllowed", "the server does not allow this method on the requested resource")
            .for_object("", "", "")
    }

    /// 410 for a resource version that has been compacted.
    pub fn expired(message: impl Into<String>) -> Self {
        Self::failure(410, "Expired", message)
    }

    /// 410 for something that is permanently unavailable.
    pub fn gone(message: impl Into<String>) -> Self {
        Self::failure(410, "Gone", message)
    }

    /// 429 with a retry delay.
    pub fn too_many_requests(message: impl Into<String>, retry_after_seconds: i32) -> Self {
        Self::failure(429, "TooManyRequests", message).with_retry_after(retry_after_seconds)
    }

    /// 415 for an unsupported `Content-Type`.
    pub fn unsupported_media_type(message: impl Into<String>) -> Self {
        Self::failure(415, "UnsupportedMediaType", message)
    }

    /// 406 for an `Accept` header that cannot be satisfied.
    pub fn not_acceptable(message: impl Into<String>) -> Self {
        Self::failure(406, "NotAcceptable", message).for_object("", "", "")
    }

    /// 413 for a request that exceeds a size limit.
    pub fn request_entity_too_large(message: impl fmt::Display) -> Self {
        Self::failure(413, "RequestEntityTooLarge", format!("Request entity too large: {message}"))
    }

    /// 500 with the reason `InternalError`.
    pub fn internal(message: impl fmt::Display) -> Self {
        let message = message.to_string();
        let cause = StatusCause { message: message.clone(), ..StatusCause::default() };
        Self::failure(500, "InternalError", format!("Internal error occurred: {message}"))
            .with_details(StatusDetails { causes: vec![cause], ..StatusDetails::default() })
    }

    /// 500 without a reason, which is how kube-apiserver reports a plain Go error.
    pub fn unknown(message: impl Into<String>) -> Self {
        Self::failure(500, "", message)
    }

    /// 503 Service Unavailable.
    pub fn service_unavailable(message: impl Into<String>) -> Self {
        Self::failure(503, "ServiceUnavailable", message)
    }

    /// 504 for a request that timed out, with a retry delay.
    pub fn timeout(message: impl fmt::Display, retry_after_seconds: i32) -> Self {
        Self::failure(504, "Timeout", format!("Timeout: {message}")).with_retry_after(retry_after_seconds)
    }

    /// Returns the HTTP status code. If unset, it is 200 for a success and 500 otherwise.
    pub fn code(&self) -> u16 {
        match u16::try_from(self.code) {
            Ok(code) if code != 0 => code,
            _ if self.status == "Success" => 200,
            _ => 500,
        }
    }

    /// Returns whether the reason is `NotFound`.
    pub fn is_not_found(&self) -> bool {
        self.reason == "NotFound"
    }

    /// Returns whether the reason is `Conflict`, as after a concurrent write.
    pub fn is_conflict(&self) -> bool {
        self.reason == "Conflict"
    }

    /// Returns whether the reason is `AlreadyExists`.
    pub fn is_already_exists(&self) -> bool {
        self.reason == "AlreadyExists"
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Status {}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::field::{FieldError, Path};

    #[test]
    fn not_found_matches_kube_apiserver() {
        let status = Status::not_found(&GroupResource::new("apps", "deployments"), "absent");
        let expected = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure", "code": 404, "reason": "NotFound",
            "message": "deployments.apps \"absent\" not found",
            "details": {"group": "apps", "kind": "deployments", "name": "absent"},
        });
        assert_eq!(serde_json::to_value(&status).expect("a status is JSON"), expected);
    }

    #[test]
    fn duplicate_errors_appear_once_in_message_but_keep_their_causes() {
        let path = Path::new("spec").child("replicas");
        let error = FieldError::invalid(&path, -1, "must be greater than or equal to 0");
        let errors = ErrorList::from(vec![error.clone(), error]);
        let status = Status::invalid(&GroupKind::new("autoscaling", "Scale"), "d", &errors);
        let expected =
            "Scale.autoscaling \"d\" is invalid: spec.replicas: Invalid value: -1: must be greater than or equal to 0";
        assert_eq!(status.message, expected);
        assert_eq!(status.details.expect("details").causes.len(), 2);
    }

    #[test]
    fn forbidden_path_has_no_resource_in_message() {
        let status =
            Status::forbidden(&GroupResource::default(), "", "User \"system:anonymous\" cannot get path \"/api\"");
        assert_eq!(status.message, "forbidden: User \"system:anonymous\" cannot get path \"/api\"");
        assert_eq!(serde_json::to_value(&status).expect("a status is JSON")["details"], json!({}));
    }

    #[test]
    fn status_round_trips_through_json() {
        let status = Status::internal("boom");
        let text = serde_json::to_string(&status).expect("a status is JSON");
        assert_eq!(serde_json::from_str::<Status>(&text).expect("deserialize"), status);
    }
}
