//! Applies and deletes an app's objects. Objects that `coracle run` did not create are never changed.

use std::fmt::Debug;

use futures::future::try_join_all;
use k8s_openapi::api::{
    apps::v1::Deployment,
    batch::v1::Job,
    core::v1::{PersistentVolumeClaim, Secret, Service},
    networking::v1::Ingress,
};
use kube::{
    Api, Client, Resource, ResourceExt,
    api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams, Preconditions},
};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{RunError, manifests::Workload, removals::Snapshot, secrets::Secrets};
use crate::CliError;

/// The field manager, which also marks an object as created by `coracle run`.
const MANAGER: &str = "coracle-run";

/// The Service, Ingress, Deployment and Job that have the app's name, and its Secrets.
pub struct Objects {
    client: Client,
    namespace: String,
    name: String,
    /// The app's Secrets.
    pub secrets: Secrets,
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
}

/// The app's objects before a change.
pub struct Deployed(Vec<Slot>);

/// One of the objects, as last read.
struct Slot {
    kind: String,
    api: Api<DynamicObject>,
    existing: Option<DynamicObject>,
}

impl Objects {
    /// Creates a handle. It sends no request.
    pub fn new(client: Client, namespace: &str, name: &str) -> Self {
        let secrets = Secrets::new(&client, namespace, name);
        Self { client, namespace: namespace.to_owned(), name: name.to_owned(), secrets }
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
                if slot.existing.is_none() || slot.kind == "Job" {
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
    /// is replaced, so that it runs again.
    ///
    /// # Errors
    /// Fails before any change if another tool created one of the workload's objects.
    pub async fn apply(&self, deployed: Deployed, workload: &Workload) -> Result<Applied, CliError> {
        self.check_ownership(&deployed, workload)?;
        self.create_claims(workload).await?;
        let secret = self.apply_secret(workload).await?;
        let mut applied = Applied::default();
        for mut slot in deployed.0 {
            let manifest = slot.manifest(workload);
            if manifest.is_none() || slot.kind == "Job" {
                slot.delete().await?;
            }
            let Some(manifest) = manifest else { continue };

            let object = slot.apply(&self.name, manifest.clone(), PatchParams::apply(MANAGER)).await?;
            match slot.kind.as_str() {
                "Job" => applied.job_uid = object.uid(),
                "Deployment" => {
                    let previous = slot.existing.and_then(|existing| existing.metadata.generation);
                    applied.is_unchanged = previous == object.metadata.generation;
                }
                "Service" => applied.node_port = node_port(&object),
                _ => {}
            }
        }

        self.secrets.prune(secret).await?;
        Ok(applied)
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
        Ok(self.secrets.delete_all().await? || existed)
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

    /// Returns the Secret's name, if the workload has one.
    async fn apply_secret<'a>(&self, workload: &'a Workload) -> Result<Option<&'a str>, kube::Error> {
        let Some(secret) = workload.objects.iter().find(|object| object["kind"] == "Secret") else { return Ok(None) };
        let name = secret["metadata"]["name"].as_str().unwrap_or_default();
        let api = Api::<Secret>::namespaced(self.client.clone(), &self.namespace);
        api.patch(name, &PatchParams::apply(MANAGER), &Patch::Apply(secret)).await?;
        Ok(Some(name))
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
        ];
        try_join_all(resources.map(|resource| async move {
            let api = Api::namespaced_with(self.client.clone(), &self.namespace, &resource);
            let existing = match api.get_opt(&self.name).await {
                // Only `--host` needs access to Ingresses, and then the write reports the error.
                Err(kube::Error::Api(status)) if status.code == 403 && resource.kind == "Ingress" => None,
                result => result?,
            };
            Ok(Slot { existing, kind: resource.kind, api })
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
pub(super) fn is_managed(object: &impl Resource) -> bool {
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

fn node_port(service: &DynamicObject) -> Option<u16> {
    service.data.pointer("/spec/ports/0/nodePort")?.as_u64()?.try_into().ok()
}
