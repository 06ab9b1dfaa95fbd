//! The `delete` and `deletecollection` verbs.

use std::{borrow::Cow, sync::Arc};

use admission::Operation;
use axum::body::Body;
use futures::{StreamExt, TryStreamExt, stream};
use http::{Request, StatusCode};
use serde_json::{Value, json};

use super::{
    Context, Failure, HandlerResult, Renderer, body, list,
    options::{DeleteOptions, ListOptions},
};
use crate::{
    admit,
    cacher::Entry,
    convert,
    core::Core,
    custom, encoding, fail, keys,
    registry::{
        commit::{Mutation, Outcome},
        deletion::{self, DeleteAction, DeleteStrategy},
        meta, services, strategy,
    },
    resources::Resource,
};

/// Maximum attempts when the object is concurrently modified.
const MAX_ATTEMPTS: usize = 8;
/// The number of objects that `deletecollection` deletes at once, so that their commits share a sync.
const COLLECTION_WORKERS: usize = 32;

/// The result of a delete.
#[derive(Debug, Clone, PartialEq)]
pub enum DeleteOutcome {
    /// The object was removed from the store; holds its last state.
    Removed(Value),
    /// The object has a `deletionTimestamp` and waits for finalizers or its grace period.
    Terminating(Value),
}

/// Handles a delete request and responds with the object or a success `Status`.
pub async fn delete(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let bytes = body::read(request).await?;
    let body_options = body::decode_options(&context.headers, &bytes)?;
    let options = DeleteOptions::parse(&context.uri, body_options.as_ref())?;
    warn_about_orphans(context, resource, &options);
    if let Some(msg) = strategy::undeletable(&resource.group, &resource.name, &context.info.name) {
        return Err(fail::forbidden(&resource.group, &resource.name, &context.info.name, msg).into());
    }

    let deleted = delete_object(core, context, resource, &context.info.name, &options).await?;
    match deleted {
        DeleteOutcome::Removed(object) if !strategy::returns_deleted(&resource.group, &resource.name) => {
            let name = meta::str_field(&object, "name");
            let mut details = json!({"name": name, "kind": resource.name, "uid": meta::str_field(&object, "uid")});
            if !resource.group.is_empty() {
                details["group"] = resource.group.clone().into();
            }
            let status =
                json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details});
            renderer.write(StatusCode::OK, &status)
        }
        DeleteOutcome::Removed(object) | DeleteOutcome::Terminating(object) => renderer.object(StatusCode::OK, object),
    }
}

/// Warns that deleting a Job without a propagation policy orphans its Pods.
fn warn_about_orphans(context: &Context, resource: &Resource, options: &DeleteOptions) {
    let no_policy = options.propagation.is_none() && options.orphan_dependents.is_none();
    if no_policy && resource.group == "batch" && resource.name == "jobs" {
        context.warnings.add(
            "child pods are preserved by default when jobs are deleted; set propagationPolicy=Background to remove them or set \
             propagationPolicy=Orphan to suppress this warning",
        );
    }
}

/// Deletes one object.
///
/// # Errors
/// Returns 404 if it does not exist, 409 if a precondition fails, or an admission error.
pub async fn delete_object(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    name: &str,
    options: &DeleteOptions,
) -> Result<DeleteOutcome, Failure> {
    let namespace = resource.namespace_of(&context.info).to_owned();
    let cache_key = keys::object(&namespace, name);
    for _ in 0..MAX_ATTEMPTS {
        core.cacher.sync().await?;
        let missing = || Box::new(fail::not_found(&resource.group, &resource.name, name));
        let entry = resource.get(&core.cacher, &cache_key)?.ok_or_else(missing)?;
        if let Some(deleted) = try_delete(core, context, resource, &entry, options).await? {
            return Ok(deleted);
        }
    }
    Err(fail::modified(&resource.group, &resource.name, name).into())
}

async fn try_delete(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    entry: &Arc<Entry>,
    options: &DeleteOptions,
) -> Result<Option<DeleteOutcome>, Failure> {
    let object = convert::read(core, resource, entry).await?;
    let name = entry.name();
    check_preconditions(resource, &object, options)?;
    let admission = admit::Admission::named(core, context, resource, name, options.dry_run);
    admission.validate(Operation::Delete, None, Some(&object)).await?;

    let (group, stored_name) = strategy::storage_resource(&resource.group, &resource.name);
    let key = keys::full(group, stored_name, entry.namespace(), name);
    let now = core.clock.now();
    let mut stored = if convert::is_identity(resource) { Cow::Borrowed(&object) } else { Cow::Owned(entry.decode()) };
    if (group, stored_name) == ("apiextensions.k8s.io", "customresourcedefinitions") {
        custom::mark_terminating(stored.to_mut(), now);
    }

    let action = if group.is_empty() && stored_name == "namespaces" {
        namespace_action(&stored, now)
    } else {
        let delete_strategy = DeleteStrategy {
            graceful: group.is_empty() && stored_name == "pods",
            orphan_by_default: strategy::orphans_by_default(group, stored_name),
            garbage_collected: strategy::collects_garbage(group, stored_name),
        };
        deletion::decide(&stored, options, delete_strategy, now)
    };

    let mut mutation = Mutation::default();
    mutation.unchanged(key.clone(), entry.revision);

    let (last_state, removed) = match action {
        DeleteAction::Pending => return Ok(Some(DeleteOutcome::Terminating(object))),
        DeleteAction::Mark(marked) => {
            mutation.put(key, encoding::encode(&marked).stored().clone());
            (marked, false)
        }
        DeleteAction::MarkAndRemove(marked) => {
            mutation.delete(key).and(services::on_delete(resource, &object).into_mutation());
            (marked, true)
        }
        DeleteAction::Remove => {
            mutation.delete(key).and(services::on_delete(resource, &object).into_mutation());
            (stored.into_owned(), true)
        }
    };
    let mut last_state = convert::to_served_version(core, resource, last_state).await?;
    encoding::set_resource_version(&mut last_state, entry.revision);

    if !options.dry_run {
        match mutation.commit(&core.store).await.map_err(|error| Box::new(fail::store(&error)))? {
            Outcome::Done(revision) => encoding::set_resource_version(&mut last_state, revision),
            Outcome::Conflict => return Ok(None),
        }
    }

    Ok(Some(if removed { DeleteOutcome::Removed(last_state) } else { DeleteOutcome::Terminating(last_state) }))
}

/// A Namespace is first marked `Terminating` and emptied by its controller. It is removed once `spec.finalizers` and
/// `metadata.finalizers` are both empty.
fn namespace_action(namespace: &Value, now: jiff::Timestamp) -> DeleteAction {
    let mut marked = namespace.clone();
    if meta::str_field(namespace, "deletionTimestamp").is_empty() {
        meta::set(&mut marked, "deletionTimestamp", meta::time(now));
    }

    let has_finalizers =
        namespace.pointer("/spec/finalizers").and_then(Value::as_array).is_some_and(|list| !list.is_empty())
            || !meta::list(namespace, "finalizers").is_empty();
    if !has_finalizers {
        return DeleteAction::Remove;
    }

    marked["status"]["phase"] = "Terminating".into();
    if marked == *namespace { DeleteAction::Pending } else { DeleteAction::Mark(marked) }
}

fn check_preconditions(resource: &Resource, object: &Value, options: &DeleteOptions) -> Result<(), Failure> {
    let name = meta::str_field(object, "name");
    let conflict = |msg: String| -> Failure { Box::new(fail::conflict(&resource.group, &resource.kind, name, &msg)) };
    if let Some(uid) = &options.uid {
        let record = meta::str_field(object, "uid");
        if uid != record {
            return Err(conflict(format!(
                "the UID in the precondition ({uid}) does not match the UID in record ({record}). The object might have been deleted and then recreated"
            )));
        }
    }

    if let Some(version) = &options.resource_version {
        let record = meta::str_field(object, "resourceVersion");
        if version != record {
            return Err(conflict(format!(
                "the ResourceVersion in the precondition ({version}) does not match the ResourceVersion in record ({record}). The object might have been modified"
            )));
        }
    }
    Ok(())
}

/// Deletes all objects that match the selectors, and responds with the list from before the deletion.
pub async fn collection(
    core: &Arc<Core>,
    context: &Context,
    resource: &Arc<Resource>,
    request: Request<Body>,
) -> HandlerResult {
    let renderer = Renderer::negotiate(core, context, resource)?;
    let bytes = body::read(request).await?;
    let body_options = body::decode_options(&context.headers, &bytes)?;
    let options = DeleteOptions::parse(&context.uri, body_options.as_ref())?;
    warn_about_orphans(context, resource, &options);

    let list_options = ListOptions::parse(&context.uri, false)?;
    let scope = resource.scope_of(&context.info);
    let page = list::page(core, resource, &scope, &list_options).await?;
    let delete = |index: usize| {
        let name = page.entries[index].name();
        let options = &options;
        async move {
            match delete_object(core, context, resource, name, options).await {
                // Already deleted by another client.
                Err(failure) if failure.code() == 404 => Ok(()),
                result => result.map(drop),
            }
        }
    };
    stream::iter(0..page.entries.len()).map(Ok).try_for_each_concurrent(COLLECTION_WORKERS, delete).await?;

    renderer.list(page)
}
