//! Applies and deletes an app's objects. Objects that `coracle run` did not create are never changed.
//!
//! A staged deployment takes nothing from the version that serves. [`Objects::apply`] updates the Deployment and
//! creates what is missing, and [`Objects::commit`] makes all other changes once the new version is ready.

use std::fmt::Debug;

use futures::future::try_join_all;
use k8s_openapi::api::{
    apps::v1::Deployment,
    autoscaling::v2::HorizontalPodAutoscaler,
    batch::v1::Job,
    core::v1::{Namespace, PersistentVolumeClaim, Service},
    networking::v1::Ingress,
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, ObjectMeta, Patch, PatchParams, PostParams, Preconditions},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{RunError, manifests::Workload, ownership, removals::Snapshot, revisions, volume_sources::VolumeSources};
use crate::{CliError, output::print_hint};

/// The field manager, which also marks an object as created by `coracle run`.
pub(super) const MANAGER: &str = "coracle-run";
const AUTOSCALER: &str = "HorizontalPodAutoscaler";

/// The Service, Ingress, Deployment, Job and HorizontalPodAutoscaler that have the app's name, and its Secrets and
/// ConfigMaps.
pub struct Objects {
    client: Client,
    namespace: String,
    name: String,
    /// The app's Secrets and ConfigMaps.
    pub volume_sources: VolumeSources,
}

/// Values that the API server assigned to the applied objects.
#[derive(Debug, Default)]
pub struct Applied {
    /// The UID of the Job, if the app is one.
    pub job_uid: Option<String>,
    /// The node port of the Service, if it has one.
    pub node_port: Option<u16>,
    /// Whether the Deployment already had this spec, so that its Pods predate the command.
    pub is_unchanged: bool,
    /// The Deployment, if the app is one.
    pub deployment: Option<Deployment>,
    /// Whether an autoscaler may change the number of Pods during the rollout.
    pub is_autoscaled: bool,
}

/// The app's objects, before and during a change.
pub struct Deployed(Vec<Slot>);

/// One of the objects.
struct Slot {
    kind: String,
    api: Api<DynamicObject>,
    /// As last read or written.
    existing: Option<DynamicObject>,
    /// As first read.
    previous: Option<DynamicObject>,
}

impl Objects {
    /// Creates a handle. It sends no request.
    pub fn new(client: Client, namespace: &str, name: &str) -> Self {
        let volume_sources = VolumeSources::new(&client, namespace, name);
        Self { client, namespace: namespace.to_owned(), name: name.to_owned(), volume_sources }
    }

    /// Creates the namespace if it is missing. For a user who may not, the next write reports that it is.
    ///
    /// # Errors
    /// Fails if a request fails for another reason.
    pub async fn create_namespace(&self) -> kube::Result<()> {
        let api = Api::<Namespace>::all(self.client.clone());
        let create = async {
            if api.get_opt(&self.namespace).await?.is_none() {
                let metadata = ObjectMeta { name: Some(self.namespace.clone()), ..ObjectMeta::default() };
                api.create(&PostParams::default(), &Namespace { metadata, ..Namespace::default() }).await?;
                print_hint(&format!("Created namespace {}", self.namespace));
            }
            Ok::<_, kube::Error>(())
        };
        match create.await {
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 409) => Ok(()),
            result => result,
        }
    }

    /// Takes back the Deployment's fields that other subcommands have patched. This changes only `managedFields`.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn reclaim_fields(&self, deployed: &mut Deployed) -> kube::Result<()> {
        let Some(slot) = deployed.0.iter_mut().find(|slot| slot.kind == "Deployment") else { return Ok(()) };
        let Some(object) = &mut slot.existing else { return Ok(()) };
        while let Some(entries) = ownership::reclaim(object.managed_fields()) {
            let patch = json!({"metadata": {"resourceVersion": object.resource_version(), "managedFields": entries}});
            match slot.api.patch(&self.name, &PatchParams::default(), &Patch::Merge(patch)).await {
                Err(kube::Error::Api(status)) if status.code == 409 => *object = slot.api.get(&self.name).await?,
                result => return result.map(drop),
            }
        }
        Ok(())
    }

    /// Returns the objects that [`Objects::apply`] would leave. An update is a dry run on the server, because fields
    /// that other tools have set survive it.
    ///
    /// # Errors
    /// Fails if another tool created one of the workload's objects, or the server rejects an update.
    pub async fn preview(&self, deployed: &Deployed, workload: &Workload) -> Result<Snapshot, CliError> {
        self.check_ownership(deployed, workload)?;
        let objects = deployed.0.iter().filter_map(|slot| {
            let manifest = slot.manifest(workload)?.clone();
            Some(async move {
                // A staged deployment creates the autoscaler last, when a rejection would come too late.
                let is_late = slot.kind == AUTOSCALER && deployed.template().is_some();
                if (slot.existing.is_none() && !is_late) || slot.kind == "Job" {
                    return Ok(manifest);
                }
                slot.apply(&self.name, manifest, PatchParams::apply(MANAGER).dry_run())
                    .await
                    .map(|object| json!(object))
            })
        });
        Ok(Snapshot(try_join_all(objects).await?))
    }

    /// Applies `workload` with server-side apply, and deletes the objects of `deployed` that it does not contain. A Job
    /// is replaced, so that it runs again. If `is_staged`, the changes that could affect the version that serves are
    /// left to [`Self::commit`].
    ///
    /// # Errors
    /// Fails before any change if another tool created one of the workload's objects.
    pub async fn apply(
        &self,
        deployed: &mut Deployed,
        workload: &Workload,
        is_staged: bool,
    ) -> Result<Applied, CliError> {
        self.check_ownership(deployed, workload)?;
        self.create_claims(workload).await?;
        self.volume_sources.apply(&workload.objects).await?;

        let is_autoscaled = deployed.0.iter().any(|slot| slot.kind == AUTOSCALER && slot.existing.is_some());
        for slot in &mut deployed.0 {
            let mut manifest = slot.manifest(workload).cloned();
            if is_staged && slot.is_deferred(manifest.as_ref()) {
                continue;
            }
            if let Some(manifest) = manifest.as_mut().filter(|_| is_staged)
                && let Some(replicas) = slot.surplus_replicas(workload)
            {
                manifest["spec"]["replicas"] = replicas.into();
            }
            slot.write(&self.name, manifest).await?;
        }
        self.volume_sources.prune(&workload.objects).await?;

        let generation = |object: &Option<DynamicObject>| object.as_ref().map(|object| object.metadata.generation);
        let is_unchanged = deployed.0.iter().any(|slot| {
            slot.kind == "Deployment"
                && slot.existing.is_some()
                && generation(&slot.previous) == generation(&slot.existing)
        });
        Ok(Applied {
            job_uid: deployed.get("Job").and_then(ResourceExt::uid),
            node_port: deployed.node_port(),
            is_unchanged,
            deployment: deployed.deployment(),
            is_autoscaled,
        })
    }

    /// Makes the changes that a staged [`Self::apply`] has left out.
    ///
    /// # Errors
    /// Fails before any change if a newer deployment has replaced `applied`.
    pub async fn commit(
        &self,
        deployed: &mut Deployed,
        workload: &Workload,
        applied: &mut Applied,
    ) -> Result<(), CliError> {
        let Some(deployment) = &applied.deployment else { return Ok(()) };
        if revisions::refresh(&self.client, deployment).await?.is_none() {
            return Err(RunError::Superseded(self.name.clone()).into());
        }

        for slot in deployed.0.iter_mut().filter(|slot| slot.kind != "Deployment") {
            let manifest = slot.manifest(workload).cloned();
            slot.write(&self.name, manifest).await?;
        }
        if deployed.0.iter().any(|slot| slot.surplus_replicas(workload).is_some()) {
            let replicas = i32::try_from(workload.replicas).ok();
            let scaled = revisions::amend(&self.client, deployment, |spec| spec.replicas = replicas).await?;
            applied.deployment = Some(scaled.ok_or_else(|| RunError::Superseded(self.name.clone()))?);
        }
        applied.node_port = deployed.node_port();
        Ok(())
    }

    /// Restores the Service, the Ingress and the autoscaler as they were first read. Returns the kinds that differed.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn revert(&self, deployed: Deployed) -> kube::Result<Vec<String>> {
        let mut kinds = Vec::new();
        let spec = |object: &Option<DynamicObject>| object.as_ref().map(|object| object.data["spec"].clone());
        for mut slot in deployed.0 {
            if matches!(slot.kind.as_str(), "Deployment" | "Job") || spec(&slot.previous) == spec(&slot.existing) {
                continue;
            }

            let manifest = slot.previous.take().map(|mut object| {
                let ObjectMeta { name, labels, annotations, .. } = object.metadata;
                object.metadata = ObjectMeta { name, labels, annotations, ..ObjectMeta::default() };
                object.data = json!({"spec": object.data["spec"]});
                json!(object)
            });
            slot.write(&self.name, manifest).await?;
            kinds.push(slot.kind);
        }
        Ok(kinds)
    }

    /// Deletes the app's objects, but no claim. Returns whether there were any.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn delete(&self) -> Result<bool, CliError> {
        let Deployed(slots) = self.read().await?;
        let existed = slots.iter().any(|slot| slot.existing.is_some() && !slot.is_foreign());
        for mut slot in slots.into_iter().rev() {
            slot.delete().await?;
        }
        Ok(self.volume_sources.delete_all().await? || existed)
    }

    fn check_ownership(&self, deployed: &Deployed, workload: &Workload) -> Result<(), RunError> {
        let Some(slot) = deployed.0.iter().find(|slot| slot.is_foreign() && slot.manifest(workload).is_some()) else {
            return Ok(());
        };
        Err(RunError::ForeignObject {
            kind: slot.kind.clone(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
        })
    }

    /// Existing claims are used as they are.
    async fn create_claims(&self, workload: &Workload) -> Result<(), kube::Error> {
        let api = Api::<PersistentVolumeClaim>::namespaced(self.client.clone(), &self.namespace);
        for claim in workload.objects.iter().filter(|object| object["kind"] == "PersistentVolumeClaim") {
            let name = claim["metadata"]["name"].as_str().unwrap_or_default();
            if api.get_opt(name).await?.is_none() {
                api.patch(name, &PatchParams::apply(MANAGER), &Patch::Apply(claim)).await?;
            }
        }
        Ok(())
    }

    /// Reads the objects that have the app's name.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn read(&self) -> Result<Deployed, kube::Error> {
        let resources = [
            ApiResource::erase::<Service>(&()),
            ApiResource::erase::<Ingress>(&()),
            ApiResource::erase::<Deployment>(&()),
            ApiResource::erase::<Job>(&()),
            ApiResource::erase::<HorizontalPodAutoscaler>(&()),
        ];
        try_join_all(resources.map(|resource| async move {
            let api = Api::namespaced_with(self.client.clone(), &self.namespace, &resource);
            let is_optional = matches!(resource.kind.as_str(), "Ingress" | AUTOSCALER);
            let existing: Option<DynamicObject> = match api.get_opt(&self.name).await {
                // Only some options need access to these kinds, and then the write reports the error.
                Err(kube::Error::Api(status)) if status.code == 403 && is_optional => None,
                result => result?,
            };
            Ok(Slot { previous: existing.clone(), existing, kind: resource.kind, api })
        }))
        .await
        .map(Deployed)
    }
}

impl Deployed {
    /// Returns the Pod template of the Deployment or Job that `coracle run` created.
    pub fn template(&self) -> Option<&Value> {
        self.managed().find_map(|object| object.data.pointer("/spec/template"))
    }

    /// Returns the objects that `coracle run` created.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot(self.managed().map(|object| json!(object)).collect())
    }

    /// Returns the Deployment that `coracle run` created.
    pub fn deployment(&self) -> Option<Deployment> {
        serde_json::from_value(json!(self.get("Deployment")?)).ok()
    }

    fn node_port(&self) -> Option<u16> {
        self.get("Service")?.data.pointer("/spec/ports/0/nodePort")?.as_u64()?.try_into().ok()
    }

    fn get(&self, kind: &str) -> Option<&DynamicObject> {
        self.0.iter().find(|slot| slot.kind == kind)?.existing.as_ref().filter(|object| is_managed(*object))
    }

    fn managed(&self) -> impl Iterator<Item = &DynamicObject> {
        self.0.iter().filter_map(|slot| slot.existing.as_ref()).filter(|object| is_managed(*object))
    }
}

impl Slot {
    fn manifest<'a>(&self, workload: &'a Workload) -> Option<&'a Value> {
        workload.objects.iter().find(|object| object["kind"] == *self.kind)
    }

    fn is_foreign(&self) -> bool {
        self.existing.as_ref().is_some_and(|object| !is_managed(object))
    }

    /// Whether a staged deployment writes `manifest` only once the new version is ready.
    fn is_deferred(&self, manifest: Option<&Value>) -> bool {
        const TARGET_PORT: &str = "/spec/ports/0/targetPort";
        match (self.kind.as_str(), &self.existing, manifest) {
            ("Deployment", ..) => false,
            (AUTOSCALER, ..) => true,
            // New Pods become endpoints only if they have the port.
            ("Service", Some(old), Some(new)) => old.data.pointer(TARGET_PORT) == new.pointer(TARGET_PORT),
            (_, existing, _) => existing.is_some(),
        }
    }

    /// Returns the earlier replicas of a Deployment, if `workload` has fewer.
    fn surplus_replicas(&self, workload: &Workload) -> Option<usize> {
        let replicas = usize::try_from(self.previous.as_ref()?.data.pointer("/spec/replicas")?.as_u64()?).ok()?;
        (replicas > workload.replicas).then_some(replicas)
    }

    /// Applies `manifest`, or deletes the object if there is none.
    async fn write(&mut self, name: &str, manifest: Option<Value>) -> Result<(), kube::Error> {
        if manifest.is_none() || self.kind == "Job" {
            self.delete().await?;
        }
        if let Some(manifest) = manifest {
            self.existing = Some(self.apply(name, manifest, PatchParams::apply(MANAGER)).await?);
        }
        Ok(())
    }

    /// Conflicts are overridden only in the object whose owner was checked, which the UID identifies.
    async fn apply(
        &self,
        name: &str,
        mut manifest: Value,
        mut parameters: PatchParams,
    ) -> Result<DynamicObject, kube::Error> {
        if let Some(existing) = &self.existing {
            manifest["metadata"]["uid"] = existing.uid().into();
            parameters = parameters.force();
        }
        self.api.patch(name, &parameters, &Patch::Apply(manifest)).await
    }

    async fn delete(&mut self) -> Result<(), kube::Error> {
        match self.existing.take_if(|object| is_managed(object)) {
            Some(object) => delete_object(&self.api, &object).await,
            None => Ok(()),
        }
    }
}

/// Returns whether `coracle run` created the object.
pub fn is_managed(object: &impl Resource) -> bool {
    object.managed_fields().iter().any(|entry| entry.manager.as_deref() == Some(MANAGER))
}

/// Deletes `object`, but not a later one with its name.
pub(super) async fn delete_object<K>(api: &Api<K>, object: &K) -> Result<(), kube::Error>
where
    K: Resource + Clone + Debug + DeserializeOwned,
{
    let preconditions = Preconditions { uid: object.uid(), resource_version: None };
    match api.delete(&object.name_any(), &DeleteParams::background().preconditions(preconditions)).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        result => result.map(drop),
    }
}
