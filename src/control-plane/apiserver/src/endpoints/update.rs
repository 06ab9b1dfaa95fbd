//! The `update` verb, and the optimistic concurrency loop shared by all modifications of existing objects.

use std::sync::Arc;

use admission::Operation;
use apimachinery::{field::ErrorList, status::Status, structured::equal_except_times};
use axum::body::Body;
use http::{Request, StatusCode};
use parking_lot::Mutex;
use serde_json::Value;

use super::{Context, Failure, HandlerResult, Renderer, Written, body, create, options::WriteOptions};
use crate::{
    admit,
    cacher::Entry,
    convert,
    core::Core,
    encoding, fail, keys, managed_fields,
    registry::{
        admin_access, claim_status,
        commit::{Mutation, Outcome},
        deletion, escalation, meta, services,
        size::Stage,
        strategy, times,
    },
    resources::Resource,
};

/// Maximum attempts when the object is concurrently modified.
const MAX_ATTEMPTS: usize = 8;

/// The source of an update's new object, like upstream's `UpdatedObjectInfo`.
pub enum UpdatedObject<'a> {
    /// The complete object, as sent by the client; called again on each retry.
    Provided(&'a (dyn Fn() -> Result<Value, Failure> + Send + Sync)),
    /// A function of the current object; called again on each retry.
    Computed(&'a (dyn Fn(&Value) -> Result<Value, Failure> + Send + Sync)),
}

/// Handles an update request and responds with the updated object.
pub async fn update(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    subresource: Option<&str>,
    request: Request<Body>,
) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let options = WriteOptions::parse(&context.uri, "UpdateOptions")?;
    let bytes = body::read(request).await?;
    let kind = body::Target::for_resource(resource);
    let namespace = resource.namespace_of(&context.info);
    let decode = || -> Result<Value, Failure> {
        let mut object =
            body::decode(core, &kind, &context.headers, &bytes, options.field_validation, &context.warnings)?;
        create::check_namespace(resource, &mut object, namespace)?;
        check_name(&object, &context.info.name)?;
        Ok(object)
    };

    // Retries are rare, so they decode the body again, and the first attempt needs no copy.
    let decoded = Mutex::new(Some(decode()?));
    let provided = || decoded.lock().take().map_or_else(decode, Ok);

    if subresource.is_some() || !strategy::creates_on_update(&resource.group, &resource.name) {
        let updated =
            update_object(core, context, resource, subresource, UpdatedObject::Provided(&provided), &options).await?;
        return updated.render(&renderer, StatusCode::OK);
    }

    let key = keys::object(namespace, &context.info.name);
    let exists = || resource.get(&core.cacher, &key).map(|entry| entry.is_some());
    for _ in 0..MAX_ATTEMPTS {
        if !exists()? {
            core.cacher.sync().await?;
            if !exists()? {
                let mut new = provided()?;
                check_uid(resource, &new, &Value::Null)?;
                // Like kube-apiserver, ignore the resourceVersion in a create-on-update.
                meta::remove(&mut new, "resourceVersion");
                match create::create_object(core, context, resource, new, &options).await {
                    // Created concurrently: retry as an update.
                    Err(failure) if failure.reason == "AlreadyExists" => continue,
                    created => return created?.render(&renderer, StatusCode::CREATED),
                }
            }
        }

        match update_object(core, context, resource, subresource, UpdatedObject::Provided(&provided), &options).await {
            // Deleted concurrently: retry as a create.
            Err(failure) if failure.code == 404 => {}
            updated => return updated?.render(&renderer, StatusCode::OK),
        }
    }

    Err(fail::modified(&resource.group, &resource.name, &context.info.name).into())
}

/// Checks that the name in the body matches the URL.
///
/// # Errors
/// Returns 400 otherwise.
pub fn check_name(object: &Value, name: &str) -> Result<(), Failure> {
    let provided = meta::str_field(object, "name");
    if provided == name {
        return Ok(());
    }
    if provided.is_empty() {
        let msg = format!("the name of the object ({name} based on URL) was undeterminable: name must be provided");
        return Err(Status::bad_request(msg).into());
    }
    Err(Status::bad_request(format!("the name of the object ({provided}) does not match the name on the URL ({name})"))
        .into())
}

/// Updates an existing object, retrying on conflict unless the request requires a specific `resourceVersion`.
///
/// # Errors
/// Returns 404 if it does not exist, 409 on a conflict, or an admission, validation or store error.
pub async fn update_object(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    subresource: Option<&str>,
    updated: UpdatedObject<'_>,
    options: &WriteOptions,
) -> Result<Written, Failure> {
    let namespace = resource.namespace_of(&context.info);
    let name = &context.info.name;
    let key = keys::object(namespace, name);
    let get = || resource.get(&core.cacher, &key);
    let missing = || Box::new(fail::not_found(&resource.group, &resource.name, name));

    // Admission lookups and no-op detection must also see all acknowledged writes.
    core.cacher.sync().await?;

    let mut entry = get()?.ok_or_else(missing)?;
    let mut is_retry = false;
    for _ in 0..MAX_ATTEMPTS {
        let result = try_update(core, context, resource, subresource, &updated, &entry, options).await;
        match result {
            Ok(Attempt::Done(written)) => return Ok(written),
            Ok(Attempt::Stale) => {}
            // The write may have been committed, and a retry would then conflict with it.
            Ok(Attempt::Failed(failure)) => return Err(failure),
            Err(failure) if is_retry => return Err(failure),
            // On the first attempt, the error may be caused by an outdated object, so check before returning it.
            Err(failure) => {
                core.cacher.sync().await?;
                match get()? {
                    Some(current) if current.revision == entry.revision => return Err(failure),
                    _ => {}
                }
            }
        }

        core.cacher.sync().await?;
        entry = get()?.ok_or_else(missing)?;
        is_retry = true;
    }

    Err(fail::modified(&resource.group, &resource.name, name).into())
}

enum Attempt {
    Done(Written),
    /// A precondition failed because of a concurrent write.
    Stale,
    /// The commit returned an error, so its outcome may be unknown.
    Failed(Failure),
}

async fn try_update(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    subresource: Option<&str>,
    updated: &UpdatedObject<'_>,
    entry: &Arc<Entry>,
    options: &WriteOptions,
) -> Result<Attempt, Failure> {
    let name = &context.info.name;
    let old = convert::read(core, resource, entry).await?;
    let mut new = match updated {
        UpdatedObject::Provided(provided) => provided()?,
        UpdatedObject::Computed(transform) => transform(&old)?,
    };
    let conditional =
        check_version(resource, &new, &old, entry.revision, matches!(updated, UpdatedObject::Computed(_)))?;
    if matches!(updated, UpdatedObject::Provided(_)) {
        check_uid(resource, &new, &old)?;
    }

    let now = core.clock.now();
    meta::omit_empty(&mut new);
    meta::dedup_owner_references(&mut new, "").into_iter().for_each(|warning| context.warnings.add(warning));
    meta::preserve_system_fields(&mut new, &old);
    meta::remove(&mut new, "resourceVersion");
    let manager = context.field_manager(options.field_manager.as_deref());
    if !options.is_apply {
        managed_fields::on_update(resource, subresource, &mut new, &old, &manager, now);
    }

    let admission = admit::Admission::new(core, context, resource, subresource, options.dry_run);
    admission.mutate(Operation::Update, &mut new, Some(&old)).await?;
    meta::dedup_owner_references(&mut new, meta::AFTER_ADMISSION)
        .into_iter()
        .for_each(|warning| context.warnings.add(warning));
    meta::preserve_system_fields(&mut new, &old);

    let internal_old = convert::internal_old(resource, entry, &old);
    new = convert::to_internal(resource, new);
    match &resource.custom {
        Some(custom) => custom.prepare_for_update(subresource, &mut new, &internal_old),
        None => apis::prepare_for_update(&resource.group, &resource.kind, subresource, &mut new, &internal_old),
    }
    times::on_update(resource, subresource, &mut new, &internal_old, now);

    // A binding is not a client's Pod update: `subresources::binding` has already built and validated the change.
    if subresource != Some("binding") {
        let (errors, warnings) = match &resource.custom {
            Some(custom) => custom.validate_update(subresource, &new, &internal_old),
            None => {
                (apis::validate_update(&resource.group, &resource.kind, subresource, &new, &internal_old), Vec::new())
            }
        };
        warnings.into_iter().for_each(|warning| context.warnings.add(warning));

        let allocates = subresource == Some("status")
            && new["status"].get("allocation") != internal_old["status"].get("allocation");
        let mut all_errors =
            ErrorList::from_iter(allocates.then(|| admin_access::check(core, resource, subresource, &new)).flatten());
        if subresource == Some("status") {
            all_errors.extend(claim_status::check(core, context, resource, &new, &internal_old));
        }
        all_errors.extend(errors);
        admit::reject_invalid(resource, name, &all_errors)?;
    }

    let warnings = match &resource.custom {
        Some(_) if subresource == Some("status") => Vec::new(),
        Some(custom) => custom.warnings(&new, Some(&internal_old)),
        None => apis::update_warnings(&resource.group, &resource.kind, subresource, &new, &internal_old),
    };
    warnings.into_iter().for_each(|warning| context.warnings.add(warning));
    admission.validate(Operation::Update, Some(&mut new), Some(&old)).await?;
    escalation::check(core, context, resource, &new, Some(&old))?;

    let charges = admission.charges(Operation::Update, &mut new, Some(&old))?;
    let reservations = services::on_update(core, resource, &mut new, &internal_old, options.dry_run)?;
    let stored = convert::to_storage_version(core, resource, new).await?;
    let encoded = encoding::encode(&stored);
    Stage::of(subresource.is_some(), Some(&old)).check_bytes(&encoded, Some(&entry.encoded))?;

    let completes_deletion = subresource != Some("status") && should_remove(resource, &stored, &old);
    let is_noop = if convert::is_identity(resource) {
        equal_except_times(&stored, &old)
    } else {
        equal_except_times(&stored, &entry.decode())
    };
    let mut response = convert::to_served_version(core, resource, stored).await?;
    let (group, stored_name) = strategy::storage_resource(&resource.group, &resource.name);
    let key = keys::full(group, stored_name, resource.namespace_of(&context.info), name);
    if options.dry_run {
        encoding::set_resource_version(&mut response, entry.revision);
        return Ok(Attempt::Done(Written::dry_run(response)));
    }

    if !completes_deletion && reservations.is_empty() && is_noop {
        // A no-op update writes nothing and produces no watch event.
        keep_managed_fields(&mut response, &old);
        return Ok(Attempt::Done(Written::stored(resource, response, entry.encoded.clone(), entry.revision)));
    }

    let mut mutation = Mutation::default();
    mutation.unchanged(key.clone(), entry.revision).and(reservations.into_mutation()).and(charges);
    if completes_deletion {
        mutation.delete(key).and(services::on_delete(resource, &old).into_mutation());
    } else {
        mutation.put(key, encoded.stored().clone());
    }

    match mutation.commit(&core.store).await {
        Err(error) => Ok(Attempt::Failed(fail::store(&error).into())),
        Ok(Outcome::Done(revision)) => Ok(Attempt::Done(Written::stored(resource, response, encoded, revision))),
        Ok(Outcome::Conflict) => {
            core.cacher.sync().await?;
            // The conflict may be on another key in the transaction, such as a quota.
            let current = resource.get(&core.cacher, &entry.key)?;
            if conditional && current.is_none_or(|current| current.revision != entry.revision) {
                return Err(fail::modified(&resource.group, &resource.name, name).into());
            }
            Ok(Attempt::Stale)
        }
    }
}

/// Returns whether the update removes the last finalizer of a terminating object.
fn should_remove(resource: &Resource, new: &Value, old: &Value) -> bool {
    if !deletion::is_completed_by_update(new, old) {
        return false;
    }
    // A Namespace also waits for `spec.finalizers`.
    !(resource.group.is_empty() && resource.name == "namespaces")
        || new.pointer("/spec/finalizers").and_then(Value::as_array).is_none_or(Vec::is_empty)
}

/// Treats a UID in the request as a precondition, which also fails if the object does not exist.
fn check_uid(resource: &Resource, new: &Value, old: &Value) -> Result<(), Failure> {
    let provided = meta::str_field(new, "uid");
    let current = meta::str_field(old, "uid");
    if provided.is_empty() || provided == current {
        return Ok(());
    }
    let key = registry_key(resource, meta::str_field(new, "namespace"), meta::str_field(new, "name"));
    let msg = format!(
        "StorageError: invalid object, Code: 4, Key: {key}, ResourceVersion: 0, AdditionalErrorMsg: Precondition failed: \
         UID in precondition: {provided}, UID in object meta: {current}"
    );
    Err(fail::conflict(&resource.group, &resource.name, meta::str_field(new, "name"), &msg).into())
}

/// Returns the etcd key that kube-apiserver would use, for its error messages.
fn registry_key(resource: &Resource, namespace: &str, name: &str) -> String {
    let group = resource.group.as_str();
    let plural = resource.name.as_str();
    let prefix = match (group, plural) {
        ("", "endpoints") => "services/endpoints",
        ("", "nodes") => "minions",
        ("", "replicationcontrollers") => "controllers",
        ("", "services") => "services/specs",
        ("networking.k8s.io", "ingresses") => "ingress",
        _ => plural,
    };

    let is_grouped = resource.custom.is_some() || matches!(group, "apiextensions.k8s.io" | "apiregistration.k8s.io");
    let path = [if is_grouped { group } else { "" }, prefix, namespace, name];
    path.iter().filter(|part| !part.is_empty()).fold("/registry".to_owned(), |key, part| format!("{key}/{part}"))
}

/// Rejects a stale or missing `resourceVersion`. Returns whether the update is conditional on it.
fn check_version(resource: &Resource, new: &Value, old: &Value, revision: u64, patched: bool) -> Result<bool, Failure> {
    let provided = meta::str_field(new, "resourceVersion");
    let name = meta::str_field(old, "name");
    if provided.is_empty() || provided == "0" {
        let requires_version =
            resource.custom.is_some() || !strategy::allows_unconditional_update(&resource.group, &resource.name);
        if !patched && requires_version {
            let message = "Invalid value: 0: must be specified for an update";
            let cause = ("metadata.resourceVersion", "FieldValueInvalid", message);
            return Err(fail::invalid_one(&resource.group, &resource.name, name, cause.0, cause.1, cause.2).into());
        }
        return Ok(false);
    }

    if provided == revision.to_string() {
        // A patch that does not set resourceVersion inherits it from the current object.
        return Ok(!patched);
    }

    if provided.parse::<u64>().is_err() {
        let msg = super::list::parse_version(provided).err().unwrap_or_default();
        return Err(Status::bad_request(format!("invalid resource version: {msg}")).into());
    }
    Err(fail::modified(&resource.group, &resource.name, name).into())
}

fn keep_managed_fields(response: &mut Value, old: &Value) {
    match old.pointer("/metadata/managedFields") {
        Some(fields) => meta::set(response, "managedFields", fields.clone()),
        None => meta::remove(response, "managedFields"),
    }
}
