//! One pass over the directory's objects: applies them, then prunes those that have left it.

use std::{
    collections::{BTreeMap, HashMap},
    path::Path,
    sync::Arc,
    time::Duration,
};

use apimachinery::json::is_condition_true;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::APIResource;
use kube::{
    Api, Client, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams, Preconditions},
    runtime::wait::{self, await_condition},
};
use manifest_file::Manifest;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use crate::{
    directory::Scan,
    inventory::{Claims, Entry, FileId, Inventories, Inventory, ObjectId},
    ownership::Owner,
    retention::{Retention, holds_data},
};

/// With the value `false`, this annotation keeps an object when it leaves the directory.
const PRUNE_ANNOTATION: &str = "coracle.dev/prune";
/// Every applied object gets this annotation. Pruning relies on the manager's entry in `managedFields`, which an object
/// with nothing but a name would not have.
const SOURCE_ANNOTATION: &str = "coracle.dev/source";
const CRD: &str = "CustomResourceDefinition";
/// The kinds that must exist before other objects can even be looked up or created.
const FIRST_STAGE: [&str; 2] = ["Namespace", CRD];
/// The kinds that workloads refer to.
const EARLY: [&str; 12] = [
    "PriorityClass",
    "RuntimeClass",
    "StorageClass",
    "ResourceQuota",
    "LimitRange",
    "ServiceAccount",
    "ClusterRole",
    "Role",
    "ClusterRoleBinding",
    "RoleBinding",
    "ConfigMap",
    "Secret",
];
/// The kinds that break requests until their workloads run.
const LATE: [&str; 3] = ["APIService", "MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"];
/// The API group of k3s's HelmChart and HelmChartConfig.
const HELM_GROUP: &str = "helm.cattle.io";
const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(10);

/// The reason that an object was not applied.
#[derive(Debug, thiserror::Error)]
enum ApplyError {
    #[error("no matches for kind {kind:?} in version {api_version:?}")]
    UnknownKind { kind: String, api_version: String },
    #[error(
        "it needs the Helm controller of k3s, which is not installed; install k3s-io/helm-controller, or replace the \
         object with the output of `helm template`"
    )]
    NoHelmController,
    /// Omits the API server's message, which may quote the Secret's values. Events are not secret.
    #[error("it is invalid; `kubectl apply --server-side --dry-run=server` shows why")]
    InvalidSecret,
    #[error("the channel {channel} sets {field} to another value")]
    Conflict { channel: String, field: String },
    #[error("it is not established")]
    NotEstablished,
    #[error(transparent)]
    Wait(#[from] Box<wait::Error>),
    #[error("{}", describe(.0))]
    Api(#[from] Box<kube::Error>),
}

/// The reason and message of a Warning Event.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    pub reason: &'static str,
    pub message: String,
}

/// The result of a pass.
#[derive(Debug, Default)]
pub struct Report {
    pub problems: Vec<Problem>,
    /// Whether something failed, or a file was being written.
    pub needs_retry: bool,
    /// Whether objects have left the directory, and the pass was not allowed to prune them yet.
    pub is_pruning_due: bool,
    /// The deleted objects.
    pub pruned: Vec<String>,
}

impl Report {
    fn fail(&mut self, reason: &'static str, message: String) {
        self.problems.push(Problem { reason, message });
        self.needs_retry = true;
    }
}

/// Applies the objects of `scan`. Prunes if `may_prune` and everything was read and applied, because a missing object
/// may have moved into a broken file, or have a replacement that was rejected. A kind can remain unknown for good, so
/// that protects only the objects of its own file.
pub async fn run(
    client: &Client,
    inventories: &Inventories,
    owner: &Owner,
    members: &[u64],
    scan: Scan,
    may_prune: bool,
) -> Report {
    let mut pass = Pass {
        client,
        inventories,
        owner,
        members,
        own: Inventory::default(),
        claims: Claims::default(),
        files: BTreeMap::new(),
        retention: Retention::default(),
        is_complete: !scan.is_incomplete && scan.errors.is_empty(),
        report: Report { needs_retry: scan.is_incomplete, ..Report::default() },
    };
    for (path, reason) in &scan.errors {
        pass.report.fail("ManifestInvalid", format!("failed to read {}: {reason}", path.display()));
    }

    for file in scan.skipped.iter().chain(&scan.empty) {
        pass.retention.add_file(file);
    }

    if let Err(error) = pass.run(scan.manifests, &scan.in_use, may_prune).await {
        pass.report.fail("ManifestFailed", format!("failed to update the inventory: {}", describe(&error)));
    }

    for file in &scan.empty {
        let id = Some(FileId::of(file));
        if pass.own.entries.values().any(|entry| entry.file == id) {
            let message = format!("keeping the objects of {}: it is empty; delete it to prune them", file.display());
            pass.report.problems.push(Problem { reason: "ManifestInvalid", message });
        }
    }
    pass.report
}

struct Pass<'a> {
    client: &'a Client,
    inventories: &'a Inventories,
    owner: &'a Owner,
    members: &'a [u64],
    /// This server's inventory, as stored.
    own: Inventory,
    /// All inventories, read after the latest change to this server's.
    claims: Claims,
    /// The file of each object in the directory.
    files: BTreeMap<ObjectId, Arc<Path>>,
    retention: Retention,
    /// Whether every file was read, and every object of a known kind applied.
    is_complete: bool,
    report: Report,
}

impl Pass<'_> {
    async fn run(&mut self, mut manifests: Vec<Manifest>, in_use: &[ObjectId], may_prune: bool) -> kube::Result<()> {
        self.claims = self.inventories.read(self.members).await?;
        self.own = self.claims.of(self.inventories.member);

        manifests.sort_by_key(|manifest| (LATE.contains(&&*manifest.kind), !EARLY.contains(&&*manifest.kind)));
        let (first, second) = manifests.into_iter().partition(|manifest| FIRST_STAGE.contains(&&*manifest.kind));
        self.apply_stage(first).await?;
        self.apply_stage(second).await?;

        let missing = self.own.entries.iter().filter(|(id, _)| !self.files.contains_key(id) && !in_use.contains(id));
        let removed = missing.filter(|(id, entry)| !self.retention.retains(id, entry));
        let removed: Vec<_> = removed.map(|(id, _)| id.clone()).collect();
        if may_prune && self.is_complete {
            self.prune(removed).await?;
        } else {
            self.report.is_pruning_due = !removed.is_empty();
        }

        if std::mem::take(&mut self.own.is_syncing) {
            self.inventories.write(&self.own).await?;
        }
        Ok(())
    }

    /// Stores changed entries, and then reads the other servers' again.
    async fn record(&mut self, entries: BTreeMap<ObjectId, Entry>) -> kube::Result<()> {
        if entries != self.own.entries {
            self.own = Inventory { entries, is_syncing: true };
            self.inventories.write(&self.own).await?;
            self.claims = self.inventories.read(self.members).await?;
        }
        Ok(())
    }

    /// Objects enter the inventory before they are applied, so that a crash cannot leave one that is never pruned.
    async fn apply_stage(&mut self, manifests: Vec<Manifest>) -> kube::Result<()> {
        let mut discovery = HashMap::new();
        let mut entries = self.own.entries.clone();
        let mut objects = Vec::new();
        for mut manifest in manifests {
            let file = manifest.file.clone();
            match self.resolve(&mut manifest, &mut discovery).await {
                Ok((id, entry)) if self.files.contains_key(&id) => {
                    if entries[&id].digest != entry.digest {
                        let first = self.files[&id].display();
                        let message =
                            format!("skipping {id} in {}: {first} has a different manifest of it", file.display());
                        self.report.problems.push(Problem { reason: "ManifestConflict", message });
                    }
                }
                Ok((id, entry)) => {
                    self.files.insert(id.clone(), file);
                    entries.insert(id.clone(), entry.clone());
                    objects.push((id, entry, manifest));
                }
                Err(reason) => self.fail(&manifest, &reason),
            }
        }
        self.record(entries).await?;

        for (id, entry, manifest) in objects {
            match self.claims.owner(&id).filter(|(owner, _)| *owner != self.inventories.member) {
                Some((_, digest)) if Some(digest) == entry.digest.as_deref() => {}
                Some((owner, _)) => {
                    let file = manifest.file.display();
                    let message = format!("skipping {id} in {file}: server {owner} applies a different manifest of it");
                    self.report.problems.push(Problem { reason: "ManifestConflict", message });
                }
                None => {
                    if let Err(reason) = apply(self.api(&id, &entry), self.owner, &manifest).await {
                        self.fail(&manifest, &reason);
                    }
                }
            }
        }
        Ok(())
    }

    /// Finds a manifest's resource, and sets or clears its namespace. `discovery` caches the resources by API version.
    async fn resolve(
        &self,
        manifest: &mut Manifest,
        discovery: &mut HashMap<String, Vec<APIResource>>,
    ) -> Result<(ObjectId, Entry), ApplyError> {
        let Manifest { file, api_version, kind, namespace, name, object, fallback } = manifest;
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        if !discovery.contains_key(api_version) {
            let list = match group {
                "" => self.client.list_core_api_resources(version).await,
                _ => self.client.list_api_group_resources(api_version).await,
            };
            let resources = match list {
                Err(error) if code(&error) == Some(404) => Vec::new(),
                list => list.map_err(Box::new)?.resources,
            };
            discovery.insert(api_version.clone(), resources);
        }

        let resource = discovery[api_version].iter().find(|it| it.kind == *kind && !it.name.contains('/'));
        let resource = resource.ok_or_else(|| match group {
            HELM_GROUP if discovery[api_version].is_empty() => ApplyError::NoHelmController,
            _ => ApplyError::UnknownKind { kind: kind.clone(), api_version: api_version.clone() },
        })?;
        let namespace = if resource.namespaced { namespace.as_deref().unwrap_or("default") } else { "" }.to_owned();
        let readings = [&mut *object].into_iter().chain(fallback.as_mut());
        for metadata in readings.filter_map(|object| object["metadata"].as_object_mut()) {
            metadata.remove("namespace");
            metadata.extend(resource.namespaced.then(|| ("namespace".to_owned(), namespace.clone().into())));

            let annotations = metadata.entry("annotations").or_insert(Value::Null);
            if annotations.is_null() || annotations.is_object() {
                annotations[SOURCE_ANNOTATION] = "manifests".into();
            }
        }

        let id = ObjectId { group: group.to_owned(), resource: resource.name.clone(), namespace, name: name.clone() };
        Ok((id, Entry { version: version.to_owned(), digest: Some(digest(object)), file: Some(FileId::of(file)) }))
    }

    async fn prune(&mut self, removed: Vec<ObjectId>) -> kube::Result<()> {
        // Give up the claims first. Otherwise two servers that drop an object at once would both leave it to the other.
        let mut entries = self.own.entries.clone();
        for id in &removed {
            entries.entry(id.clone()).and_modify(|entry| entry.digest = None);
        }
        self.record(entries.clone()).await?;

        for id in removed {
            let deleted = match self.claims.owner(&id) {
                Some(_) => Ok(false),
                None => delete(self.api(&id, &entries[&id]), self.owner, &id.name).await,
            };

            match deleted {
                Ok(deleted) => self.report.pruned.extend(deleted.then(|| id.to_string())),
                Err(error) => {
                    self.report.fail("ManifestFailed", format!("failed to prune {id}: {}", describe(&error)));
                    continue;
                }
            }
            entries.remove(&id);
        }
        self.record(entries).await
    }

    fn api(&self, id: &ObjectId, entry: &Entry) -> Api<DynamicObject> {
        let kind = GroupVersionKind::gvk(&id.group, &entry.version, "");
        let resource = ApiResource::from_gvk_with_plural(&kind, &id.resource);
        match id.namespace.as_str() {
            "" => Api::all_with(self.client.clone(), &resource),
            namespace => Api::namespaced_with(self.client.clone(), namespace, &resource),
        }
    }

    fn fail(&mut self, manifest: &Manifest, reason: &ApplyError) {
        match reason {
            ApplyError::UnknownKind { .. } | ApplyError::NoHelmController => self.retention.add_unresolved(manifest),
            _ => self.is_complete = false,
        }

        let Manifest { file, kind, name, .. } = manifest;
        self.report.fail("ManifestFailed", format!("failed to apply {kind} {name} in {}: {reason}", file.display()));
    }
}

async fn apply(api: Api<DynamicObject>, owner: &Owner, manifest: &Manifest) -> Result<(), ApplyError> {
    let parameters = PatchParams::apply(&owner.manager).validation_strict();
    if owner.has_peers()
        && let Err(error) = patch(&api, &parameters.clone().dry_run(), manifest).await
        && let Some((channel, field)) = owner.conflict(&error, manifest)
    {
        return Err(ApplyError::Conflict { channel, field });
    }

    let applied = match patch(&api, &parameters.force(), manifest).await {
        Ok(applied) => applied,
        Err(error) if manifest.kind == "Secret" && is_invalid(&error) => return Err(ApplyError::InvalidSecret),
        Err(error) => return Err(ApplyError::Api(error.into())),
    };

    if manifest.kind == CRD && !is_established(Some(&applied)) {
        let established = timeout(ESTABLISH_TIMEOUT, await_condition(api, &manifest.name, is_established)).await;
        established.map_err(|_| ApplyError::NotEstablished)?.map_err(Box::new)?;
    }
    Ok(())
}

pub async fn patch(
    api: &Api<DynamicObject>,
    parameters: &PatchParams,
    manifest: &Manifest,
) -> kube::Result<DynamicObject> {
    let result = api.patch(&manifest.name, parameters, &Patch::Apply(&manifest.object)).await;
    match &manifest.fallback {
        Some(fallback) if result.as_ref().is_err_and(is_invalid) => {
            match api.patch(&manifest.name, parameters, &Patch::Apply(fallback)).await {
                Err(error) if is_invalid(&error) => result,
                second => second,
            }
        }
        _ => result,
    }
}

fn is_invalid(error: &kube::Error) -> bool {
    matches!(code(error), Some(400 | 422 | 500))
}

fn is_established(crd: Option<&DynamicObject>) -> bool {
    crd.is_some_and(|crd| is_condition_true(&crd.data["status"], "Established"))
}

/// Deletes an object, and returns whether it did. It keeps one that someone else has created again, one that opts out,
/// one that another channel has too, and one that holds data.
async fn delete(api: Api<DynamicObject>, owner: &Owner, name: &str) -> kube::Result<bool> {
    let result = async {
        let object = api.get(name).await?;
        if !owner.manages(&object) {
            return Ok(false);
        }
        if owner.shares(&object) || holds_data(&object) {
            return owner.release(&api, object).await.map(|()| false);
        }
        if opts_out(&object) {
            return Ok(false);
        }

        let preconditions = Preconditions { uid: object.uid(), resource_version: None };
        api.delete(name, &DeleteParams::background().preconditions(preconditions)).await.map(|_| true)
    };

    match result.await {
        Err(error) if code(&error) == Some(404) => Ok(false),
        result => result,
    }
}

/// Whether the object has an annotation that prevents its pruning.
pub fn opts_out(object: &DynamicObject) -> bool {
    object.annotations().get(PRUNE_ANNOTATION).is_some_and(|value| value == "false")
}

/// The digest ignores the order of fields.
fn digest(object: &Value) -> String {
    let mut sorted = object.clone();
    sorted.sort_all_objects();
    hex::encode(&Sha256::digest(sorted.to_string())[..8])
}

fn code(error: &kube::Error) -> Option<u16> {
    if let kube::Error::Api(status) = error { Some(status.code) } else { None }
}

fn describe(error: &kube::Error) -> String {
    if let kube::Error::Api(status) = error { status.message.clone() } else { error.to_string() }
}
