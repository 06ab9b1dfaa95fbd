//! Sends an AdmissionReview and applies its response.

use std::collections::BTreeMap;

use apimachinery::status::{Status, StatusDetails};
use base64::{Engine, engine::general_purpose::STANDARD};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};

use super::{AdmissionAttributes, CallError, call, config::Webhook};
use crate::{audit, endpoints::Failure, lenient, schemas};

/// A call that yielded no decision. The webhook's `failurePolicy` applies.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReviewError {
    #[error("failed to call webhook: {0}")]
    Call(#[from] CallError),
    #[error("webhook response is missing a response")]
    NoResponse,
    #[error("expected response.uid={expected:?}, got {actual:?}")]
    WrongUid { expected: String, actual: String },
}

/// A patch that cannot be applied. It fails the request whatever the `failurePolicy`.
#[derive(Debug, thiserror::Error)]
enum PatchError {
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    #[error(transparent)]
    Syntax(#[from] serde_json::Error),
    #[error(transparent)]
    Apply(#[from] json_patch::PatchError),
    #[error("the result is not an object")]
    NotAnObject,
}

/// The `response` of an AdmissionReview.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct AdmissionResponse {
    #[serde(deserialize_with = "lenient::field")]
    uid: String,
    #[serde(deserialize_with = "lenient::field")]
    allowed: bool,
    #[serde(deserialize_with = "lenient::field")]
    status: DenialStatus,
    /// A base64-encoded JSON Patch, or empty.
    #[serde(deserialize_with = "lenient::field")]
    patch: String,
    #[serde(deserialize_with = "lenient::list")]
    warnings: Vec<String>,
    #[serde(deserialize_with = "lenient::string_map")]
    audit_annotations: BTreeMap<String, String>,
}

/// The fields of a webhook's `Status` that reach the client.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct DenialStatus {
    #[serde(deserialize_with = "lenient::field")]
    code: u16,
    #[serde(deserialize_with = "lenient::field")]
    reason: String,
    #[serde(deserialize_with = "lenient::field")]
    message: String,
    #[serde(deserialize_with = "lenient::field")]
    details: Option<Box<StatusDetails>>,
}

/// Decodes the `response` of a review; `None` if it is missing or not an object.
pub fn response<T: DeserializeOwned>(mut review: Value) -> Option<T> {
    // serde would also accept an array for a struct.
    let response = review.get_mut("response").map(Value::take).filter(Value::is_object)?;
    T::deserialize(response).ok()
}

/// Sends an AdmissionReview for the request.
pub(super) async fn send(
    attrs: &AdmissionAttributes<'_>,
    webhook: &Webhook,
    object: Option<&Value>,
    old: Option<&Value>,
) -> Result<AdmissionResponse, ReviewError> {
    let uid = attrs.core.entropy.uuid();
    let mut request = attrs.admission_request();
    request["uid"] = uid.as_str().into();
    request["object"] = json!(object);
    request["oldObject"] = json!(old);

    let review = json!({"kind": "AdmissionReview", "apiVersion": "admission.k8s.io/v1", "request": request});
    let reply = call(attrs.core, &webhook.client_config, webhook.timeout_seconds(), &review).await?;

    let response: AdmissionResponse = response(reply).ok_or(ReviewError::NoResponse)?;
    if response.uid != uid {
        return Err(ReviewError::WrongUid { expected: uid, actual: response.uid });
    }
    Ok(response)
}

impl AdmissionResponse {
    /// Applies the warnings and audit annotations of the webhook `name`, and its denial or its patch.
    pub(super) fn apply(
        self,
        attrs: &AdmissionAttributes<'_>,
        name: &str,
        object: Option<&mut Value>,
    ) -> Result<(), Failure> {
        for warning in self.warnings {
            attrs.context.warnings.add(warning);
        }
        for (key, value) in &self.audit_annotations {
            audit::admission_annotation(&format!("{name}/{key}"), value);
        }
        if !self.allowed {
            return Err(Box::new(denial(name, self.status)));
        }

        let Some(object) = object.filter(|_| !self.patch.is_empty()) else { return Ok(()) };
        apply_patch(object, &self.patch).map_err(|error| invalid_patch(name, error))?;

        let target = attrs.target();
        schemas::canonicalize(&target, object).map_err(|message| invalid_patch(name, message))?;
        apis::set_defaults(&target.group, &target.version, &target.kind, object);
        Ok(())
    }
}

fn apply_patch(object: &mut Value, encoded: &str) -> Result<(), PatchError> {
    let patch: json_patch::Patch = serde_json::from_slice(&STANDARD.decode(encoded)?)?;
    *object = crate::endpoints::json_patch::apply_trusted(object, patch)?;
    if object.is_object() { Ok(()) } else { Err(PatchError::NotAnObject) }
}

fn invalid_patch(name: &str, cause: impl std::fmt::Display) -> Status {
    Status::internal(format!("failed calling webhook {name:?}: received an invalid patch: {cause}"))
}

/// Builds the `Status` for a denied request.
fn denial(name: &str, status: DenialStatus) -> Status {
    let denied = format!("admission webhook {name:?} denied the request");
    let message = match (status.message.as_str(), status.reason.as_str()) {
        ("", "") => format!("{denied} without explanation"),
        ("", reason) => format!("{denied}: {reason}"),
        (message, _) => format!("{denied}: {message}"),
    };
    Status { details: status.details, ..Status::failure(status.code.max(400), &status.reason, message) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(fields: Value) -> AdmissionResponse {
        response(json!({"response": fields})).unwrap()
    }

    #[test]
    fn response_is_extracted_only_from_valid_reviews() {
        assert_eq!(decode(json!({"uid": "u"})).uid, "u");
        for review in [json!([]), json!(1), json!({}), json!({"response": 1}), json!({"response": ["u", true]})] {
            assert!(response::<AdmissionResponse>(review).is_none());
        }
    }

    #[test]
    fn only_true_allows_a_request() {
        assert!(decode(json!({"allowed": true})).allowed);
        for allowed in [json!(false), json!(null), json!("true"), json!(1)] {
            assert!(!decode(json!({"allowed": allowed})).allowed, "{allowed}");
        }
    }

    #[test]
    fn mistyped_fields_do_not_invalidate_a_response() {
        let response =
            decode(json!({"allowed": true, "patch": null, "warnings": ["w", 1], "auditAnnotations": {"k": 1}}));

        assert!(response.allowed);
        assert_eq!(response.warnings, ["w"]);
        assert_eq!(response.audit_annotations["k"], "");
    }

    #[test]
    fn denial_messages_match_upstream() {
        for (result, code, message) in [
            (json!(null), 400, "admission webhook \"w\" denied the request without explanation"),
            (json!({"code": 403, "message": "no"}), 403, "admission webhook \"w\" denied the request: no"),
            (json!({"code": 200, "reason": "Because"}), 400, "admission webhook \"w\" denied the request: Because"),
        ] {
            let status = denial("w", decode(json!({"status": result})).status);
            assert_eq!((status.code(), status.message.as_str()), (code, message));
        }
    }

    #[test]
    fn denial_keeps_only_well_formed_details() {
        let details = |details: Value| denial("w", decode(json!({"status": {"details": details}})).status).details;

        assert_eq!(details(json!({"name": "n"})).unwrap().name, "n");
        assert_eq!(details(json!({"causes": 1})), None);
    }
}
