//! The CRD controller: accepts or rejects names, serves established CRDs, and deletes the custom resources of a
//! terminating CRD.

use std::{collections::HashMap, sync::Arc, time::Duration};

use apimachinery::{
    json::{is_condition_true, str_at, string_vec_at},
    status::Status,
};
use auth::UserInfo;
use http::HeaderMap;
use serde_json::{Value, json};
use storage::StoreError;

use super::{
    GROUP, RESOURCE,
    index::{Summaries, sync_table},
    outline::Outline,
};
use crate::{
    cacher::{Entry, Scope},
    chain::RequestInfo,
    core::Core,
    encoding,
    endpoints::{Context, Warnings, delete_object, options::DeleteOptions},
    keys,
    registry::{commit::Mutation, meta},
    resources::Resource,
};

/// Blocks the removal of a CRD until its custom resources are deleted.
const FINALIZER: &str = "customresourcecleanup.apiextensions.k8s.io";

/// Retry delay after a failed write, for example during a leader election.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Adds the cleanup finalizer and the `Terminating` condition to a CRD on its first deletion.
pub fn mark_terminating(crd: &mut Value, now: jiff::Timestamp) {
    if !str_at(crd, "/metadata/deletionTimestamp").is_empty() {
        return;
    }

    let mut finalizers: Vec<String> = meta::list(crd, "finalizers").into_iter().map(str::to_owned).collect();
    if !finalizers.iter().any(|finalizer| finalizer == FINALIZER) {
        finalizers.push(FINALIZER.to_owned());
    }

    meta::set_finalizers(crd, finalizers);
    if !crd["status"].is_object() {
        crd["status"] = json!({});
    }

    let message =
        "CustomResourceDefinition marked for deletion; CustomResource deletion will be issued as soon as possible";
    let pending = ("True", "InstanceDeletionPending", message.to_owned());
    set_condition(&mut crd["status"], "Terminating", pending, &meta::time(now));
}

/// Reconciles CRDs until shutdown.
pub async fn run(core: Arc<Core>) {
    let Some(cache) = core.cacher.resource(GROUP, RESOURCE) else { return };
    let stopping = core.tasks.stopping();
    let mut changes = cache.cursor(None);
    let mut settled = Settled::new();
    loop {
        let mut progress = core.cacher.progress();
        progress.mark_unchanged();
        let Requeue { terminating, failed } = reconcile_all(&core, &mut settled).await;
        tokio::select! {
            () = changes.changed() => {}
            // A terminating CRD waits for its custom resources, so wake on any write.
            _ = progress.changed(), if terminating => {}
            () = tokio::time::sleep(RETRY_DELAY), if failed => {}
            () = stopping.cancelled() => return,
        }
    }
}

/// Reasons to reconcile again without a CRD change.
#[derive(Default)]
struct Requeue {
    /// A terminating CRD still has custom resources.
    terminating: bool,
    /// A write failed.
    failed: bool,
}

/// The revisions of the CRDs that need no reconcile until they change.
type Settled = HashMap<String, u64>;

/// Reconciles every CRD that is not settled.
async fn reconcile_all(core: &Arc<Core>, settled: &mut Settled) -> Requeue {
    let mut requeue = Requeue::default();
    let mut crds = sync_table(core).await;
    settled.retain(|name, revision| crds.get(name).is_some_and(|crd| crd.entry.revision == *revision));

    let pending: Vec<String> = crds.keys().filter(|name| !settled.contains_key(*name)).cloned().collect();
    for name in pending {
        let Some(entry) = crds.get(&name).map(|crd| crd.entry.clone()) else { continue };
        // The index reports an undecodable CRD.
        let Ok(Outline { crd, .. }) = Outline::parse(entry.encoded.stored()) else { continue };

        let status = desired_status(core, &crd, &crds);
        let is_current = crd["status"] == status;
        if !is_current {
            if let Err(error) = write_status(core, &entry, status).await {
                tracing::warn!(%error, crd = name, "failed to update CRD status");
                requeue.failed = true;
            }

            // The next CRD must see the names that this one may have taken.
            if let Err(error) = core.cacher.sync().await {
                tracing::warn!(%error, crd = name, "failed to read back CRD status");
                return Requeue { failed: true, ..requeue };
            }
            crds = sync_table(core).await;
        }

        if !str_at(&crd, "/metadata/deletionTimestamp").is_empty()
            && meta::list(&crd, "finalizers").contains(&FINALIZER)
        {
            finalize(core, &entry, &crd, &mut requeue).await;
        } else if is_current && is_condition_true(&crd["status"], "NamesAccepted") {
            settled.insert(name, entry.revision);
        }
    }
    requeue
}

async fn write_status(core: &Core, entry: &Entry, status: Value) -> Result<(), StoreError> {
    let mut crd = entry.decode();
    crd["status"] = status;

    let key = keys::full(GROUP, RESOURCE, "", entry.name());
    let mut mutation = Mutation::default();
    mutation.unchanged(key.clone(), entry.revision).put(key, encoding::encode(&crd).stored().clone());
    // A conflict needs no retry, since the conflicting write triggers another reconcile.
    mutation.commit(&core.store).await.map(drop)
}

/// Computes the desired status of a CRD.
fn desired_status(core: &Core, crd: &Value, crds: &Summaries) -> Value {
    let now = meta::time(core.clock.now());
    let mut status = if crd["status"].is_object() { crd["status"].clone() } else { json!({}) };
    let names = requested_names(crd);
    let mut accepted = if status["acceptedNames"].is_object() { status["acceptedNames"].clone() } else { json!({}) };
    let group = str_at(crd, "/spec/group");
    let own_name = str_at(crd, "/metadata/name");
    let others = || crds.values().filter(|other| other.group == group && other.entry.name() != own_name);
    let mut conflict = None;
    for (field, is_kind, reason) in [
        ("plural", false, "PluralConflict"),
        ("singular", false, "SingularConflict"),
        ("shortNames", false, "ShortNamesConflict"),
        ("kind", true, "KindConflict"),
        ("listKind", true, "ListKindConflict"),
    ] {
        let requested = match &names[field] {
            Value::String(name) => vec![name.clone()],
            _ => string_vec_at(&names, &format!("/{field}")),
        };
        let conflicts: Vec<String> = requested
            .iter()
            .filter(|name| others().any(|other| if is_kind { &other.kinds } else { &other.names }.contains(name)))
            .map(|name| format!("{name:?} is already in use"))
            .collect();
        match apimachinery::field::aggregate(&conflicts) {
            None => accepted[field] = names[field].clone(),
            // Only the last conflict is reported.
            Some(message) => conflict = Some(("False", reason, message)),
        }
    }

    accepted["categories"] = names["categories"].clone();
    for field in ["shortNames", "categories"] {
        if accepted[field].is_null() {
            accepted.as_object_mut().map(|fields| fields.remove(field));
        }
    }

    for field in ["plural", "kind"] {
        if accepted[field].is_null() {
            accepted[field] = "".into();
        }
    }

    status["acceptedNames"] = accepted;
    if let Some(approval) = apis::approval_condition(crd) {
        set_condition(&mut status, "KubernetesAPIApprovalPolicyConformant", approval, &now);
    }

    let accepted = conflict.unwrap_or_else(|| ("True", "NoConflicts", "no conflicts found".to_owned()));
    let was_established = is_condition_true(&crd["status"], "Established");
    let established = if accepted.0 == "True" || was_established {
        ("True", "InitialNamesAccepted", "the initial names have been accepted".to_owned())
    } else {
        ("False", "NotAccepted", "not all names are accepted".to_owned())
    };

    set_condition(&mut status, "NamesAccepted", accepted, &now);
    set_condition(&mut status, "Established", established, &now);
    let mut stored = string_vec_at(&status, "/storedVersions");
    let versions = crd.pointer("/spec/versions").and_then(Value::as_array).into_iter().flatten();
    for version in versions.filter(|version| version["storage"] == true) {
        let name = str_at(version, "/name").to_owned();
        if !stored.contains(&name) {
            stored.push(name);
        }
    }

    status["storedVersions"] = stored.into();
    status
}

/// Returns `spec.names` with `singular` and `listKind` defaulted.
fn requested_names(crd: &Value) -> Value {
    let mut names = crd.pointer("/spec/names").cloned().unwrap_or_else(|| json!({}));
    let kind = str_at(&names, "/kind").to_owned();
    if str_at(&names, "/singular").is_empty() {
        names["singular"] = kind.to_lowercase().into();
    }
    if str_at(&names, "/listKind").is_empty() {
        names["listKind"] = format!("{kind}List").into();
    }
    names
}

/// Sets a condition's status, reason and message. `lastTransitionTime` changes only with the status.
pub fn set_condition(status: &mut Value, kind: &str, (state, reason, message): (&str, &str, String), now: &str) {
    if !status["conditions"].is_array() {
        status["conditions"] = json!([]);
    }

    let Some(conditions) = status["conditions"].as_array_mut() else { return };
    let build = |transition_time: Value| json!({"type": kind, "status": state, "reason": reason, "message": message, "lastTransitionTime": transition_time});
    match conditions.iter_mut().find(|condition| condition["type"] == kind) {
        Some(existing) => {
            let transition_time =
                if existing["status"] == state { existing["lastTransitionTime"].clone() } else { now.into() };
            let mut next = build(transition_time);
            if let Some(observed) = existing.get("observedGeneration") {
                next["observedGeneration"] = observed.clone();
            }
            *existing = next;
        }
        None => conditions.push(build(now.into())),
    }
}

/// Deletes the custom resources of a terminating CRD, and removes the cleanup finalizer once none remain.
async fn finalize(core: &Arc<Core>, entry: &Entry, crd: &Value, requeue: &mut Requeue) {
    let group = str_at(crd, "/spec/group");
    let plural = str_at(crd, "/spec/names/plural");
    let table = core.table();
    let served = table.custom().filter(|resource| resource.group == group && resource.name == plural);

    // Prefer the storage version, which needs no conversion.
    let resource = served.min_by_key(|resource| {
        resource.custom.as_ref().is_some_and(|custom| custom.storage_version != resource.version)
    });
    let Some(cache) = core.cacher.resource(group, plural) else { return };
    if let Some(resource) = resource.cloned() {
        for object in cache.list(&Scope::All, None, |_| true).0 {
            let context = context(&resource, &object);
            let options = DeleteOptions::default();
            match delete_object(core, &context, &resource, object.name(), &options).await {
                Ok(_) => {}
                Err(failure) if failure.code() == 404 => {}
                Err(failure) => {
                    log_delete_failure(&failure, object.name());
                    requeue.failed = true;
                }
            }
        }

        core.cacher.sync().await.ok();
        if !cache.is_empty() {
            requeue.terminating = true;
            return;
        }
    }

    let finalizers: Vec<String> = meta::list(crd, "finalizers")
        .into_iter()
        .filter(|finalizer| *finalizer != FINALIZER)
        .map(str::to_owned)
        .collect();

    let key = keys::full(GROUP, RESOURCE, "", entry.name());
    let mut mutation = Mutation::default();
    mutation.unchanged(key.clone(), entry.revision);
    if finalizers.is_empty() {
        mutation.delete(key);
    } else {
        let mut updated = entry.decode();
        meta::set_finalizers(&mut updated, finalizers);
        mutation.put(key, encoding::encode(&updated).stored().clone());
    }

    if let Err(error) = mutation.commit(&core.store).await {
        tracing::warn!(%error, crd = entry.name(), "failed to remove CRD cleanup finalizer");
        requeue.failed = true;
    }
}

fn log_delete_failure(failure: &Status, name: &str) {
    tracing::warn!(%failure, name, "failed to delete custom resource of terminating CRD");
}

/// Builds the context for the API server's own request to delete `object`.
fn context(resource: &Resource, object: &Entry) -> Context {
    Context {
        info: RequestInfo {
            is_resource: true,
            verb: "delete".into(),
            group: resource.group.clone(),
            version: resource.version.clone(),
            resource: resource.name.clone(),
            namespace: object.namespace().to_owned(),
            name: object.name().to_owned(),
            ..RequestInfo::default()
        },
        user: UserInfo {
            name: "system:apiserver".into(),
            groups: vec!["system:masters".into(), "system:authenticated".into()],
            ..UserInfo::default()
        },
        uri: http::Uri::from_static("/"),
        headers: HeaderMap::new(),
        warnings: Warnings::default(),
    }
}
