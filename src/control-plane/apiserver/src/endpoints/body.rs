//! Request bodies: size limit, decoding from JSON, YAML or protobuf, and field validation.

use std::sync::Arc;

use apimachinery::{
    budget::{self, BODY_BYTES_MAX, BODY_VALUES_MAX},
    json::str_field,
    schema::parse_unique,
    status::Status,
};
use axum::{BoxError, body::Body};
use bytes::Bytes;
use http::{HeaderMap, Request};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde_json::Value;

use super::{
    Failure, Warnings, gojson,
    negotiate::{self, BodyType},
    options::FieldValidation,
    protobuf::{self, ProtobufError},
    yaml_duplicates,
};
use crate::{audit, core::Core, custom::CrdVersion, fail, resources::Resource, schemas};

/// Maximum number of lines and separators in YAML. Most of those that do not begin a value are in block scalars.
const YAML_SEPARATORS_MAX: usize = 4 * BODY_VALUES_MAX;
/// Number of body bytes quoted in an error message.
const SUMMARY_LEN: usize = 30;

/// The group, version and kind that a body must decode to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Target {
    /// API group; empty for the core group.
    pub group: String,
    /// API version.
    pub version: String,
    /// Kind, such as `Pod`.
    pub kind: String,
    /// The CRD version, if this is a custom resource.
    pub custom: Option<Arc<CrdVersion>>,
}

impl Target {
    /// Returns the target for the objects of `resource`.
    pub fn for_resource(resource: &Resource) -> Self {
        Self {
            group: resource.group.clone(),
            version: resource.version.clone(),
            kind: resource.kind.clone(),
            custom: resource.custom.clone(),
        }
    }

    /// Returns the `apiVersion` string.
    pub fn api_version(&self) -> String {
        if self.group.is_empty() { self.version.clone() } else { format!("{}/{}", self.group, self.version) }
    }
}

/// Reads the whole request body.
///
/// # Errors
/// Returns 413 if it has too many bytes or JSON values, and 400 on a read error.
pub async fn read(request: Request<Body>) -> Result<Bytes, Failure> {
    let bytes = Limited::new(request.into_body(), BODY_BYTES_MAX).collect().await.map_err(read_failure)?.to_bytes();
    if matches!(bytes.trim_ascii_start().first(), Some(b'{' | b'[')) && has_too_many_values(&bytes) {
        return Err(fail::too_many(BODY_VALUES_MAX, "values").into());
    }

    audit::request_body(&bytes);
    Ok(bytes)
}

/// Converts the error of a [`Limited`] body.
pub(super) fn read_failure(error: BoxError) -> Failure {
    match error.downcast::<LengthLimitError>() {
        Ok(_) => fail::too_large(BODY_BYTES_MAX).into(),
        Err(error) => Status::bad_request(format!("failed to read request body: {error}")).into(),
    }
}

fn has_too_many_values(json: &[u8]) -> bool {
    json.len() > BODY_VALUES_MAX && budget::count_values(json) > BODY_VALUES_MAX
}

/// Decodes a body as `target` and applies defaults.
///
/// # Errors
/// Returns 415 for an unsupported media type, and 400 for an invalid object.
pub fn decode(
    core: &Core,
    target: &Target,
    headers: &HeaderMap,
    bytes: &Bytes,
    validation: FieldValidation,
    warnings: &Warnings,
) -> Result<Value, Failure> {
    let body_type = negotiate::body_type(headers);
    let json = match body_type {
        Some(BodyType::Json) => bytes.clone(),
        Some(BodyType::Yaml) => to_json(bytes).map_err(|msg| Box::new(unrecognized(target, &msg, bytes)))?,
        Some(BodyType::Protobuf) => from_protobuf(target, bytes)?,
        None => return Err(fail::unknown_body().into()),
    };
    let duplicates = match (body_type, validation) {
        (Some(BodyType::Yaml), FieldValidation::Warn | FieldValidation::Strict) => yaml_duplicates::find(bytes),
        _ => Vec::new(),
    };

    let canonical = if duplicates.is_empty() { parse_canonical(target, &json) } else { None };
    let is_canonical = canonical.is_some();
    let mut object = canonical.map_or_else(|| parse(target, &json), Ok)?;
    if target.custom.is_some() {
        check_custom_type_meta(target, &object, &json)?;
    } else {
        check_type_meta(core, target, &mut object)?;
    }

    if !is_canonical {
        check(target, &json, &mut object, duplicates, validation, warnings)?;
    }
    apis::set_defaults(&target.group, &target.version, &target.kind, &mut object);
    audit::request_object(&object);
    Ok(object)
}

/// Decodes a `DeleteOptions` body; `None` if the body is empty.
///
/// # Errors
/// Returns 400 or 415 like [`decode`].
pub fn decode_options(headers: &HeaderMap, bytes: &Bytes) -> Result<Option<Value>, Failure> {
    if bytes.is_empty() {
        return Ok(None);
    }

    let target =
        Target { group: "meta.k8s.io".into(), version: "v1".into(), kind: "DeleteOptions".into(), custom: None };
    let json = match negotiate::body_type(headers) {
        Some(BodyType::Json) => bytes.clone(),
        Some(BodyType::Yaml) => to_json(bytes).map_err(|msg| Box::new(unrecognized(&target, &msg, bytes)))?,
        Some(BodyType::Protobuf) => from_protobuf(&target, bytes)?,
        None => return Err(fail::unknown_body().into()),
    };
    let mut options = parse(&target, &json)?;
    let kind = options.get("kind").and_then(Value::as_str).unwrap_or("DeleteOptions");
    if kind != "DeleteOptions" {
        return Err(Status::bad_request(format!("decoded object cannot be converted to DeleteOptions: {kind}")).into());
    }

    check(&target, &json, &mut options, Vec::new(), FieldValidation::Ignore, &Warnings::default())?;
    audit::request_object(&options);
    Ok(Some(options))
}

/// Transcodes protobuf to JSON.
fn from_protobuf(target: &Target, bytes: &Bytes) -> Result<Bytes, Failure> {
    match protobuf::decode(bytes) {
        Ok(object) => Ok(Bytes::from(object.to_string())),
        Err(ProtobufError::TooManyValues) => Err(fail::too_many(BODY_VALUES_MAX, "values").into()),
        Err(error @ ProtobufError::Unknown { .. }) => Err(Status::unsupported_media_type(error.to_string()).into()),
        Err(error) => Err(unrecognized(target, &error.to_string(), bytes).into()),
    }
}

/// Transcodes YAML to JSON.
///
/// # Errors
/// Returns the parse error in the format of Go's YAML decoder.
pub fn to_json(bytes: &Bytes) -> Result<Bytes, String> {
    let too_large = || fail::too_many(BODY_VALUES_MAX, "values").message;
    // The parser holds the whole document in memory before the first value can be counted.
    if bytes.iter().filter(|byte| b"\n\r,[{".contains(byte)).count() > YAML_SEPARATORS_MAX {
        return Err(too_large());
    }

    let text = std::str::from_utf8(bytes).map_err(|error| format!("yaml: {error}"))?;
    let value: Value =
        yaml::from_str(text).map_err(|error| format!("error converting YAML to JSON: {}", yaml::go_message(&error)))?;
    let json = Bytes::from(value.to_string());
    if has_too_many_values(&json) { Err(too_large()) } else { Ok(json) }
}

/// Parses and canonicalizes an object of a built-in kind, unless there may be something to report.
fn parse_canonical(target: &Target, json: &[u8]) -> Option<Value> {
    if target.custom.is_some() {
        return None;
    }
    let mut object = parse_unique(json).filter(Value::is_object)?;
    schemas::try_canonicalize(target, &mut object).then_some(object)
}

fn parse(target: &Target, json: &Bytes) -> Result<Value, Failure> {
    let reject = |msg: &str| {
        Box::new(unrecognized(target, &format!("couldn't get version/kind; json parse error: {msg}"), json))
    };
    let object: Value = serde_json::from_slice(json)
        .map_err(|error| reject(&gojson::syntax_error(json).unwrap_or_else(|| error.to_string())))?;
    if !object.is_object() {
        let actual = match object {
            Value::Array(_) => "array",
            Value::String(_) => "string",
            Value::Number(_) => "number",
            Value::Bool(_) => "bool",
            _ => return Ok(Value::Object(serde_json::Map::new())),
        };
        return Err(reject(&format!(
            "json: cannot unmarshal {actual} into Go value of type struct {{ APIVersion string \"json:\\\"apiVersion,omitempty\\\"\"; \
             Kind string \"json:\\\"kind,omitempty\\\"\" }}"
        )));
    }

    Ok(object)
}

/// Checks `apiVersion` and `kind` against the target, and fills them in if missing.
fn check_type_meta(core: &Core, target: &Target, object: &mut Value) -> Result<(), Failure> {
    let text = |field: &str| str_field(object, field).to_owned();
    let kind = text("kind");
    let api_version = text("apiVersion");
    let expected = target.api_version();

    // Clients older than Kubernetes 1.22 send this version, which has the same fields.
    let is_v1beta1_eviction = target.kind == "Eviction" && api_version == "policy/v1beta1";
    let actual_version = if api_version.is_empty() || is_v1beta1_eviction { expected.clone() } else { api_version };
    let actual_kind = if kind.is_empty() { target.kind.clone() } else { kind };
    if actual_version != expected || actual_kind != target.kind {
        let (group, version) = actual_version.rsplit_once('/').unwrap_or(("", &actual_version));
        let reject = |msg: String| {
            let message = format!("{actual_kind} in version {version:?} cannot be handled as a {}: {msg}", target.kind);
            Err(Box::new(Status::bad_request(message)))
        };
        if !core.table().has_kind(group, version, &actual_kind) {
            return reject(format!(
                "no kind {actual_kind:?} is registered for version {actual_version:?} in scheme \"pkg/api/legacyscheme/scheme.go:30\""
            ));
        }

        if actual_kind == target.kind {
            let message = format!(
                "the API version in the data ({actual_version}) does not match the expected API version ({expected})"
            );
            return Err(Status::bad_request(message).into());
        }

        return reject(format!(
            "converting ({version}.{actual_kind}) to ({}.{}): unknown conversion",
            internal_package(target),
            target.kind
        ));
    }

    object["apiVersion"] = expected.into();
    object["kind"] = actual_kind.into();
    Ok(())
}

/// Checks `apiVersion` and `kind` of a custom resource, where both are required.
fn check_custom_type_meta(target: &Target, object: &Value, json: &Bytes) -> Result<(), Failure> {
    let kind = str_field(object, "kind");
    let api_version = str_field(object, "apiVersion");
    let expected = target.api_version();
    if kind.is_empty() {
        let msg = format!("Object 'Kind' is missing in '{}'", String::from_utf8_lossy(json));
        return Err(unrecognized(target, &msg, json).into());
    }

    if api_version != expected {
        let msg =
            format!("the API version in the data ({api_version}) does not match the expected API version ({expected})");
        return Err(Status::bad_request(msg).into());
    }

    if kind != target.kind {
        let name = object.pointer("/metadata/name").and_then(Value::as_str).unwrap_or_default();
        let msg = format!("Invalid value: {kind:?}: must be {}", target.kind);
        return Err(fail::invalid_one(&target.group, kind, name, "kind", "FieldValueInvalid", &msg).into());
    }
    Ok(())
}

/// Returns the Go package name of the kind's internal version in kube-apiserver.
fn internal_package(target: &Target) -> &str {
    if target.group.is_empty() { "core" } else { target.group.split('.').next().unwrap_or_default() }
}

/// Decodes against the schema, and handles unknown and duplicate fields according to `fieldValidation`.
fn check(
    target: &Target,
    json: &Bytes,
    object: &mut Value,
    yaml_duplicates: Vec<String>,
    validation: FieldValidation,
    warnings: &Warnings,
) -> Result<(), Failure> {
    let reject = |msg: String| {
        let message =
            format!("{} in version {:?} cannot be handled as a {}: {msg}", target.kind, target.version, target.kind);
        Box::new(Status::bad_request(message))
    };
    let problems = schemas::check(target, json, object).map_err(reject)?;
    match validation {
        FieldValidation::Ignore => {}
        FieldValidation::Warn => yaml_duplicates.into_iter().chain(problems).for_each(|problem| warnings.add(problem)),
        FieldValidation::Strict if yaml_duplicates.is_empty() && problems.is_empty() => {}
        FieldValidation::Strict => {
            let yaml_error = (!yaml_duplicates.is_empty()).then(|| yaml_duplicates::error(&yaml_duplicates));
            let errors: Vec<String> = yaml_error.into_iter().chain(problems).collect();
            return Err(reject(format!("strict decoding error: {}", errors.join(", "))));
        }
    }

    Ok(())
}

fn unrecognized(target: &Target, msg: &str, body: &[u8]) -> Status {
    Status::bad_request(format!(
        "the object provided is unrecognized (must be of type {}): {msg} ({})",
        target.kind,
        summary(body)
    ))
}

fn summary(body: &[u8]) -> String {
    let prefix = &body[..body.len().min(SUMMARY_LEN)];
    let more = if body.len() > SUMMARY_LEN { " ..." } else { "" };
    match body.first() {
        None => "<empty>".into(),
        Some(b'{') => format!("{}{more}", String::from_utf8_lossy(prefix)),
        Some(_) => format!("{}{more}", hex::encode(prefix)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_truncates_body() {
        assert_eq!(summary(b""), "<empty>");
        assert_eq!(summary(b"{\"broken"), "{\"broken");
        assert_eq!(summary(b"ab"), "6162");
        assert!(summary(&[b'{'; 100]).ends_with(" ..."));
    }

    #[test]
    fn yaml_converts_to_json_or_reports_go_error() {
        let json = to_json(&Bytes::from_static(b"a: [1, b]\n")).unwrap();
        assert_eq!(&json[..], br#"{"a":[1,"b"]}"#);
        let msg = to_json(&Bytes::from_static(b"a: [b\n")).unwrap_err();
        assert_eq!(msg, "error converting YAML to JSON: yaml: line 1: did not find expected ',' or ']'");
    }

    #[test]
    fn yaml_aliases_expand_up_to_the_limit() {
        let convert = |aliases: usize| {
            let yaml = format!("a: &a [{{b: {}}}, 1, 1.5, ~]\nc: [{}]", "x".repeat(100_000), "*a,".repeat(aliases));
            to_json(&yaml.into()).map(|json| json.len() / 100_000)
        };
        assert_eq!(convert(10), Ok(11));
        assert_eq!(
            convert(1000),
            Err("error converting YAML to JSON: yaml: document contains excessive aliasing".into())
        );
    }

    #[tokio::test]
    async fn values_are_limited_in_json_and_yaml() {
        let list = |values: usize| Bytes::from(format!("[{}0]", "0,".repeat(values - 2)));
        let read = async |values| read(Request::new(Body::from(list(values)))).await.map_err(|status| status.code());
        assert!(read(BODY_VALUES_MAX).await.is_ok());
        assert_eq!(read(BODY_VALUES_MAX + 1).await, Err(413));

        assert!(to_json(&list(BODY_VALUES_MAX)).is_ok());
        for values in [BODY_VALUES_MAX + 1, 1_500_000] {
            assert!(to_json(&list(values)).unwrap_err().contains("more than 120000 values"));
        }
    }

    #[tokio::test]
    async fn oversized_body_is_rejected() {
        let request = Request::new(Body::from(vec![b' '; BODY_BYTES_MAX + 1]));
        let failure = read(request).await.unwrap_err();
        assert_eq!(failure.code(), 413);
    }
}
