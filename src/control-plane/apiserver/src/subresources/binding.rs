//! `pods/binding`, through which the scheduler assigns a Pod to a node.

use std::sync::Arc;

use apimachinery::status::Status;
use axum::body::Body;
use http::{Request, StatusCode};
use serde_json::{Value, json};

use crate::{
    core::Core,
    endpoints::{Context, Failure, HandlerResult, Renderer, UpdatedObject, body, options::WriteOptions, update_object},
    fail,
    registry::meta,
    resources::Resource,
};

/// Binds a Pod to the node named in the body.
pub async fn bind(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let (binding, options) = read(core, context, request).await?;
    apply_binding(core, context, resource, &binding, &options).await
}

/// Handles the legacy `bindings` resource, where the body also names the Pod.
///
/// # Errors
/// Fails like a request to `pods/binding`.
pub async fn bind_named(core: &Arc<Core>, context: &Context, request: Request<Body>) -> HandlerResult {
    let (binding, options) = read(core, context, request).await?;
    let pods = core.table().find("", "v1", "pods").cloned().ok_or_else(|| Box::new(Status::no_resource()))?;
    let mut context = context.clone();
    context.info.resource = "pods".into();
    context.info.subresource = "binding".into();
    context.info.name = meta::str_field(&binding, "name").to_owned();
    apply_binding(core, &context, &pods, &binding, &options).await
}

async fn read(core: &Arc<Core>, context: &Context, request: Request<Body>) -> Result<(Value, WriteOptions), Failure> {
    let options = WriteOptions::parse(&context.uri, "CreateOptions")?;
    let bytes = body::read(request).await?;
    let target = body::Target { group: String::new(), version: "v1".into(), kind: "Binding".into(), custom: None };
    let binding = body::decode(core, &target, &context.headers, &bytes, options.field_validation, &context.warnings)?;
    Ok((binding, options))
}

/// Validates `binding` and applies it to the Pod.
async fn apply_binding(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    binding: &Value,
    options: &WriteOptions,
) -> HandlerResult {
    let renderer = Renderer::negotiate_without_table(core, context, resource)?;
    let name = context.info.name.as_str();
    if meta::str_field(binding, "name") != name {
        return Err(Status::bad_request("name in URL does not match name in Binding object").into());
    }

    let kind = binding.pointer("/target/kind").and_then(Value::as_str).unwrap_or_default();
    if !matches!(kind, "" | "Node") {
        let msg = format!("target.kind: Unsupported value: {kind:?}: supported values: \"Node\", \"<empty>\"");
        return Err(Status::unknown(msg).into());
    }

    let node = binding.pointer("/target/name").and_then(Value::as_str).unwrap_or_default().to_owned();
    if node.is_empty() {
        return Err(Status::unknown("target.name: Required value").into());
    }

    // Copy the node's topology labels to the Pod (`PodTopologyLabels`).
    let labels = core.cacher.resource("", "nodes").and_then(|nodes| nodes.get(&node));
    let topology: Vec<(String, Value)> = labels
        .iter()
        .flat_map(|entry| entry.labels.iter())
        .filter(|(key, _)| matches!(key.as_str(), "topology.kubernetes.io/zone" | "topology.kubernetes.io/region"))
        .map(|(key, value)| (key.clone(), Value::from(value.as_str())))
        .collect();

    let now = core.clock.now();
    let transform = |pod: &Value| -> Result<Value, Failure> {
        let conflict = |msg: String| -> Failure { Box::new(fail::conflict("", "pods/binding", name, &msg)) };
        let uid = meta::str_field(binding, "uid");
        if !uid.is_empty() && uid != meta::str_field(pod, "uid") {
            let msg = format!(
                "Precondition failed: UID in precondition: {uid}, UID in object meta: {}",
                meta::str_field(pod, "uid")
            );
            return Err(conflict(msg));
        }
        if !meta::str_field(pod, "deletionTimestamp").is_empty() {
            return Err(conflict(format!("pod {name} is being deleted, cannot be assigned to a host")));
        }
        let bound = pod.pointer("/spec/nodeName").and_then(Value::as_str).unwrap_or_default();
        if !bound.is_empty() {
            return Err(conflict(format!("pod {name} is already assigned to node {bound:?}")));
        }
        let gated =
            pod.pointer("/spec/schedulingGates").and_then(Value::as_array).is_some_and(|gates| !gates.is_empty());
        if gated {
            return Err(conflict(format!("pod {name} has non-empty .spec.schedulingGates")));
        }
        let mut pod = pod.clone();
        pod["spec"]["nodeName"] = node.clone().into();
        if let Some(annotations) = binding.pointer("/metadata/annotations").and_then(Value::as_object) {
            let existing = meta::metadata(&mut pod).entry("annotations").or_insert_with(|| json!({}));
            for (key, value) in annotations {
                existing[key.as_str()] = value.clone();
            }
        }
        for (key, value) in &topology {
            let existing = meta::metadata(&mut pod).entry("labels").or_insert_with(|| json!({}));
            existing[key.as_str()] = value.clone();
        }
        if !pod["status"].is_object() {
            pod["status"] = json!({});
        }
        let scheduled = json!({
            "type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": meta::time(now),
        });
        match pod["status"].get_mut("conditions").and_then(Value::as_array_mut) {
            Some(conditions) => {
                let position = conditions.iter().position(|condition| condition["type"] == "PodScheduled");
                match position {
                    Some(index) => conditions[index] = scheduled,
                    None => conditions.push(scheduled),
                }
            }
            None => pod["status"]["conditions"] = json!([scheduled]),
        }
        Ok(pod)
    };
    update_object(core, context, resource, Some("binding"), UpdatedObject::Computed(&transform), options).await?;

    let status = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
    renderer.write(StatusCode::CREATED, &status)
}
