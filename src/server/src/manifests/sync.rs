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
    runtime::wait::await_condition,
};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use super::{
    directory::Scan,
    inventory::{Claims, Entry, Inventories, Inventory, MANAGER, ObjectId},
    parse::Manifest,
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
const ESTABLISH_TIMEOUT: Duration = Duration::from_secs(10);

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
    /// Whether something failed or was skipped. The pass has then pruned nothing after that point.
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
/// may have moved into a broken file, or have a replacement that was rejected.
pub async fn run(client: &Client, inventories: &Inventories, members: &[u64], scan: Scan, may_prune: bool) -> Report {
    let mut pass = Pass {
        client,
        inventories,
        members,
        own: Inventory::default(),
        claims: Claims::default(),
        files: BTreeMap::new(),
        report: Report { needs_retry: scan.is_incomplete, ..Report::default() },
    };
    for (path, reason) in &scan.errors {
        pass.report.fail("ManifestInvalid", format!("failed to read {}: {reason}", path.display()));
    }

    if let Err(error) = pass.run(scan.manifests, may_prune).await {
        pass.report.fail("ManifestFailed", format!("failed to update the inventory: {}", describe(&error)));
    }
    pass.report
}

struct Pass<'a> {
    client: &'a Client,
    inventories: &'a Inventories,
    members: &'a [u64],
    /// This server's inventory, as stored.
    own: Inventory,
    /// All inventories, read after the latest change to this server's.
    claims: Claims,
    /// The file of each object in the directory.
    files: BTreeMap<ObjectId, Arc<Path>>,
    report: Report,
}

impl Pass<'_> {
    async fn run(&mut self, mut manifests: Vec<Manifest>, may_prune: bool) -> kube::Result<()> {
        self.claims = self.inventories.read(self.members).await?;
        self.own = self.claims.of(self.inventories.member);

        manifests.sort_by_key(|manifest| (LATE.contains(&&*manifest.kind), !EARLY.contains(&&*manifest.kind)));
        let (first, second) = manifests.into_iter().partition(|manifest| FIRST_STAGE.contains(&&*manifest.kind));
        self.apply_stage(first).await?;
        self.apply_stage(second).await?;

        let removed: Vec<_> = self.own.entries.keys().filter(|id| !self.files.contains_key(id)).cloned().collect();
        if may_prune && !self.report.needs_retry {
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
        let (mut discovery, mut entries, mut objects) = (HashMap::new(), self.own.entries.clone(), Vec::new());
        for mut manifest in manifests {
            let file = manifest.file.clone();
            match self.resolve(&mut manifest, &mut discovery).await {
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
                    if let Err(reason) = apply(self.api(&id, &entry), &manifest).await {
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
    ) -> Result<(ObjectId, Entry), String> {
        let Manifest { api_version, kind, namespace, name, object, .. } = manifest;
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        if !discovery.contains_key(api_version) {
            let list = match group {
                "" => self.client.list_core_api_resources(version).await,
                _ => self.client.list_api_group_resources(api_version).await,
            };
            let resources = match list {
                Err(error) if code(&error) == Some(404) => Vec::new(),
                list => list.map_err(|error| describe(&error))?.resources,
            };
            discovery.insert(api_version.clone(), resources);
        }

        let resource = discovery[api_version].iter().find(|it| it.kind == *kind && !it.name.contains('/'));
        let resource = resource.ok_or_else(|| format!("no matches for kind {kind:?} in version {api_version:?}"))?;
        let namespace = if resource.namespaced { namespace.as_deref().unwrap_or("default") } else { "" }.to_owned();
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.remove("namespace");
            metadata.extend(resource.namespaced.then(|| ("namespace".to_owned(), namespace.clone().into())));

            let annotations = metadata.entry("annotations").or_insert(Value::Null);
            if annotations.is_null() || annotations.is_object() {
                annotations[SOURCE_ANNOTATION] = "manifests".into();
            }
        }

        let id = ObjectId { group: group.to_owned(), resource: resource.name.clone(), namespace, name: name.clone() };
        if let Some(other) = self.files.get(&id) {
            return Err(format!("it is already defined in {}", other.display()));
        }
        Ok((id, Entry { version: version.to_owned(), digest: Some(digest(object)) }))
    }

    async fn prune(&mut self, mut removed: Vec<ObjectId>) -> kube::Result<()> {
        // Give up the claims first. Otherwise two servers that drop an object at once would both leave it to the other.
        let mut entries = self.own.entries.clone();
        entries.iter_mut().filter(|(id, _)| !self.files.contains_key(id)).for_each(|(_, entry)| entry.digest = None);
        self.record(entries.clone()).await?;

        removed.retain(|id| self.claims.owner(id).is_some() || !self.claims.is_in_use(id));
        removed.sort_by_key(|id| matches!(&*id.resource, "namespaces" | "customresourcedefinitions"));
        for id in removed {
            let deleted = match self.claims.owner(&id) {
                Some(_) => Ok(false),
                None => delete(self.api(&id, &entries[&id]), &id.name).await,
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

    fn fail(&mut self, Manifest { file, kind, name, .. }: &Manifest, reason: &str) {
        self.report.fail("ManifestFailed", format!("failed to apply {kind} {name} in {}: {reason}", file.display()));
    }
}

async fn apply(api: Api<DynamicObject>, manifest: &Manifest) -> Result<(), String> {
    let parameters = PatchParams::apply(MANAGER).force().validation_strict();
    let applied = match api.patch(&manifest.name, &parameters, &Patch::Apply(&manifest.object)).await {
        Ok(applied) => applied,
        // These messages may quote the Secret's values, and Events are not secret.
        Err(error) if manifest.kind == "Secret" && matches!(code(&error), Some(400 | 422 | 500)) => {
            return Err("it is invalid; `kubectl apply --server-side --dry-run=server` shows why".to_owned());
        }
        Err(error) => return Err(describe(&error)),
    };

    if manifest.kind == CRD && !is_established(Some(&applied)) {
        let established = timeout(ESTABLISH_TIMEOUT, await_condition(api, &manifest.name, is_established)).await;
        established.map_err(|_| "it is not established")?.map_err(|error| error.to_string())?;
    }
    Ok(())
}

fn is_established(crd: Option<&DynamicObject>) -> bool {
    crd.is_some_and(|crd| is_condition_true(&crd.data["status"], "Established"))
}

/// Deletes an object, and returns whether it did. It keeps one that someone else has created again, one that opts out,
/// and the namespaces that can never be deleted.
async fn delete(api: Api<DynamicObject>, name: &str) -> kube::Result<bool> {
    let result = async {
        let object = api.get(name).await?;
        let is_namespace = object.types.as_ref().is_some_and(|types| types.kind == "Namespace");
        if object.managed_fields().iter().all(|entry| entry.manager.as_deref() != Some(MANAGER))
            || object.annotations().get(PRUNE_ANNOTATION).is_some_and(|value| value == "false")
            || (is_namespace && matches!(name, "default" | "kube-system" | "kube-public" | "kube-node-lease"))
        {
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
