//! CRD conversion webhooks.
//!
//! Results are cached on the watch cache entry, so the webhook is called once per object and version however many
//! clients read or watch it. Objects are converted in batches. A request that waits for a webhook does not block other
//! requests.

use std::{iter, sync::Arc};

use apimachinery::{
    field, gotext,
    json::{str_at, string_vec_at},
    status::Status,
};
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::CrdVersion;
use crate::{
    cacher::{ConversionSender, Entry},
    core::Core,
    endpoints::Failure,
    lenient,
    resources::Resource,
    webhooks::{self, CallError, ClientConfig},
};

/// Timeout of one webhook call.
const TIMEOUT_SECONDS: u64 = 30;
/// Maximum size of a batch. A single larger object is sent on its own.
const MAX_BATCH_BYTES: usize = 1024 * 1024;
/// The type of a v1 response, as Go formats it.
const REVIEW_TYPE: &str = "apiextensions.k8s.io/v1, Kind=ConversionReview";

/// A failed conversion. The messages match kube-apiserver. `gvk` is the type of the objects that were sent.
#[derive(Debug, thiserror::Error)]
enum ConversionError {
    #[error("no supported conversion review versions")]
    NoReviewVersion,
    #[error("conversion webhook for {gvk} failed: {source}")]
    Review { gvk: String, source: ReviewError },
    #[error("conversion webhook for {gvk} returned {actual} objects, expected {expected}")]
    ObjectCount { gvk: String, actual: usize, expected: usize },
    #[error("conversion webhook for {gvk} returned {source}")]
    Object { gvk: String, source: ObjectError },
    #[error("conversion was interrupted; try again")]
    Interrupted,
}

impl From<ConversionError> for Failure {
    fn from(error: ConversionError) -> Self {
        Box::new(Status::unknown(error.to_string()))
    }
}

/// A call that yielded no objects.
#[derive(Debug, thiserror::Error)]
enum ReviewError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("expected webhook response of {REVIEW_TYPE}, got {actual}")]
    WrongType { actual: String },
    #[error("no response provided")]
    NoResponse,
    #[error("expected response.uid={}, got {}", gotext::quote(.expected), gotext::quote(.actual))]
    WrongUid { expected: String, actual: String },
    #[error("response.result.status was '{status}', not 'Success'")]
    Unsuccessful { status: String },
    /// The webhook's own explanation.
    #[error("{message}")]
    Rejected { message: String },
}

/// A converted object with changes that a webhook may not make.
#[derive(Debug, thiserror::Error)]
enum ObjectError {
    #[error("invalid object at index {index}: invalid {field} (expected {expected}, received {actual})")]
    WrongType { index: usize, field: &'static str, expected: String, actual: String },
    #[error("invalid object: must have the same {field}: {before} != {after}")]
    IdentityChanged { field: &'static str, before: String, after: String },
    /// The message is one of Kubernetes' metadata validation.
    #[error("invalid metadata: {message}")]
    Metadata { message: String },
}

/// The `response` of a ConversionReview.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ConversionResponse {
    #[serde(deserialize_with = "lenient::field")]
    uid: String,
    #[serde(deserialize_with = "lenient::field")]
    result: ConversionStatus,
    #[serde(deserialize_with = "lenient::field")]
    converted_objects: Vec<Value>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ConversionStatus {
    #[serde(deserialize_with = "lenient::field")]
    status: String,
    #[serde(deserialize_with = "lenient::field")]
    message: String,
}

/// The conversion webhook of a CRD.
#[derive(Debug, PartialEq, Eq)]
pub struct Webhook {
    client_config: ClientConfig,
    /// The first entry of `conversionReviewVersions` that this server supports.
    review_version: Option<String>,
}

impl Webhook {
    /// Returns the CRD's webhook if its conversion strategy is `Webhook`.
    pub fn from_crd(crd: &Value) -> Option<Self> {
        let conversion = crd.pointer("/spec/conversion").filter(|conversion| conversion["strategy"] == "Webhook")?;
        let versions = string_vec_at(conversion, "/webhook/conversionReviewVersions");
        Some(Self {
            client_config: ClientConfig::deserialize(&conversion["webhook"]["clientConfig"]).unwrap_or_default(),
            review_version: versions.into_iter().find(|version| matches!(version.as_str(), "v1" | "v1beta1")),
        })
    }

    /// Converts `objects`, none of which may already be in `api_version`.
    async fn convert(&self, core: &Core, objects: &[Value], api_version: &str) -> Result<Vec<Value>, ConversionError> {
        let Some(first) = objects.first() else { return Ok(Vec::new()) };
        let version = self.review_version.as_deref().ok_or(ConversionError::NoReviewVersion)?;

        let uid = core.entropy.uuid();
        let review = json!({
            "kind": "ConversionReview", "apiVersion": format!("apiextensions.k8s.io/{version}"),
            "request": {"uid": uid, "desiredAPIVersion": api_version, "objects": objects},
        });
        let review = webhooks::call(core, &self.client_config, TIMEOUT_SECONDS, &review).await;

        let converted = review.map_err(ReviewError::Call).and_then(|review| parse_response(review, version, &uid));
        let converted = converted.map_err(|source| ConversionError::Review { gvk: gvk(first), source })?;
        if converted.len() != objects.len() {
            return Err(ConversionError::ObjectCount {
                gvk: gvk(first),
                actual: converted.len(),
                expected: objects.len(),
            });
        }

        let validated = objects.iter().zip(converted).enumerate().map(|(index, (original, converted))| {
            validate_converted(original, converted, api_version, index)
                .map_err(|source| ConversionError::Object { gvk: gvk(first), source })
        });
        validated.collect()
    }
}

/// Formats an object's type like Go's `GroupVersionKind`.
fn gvk(object: &Value) -> String {
    format!("{}, Kind={}", str_at(object, "/apiVersion"), str_at(object, "/kind"))
}

/// Validates a ConversionReview response and returns its objects.
fn parse_response(review: Value, version: &str, uid: &str) -> Result<Vec<Value>, ReviewError> {
    // v1beta1 responses are not required to carry their type or the request UID.
    let is_strict = version == "v1";
    if is_strict && gvk(&review) != REVIEW_TYPE {
        return Err(ReviewError::WrongType { actual: gvk(&review) });
    }

    let response: ConversionResponse = webhooks::response(review).ok_or(ReviewError::NoResponse)?;
    if is_strict && response.uid != uid {
        return Err(ReviewError::WrongUid { expected: uid.to_owned(), actual: response.uid });
    }

    match response.result {
        ConversionStatus { status, .. } if status == "Success" => Ok(response.converted_objects),
        ConversionStatus { status, message } if message.is_empty() => Err(ReviewError::Unsuccessful { status }),
        ConversionStatus { message, .. } => Err(ReviewError::Rejected { message }),
    }
}

/// Validates a converted object and restores the original metadata. A webhook may only change labels and annotations.
fn validate_converted(
    original: &Value,
    mut converted: Value,
    api_version: &str,
    index: usize,
) -> Result<Value, ObjectError> {
    let mismatch = |field, expected: &str, actual: &str| ObjectError::WrongType {
        index,
        field,
        expected: expected.to_owned(),
        actual: actual.to_owned(),
    };
    if str_at(&converted, "/apiVersion") != api_version {
        return Err(mismatch("groupVersion", api_version, str_at(&converted, "/apiVersion")));
    }
    if converted["kind"] != original["kind"] {
        return Err(mismatch("kind", str_at(original, "/kind"), str_at(&converted, "/kind")));
    }

    for (field, name) in [("name", "name"), ("namespace", "namespace"), ("uid", "UID")] {
        let get = |object| str_at(object, &format!("/metadata/{field}")).to_owned();
        let before = get(original);
        let after = get(&converted);
        if before != after {
            return Err(ObjectError::IdentityChanged { field: name, before, after });
        }
    }

    let merged = merge_metadata(original, &mut converted).map_err(|message| ObjectError::Metadata { message })?;
    converted["metadata"] = merged.into();
    Ok(converted)
}

fn merge_metadata(original: &Value, converted: &mut Value) -> Result<Map<String, Value>, String> {
    let mut returned = match converted.get_mut("metadata").map(Value::take) {
        None => return Err("missing metadata in converted object".to_owned()),
        Some(Value::Object(returned)) => returned,
        Some(other) => {
            return Err(format!("invalid metadata of type {} in converted object", gotext::type_name(&other)));
        }
    };

    let mut metadata = original.get("metadata").and_then(Value::as_object).cloned().unwrap_or_default();
    for name in ["labels", "annotations"] {
        let before = metadata.remove(name);
        let after = match returned.remove(name) {
            None | Some(Value::Null) => continue,
            Some(Value::Object(after)) => after,
            Some(other) => {
                return Err(format!(
                    "invalid metadata.{name} of type {} in converted object",
                    gotext::type_name(&other)
                ));
            }
        };
        if let Some((key, value)) = after.iter().find(|(_, value)| !value.is_string()) {
            let kind = gotext::type_name(value);
            return Err(format!("metadata.{name}[{key}] must be a string, but is {kind} in converted object"));
        }

        let after = Value::Object(after);
        if before.as_ref() != Some(&after) {
            let errors =
                if name == "labels" { apis::validate_labels(&after) } else { apis::validate_annotations(&after) };
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            field::aggregate(&errors).map_or(Ok(()), Err)?;
        }
        metadata.insert(name.to_owned(), after);
    }

    Ok(metadata)
}

impl CrdVersion {
    /// Returns whether converting `object` to `api_version` requires a webhook call.
    pub fn needs_webhook(&self, object: &Value, api_version: &str) -> bool {
        self.webhook.is_some() && str_at(object, "/apiVersion") != api_version
    }

    /// Converts `object` with the webhook. Returns it unchanged if the CRD has none.
    ///
    /// # Errors
    /// Returns 500 if the webhook fails.
    pub async fn convert(&self, core: &Core, object: Value, api_version: &str) -> Result<Value, Failure> {
        let Some(webhook) = &self.webhook else { return Ok(object) };
        let converted = webhook.convert(core, std::slice::from_ref(&object), api_version).await?;
        Ok(converted.into_iter().next().map_or(object, |converted| self.prune(converted)))
    }
}

/// Converts the entries that need a webhook call to the version of `resource`, and returns the others unchanged.
///
/// # Errors
/// Returns 500 if the webhook fails.
pub async fn convert_entries(
    core: &Core,
    resource: &Resource,
    mut entries: Vec<Arc<Entry>>,
) -> Result<Vec<Arc<Entry>>, Failure> {
    let Some(custom) = resource.custom.as_ref().filter(|custom| custom.webhook.is_some()) else { return Ok(entries) };
    let api_version = resource.api_version();
    let mut converted = Vec::new();
    let mut missing = Vec::new();
    for (index, entry) in entries.iter().enumerate().filter(|(_, entry)| entry.encoded.api_version() != api_version) {
        let (result, sender) = entry.conversion(&api_version, custom.crd_revision.0);
        converted.push((index, result));
        missing.extend(sender.map(|sender| (entry.clone(), sender)));
    }

    if !missing.is_empty() {
        // Spawned so that it survives cancellation of this request, since other requests may await the result.
        tokio::spawn(convert_missing(core.clone(), custom.clone(), api_version, missing));
    }

    for (index, result) in converted {
        entries[index] = result.await.map_err(|_| ConversionError::Interrupted)??;
    }
    Ok(entries)
}

async fn convert_missing(
    core: Core,
    custom: Arc<CrdVersion>,
    api_version: String,
    missing: Vec<(Arc<Entry>, ConversionSender)>,
) {
    let Some(webhook) = &custom.webhook else { return };
    let mut missing = missing.into_iter().peekable();
    while missing.peek().is_some() {
        let mut bytes = 0;
        let mut fits = |(entry, _): &(Arc<Entry>, ConversionSender)| {
            let is_first = bytes == 0;
            bytes += entry.encoded.stored().len();
            is_first || bytes <= MAX_BATCH_BYTES
        };
        let batch: Vec<(Arc<Entry>, ConversionSender)> = iter::from_fn(|| missing.next_if(&mut fits)).collect();
        let objects: Vec<Value> = batch.iter().map(|(entry, _)| custom.prune_and_default(entry.decode())).collect();
        let mut converted =
            webhook.convert(&core, &objects, &api_version).await.map(Vec::into_iter).map_err(Failure::from);
        for (entry, sender) in batch {
            let result = match &mut converted {
                Ok(objects) => objects.next().map(|object| Arc::new(entry.converted(&custom.prune(object)))),
                Err(failure) => {
                    // All waiters may have been cancelled.
                    let _ = sender.send(Err(failure.clone()));
                    continue;
                }
            };
            if let Some(result) = result {
                let _ = sender.send(Ok(result));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_must_match_request_and_report_success() {
        let review = |uid: &str, result: Value| {
            json!({"kind": "ConversionReview", "apiVersion": "apiextensions.k8s.io/v1",
                "response": {"uid": uid, "result": result, "convertedObjects": [1]}})
        };
        let success = json!({"status": "Success"});
        assert_eq!(parse_response(review("u", success.clone()), "v1", "u").unwrap(), [json!(1)]);
        assert!(parse_response(review("", success.clone()), "v1beta1", "u").is_ok());

        let expected =
            "expected webhook response of apiextensions.k8s.io/v1, Kind=ConversionReview, got v1, Kind=Status";
        for (review, msg) in [
            (review("x", success), r#"expected response.uid="u", got "x""#),
            (review("u", json!({"status": "Failure"})), "response.result.status was 'Failure', not 'Success'"),
            (review("u", json!({"status": "Failure", "message": "no"})), "no"),
            (json!({"kind": "Status", "apiVersion": "v1"}), expected),
            (json!({"kind": "ConversionReview", "apiVersion": "apiextensions.k8s.io/v1"}), "no response provided"),
        ] {
            assert_eq!(parse_response(review, "v1", "u").unwrap_err().to_string(), msg);
        }
        assert_eq!(parse_response(json!([]), "v1beta1", "u").unwrap_err().to_string(), "no response provided");
    }

    #[test]
    fn webhook_may_only_change_labels_and_annotations() {
        let object = |version: &str, metadata: Value| json!({"apiVersion": version, "kind": "K", "metadata": metadata});
        let original = object("g/v1", json!({"name": "n", "uid": "u", "generation": 1, "labels": {"a": "b"}}));
        let validated =
            |version: &str, metadata: Value| validate_converted(&original, object(version, metadata), "g/v2", 0);
        let changed = validated("g/v2", json!({"name": "n", "uid": "u", "generation": 7, "annotations": {"c": "d"}}));
        let expected = json!({"name": "n", "uid": "u", "generation": 1, "annotations": {"c": "d"}});
        assert_eq!(changed.unwrap()["metadata"], expected);

        for (version, metadata, msg) in [
            ("g/v1", json!({}), "invalid object at index 0: invalid groupVersion (expected g/v2, received g/v1)"),
            ("g/v2", json!({"name": "m"}), "invalid object: must have the same name: n != m"),
            ("g/v2", json!({"name": "n", "uid": "x"}), "invalid object: must have the same UID: u != x"),
            (
                "g/v2",
                json!({"name": "n", "uid": "u", "labels": {"a": 1}}),
                "invalid metadata: metadata.labels[a] must be a string, but is int64 in converted object",
            ),
        ] {
            assert_eq!(validated(version, metadata).unwrap_err().to_string(), msg);
        }

        let error = validated("g/v2", json!({"name": "n", "uid": "u", "labels": {"a": "/"}})).unwrap_err().to_string();
        assert!(error.starts_with("invalid metadata: metadata.labels: Invalid value: \"/\": "), "{error}");
    }
}
