//! The `create` verb.

use std::sync::Arc;

use admission::Operation;
use apimachinery::{field::ErrorList, status::Status};
use axum::body::Body;
use http::{Request, StatusCode};
use serde_json::Value;

use super::{Context, Failure, HandlerResult, Renderer, Written, body, options::WriteOptions};
use crate::{
    admit, convert,
    core::Core,
    encoding, fail, keys, managed_fields,
    registry::{
        admin_access,
        commit::{Mutation, Outcome},
        escalation, meta, requester, services,
        size::Stage,
        strategy, times,
    },
    resources::Resource,
};

/// Maximum attempts when a cluster IP, node port, quota or namespace that the create depends on changes concurrently.
const MAX_ATTEMPTS: usize = 32;
/// Maximum names tried for `generateName`.
const MAX_GENERATE_ATTEMPTS: usize = 8;

/// Handles a create request and responds with the created object.
pub async fn create(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let options = WriteOptions::parse(&context.uri, "CreateOptions")?;
    let bytes = body::read(request).await?;
    let kind = body::Target::for_resource(resource);
    let object = body::decode(core, &kind, &context.headers, &bytes, options.field_validation, &context.warnings)?;
    create_object(core, context, resource, object, &options).await?.render(&renderer, StatusCode::CREATED)
}

/// Runs admission and validation on a decoded object, stores it, and returns the stored object.
///
/// # Errors
/// Returns 409 if the name is taken, or an admission, validation or store error.
pub async fn create_object(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    mut object: Value,
    options: &WriteOptions,
) -> Result<Written, Failure> {
    // Admission and allocation must see all acknowledged namespaces, ServiceAccounts and IPAddresses.
    core.cacher.sync().await?;
    let namespace = resource.namespace_of(&context.info).to_owned();
    check_namespace(resource, &mut object, &namespace)?;

    let base = meta::str_field(&object, "generateName").to_owned();
    let generate_name = !base.is_empty() && meta::str_field(&object, "name").is_empty();
    meta::omit_empty(&mut object);
    for field in ["deletionTimestamp", "deletionGracePeriodSeconds", "selfLink"] {
        meta::remove(&mut object, field);
    }

    meta::dedup_owner_references(&mut object, "").into_iter().for_each(|warning| context.warnings.add(warning));
    if generate_name {
        // Retry on a name collision rather than fail the request.
        for _ in 1..MAX_GENERATE_ATTEMPTS {
            let result = try_create(core, context, resource, object.clone(), &namespace, &base, options).await;
            match result {
                Err(failure) if failure.code() == 409 => {}
                other => return other,
            }
        }
    }
    try_create(core, context, resource, object, &namespace, if generate_name { &base } else { "" }, options).await
}

async fn try_create(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    mut object: Value,
    namespace: &str,
    base: &str,
    options: &WriteOptions,
) -> Result<Written, Failure> {
    let now = core.clock.now();
    if !base.is_empty() {
        meta::set(&mut object, "name", meta::generated(base, &core.entropy.suffix(meta::SUFFIX)));
    }

    meta::set(&mut object, "uid", core.entropy.uuid());
    meta::set(&mut object, "creationTimestamp", meta::time(now));
    let manager = context.field_manager(options.field_manager.as_deref());
    if !options.is_apply {
        managed_fields::on_create(resource, &mut object, &manager, now);
    }

    let admission = admit::Admission::new(core, context, resource, None, options.dry_run);
    admission.mutate(Operation::Create, &mut object, None).await?;
    meta::dedup_owner_references(&mut object, meta::AFTER_ADMISSION)
        .into_iter()
        .for_each(|warning| context.warnings.add(warning));
    escalation::check(core, context, resource, &object, None)?;
    object = convert::to_internal(resource, object);

    match &resource.custom {
        Some(custom) => custom.prepare_for_create(&mut object),
        None => {
            let warnings = apis::prepare_for_create(&resource.group, &resource.kind, &mut object);
            warnings.into_iter().for_each(|warning| context.warnings.add(warning));
        }
    }

    requester::set_identity(resource, &mut object, &context.user);
    times::on_create(resource, &mut object, now);
    let name = meta::str_field(&object, "name").to_owned();
    let mut errors = ErrorList::from_iter(admin_access::check(core, resource, None, &object));
    errors.extend(match &resource.custom {
        Some(custom) => custom.validate_create(&object),
        None => apis::validate_create(&resource.group, &resource.kind, &object),
    });

    admit::reject_invalid(resource, &name, &errors)?;
    let warnings = match &resource.custom {
        Some(custom) => custom.warnings(&object, None),
        None => apis::warnings(&resource.group, &resource.kind, &object),
    };
    warnings.into_iter().for_each(|warning| context.warnings.add(warning));
    admission.validate(Operation::Create, Some(&mut object), None).await?;

    // An unparsable resourceVersion is treated as unset.
    let has_version = meta::str_field(&object, "resourceVersion").parse::<u64>().is_ok_and(|version| version > 0);
    meta::remove(&mut object, "resourceVersion");

    let (group, stored_name) = strategy::storage_resource(&resource.group, &resource.name);
    let key = keys::full(group, stored_name, namespace, &name);
    let exists = || resource.get(&core.cacher, &keys::object(namespace, &name)).map(|entry| entry.is_some());
    if options.dry_run {
        if exists()? {
            return Err(fail::already_exists(&resource.group, &resource.name, &name).into());
        }
        services::on_create(core, resource, &mut object, true)?;
        admission.charges(Operation::Create, &mut object, None)?;
        let stored = convert::to_storage_version(core, resource, object).await?;
        return convert::to_served_version(core, resource, stored).await.map(Written::dry_run);
    }

    // In Kubernetes the storage layer makes this check, so admission and validation errors take precedence.
    if has_version {
        return Err(Status::unknown("resourceVersion should not be set on objects to be created").into());
    }

    // A retry can start from the previous attempt's result, unless that was converted or had something allocated.
    let is_reusable = convert::is_identity(resource) && !services::is_service(resource);
    for _ in 0..MAX_ATTEMPTS {
        let original = (!is_reusable).then(|| object.clone());
        let reservations = services::on_create(core, resource, &mut object, false)?;
        let charges = admission.charges(Operation::Create, &mut object, None)?;
        let stored = convert::to_storage_version(core, resource, object).await?;
        let encoded = encoding::encode(&stored);
        Stage::Spec.check_bytes(&encoded, None)?;

        // Convert before committing, so that nothing can fail after the write.
        let created = convert::to_served_version(core, resource, stored).await?;
        let mut mutation = Mutation::default();
        mutation
            .absent(key.clone())
            .put(key.clone(), encoded.stored().clone())
            .and(reservations.into_mutation())
            .and(charges)
            .and(admission.namespace_precondition(&name)?);

        match mutation.commit(&core.store).await.map_err(|error| Box::new(fail::store(&error)))? {
            Outcome::Done(revision) => return Ok(Written::stored(resource, created, encoded, revision)),
            Outcome::Conflict => {
                // Either the name is taken or another precondition changed.
                core.cacher.sync().await?;
                if exists()? {
                    return Err(fail::already_exists(&resource.group, &resource.name, &name).into());
                }
                object = original.unwrap_or(created);
            }
        }
    }

    Err(Status::internal("too many conflicts while allocating a cluster IP, node port or quota; try again").into())
}

/// Defaults the object's namespace to the request's, or clears it if the resource is cluster-scoped.
///
/// # Errors
/// Returns 400 if the object names a different namespace.
pub fn check_namespace(resource: &Resource, object: &mut Value, namespace: &str) -> Result<(), Failure> {
    if !resource.namespaced {
        meta::remove(object, "namespace");
        return Ok(());
    }

    let actual = meta::str_field(object, "namespace");
    if actual.is_empty() {
        meta::set(object, "namespace", namespace);
        return Ok(());
    }

    if actual == namespace {
        return Ok(());
    }

    let msg = "the namespace of the provided object does not match the namespace sent on the request";
    Err(Status::bad_request(msg).into())
}
