//! Typed, read-only views of unstructured objects, for code that makes security decisions.
//!
//! Each function decodes only part of an object. In particular `status` is skipped unless requested, because k8s-openapi
//! rejects some statuses that the API accepts (a `Condition` without `lastTransitionTime`, for example).
//!
//! Do not write a decoded value back: k8s-openapi fills in required fields that were absent.

use k8s_openapi::{Metadata, Resource, apimachinery::pkg::apis::meta::v1::ObjectMeta};
use serde::de::{DeserializeOwned, value::MapDeserializer};
use serde_json::Value;

/// An object does not match its k8s-openapi type. Callers must fail closed.
#[derive(Debug, thiserror::Error)]
#[error("failed to decode {what}: {source}")]
pub struct DecodeError {
    what: &'static str,
    source: serde_json::Error,
}

/// Decodes everything except `status` and `metadata.managedFields`. `apiVersion` and `kind` are not checked.
///
/// # Errors
/// Fails if a decoded field has the wrong type.
pub fn decode<K: Metadata<Ty = ObjectMeta> + DeserializeOwned>(object: &Value) -> Result<K, DecodeError> {
    let mut typed: K = decode_without_metadata(object)?;
    *typed.metadata_mut() = decode_metadata(object)?;
    Ok(typed)
}

/// Like [`decode`], but leaves `metadata` empty. Use it on hot paths that do not read metadata.
///
/// # Errors
/// Fails if a decoded field has the wrong type.
pub fn decode_without_metadata<K: Resource + DeserializeOwned>(object: &Value) -> Result<K, DecodeError> {
    decode_except(object, &["apiVersion", "kind", "metadata", "status"], K::KIND)
}

/// Decodes only `metadata`, without `managedFields`. Missing metadata is empty.
///
/// # Errors
/// Fails if a decoded field has the wrong type.
pub fn decode_metadata(object: &Value) -> Result<ObjectMeta, DecodeError> {
    match &object["metadata"] {
        Value::Null => Ok(ObjectMeta::default()),
        metadata => decode_except(metadata, &["managedFields"], "metadata"),
    }
}

/// Decodes only `spec`, leaving the fields in `skipped` unset.
///
/// # Errors
/// Fails if `spec` is missing or a decoded field has the wrong type.
pub fn decode_spec_except<S: DeserializeOwned>(object: &Value, skipped: &[&str]) -> Result<S, DecodeError> {
    decode_except(&object["spec"], skipped, "spec")
}

/// Decodes only the named `fields` of `spec`, leaving the others unset. A missing spec is empty.
///
/// # Errors
/// Fails if a decoded field has the wrong type.
pub fn decode_spec_fields<S: Default + DeserializeOwned>(object: &Value, fields: &[&str]) -> Result<S, DecodeError> {
    match &object["spec"] {
        Value::Null => Ok(S::default()),
        spec => decode_matching(spec, &|name| fields.contains(&name), "spec"),
    }
}

/// Decodes only `status`. A missing status is empty.
///
/// # Errors
/// Fails if a field has the wrong type, or if k8s-openapi requires a field that is absent.
pub fn decode_status<S: Default + DeserializeOwned>(object: &Value) -> Result<S, DecodeError> {
    match &object["status"] {
        Value::Null => Ok(S::default()),
        status => decode_except(status, &[], "status"),
    }
}

fn decode_except<T: DeserializeOwned>(value: &Value, skipped: &[&str], what: &'static str) -> Result<T, DecodeError> {
    decode_matching(value, &|name| !skipped.contains(&name), what)
}

fn decode_matching<T: DeserializeOwned>(
    value: &Value,
    is_decoded: &dyn Fn(&str) -> bool,
    what: &'static str,
) -> Result<T, DecodeError> {
    let result = match value.as_object() {
        Some(fields) => {
            let fields = fields.iter().map(|(name, value)| (name.as_str(), value));
            T::deserialize(MapDeserializer::new(fields.filter(|(name, _)| is_decoded(name))))
        }
        None => Err(serde::de::Error::custom("expected a JSON object")),
    };
    result.map_err(|source| DecodeError { what, source })
}
