//! The `scale` subresource: a uniform view of the desired and actual replicas of any workload.

use std::sync::Arc;

use apimachinery::{selectors::LabelSelector, status::Status};
use axum::body::Body;
use http::{Request, StatusCode};
use serde_json::{Value, json};

use crate::{
    convert,
    core::Core,
    endpoints::{
        Context, Failure, HandlerResult, Renderer, UpdatedObject, apply, body, check_name, negotiate,
        options::{FieldValidation, WriteOptions},
        patch::{self, APPLY_YAML, apply_patch},
        update_object,
    },
    fail, keys,
    registry::meta,
    resources::Resource,
};

/// Sentinel for unset replicas, used to detect a patch that does not set them.
const UNSET_REPLICAS: i64 = -2_147_483_648;

/// Handles get, update and patch of the `Scale`.
pub async fn scale(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let info = &context.info;
    core.cacher.sync().await?;

    let cache = resource.cache(&core.cacher);
    let entry = cache.get(&keys::object(resource.namespace_of(info), &info.name));
    let missing = || Box::new(fail::not_found(&resource.group, &resource.name, &info.name));
    let entry = entry.ok_or_else(missing)?;
    if info.verb == "get" {
        let object = convert::read(core, resource, &entry).await?;
        if let Some(path) = missing_replicas(resource, &object) {
            return Err(Status::internal(format!("the spec replicas field {path:?} does not exist")).into());
        }
        return renderer.write(StatusCode::OK, &to_scale(resource, &object));
    }

    let kind = if info.verb == "patch" { "PatchOptions" } else { "UpdateOptions" };
    let options = WriteOptions::parse(&context.uri, kind)?;
    let media = negotiate::content_type(&context.headers).to_owned();
    if info.verb == "patch" {
        patch::check_options(&options, &media)?;
    }

    let bytes = body::read(request).await?;
    let target = body::Target { group: "autoscaling".into(), version: "v1".into(), kind: "Scale".into(), custom: None };
    let provided = if info.verb == "update" {
        let provided =
            body::decode(core, &target, &context.headers, &bytes, options.field_validation, &context.warnings)?;
        check_name(&provided, &info.name)?;
        check(resource, &provided, &info.name)?;
        Some(provided)
    } else {
        None
    };

    if info.verb == "patch" && media == APPLY_YAML {
        let scale = apply::read(&target, &bytes, options.field_validation, &context.warnings)?;
        check(resource, &scale, &info.name)?;
        let (code, applied) =
            apply::apply(core, context, resource, Some("scale"), &workload_config(resource, &scale), options).await?;
        return renderer.write(code, &to_scale(resource, &applied.object));
    }

    let transform = |object: &Value| -> Result<Value, Failure> {
        let desired = match &provided {
            Some(provided) => provided.clone(),
            None => {
                let mut current = to_scale(resource, object);
                let missing = missing_replicas(resource, object);
                if missing.is_some() {
                    current["spec"]["replicas"] = UNSET_REPLICAS.into();
                }

                let patched =
                    apply_patch(&target, &media, &bytes, &current, FieldValidation::Ignore, &context.warnings)?;
                if let Some(path) =
                    missing.filter(|_| patched.pointer("/spec/replicas") == Some(&UNSET_REPLICAS.into()))
                {
                    return Err(Status::bad_request(format!("the spec replicas field {path:?} cannot be empty")).into());
                }

                check(resource, &patched, &info.name)?;
                patched
            }
        };
        let mut changed = object.clone();
        let version = meta::str_field(&desired, "resourceVersion").to_owned();
        if !version.is_empty() {
            meta::set(&mut changed, "resourceVersion", version);
        }
        let replicas = desired.pointer("/spec/replicas").cloned().unwrap_or_else(|| json!(0));
        set_replicas(resource, &mut changed, replicas);
        Ok(changed)
    };
    let updated =
        update_object(core, context, resource, Some("scale"), UpdatedObject::Computed(&transform), &options).await?;
    renderer.write(StatusCode::OK, &to_scale(resource, &updated.object))
}

fn set_replicas(resource: &Resource, object: &mut Value, replicas: Value) {
    match resource.custom.as_ref().and_then(|custom| custom.scale.as_ref()) {
        Some(scale) => scale.spec.set(object, replicas),
        None => object["spec"]["replicas"] = replicas,
    }
}

/// Translates an applied `Scale` to an apply configuration for the workload that sets only its replicas.
fn workload_config(resource: &Resource, scale: &Value) -> Value {
    let mut config = json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": {"name": meta::str_field(scale, "name")}});
    if let Some(replicas) = scale.pointer("/spec/replicas") {
        set_replicas(resource, &mut config, replicas.clone());
    }
    config
}

/// Returns a custom resource's `specReplicasPath` if the object has no value there.
fn missing_replicas<'r>(resource: &'r Resource, object: &Value) -> Option<&'r str> {
    let path = &resource.custom.as_ref()?.scale.as_ref()?.spec;
    path.first(object).is_none().then(|| path.as_str())
}

/// Validates a `Scale`. Custom resources are skipped, because their errors are reported on the resource itself.
fn check(resource: &Resource, scale: &Value, name: &str) -> Result<(), Failure> {
    if resource.custom.is_some() {
        return Ok(());
    }
    let replicas = scale.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(0);
    if replicas < 0 {
        let message = format!("Invalid value: {replicas}: must be greater than or equal to 0");
        return Err(
            fail::invalid_one("autoscaling", "Scale", name, "spec.replicas", "FieldValueInvalid", &message).into()
        );
    }
    Ok(())
}

/// Builds the `Scale` of a workload.
fn to_scale(resource: &Resource, object: &Value) -> Value {
    if let Some(scale) = resource.custom.as_ref().and_then(|custom| custom.scale_of(object)) {
        return scale;
    }

    let selector = selector_text(object.pointer("/spec/selector").unwrap_or(&Value::Null));
    build_scale(object, object.pointer("/spec/replicas"), object.pointer("/status/replicas"), &selector)
}

/// Builds a `Scale` with the identity of `object`. Zero desired replicas and an empty selector are omitted, as in Go.
pub fn build_scale(object: &Value, desired: Option<&Value>, actual: Option<&Value>, selector: &str) -> Value {
    let mut metadata = json!({});
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if let Some(value) = object.pointer(&format!("/metadata/{field}")) {
            metadata[field] = value.clone();
        }
    }

    let mut spec = json!({});
    if let Some(replicas) = desired.filter(|replicas| replicas.as_i64() != Some(0)) {
        spec["replicas"] = replicas.clone();
    }

    let replicas = actual.cloned().unwrap_or_else(|| json!(0));
    let mut status = json!({"replicas": replicas});
    if !selector.is_empty() {
        status["selector"] = selector.into();
    }
    json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": metadata, "spec": spec, "status": status})
}

/// Serializes a label selector, sorted by key like upstream.
fn selector_text(selector: &Value) -> String {
    let parsed = if selector["matchLabels"].is_object() || selector["matchExpressions"].is_array() {
        // Validation has rejected any selector that does not parse.
        LabelSelector::from_value(selector).unwrap_or_default()
    } else {
        LabelSelector::from_map(selector)
    };

    let requirements = parsed.requirements().iter();
    let mut parts: Vec<_> = requirements.map(|requirement| (&requirement.key, requirement.to_string())).collect();
    parts.sort();
    parts.into_iter().map(|(_, text)| text).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::Table;

    #[test]
    fn scale_reports_desired_and_actual_replicas() {
        let object = json!({
            "metadata": {"name": "d", "namespace": "a", "uid": "u", "labels": {"x": "y"}},
            "spec": {"replicas": 3, "selector": {"matchLabels": {"b": "2", "a": "1"}, "matchExpressions": [{"key": "c", "operator": "In", "values": ["z", "y"]}]}},
            "status": {"replicas": 2},
        });
        let table = Table::builtin();
        let resource = table.find("apps", "v1", "deployments").unwrap();
        let scale = to_scale(resource, &object);
        assert_eq!(scale["spec"], json!({"replicas": 3}));
        assert_eq!(scale["status"], json!({"replicas": 2, "selector": "a=1,b=2,c in (y,z)"}));
        assert!(scale["metadata"].get("labels").is_none());

        let config = workload_config(
            resource,
            &json!({"metadata": {"name": "d", "labels": {"x": "y"}}, "spec": {"replicas": 5}}),
        );
        let expected =
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}, "spec": {"replicas": 5}});
        assert_eq!(config, expected);

        let plain = json!({"metadata": {}, "spec": {"selector": {"app": "x"}}});
        assert_eq!(to_scale(resource, &plain)["status"]["selector"], "app=x");
    }
}
