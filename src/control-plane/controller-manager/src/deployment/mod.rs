//! The Deployment controller. Keeps one ReplicaSet per Pod template and rolls out from the old ones to the new one.

mod plan;
mod sets;
mod status;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use component_base::SharedClock;
use k8s_openapi::api::{
    apps::v1::{Deployment, DeploymentStatus, ReplicaSet},
    core::v1::Pod,
};
use serde_json::json;

use self::plan::{ObservedState, Plan, Step};
use crate::{
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, controller_of,
        enqueue_controller, enqueue_controller_or_adopters, error_message, is_conflict, is_terminating_namespace, now,
        parse_selector, spawn_workers,
    },
    pods,
};

/// The controller's ServiceAccount name and event source.
const CONTROLLER: &str = "deployment-controller";
/// Number of Deployments reconciled concurrently.
const WORKERS: usize = 5;

/// A ReplicaSet whose name is already taken. A retry resolves both cases.
#[derive(Debug, thiserror::Error)]
enum CreateError {
    #[error("failed to create ReplicaSet {0}: it already exists but was not cached")]
    NotCached(Key),
    #[error("failed to create ReplicaSet {0}: template hash collision")]
    HashCollision(Key),
}

struct Controller {
    deployments: CachedApi<Deployment>,
    sets: CachedApi<ReplicaSet>,
    pods: Informer<Pod>,
    recorder: Recorder,
    queue: Queue<Key>,
    clock: SharedClock,
}

/// Starts the Deployment controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder(CONTROLLER);
    let deployments = context.informers.of::<Deployment>();
    let sets = context.informers.of::<ReplicaSet>();
    let pods = context.informers.of::<Pod>();
    let queue = Queue::new(context.clock.clone());
    deployments.enqueue_changes(&queue);
    let set_queue = queue.clone();
    let owners = deployments.clone();
    sets.on_change(move |change| enqueue_controller_or_adopters(&set_queue, &owners, change, selector));
    let pod_queue = queue.clone();
    let owners = deployments.clone();
    let set_cache = sets.clone();
    pods.on_change(move |change| enqueue_recreate_deployment(&pod_queue, &owners, &set_cache, change));

    let controller = Arc::new(Controller {
        deployments: CachedApi::new(client.clone(), deployments, context.clock.clone()),
        sets: CachedApi::new(client, sets, context.clock.clone()),
        pods,
        recorder,
        queue: queue.clone(),
        clock: context.clock.clone(),
    });
    spawn_workers(context, CONTROLLER, WORKERS, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(key).await }
    });
}

fn selector(deployment: &Deployment) -> Result<apimachinery::selectors::LabelSelector, SyncError> {
    parse_selector(deployment.spec.as_ref().map(|spec| &spec.selector))
}

/// Enqueues a `Recreate` Deployment when one of its Pods finishes or is deleted, because it waits for all old Pods to
/// stop.
fn enqueue_recreate_deployment(
    queue: &Queue<Key>,
    deployments: &Informer<Deployment>,
    sets: &Informer<ReplicaSet>,
    change: &Change<Pod>,
) {
    let stopped = change.new.as_ref().is_none_or(|pod| pods::is_finished(pod));
    let Some(pod) = change.old.as_ref().filter(|_| stopped) else { return };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let Some(set) = controller_of(&**pod).and_then(|owner| sets.get(&Key::new(namespace, owner.name.as_str()))) else {
        return;
    };
    let recreates = |key: &Key| deployments.get(key).is_some_and(|deployment| !sets::is_rolling_update(&deployment));
    let owner = controller_of(&*set).map(|owner| Key::new(namespace, owner.name.as_str()));
    if owner.is_some_and(|key| recreates(&key)) {
        enqueue_controller::<Deployment, _>(queue, &Change { old: None, new: Some(set) });
    }
}

impl Controller {
    async fn sync(&self, key: Key) -> Result<Outcome, SyncError> {
        let Some(deployment) = self.deployments.cache().get(&key) else { return Ok(Outcome::Done) };
        let selector = selector(&deployment)?;
        if selector.is_empty() {
            return self.reject_empty_selector(&deployment).await;
        }

        let uid = deployment.metadata.uid.as_deref().unwrap_or_default();
        let candidates = self.sets.cache().claimable(&key.namespace, uid);
        let sets = self.sets.claim(&self.deployments, &*deployment, &selector, candidates).await?;
        let running = if sets::is_rolling_update(&deployment) { HashSet::new() } else { self.running(&sets) };
        let now = now(&self.clock);
        let Plan { steps, mut status, revision, requeue_at } =
            plan::plan(ObservedState { deployment: &deployment, sets, running, now: now.clone() });

        // A plan can update a ReplicaSet twice, so track the resource version between steps.
        let mut versions = HashMap::new();
        for step in steps {
            self.apply_step(&deployment, step, &mut versions).await?;
        }

        status::fill_timestamps(&mut status, &now);
        self.update_status(&deployment, status, revision).await?;
        if let Some(time) = requeue_at {
            self.queue.add_at(key, time);
        }
        Ok(Outcome::Done)
    }

    /// Returns the UIDs of the ReplicaSets that have unfinished Pods.
    fn running(&self, sets: &[Arc<ReplicaSet>]) -> HashSet<String> {
        let runs = |uid: &&String| self.pods.controlled_by(uid).iter().any(|pod| !pods::is_finished(pod));
        sets.iter().filter_map(|set| set.metadata.uid.as_ref()).filter(runs).cloned().collect()
    }

    async fn reject_empty_selector(&self, deployment: &Deployment) -> Result<Outcome, SyncError> {
        let message = "This deployment is selecting all pods. A non-empty selector is required.";
        self.recorder.warning(deployment, "SelectingAll", message);
        let mut status = deployment.status.clone().unwrap_or_default();
        status.observed_generation = deployment.metadata.generation;
        self.update_status(deployment, status, None).await?;
        Ok(Outcome::Done)
    }

    async fn apply_step(
        &self,
        deployment: &Deployment,
        step: Step,
        versions: &mut HashMap<Key, Option<String>>,
    ) -> Result<(), SyncError> {
        match step {
            Step::Create(set) => self.create(deployment, *set).await,
            Step::Update { set, scaled } => {
                let key = Key::of(&*set);
                let spec = set.spec.as_ref();
                let version = versions.get(&key).unwrap_or(&set.metadata.resource_version);
                let patch = json!({
                    "metadata": {"resourceVersion": version, "annotations": set.metadata.annotations},
                    "spec": {
                        "replicas": spec.and_then(|spec| spec.replicas),
                        "minReadySeconds": spec.and_then(|spec| spec.min_ready_seconds),
                    },
                });
                let changed = self.sets.patch(&key, &patch).await?;
                versions.insert(key, changed.metadata.resource_version.clone());

                if let Some((from, to)) = scaled {
                    let direction = if to > from { "up" } else { "down" };
                    let name = set.metadata.name.as_deref().unwrap_or_default();
                    let message = format!("Scaled {direction} replica set {name} from {from} to {to}");
                    self.recorder.normal(deployment, "ScalingReplicaSet", message);
                }

                Ok(())
            }
            Step::Delete(set) => Ok(self.sets.delete(&*set).await?),
        }
    }

    async fn create(&self, deployment: &Deployment, set: ReplicaSet) -> Result<(), SyncError> {
        let name = set.metadata.name.clone().unwrap_or_default();
        let namespace = set.metadata.namespace.clone().unwrap_or_default();
        match self.sets.create(&namespace, &set).await {
            Ok(_) => {
                let size = sets::replicas(&set);
                if size > 0 {
                    let message = format!("Scaled up replica set {name} from 0 to {size}");
                    self.recorder.normal(deployment, "ScalingReplicaSet", message);
                }
                Ok(())
            }
            Err(error) if is_conflict(&error) => {
                self.handle_collision(deployment, &set, &Key::new(namespace, name)).await
            }
            Err(error) if is_terminating_namespace(&error) => Err(error.into()),
            Err(error) => {
                let message = format!("Failed to create new replica set \"{name}\": {}", error_message(&error));
                self.recorder.warning(deployment, status::CREATE_ERROR, message.clone());
                let mut status = deployment.status.clone().unwrap_or_default();
                status::record_create_failed(deployment, &mut status, message, &now(&self.clock));
                self.update_status(deployment, status, None).await?;
                Err(error.into())
            }
        }
    }

    /// Handles AlreadyExists on create. Either the cache was stale, or the hash collides with another template's.
    async fn handle_collision(&self, deployment: &Deployment, set: &ReplicaSet, key: &Key) -> Result<(), SyncError> {
        let existing = self.sets.get(key).await?;
        let owned = controller_of(&existing).is_some_and(|owner| Some(&owner.uid) == deployment.metadata.uid.as_ref());
        let templates =
            (|| Some((set.spec.as_ref()?.template.as_ref()?, existing.spec.as_ref()?.template.as_ref()?)))();
        if owned && templates.is_some_and(|(a, b)| sets::same_template(a, b)) {
            self.sets.cache().observe_write(existing);
            return Err(SyncError::controller(CreateError::NotCached(key.clone())));
        }

        let mut status = deployment.status.clone().unwrap_or_default();
        status.collision_count = Some(status.collision_count.unwrap_or_default() + 1);
        self.update_status(deployment, status, None).await?;
        Err(SyncError::controller(CreateError::HashCollision(key.clone())))
    }

    /// Writes the status and the revision annotation if either has changed.
    async fn update_status(
        &self,
        deployment: &Deployment,
        status: DeploymentStatus,
        revision: Option<String>,
    ) -> Result<(), SyncError> {
        let mut updated = deployment.clone();
        if let Some(revision) = revision {
            updated.metadata.annotations.get_or_insert_default().insert(sets::REVISION.to_owned(), revision);
        }
        updated.status = Some(status);
        if updated.status.as_ref() != deployment.status.as_ref()
            || updated.metadata.annotations != deployment.metadata.annotations
        {
            self.deployments.replace_status(&updated).await?;
        }
        Ok(())
    }
}
