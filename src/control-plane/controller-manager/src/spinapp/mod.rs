//! The SpinApp controller. Runs each of SpinKube's SpinApps as a Deployment and a Service, unless spin-operator is installed.
//!
//! Most clusters have no SpinApp, so the controller has no informers of its own. It learns of changes from the inventory's
//! metadata watches, and reads objects from the API.

mod key_value;
mod plan;
mod sync;
mod types;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::api::apps::v1::Deployment;
use kube::{
    Api, Client, ResourceExt,
    api::{ApiResource, DynamicObject, GroupVersionKind, Patch, PatchParams, PostParams},
};
use parking_lot::Mutex;
use serde_json::json;

use crate::{
    framework::{Context, Key, Outcome, Queue, Recorder, SyncError, spawn_workers},
    inventory::{Inventory, InventoryEvent},
};

const NAME: &str = "spinapp-controller";
const GROUP: &str = "core.spinkube.dev";
const KIND: &str = "SpinApp";
const EXECUTOR_KIND: &str = "SpinAppExecutor";
/// Indexes the Deployments of spin-operator under this same value.
const OPERATOR: &str = "spin-operator";
const WORKERS: usize = 2;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Work {
    InstallCrds,
    App(Key),
}

struct Controller {
    client: Client,
    recorder: Recorder,
    queue: Queue<Work>,
    /// Every SpinApp, with the names of the objects in its namespace that its last sync has read.
    inputs: Mutex<BTreeMap<Key, BTreeSet<String>>>,
}

/// Starts the SpinApp controller.
pub fn start(context: &Context, inventory: &Inventory) {
    let (client, recorder) = context.client_and_recorder(NAME);
    let queue = Queue::new(context.clock.clone());
    queue.add(Work::InstallCrds);
    let controller = Arc::new(Controller { client, recorder, queue: queue.clone(), inputs: Mutex::default() });

    let observer = controller.clone();
    inventory.on_change(move |event| observer.observe(event));

    let deployments = context.informers.of::<Deployment>();
    deployments.add_index(OPERATOR, |deployment| Vec::from_iter(is_operator(deployment).then(|| OPERATOR.to_owned())));
    let observer = controller.clone();
    deployments.on_change(move |change| {
        if change.old.as_deref().is_some_and(is_operator) {
            observer.inputs.lock().keys().for_each(|key| observer.queue.add(Work::App(key.clone())));
        }
    });

    spawn_workers(context, NAME, WORKERS, &queue, move |work| {
        let controller = controller.clone();
        let has_operator = deployments.count_by_index(OPERATOR, OPERATOR) > 0;
        // Boxed, so that idle workers stay small.
        Box::pin(async move {
            match work {
                _ if has_operator => {}
                Work::InstallCrds => controller.install_crds().await?,
                Work::App(key) => controller.sync(&key).await?,
            }
            Ok(Outcome::Done)
        })
    });
}

impl Controller {
    fn observe(&self, event: &InventoryEvent) {
        let (InventoryEvent::Applied(resource, meta) | InventoryEvent::Deleted(resource, meta)) = event else { return };
        match (resource.group.as_str(), resource.kind.as_str()) {
            (GROUP, KIND) => {
                let key = Key::new(meta.namespace.as_str(), meta.name.as_str());
                if let InventoryEvent::Deleted(..) = event {
                    self.inputs.lock().remove(&key);
                } else {
                    self.inputs.lock().entry(key.clone()).or_default();
                    self.queue.add(Work::App(key));
                }
            }
            (GROUP, EXECUTOR_KIND) | ("apps", "Deployment") | ("", "ConfigMap" | "Secret" | "Service") => {
                let inputs = self.inputs.lock();
                let readers =
                    inputs.iter().filter(|(key, names)| *key.namespace == meta.namespace && names.contains(&meta.name));
                readers.for_each(|(key, _)| self.queue.add(Work::App(key.clone())));
            }
            _ => {}
        }
    }

    /// Creates the CRDs, and updates this controller's own. One with another schema is SpinKube's, and stays as it is.
    async fn install_crds(&self) -> Result<(), SyncError> {
        let kind = GroupVersionKind::gvk("apiextensions.k8s.io", "v1", "CustomResourceDefinition");
        let api = Api::<DynamicObject>::all_with(self.client.clone(), &ApiResource::from_gvk(&kind));
        let crds: Vec<DynamicObject> = yaml::from_str(include_str!("crds.yaml")).expect("the file is valid");
        for crd in crds {
            let Some(existing) = api.get_opt(&crd.name_any()).await? else {
                api.create(&PostParams::default(), &crd).await?;
                continue;
            };

            let [current, wanted] = [&existing, &crd].map(|crd| &crd.data["spec"]["versions"]);
            if current[0]["schema"] == wanted[0]["schema"] && current[0]["subresources"] != wanted[0]["subresources"] {
                let patch = Patch::Merge(json!({"spec": {"versions": wanted}}));
                api.patch(&crd.name_any(), &PatchParams::default(), &patch).await?;
            }
        }
        Ok(())
    }
}

/// Its Helm chart sets the first label, and its kustomization the second.
fn is_operator(deployment: &Deployment) -> bool {
    let labels = ["app.kubernetes.io/name", "app.kubernetes.io/part-of"];
    labels.iter().any(|label| deployment.labels().get(*label).is_some_and(|value| value == OPERATOR))
}
