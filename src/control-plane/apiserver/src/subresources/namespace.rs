//! `namespaces/finalize`, through which the namespace controller releases an emptied Namespace.

use std::sync::{Arc, OnceLock};

use axum::body::Body;
use http::{Request, StatusCode};
use serde_json::{Value, json};

use crate::{
    core::Core,
    endpoints::{Context, Failure, HandlerResult, Renderer, UpdatedObject, body, options::WriteOptions, update_object},
    registry::meta,
    resources::Resource,
    written_files,
};

/// Replaces `spec.finalizers`. The rest of the body is ignored, except for `resourceVersion`.
pub async fn finalize(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let options = WriteOptions::parse(&context.uri, "UpdateOptions")?;
    let bytes = body::read(request).await?;
    let target = body::Target::for_resource(resource);
    let provided = body::decode(core, &target, &context.headers, &bytes, options.field_validation, &context.warnings)?;
    let emptied_uid = OnceLock::new();
    let transform = |namespace: &Value| -> Result<Value, Failure> {
        let mut namespace = namespace.clone();
        let version = meta::str_field(&provided, "resourceVersion").to_owned();
        if !version.is_empty() {
            meta::set(&mut namespace, "resourceVersion", version);
        }
        let finalizers = provided.pointer("/spec/finalizers").cloned().unwrap_or_else(|| json!([]));
        if finalizers.as_array().is_none_or(Vec::is_empty) {
            if let Some(spec) = namespace.get_mut("spec").and_then(Value::as_object_mut) {
                spec.remove("finalizers");
            }
            if !meta::str_field(&namespace, "deletionTimestamp").is_empty() {
                emptied_uid.get_or_init(|| meta::str_field(&namespace, "uid").to_owned());
            }
        } else {
            namespace["spec"]["finalizers"] = finalizers;
        }
        Ok(namespace)
    };
    let updated =
        update_object(core, context, resource, Some("finalize"), UpdatedObject::Computed(&transform), &options).await?;
    if let Some(uid) = emptied_uid.get().filter(|_| !options.dry_run) {
        written_files::remove_namespace(core, &context.info.name, uid);
    }
    updated.render(&renderer, StatusCode::OK)
}
