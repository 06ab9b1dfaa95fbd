//! Server-side apply: merges an applied configuration into the live object and updates `managedFields`.

use std::sync::Arc;

use apimachinery::{json::str_field, kinds, schema::parse_unique, status::Status};
use bytes::Bytes;
use http::StatusCode;
use serde_json::Value;

use super::{
    Context, Failure, UpdatedObject, Warnings, Written, body, create,
    options::{FieldValidation, WriteOptions},
    update, yaml_duplicates,
};
use crate::{chain, core::Core, fail, keys, managed_fields, registry::meta, resources::Resource, schemas};

/// Maximum attempts when the object is concurrently created or deleted.
const MAX_ATTEMPTS: usize = 4;

/// Applies `config`, creating the object if it does not exist.
///
/// # Errors
/// Returns 400 for an invalid object, 409 for a field ownership conflict, or any error of create and update.
pub async fn apply(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    subresource: Option<&str>,
    config: &Value,
    mut options: WriteOptions,
) -> Result<(StatusCode, Written), Failure> {
    options.is_apply = true;
    let manager = context.field_manager(options.field_manager.as_deref());
    let namespace = resource.namespace_of(&context.info).to_owned();
    let transform = |live: Option<&Value>| -> Result<Value, Failure> {
        let now = core.clock.now();
        let mut applied = managed_fields::apply(resource, subresource, live, config, &manager, options.force, now)?;
        let target = body::Target::for_resource(resource);
        schemas::canonicalize(&target, &mut applied).map_err(|msg| Box::new(Status::unknown(msg)))?;
        apis::set_defaults(&target.group, &target.version, &target.kind, &mut applied);
        update::check_name(&applied, &context.info.name)?;
        create::check_namespace(resource, &mut applied, &namespace)?;
        Ok(applied)
    };

    let key = keys::object(&namespace, &context.info.name);
    let exists = || resource.get(&core.cacher, &key).map(|entry| entry.is_some());
    for _ in 0..MAX_ATTEMPTS {
        core.cacher.sync().await?;
        if !exists()? && subresource.is_none() {
            let object = transform(None)?;
            let uid = meta::str_field(&object, "uid");
            if !uid.is_empty() {
                let msg =
                    format!("uid mismatch: the provided object specified uid {uid}, and no existing object was found");
                return Err(fail::conflict(&resource.group, &resource.name, &context.info.name, &msg).into());
            }

            let mut attributes = chain::attributes(&context.info, &context.user);
            attributes.verb = "create".into();
            chain::check_permission(core, &attributes).await?;
            match create::create_object(core, context, resource, object, &options).await {
                Err(failure) if failure.code() == 409 && exists()? => continue,
                created => return Ok((StatusCode::CREATED, created?)),
            }
        }

        let transform = |live: &Value| transform(Some(live));
        match update::update_object(core, context, resource, subresource, UpdatedObject::Computed(&transform), &options)
            .await
        {
            Err(failure) if failure.code() == 404 && subresource.is_none() && !exists()? => {}
            updated => return Ok((StatusCode::OK, updated?)),
        }
    }

    Err(fail::conflict(
        &resource.group,
        &resource.name,
        &context.info.name,
        "the object was concurrently created and deleted; try again",
    )
    .into())
}

/// Parses an apply patch body.
///
/// # Errors
/// Returns 400 if it is not YAML, has duplicate keys under strict validation, or does not have the target's group,
/// version and kind.
pub fn read(
    target: &body::Target,
    bytes: &Bytes,
    validation: FieldValidation,
    warnings: &Warnings,
) -> Result<Value, Failure> {
    // Most clients send JSON, which is much cheaper to parse.
    let config = parse_unique(bytes).map_or_else(|| parse_yaml(bytes, validation, warnings), Ok)?;
    let (group, version) = kinds::split_api_version(str_field(&config, "apiVersion"));
    if (group, version, str_field(&config, "kind")) != (&target.group, &target.version, &target.kind) {
        let msg = format!("invalid object type: {group}/{version}, Kind={}", str_field(&config, "kind"));
        return Err(Status::bad_request(msg).into());
    }
    Ok(config)
}

fn parse_yaml(bytes: &Bytes, validation: FieldValidation, warnings: &Warnings) -> Result<Value, Failure> {
    let malformed = |msg: String| Box::new(Status::bad_request(format!("error decoding YAML: {msg}")));
    let json = body::to_json(bytes).map_err(malformed)?;
    let config = serde_json::from_slice(&json).map_err(|error| malformed(error.to_string()))?;

    match validation {
        FieldValidation::Ignore => {}
        FieldValidation::Warn => yaml_duplicates::find(bytes).into_iter().for_each(|message| warnings.add(message)),
        FieldValidation::Strict => {
            let duplicates = yaml_duplicates::find(bytes);
            if !duplicates.is_empty() {
                let error = yaml_duplicates::error(&duplicates);
                let msg = format!("error strict decoding YAML: error converting YAML to JSON: {error}");
                return Err(Status::bad_request(msg).into());
            }
        }
    }
    Ok(config)
}
