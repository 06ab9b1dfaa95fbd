//! Applies and deletes an app's objects. Those of other tools are never changed, unless they come from `--dry-run`.

use std::{collections::BTreeMap, fmt::Debug, time::Duration};

use api_client::Reflector;
use futures::{StreamExt, future::try_join_all};
use k8s_openapi::{
    ByteString,
    api::{
        apps::v1::{Deployment, DeploymentSpec},
        autoscaling::v2::HorizontalPodAutoscaler,
        batch::v1::Job,
        core::v1::{Namespace, PersistentVolumeClaim, Service, ServiceAccount},
        networking::v1::Ingress,
    },
};
use kube::{
    Api, Resource, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, ObjectMeta, Patch, PatchParams, PostParams, Preconditions},
    runtime::watcher::Config,
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{
    AppClient, Error, Progress, Provenance,
    change::{self, Request},
    guards::removals::Snapshot,
    stores,
    task::release,
    volume_sources::VolumeSources,
    workload::{APP_LABEL, Workload},
};

/// The field manager, which also marks an object as created by `coracle run`.
pub(crate) const MANAGER: &str = "coracle-run";
const AUTOSCALER: &str = "HorizontalPodAutoscaler";
const SERVICE_ACCOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// The Service, Ingress, Deployment, Job and HorizontalPodAutoscaler that have the app's name, and its Secrets and
/// ConfigMaps.
pub struct Objects {
    app: AppClient,
    /// The app's Secrets and ConfigMaps.
    pub(crate) volume_sources: VolumeSources,
}

/// The changes that [`Objects::apply`] makes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// Only those that take nothing from the version that serves.
    Additions,
    All,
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
    is_written: bool,
}

impl Objects {
    /// Creates a handle. It sends no request.
    pub fn new(app: &AppClient) -> Self {
        Self { app: app.clone(), volume_sources: VolumeSources::new(&app.client, &app.namespace, &app.name) }
    }

    /// Returns the name of the app's Secret that has `data`, or else a new name.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn secret_name(&self, data: &BTreeMap<String, ByteString>) -> kube::Result<String> {
        self.volume_sources.secret_name(data).await
    }

    /// Creates the namespace if it is missing. For a user who may not, the next write reports that it is.
    ///
    /// # Errors
    /// Fails if a request fails for another reason.
    pub async fn create_namespace(&self) -> kube::Result<()> {
        let api = Api::<Namespace>::all(self.app.client.clone());
        let create = async {
            if api.get_opt(&self.app.namespace).await?.is_none() {
                let metadata = ObjectMeta { name: Some(self.app.namespace.clone()), ..ObjectMeta::default() };
                api.create(&PostParams::default(), &Namespace { metadata, ..Namespace::default() }).await?;
                self.app.report(Progress::NamespaceCreated(self.app.namespace.clone()));
            }
            Ok::<_, kube::Error>(())
        };
        match create.await {
            Err(kube::Error::Api(status)) if matches!(status.code, 403 | 409) => Ok(()),
            result => result,
        }
    }

    /// Waits for the ServiceAccount that a new namespace gets a moment later. Until then, its Pods are rejected.
    pub async fn wait_for_service_account(&self) {
        let api = self.app.api::<ServiceAccount>();
        if let Ok(None) = api.get_opt("default").await {
            let mut accounts =
                Reflector::objects(api, Config::default().fields("metadata.name=default")).into_applied();
            let _ = tokio::time::timeout(SERVICE_ACCOUNT_TIMEOUT, accounts.next()).await;
        }
    }

    /// Returns the objects that a deployment would leave. An update is a dry run on the server, which adds its defaults and the
    /// fields that other tools have set.
    ///
    /// # Errors
    /// Fails if another tool created one of the workload's objects, or the server rejects an update.
    pub(crate) async fn preview(&self, deployed: &Deployed, workload: &Workload) -> Result<Snapshot, Error> {
        self.check_ownership(deployed, workload)?;
        let objects = deployed.0.iter().filter_map(|slot| {
            let manifest = slot.manifest(workload)?.clone();
            Some(async move {
                // An update creates the autoscaler last, when a rejection would come too late.
                let is_late = slot.kind == AUTOSCALER && deployed.template().is_some();
                if (slot.existing.is_none() && !is_late) || slot.kind == "Job" {
                    return Ok(manifest);
                }
                if let Some(existing) = deployed.deployment().filter(|_| slot.kind == "Deployment") {
                    let DeploymentSpec { template, strategy, replicas, .. } =
                        serde_json::from_value(manifest["spec"].clone()).map_err(kube::Error::SerdeError)?;
                    let request = Request { template: Some(template), strategy, replicas, provenance: None };
                    let updated = change::patch(&self.app.client, &existing, &request, true).await?;
                    return Ok(updated.map_or(manifest, |updated| json!(updated)));
                }
                slot.apply(&self.app.name, manifest, PatchParams::apply(MANAGER).dry_run())
                    .await
                    .map(|object| json!(object))
            })
        });
        Ok(Snapshot(try_join_all(objects).await?))
    }

    /// Creates the claims, Secrets and ConfigMaps of `workload`.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub(crate) async fn apply_volumes(&self, workload: &Workload) -> kube::Result<()> {
        self.create_claims(workload).await?;
        self.volume_sources.apply(&workload.objects).await
    }

    /// Applies the objects of `workload` that no earlier stage has, except for its Deployment, and deletes those of `deployed` that it
    /// does not contain. A Job is replaced, so that it runs again.
    ///
    /// # Errors
    /// Fails before any change if another tool created one of the workload's objects.
    pub(crate) async fn apply(&self, deployed: &mut Deployed, workload: &Workload, stage: Stage) -> Result<(), Error> {
        self.check_ownership(deployed, workload)?;
        for slot in deployed.0.iter_mut().filter(|slot| !slot.is_written) {
            let manifest = slot.manifest(workload);
            let is_due = match slot.kind.as_str() {
                "Deployment" => manifest.is_none(),
                _ => stage == Stage::All || slot.is_addition(manifest),
            };
            if is_due {
                slot.write(&self.app.name, manifest.cloned()).await?;
            }
        }
        Ok(())
    }

    /// Creates the Deployment. `Change` makes all later changes.
    ///
    /// # Errors
    /// Fails if another command has deleted the Deployment that `desired` was to update.
    pub(crate) async fn create_deployment(
        &self,
        mut desired: Deployment,
        provenance: &Provenance,
    ) -> Result<Deployment, Error> {
        desired.annotations_mut().insert(Provenance::ANNOTATION.to_owned(), provenance.encode());
        // It is the preview of an update, and the Deployment has been deleted since.
        if desired.metadata.uid.is_some() {
            return Err(Error::Superseded(self.app.name.clone()));
        }

        let api = self.app.api::<Deployment>();
        // Earlier releases deploy with server-side apply, which would never remove the fields of a create.
        Ok(api.patch(&self.app.name, &PatchParams::apply(MANAGER), &Patch::Apply(desired)).await?)
    }

    /// Restores the Service, the Ingress and the autoscaler as they were first read. Returns the kinds that differed.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub(crate) async fn revert(&self, deployed: &mut Deployed) -> kube::Result<Vec<String>> {
        let mut kinds = Vec::new();
        let spec = |object: &Option<DynamicObject>| object.as_ref().map(|object| object.data["spec"].clone());
        for slot in &mut deployed.0 {
            if matches!(slot.kind.as_str(), "Deployment" | "Job") || spec(&slot.previous) == spec(&slot.existing) {
                continue;
            }

            let manifest = slot.previous.take().map(|mut object| {
                let ObjectMeta { name, labels, annotations, .. } = object.metadata;
                object.metadata = ObjectMeta { name, labels, annotations, ..ObjectMeta::default() };
                object.data = json!({"spec": object.data["spec"]});
                json!(object)
            });
            slot.write(&self.app.name, manifest).await?;
            kinds.push(slot.kind.clone());
        }
        Ok(kinds)
    }

    /// Deletes the app's objects, but no claim. Returns whether there were any.
    ///
    /// # Errors
    /// Fails if a request fails.
    pub async fn delete(&self) -> Result<bool, Error> {
        let deployed = self.read().await?;
        if let Some(template) = deployed.template() {
            stores::record(&self.app, template).await?;
        }

        let Deployed(slots) = deployed;
        let existed = slots.iter().any(|slot| slot.existing.is_some() && !slot.is_foreign());
        for mut slot in slots.into_iter().rev() {
            slot.delete().await?;
        }
        release::reset(&self.app).await?;
        Ok(self.volume_sources.delete_all().await? || existed)
    }

    fn check_ownership(&self, deployed: &Deployed, workload: &Workload) -> Result<(), Error> {
        let Some(slot) = deployed.0.iter().find(|slot| slot.is_foreign() && slot.manifest(workload).is_some()) else {
            return Ok(());
        };
        Err(Error::ForeignObject {
            kind: slot.kind.clone(),
            namespace: self.app.namespace.clone(),
            name: self.app.name.clone(),
        })
    }

    /// Existing claims are used as they are.
    async fn create_claims(&self, workload: &Workload) -> Result<(), kube::Error> {
        let api = self.app.api::<PersistentVolumeClaim>();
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
            let api = Api::namespaced_with(self.app.client.clone(), &self.app.namespace, &resource);
            let is_optional = matches!(resource.kind.as_str(), "Ingress" | AUTOSCALER);
            let existing: Option<DynamicObject> = match api.get_opt(&self.app.name).await {
                // Only some options need access to these kinds, and then the write reports the error.
                Err(kube::Error::Api(status)) if status.code == 403 && is_optional => None,
                result => result?,
            };
            Ok(Slot { previous: existing.clone(), existing, is_written: false, kind: resource.kind, api })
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

    /// Returns the UID of the Job that `coracle run` created.
    pub fn job_uid(&self) -> Option<String> {
        self.get("Job")?.uid()
    }

    /// Returns the node port of the Service, if it has one.
    pub fn node_port(&self) -> Option<u16> {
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

    /// Whether `manifest` is written before the new version is ready.
    fn is_addition(&self, manifest: Option<&Value>) -> bool {
        const TARGET_PORT: &str = "/spec/ports/0/targetPort";
        match (self.kind.as_str(), &self.existing, manifest) {
            (AUTOSCALER, ..) => false,
            // New Pods become endpoints only if they have the port.
            ("Service", Some(old), Some(new)) => old.data.pointer(TARGET_PORT) != new.pointer(TARGET_PORT),
            (_, existing, _) => existing.is_none(),
        }
    }

    /// Applies `manifest`, or deletes the object if there is none.
    async fn write(&mut self, name: &str, manifest: Option<Value>) -> Result<(), kube::Error> {
        self.is_written = true;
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

/// Returns whether `coracle run` created the object, or printed its manifest.
pub fn is_managed(object: &impl Resource) -> bool {
    let is_labelled = object.labels().get(APP_LABEL) == Some(&object.name_any());
    has_manager(object) || (is_labelled && object.owner_references().is_empty())
}

/// Returns whether `coracle run` has applied the object.
fn has_manager(object: &impl Resource) -> bool {
    object.managed_fields().iter().any(|entry| entry.manager.as_deref() == Some(MANAGER))
}

/// Deletes `object`, but not a later one with its name.
pub async fn delete_object<K>(api: &Api<K>, object: &K) -> Result<(), kube::Error>
where
    K: Resource + Clone + Debug + DeserializeOwned,
{
    let preconditions = Preconditions { uid: object.uid(), resource_version: None };
    match api.delete(&object.name_any(), &DeleteParams::background().preconditions(preconditions)).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
        result => result.map(drop),
    }
}
