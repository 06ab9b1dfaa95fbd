//! The `patch` verb: JSON patch, merge patch and strategic merge patch. Server-side apply is in `apply`.

use std::sync::Arc;

use apimachinery::{
    gotext,
    schema::{
        Tree,
        decode::{check_conversion, duplicates},
        parse_unique, strategic,
    },
    status::Status,
};
use axum::body::Body;
use bytes::Bytes;
use http::{Request, StatusCode};
use serde_json::Value;

use super::{
    Context, Failure, HandlerResult, Renderer, UpdatedObject, Warnings, apply, body, create, gojson, negotiate,
    options::{FieldValidation, WriteOptions},
    update,
};
use crate::{core::Core, fail, resources::Resource, schemas};

/// Maximum number of operations in a JSON patch.
const OPERATIONS_MAX: usize = 10_000;

pub(super) const JSON_PATCH: &str = "application/json-patch+json";
pub(super) const MERGE_PATCH: &str = "application/merge-patch+json";
pub(super) const STRATEGIC_PATCH: &str = "application/strategic-merge-patch+json";

/// Media type of server-side apply.
pub const APPLY_YAML: &str = "application/apply-patch+yaml";

/// Handles a patch request and responds with the patched object.
pub async fn patch(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    subresource: Option<&str>,
    request: Request<Body>,
) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let media = negotiate::content_type(&context.headers).to_owned();
    check_media(&media, resource)?;
    let options = WriteOptions::parse(&context.uri, "PatchOptions")?;
    check_options(&options, &media)?;

    let bytes = body::read(request).await?;
    let target = body::Target::for_resource(resource);
    if media == APPLY_YAML {
        let config = apply::read(&target, &bytes, options.field_validation, &context.warnings)?;
        let (code, applied) = apply::apply(core, context, resource, subresource, &config, options).await?;
        return applied.render(&renderer, code);
    }

    let name = context.info.name.clone();
    let transform = |current: &Value| -> Result<Value, Failure> {
        let mut patched = apply_patch(&target, &media, &bytes, current, options.field_validation, &context.warnings)?;
        update::check_name(&patched, &name)?;
        create::check_namespace(resource, &mut patched, resource.namespace_of(&context.info))?;
        Ok(patched)
    };
    let patched =
        update::update_object(core, context, resource, subresource, UpdatedObject::Computed(&transform), &options)
            .await?;
    patched.render(&renderer, StatusCode::OK)
}

fn check_media(media: &str, resource: &Resource) -> Result<(), Failure> {
    match media {
        JSON_PATCH | MERGE_PATCH | APPLY_YAML => Ok(()),
        STRATEGIC_PATCH if resource.custom.is_none() => Ok(()),
        STRATEGIC_PATCH => {
            let message = format!(
                "the body of the request was in an unknown format - accepted media types include: {JSON_PATCH}, {MERGE_PATCH}, {APPLY_YAML}"
            );
            Err(Status::unsupported_media_type(message).into())
        }
        _ => Err(fail::unknown_patch().into()),
    }
}

/// Validates the options specific to server-side apply.
///
/// # Errors
/// Returns 422 if an apply lacks `fieldManager`, or another patch type sets `force`.
pub fn check_options(options: &WriteOptions, media: &str) -> Result<(), Failure> {
    let (field, reason, message) = if media == APPLY_YAML && options.field_manager.is_none() {
        ("fieldManager", "FieldValueRequired", "Required value: is required for apply patch")
    } else if media != APPLY_YAML && options.force {
        ("force", "FieldValueForbidden", "Forbidden: may not be specified for non-apply patch")
    } else {
        return Ok(());
    };
    Err(fail::invalid_one("meta.k8s.io", "PatchOptions", "", field, reason, message).into())
}

/// Applies a patch to `current`, then canonicalizes and defaults the result.
///
/// # Errors
/// Returns 400 for a malformed patch, and 422 for one that cannot be applied.
pub fn apply_patch(
    target: &body::Target,
    media: &str,
    bytes: &Bytes,
    current: &Value,
    validation: FieldValidation,
    warnings: &Warnings,
) -> Result<Value, Failure> {
    let (patch, mut problems) = parse(media, bytes)?;
    let mut patched = merge(target, media, current, &patch)?;

    // kube-apiserver's error quotes the patch for a strategic merge patch, and otherwise the patched object.
    let invalid = |msg: String| {
        let bad_value = match media {
            STRATEGIC_PATCH => gotext::plain(&patch),
            _ => gotext::json(&merge(target, media, current, &patch).unwrap_or_default()),
        };
        let message = format!("Invalid value: {}: {msg}", gotext::quote(&bad_value));
        Box::new(fail::invalid_one("", "", "", "patch", "FieldValueInvalid", &message))
    };

    if !schemas::try_canonicalize(target, &mut patched) {
        if media == STRATEGIC_PATCH
            && let Some(schema) = schemas::lookup(target)
        {
            check_conversion(&schema, &patched).map_err(|error| invalid(error.to_string()))?;
        }
        problems.extend(schemas::canonicalize(target, &mut patched).map_err(&invalid)?);
    }

    match validation {
        FieldValidation::Ignore => {}
        FieldValidation::Warn => problems.into_iter().for_each(|problem| warnings.add(problem)),
        FieldValidation::Strict if problems.is_empty() => {}
        FieldValidation::Strict => return Err(invalid(format!("strict decoding error: {}", problems.join(", ")))),
    }

    apis::set_defaults(&target.group, &target.version, &target.kind, &mut patched);
    Ok(patched)
}

fn malformed(msg: &str) -> Failure {
    Status::bad_request(format!("error decoding patch: {msg}")).into()
}

/// Returns the patch, and a message for each of its duplicate fields.
fn parse(media: &str, bytes: &[u8]) -> Result<(Value, Vec<String>), Failure> {
    if let Some(patch) = parse_unique(bytes) {
        return Ok((patch, Vec::new()));
    }

    let tree: Tree = serde_json::from_slice(bytes)
        .map_err(|error| malformed(&gojson::syntax_error(bytes).unwrap_or_else(|| error.to_string())))?;
    let problems = if media == JSON_PATCH { Vec::new() } else { duplicates(&tree) };
    Ok((tree.into(), problems))
}

fn merge(target: &body::Target, media: &str, current: &Value, patch: &Value) -> Result<Value, Failure> {
    let mut patched = match media {
        JSON_PATCH => {
            let Value::Array(operations) = patch else {
                let msg =
                    format!("json: cannot unmarshal {} into Go value of type []handlers.jsonPatchOp", go_kind(patch));
                return Err(malformed(&msg));
            };

            if operations.len() > OPERATIONS_MAX {
                let message = format!(
                    "The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {}",
                    operations.len()
                );
                return Err(fail::status(413, "RequestEntityTooLarge", message, None).into());
            }
            super::json_patch::apply(current, patch).ok_or_else(|| Box::new(Status::unprocessable()))?
        }
        MERGE_PATCH | STRATEGIC_PATCH if !patch.is_object() => {
            let msg =
                format!("json: cannot unmarshal {} into Go value of type map[string]interface {{}}", go_kind(patch));
            return Err(malformed(&msg));
        }
        MERGE_PATCH => {
            let mut patched = current.clone();
            json_patch::merge(&mut patched, patch);
            patched
        }
        STRATEGIC_PATCH => strategic_patch(target, current, patch)?,
        _ => return Err(fail::unknown_patch().into()),
    };
    if !patched.is_object() {
        return Err(Status::unprocessable().into());
    }

    // A patch cannot change the object's type.
    patched["apiVersion"] = target.api_version().into();
    patched["kind"] = target.kind.clone().into();
    Ok(patched)
}

fn strategic_patch(target: &body::Target, current: &Value, patch: &Value) -> Result<Value, Failure> {
    let Some(schema) = schemas::lookup(target) else { return Err(fail::unknown_patch().into()) };
    strategic::apply(&schema, current, patch).map_err(|error| match error {
        strategic::Error::Malformed(_) => Status::bad_request(error.to_string()).into(),
        strategic::Error::Unmergeable(_) => Status::unknown(error.to_string()).into(),
    })
}

fn go_kind(value: &Value) -> &'static str {
    match value {
        Value::Object(_) => "object",
        Value::Array(_) => "array",
        Value::String(_) => "string",
        Value::Number(_) => "number",
        Value::Bool(_) => "bool",
        Value::Null => "null",
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patched(media: &str, patch: &str, validation: FieldValidation) -> Result<Value, Failure> {
        let target =
            body::Target { group: String::new(), version: "v1".into(), kind: "ConfigMap".into(), custom: None };
        let current = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "c"}, "data": {"a": "1"}});
        apply_patch(&target, media, &Bytes::from(patch.to_owned()), &current, validation, &Warnings::default())
    }

    #[test]
    fn all_patch_types_yield_canonical_object() {
        for (media, patch) in [
            (JSON_PATCH, r#"[{"op": "add", "path": "/data/b", "value": "2"}, {"op": "remove", "path": "/data/a"}]"#),
            (MERGE_PATCH, r#"{"data": {"a": null, "b": "2"}, "binaryData": {}}"#),
            (STRATEGIC_PATCH, r#"{"data": {"$patch": "replace", "b": "2"}}"#),
        ] {
            let object = patched(media, patch, FieldValidation::Strict).unwrap();
            assert_eq!(object["data"], json!({"b": "2"}), "{media}");
            assert!(object.get("binaryData").is_none());
        }
    }

    #[test]
    fn invalid_result_is_reported_on_patch_field() {
        let failure = patched(STRATEGIC_PATCH, r#"{"data": {"b": 2}}"#, FieldValidation::Warn).unwrap_err();
        let msg = r#" "" is invalid: patch: Invalid value: "map[data:map[b:2]]": cannot convert int64 to string"#;
        assert_eq!((failure.code(), failure.message.as_str()), (422, msg));
        let failure =
            patched(MERGE_PATCH, r#"{"nope": 1, "data": {"b": "1", "b": "2"}}"#, FieldValidation::Strict).unwrap_err();
        let msg = r#"strict decoding error: duplicate field "data.b", unknown field "nope""#;
        assert!(failure.message.ends_with(msg), "{}", failure.message);
    }
}
