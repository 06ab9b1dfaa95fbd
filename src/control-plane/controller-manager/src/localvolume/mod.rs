//! The local volume provisioner, whose volumes are directories on nodes. It follows the external provisioner protocol.
//!
//! ```text
//!   PVC ─ scheduler: selected-node ─► PV pvc-UID ─ binder ─► Pod ─► kubelet creates the directory
//!   PVC deleted ─ binder: Released ─► kubelet removes the directory ─► PV is deleted
//! ```
//!
//! The PV is created before its directory and deleted after it. A crash between two steps therefore leaks nothing, and
//! the next leader resumes the work.

mod expansion;
mod external;
pub mod plan;

use std::sync::Arc;

use component_base::SharedClock;
use component_helpers::local_volumes::{NODE, PATH};
use k8s_openapi::api::{
    apps::v1::Deployment,
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use kube::{Client, ResourceExt};
use serde_json::json;

use self::{
    external::{BY_PROVISIONER, FIRST_VOLUME_TIMEOUT, awaited_provisioner, runs_local_path_provisioner},
    plan::{FINALIZER, K3S_CLASS, K3S_PROVISIONER, ProvisionAction, ReclaimAction},
};
use crate::{
    framework::{
        CachedApi, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, error_message, ignore_not_found,
        is_conflict, is_not_found, spawn_workers,
    },
    missing_nodes::{MissingNodes, NodeState},
    nodelifecycle::plan::readiness,
    persistentvolume::plan::{SELECTED_NODE, class_of_claim},
    pvprotection,
};

const NAME: &str = "local-volume-provisioner";
/// Index of PVs by the node that holds their data.
const BY_NODE: &str = "local-volume-node";
/// Index of the unbound PVCs, all under the empty string.
const UNBOUND: &str = "local-volume-unbound";
/// Removing a large directory is slow, so several removals run concurrently.
const RECLAIM_WORKERS: usize = 4;

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Work {
    Class,
    Claim(Key),
    /// A PVC has waited for an external provisioner for [`FIRST_VOLUME_TIMEOUT`].
    Overdue(Key),
}

struct Provisioner {
    client: Client,
    nodes: Informer<Node>,
    deployments: Informer<Deployment>,
    classes: CachedApi<StorageClass>,
    claims: CachedApi<PersistentVolumeClaim>,
    volumes: CachedApi<PersistentVolume>,
    missing: MissingNodes,
    recorder: Recorder,
    clock: SharedClock,
}

/// Starts the local volume provisioner.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder(NAME);
    let nodes = context.informers.of::<Node>();
    let classes = context.informers.of::<StorageClass>();
    let claims = context.informers.of::<PersistentVolumeClaim>();
    let volumes = context.informers.of::<PersistentVolume>();
    volumes.add_index(BY_NODE, |volume| volume.annotations().get(NODE).cloned().into_iter().collect());
    claims.add_index(UNBOUND, |claim| is_unbound(claim).then(String::new).into_iter().collect());
    let provision_queue = Queue::new(context.clock.clone());
    let reclaim_queue = Queue::new(context.clock.clone());

    let node_queue = provision_queue.clone();
    let node_reclaim_queue = reclaim_queue.clone();
    let volume_cache = volumes.clone();
    let claim_cache = claims.clone();
    nodes.on_change(move |change| {
        let eligibility = |node: &Arc<Node>| plan::accepts_any_volume(node).then(|| node.labels().clone());
        if change.old.as_ref().and_then(eligibility) != change.new.as_ref().and_then(eligibility) {
            enqueue_unbound(&claim_cache, &node_queue);
        }

        let relevant_state = |node: &Arc<Node>| (plan::volumes_dir(node).is_some(), readiness(node) == "True");
        if change.old.as_ref().map(relevant_state) != change.new.as_ref().map(relevant_state) {
            node_queue.add(Work::Class);
            let on_node = volume_cache.by_index(BY_NODE, &change.object().name_any());
            on_node.iter().for_each(|volume| node_reclaim_queue.add(Key::of(&**volume)));
        }
    });

    let class_queue = provision_queue.clone();
    let claim_cache = claims.clone();
    classes.on_change(move |_| {
        class_queue.add(Work::Class);
        let affected =
            claim_cache.list().into_iter().filter(|claim| is_unbound(claim) || plan::selected_node(claim).is_some());
        affected.for_each(|claim| class_queue.add(Work::Claim(Key::of(&*claim))));
    });

    let deployments = context.informers.of::<Deployment>();
    deployments.add_index(BY_PROVISIONER, |deployment| {
        Vec::from_iter(runs_local_path_provisioner(deployment).then(|| K3S_PROVISIONER.to_owned()))
    });
    let deployment_queue = provision_queue.clone();
    let claim_cache = claims.clone();
    deployments.on_change(move |change| {
        if change.old.as_deref().is_some_and(runs_local_path_provisioner) {
            enqueue_unbound(&claim_cache, &deployment_queue);
        }
    });

    let claim_queue = provision_queue.clone();
    claims.on_change(move |change| {
        if awaits_k3s_class(change.object()) {
            claim_queue.add(Work::Class);
        }
        if awaited_provisioner(change.object()).is_some() {
            claim_queue.add_after(Work::Overdue(Key::of(&**change.object())), FIRST_VOLUME_TIMEOUT);
        }
        claim_queue.add(Work::Claim(Key::of(&**change.object())));
    });

    let deleted_queue = provision_queue.clone();
    let volume_queue = reclaim_queue.clone();
    volumes.on_change(move |change| {
        volume_queue.add(Key::of(&**change.object()));
        if let Some(key) = claim_of(change.object()).filter(|_| change.new.is_none()) {
            deleted_queue.add(Work::Claim(key));
        }
    });

    let provisioner = Arc::new(Provisioner {
        nodes,
        deployments,
        classes: CachedApi::new(client.clone(), classes, context.clock.clone()),
        claims: CachedApi::new(client.clone(), claims, context.clock.clone()),
        volumes: CachedApi::new(client.clone(), volumes, context.clock.clone()),
        missing: MissingNodes::new(client.clone()),
        client,
        recorder,
        clock: context.clock.clone(),
    });
    let worker = provisioner.clone();
    spawn_workers(context, NAME, 1, &provision_queue, move |work| {
        let worker = worker.clone();
        async move {
            match work {
                Work::Class => worker.ensure_storage_classes().await?,
                Work::Claim(key) => {
                    worker.provision(&key).await?;
                    worker.expand(&key).await?;
                }
                Work::Overdue(key) => worker.report_missing_provisioner(&key),
            }
            Ok(Outcome::Done)
        }
    });

    spawn_workers(context, NAME, RECLAIM_WORKERS, &reclaim_queue, move |key| {
        let provisioner = provisioner.clone();
        async move { provisioner.reclaim(&key).await }
    });
}

/// Returns the key of the PVC in a PV's `claimRef`.
fn claim_of(volume: &PersistentVolume) -> Option<Key> {
    let claim = volume.spec.as_ref()?.claim_ref.as_ref()?;
    Some(Key::new(claim.namespace.as_deref()?, claim.name.as_deref()?))
}

fn awaits_k3s_class(claim: &PersistentVolumeClaim) -> bool {
    class_of_claim(claim) == Some(K3S_CLASS) && is_unbound(claim)
}

fn is_unbound(claim: &PersistentVolumeClaim) -> bool {
    claim.spec.as_ref().is_some_and(|spec| spec.volume_name.as_deref().is_none_or(str::is_empty))
}

fn enqueue_unbound(claims: &Informer<PersistentVolumeClaim>, queue: &Queue<Work>) {
    for claim in claims.by_index(UNBOUND, "") {
        queue.add(Work::Claim(Key::of(&*claim)));
    }
}

impl Provisioner {
    /// Creates the built-in StorageClasses that are needed.
    async fn ensure_storage_classes(&self) -> Result<(), SyncError> {
        let nodes = self.nodes.list();
        let mut missing = Vec::from_iter(plan::class(&nodes, &self.classes.cache().list()));

        // A class's provisioner is immutable, so creating this one unasked would break the installation of local-path-provisioner.
        if self.classes.cache().get(&Key::new("", K3S_CLASS)).is_none()
            && nodes.iter().any(|node| plan::volumes_dir(node).is_some())
            && self.claims.cache().list().iter().any(|claim| awaits_k3s_class(claim))
        {
            missing.push(plan::class_named(K3S_CLASS));
        }

        for class in missing {
            if let Err(error) = self.classes.create("", &class).await
                && !is_conflict(&error)
            {
                return Err(error.into());
            }
        }
        Ok(())
    }

    async fn provision(&self, key: &Key) -> Result<(), SyncError> {
        let Some(claim) = self.claims.cache().get(key) else { return Ok(()) };
        let class = class_of_claim(&claim).and_then(|name| self.classes.cache().get(&Key::new("", name)));
        let class = class.filter(|class| !self.defers(class));
        let node = match (plan::selected_node(&claim), &class) {
            (Some(name), _) => self.nodes.get(&Key::new("", name.as_str())),
            (None, Some(class)) if plan::is_immediate(class) && is_unbound(&claim) => {
                plan::choose_node(class, self.nodes.list(), |name| self.volumes.cache().by_index(BY_NODE, name).len())
            }
            (None, _) => None,
        };
        let failed = |cause: &str| {
            let class = class_of_claim(&claim).unwrap_or_default();
            let message = format!("failed to provision volume with StorageClass {class:?}: {cause}");
            self.recorder.warning(&*claim, "ProvisioningFailed", message);
        };

        match plan::provision(&claim, class.as_deref(), node.as_deref()) {
            ProvisionAction::Skip => {}
            ProvisionAction::Reject(cause) => failed(&cause),
            ProvisionAction::Reschedule(cause) => {
                failed(&cause);
                let annotations = json!({SELECTED_NODE: null});
                let patch = json!({"metadata": {"uid": claim.metadata.uid, "annotations": annotations}});
                self.claims.patch(key, &patch).await?;
            }
            ProvisionAction::Create(volume) => {
                let name = volume.name_any();
                if self.volumes.cache().get(&Key::of(&*volume)).is_some() {
                    return Ok(());
                }

                let message = format!("External provisioner is provisioning volume for claim \"{key}\"");
                self.recorder.normal(&*claim, "Provisioning", message);

                match self.volumes.create("", &volume).await {
                    Err(error) if !is_conflict(&error) => {
                        failed(&error_message(&error));
                        return Err(error.into());
                    }
                    _ => {
                        let message = format!("Successfully provisioned volume {name}");
                        self.recorder.normal(&*claim, "ProvisioningSucceeded", message);
                    }
                }
            }
        }

        Ok(())
    }

    async fn reclaim(&self, key: &Key) -> Result<Outcome, SyncError> {
        let Some(volume) = self.volumes.cache().get(key) else { return Ok(Outcome::Done) };
        let name = match plan::reclaim(&volume) {
            ReclaimAction::Skip => return Ok(Outcome::Done),
            ReclaimAction::RemoveFinalizer => {
                self.remove_finalizer(&volume).await?;
                return Ok(Outcome::Done);
            }
            ReclaimAction::Remove(node) => node,
        };

        if self.is_claimed(&volume).await? {
            return Ok(Outcome::Done);
        }

        let failed = |cause: String| self.recorder.warning(&*volume, "VolumeFailedDelete", cause);
        match self.nodes.get(&Key::new("", name)) {
            Some(node) => {
                self.missing.forget(name);
                if readiness(&node) != "True" {
                    failed(format!(
                        "node {name:?} is not ready; the volume's data will be removed when it is ready again"
                    ));
                    return Ok(Outcome::Done);
                }
                if let Err(error) = self.remove_directory(name, key).await {
                    failed(format!("failed to remove the volume's data from node {name:?}: {}", error_message(&error)));
                    return Err(error.into());
                }
            }
            None => match self.missing.check(name).await? {
                NodeState::Quarantined(time) => return Ok(Outcome::RequeueAfter(time)),
                NodeState::Exists => return Ok(Outcome::Done),
                NodeState::Deleted => {
                    failed(format!("node {name:?} was deleted; the volume's data remains on its disk"))
                }
            },
        }

        self.remove_finalizer(&volume).await?;
        self.volumes.delete(&volume).await?;
        Ok(Outcome::Done)
    }

    /// Returns whether the PV's claim still exists. Reads from the API server, because a stale cache must not cause
    /// data loss.
    async fn is_claimed(&self, volume: &PersistentVolume) -> Result<bool, SyncError> {
        let Some(key) = claim_of(volume) else { return Ok(false) };
        let uid = volume.spec.as_ref().and_then(|spec| spec.claim_ref.as_ref()?.uid.as_ref());
        match self.claims.get(&key).await {
            Err(error) if is_not_found(&error) => Ok(false),
            claim => Ok(claim?.metadata.uid.as_ref() == uid),
        }
    }

    async fn remove_directory(&self, node: &str, volume: &Key) -> kube::Result<()> {
        let request = http::Request::delete(format!("/api/v1/nodes/{node}/proxy{PATH}/{volume}"));
        let request = request.body(Vec::new()).map_err(kube::Error::HttpError)?;
        self.client.request_text(request).await.map(drop)
    }

    /// Removes the provisioner's finalizer from a PV.
    async fn remove_finalizer(&self, volume: &PersistentVolume) -> Result<(), SyncError> {
        let Some(finalizers) = pvprotection::plan::plan(FINALIZER, volume.finalizers(), true, false) else {
            return Ok(());
        };
        let patch =
            json!({"metadata": {"resourceVersion": volume.metadata.resource_version, "finalizers": finalizers}});
        Ok(ignore_not_found(self.volumes.patch(&Key::of(volume), &patch).await)?)
    }
}
