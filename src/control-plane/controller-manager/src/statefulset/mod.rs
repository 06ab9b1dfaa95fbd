//! The StatefulSet controller. Creates, updates and deletes Pods with stable ordinals, names and PVCs, in order.

mod claims;
mod identity;
mod plan;

use std::sync::Arc;

use apimachinery::selectors::LabelSelector;
use component_base::SharedClock;
use futures::future::try_join_all;
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, StatefulSet},
    core::v1::{PersistentVolumeClaim, Pod},
};
use serde_json::json;

use self::{
    claims::Claims,
    plan::{ObservedState, Revision, Step, UpdateRevision},
};
use crate::{
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, controller_of,
        enqueue_controller, enqueue_controller_or_adopters, error_message, is_terminating_namespace, now,
        parse_selector, spawn_workers,
    },
    history, pods, revisions,
};

/// The controller's ServiceAccount name and event source.
const CONTROLLER: &str = "statefulset-controller";
/// Number of StatefulSets reconciled concurrently.
const WORKERS: usize = 5;
/// The ControllerRevision label that holds its hash.
const HASH: &str = "controller.kubernetes.io/hash";

#[derive(Debug, thiserror::Error)]
#[error("failed to decode the Pod template of ControllerRevision {name}")]
struct InvalidRevision {
    name: String,
}

struct Controller {
    sets: CachedApi<StatefulSet>,
    pods: CachedApi<Pod>,
    revisions: CachedApi<ControllerRevision>,
    claims: Claims,
    recorder: Recorder,
    clock: SharedClock,
}

/// Starts the StatefulSet controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder(CONTROLLER);
    let sets = context.informers.of::<StatefulSet>();
    let pods = context.informers.of::<Pod>();
    let revisions = context.informers.of::<ControllerRevision>();
    let claims = context.informers.of::<PersistentVolumeClaim>();
    claims.add_index(claims::BY_SCALED_SET, |claim| identity::marked_by(claim).map(String::from).into_iter().collect());

    let queue = Queue::new(context.clock.clone());
    sets.enqueue_changes(&queue);

    let pod_queue = queue.clone();
    let owners = sets.clone();
    pods.on_change(move |change| enqueue_controller_or_adopters(&pod_queue, &owners, change, selector));
    let revision_queue = queue.clone();
    revisions.on_change(move |change| enqueue_controller::<StatefulSet, _>(&revision_queue, change));
    let claim_queue = queue.clone();
    let owners = sets.clone();
    claims.on_change(move |change| enqueue_on_claim_deletion(&claim_queue, &owners, change));

    let clock = &context.clock;
    let claims = CachedApi::new(client.clone(), claims, clock.clone());
    let controller = Arc::new(Controller {
        sets: CachedApi::new(client.clone(), sets, clock.clone()),
        pods: CachedApi::new(client.clone(), pods, clock.clone()),
        revisions: CachedApi::new(client, revisions, clock.clone()),
        claims: Claims { claims, recorder: recorder.clone() },
        recorder,
        clock: clock.clone(),
    });
    spawn_workers(context, CONTROLLER, WORKERS, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(key).await }
    });
}

fn selector(set: &StatefulSet) -> Result<LabelSelector, SyncError> {
    parse_selector(set.spec.as_ref().map(|spec| &spec.selector))
}

/// Enqueues the StatefulSets that may be waiting to re-create a deleted PVC.
fn enqueue_on_claim_deletion(queue: &Queue<Key>, sets: &Informer<StatefulSet>, change: &Change<PersistentVolumeClaim>) {
    if change.new.is_some() {
        return;
    }

    let claim = change.object();
    let name = claim.metadata.name.as_deref().unwrap_or_default();
    for set in sets.in_namespace(claim.metadata.namespace.as_deref().unwrap_or_default()) {
        let templates = set.spec.iter().flat_map(|spec| spec.volume_claim_templates.iter().flatten());
        let prefix = |template: &PersistentVolumeClaim| {
            format!("{}-{}-", template.metadata.name.as_deref().unwrap_or_default(), identity::name(&set))
        };
        if templates.into_iter().any(|template| name.starts_with(&prefix(template))) {
            queue.add(Key::of(&*set));
        }
    }
}

impl Controller {
    async fn sync(&self, key: Key) -> Result<Outcome, SyncError> {
        let Some(set) = self.sets.cache().get(&key) else { return Ok(Outcome::Done) };
        let selector = selector(&set)?;
        let mut owned_revisions = revisions::claim_all(&self.revisions, &self.sets, &*set, &selector).await?;
        let pods = self.pods(&key, &set, &selector).await?;
        let mut collisions = set.status.as_ref().and_then(|status| status.collision_count).unwrap_or_default();
        let update = self.update_revision(&set, &owned_revisions, &mut collisions).await?;
        let current = set.status.as_ref().and_then(|status| status.current_revision.as_deref());
        let current =
            owned_revisions.iter().find(|revision| Some(history::name(revision)) == current).unwrap_or(&update).clone();
        let current = decode_revision(&current)?;
        let update = decode_revision(&update)?;
        let observed =
            |pods| ObservedState { set: &set, pods, current: &current, update: &update, now: self.clock.now() };
        let result = async {
            self.claims.apply_retention_policy(&set, &pods, self.pods.cache()).await?;
            self.apply_plan(&set, plan::steps(&observed(&pods))).await
        };
        let result = result.await;

        // Re-read the Pods: the cache already includes the writes above.
        let pods = self.controlled(&set);
        let status = plan::status(&observed(&pods), collisions);
        if set.status.as_ref() != Some(&status) {
            let updated = StatefulSet { status: Some(status), ..StatefulSet::clone(&set) };
            self.sets.replace_status(&updated).await?;
        }

        result?;
        owned_revisions = revisions::claim_all(&self.revisions, &self.sets, &*set, &selector).await?;
        self.prune_history(&set, &owned_revisions, &pods, [&current.name, &update.name]).await?;
        Ok(pods::next_availability(&pods, plan::min_ready_seconds(&set), now(&self.clock).0).into())
    }

    /// Returns the StatefulSet's Pods, adopting orphans whose name and labels match.
    async fn pods(&self, key: &Key, set: &StatefulSet, selector: &LabelSelector) -> Result<Vec<Arc<Pod>>, SyncError> {
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        let mut candidates = self.pods.cache().claimable(&key.namespace, uid);
        candidates.retain(|pod| controller_of(&**pod).is_some() || identity::ordinal(set, pod).is_some());
        self.pods.claim(&self.sets, set, selector, candidates).await
    }

    fn controlled(&self, set: &StatefulSet) -> Vec<Arc<Pod>> {
        let mut pods = self.pods.cache().controlled_by(set.metadata.uid.as_deref().unwrap_or_default());
        pods.retain(|pod| identity::ordinal(set, pod).is_some());
        pods
    }

    /// Returns the ControllerRevision of the current template, renumbering or creating it if necessary.
    async fn update_revision(
        &self,
        set: &StatefulSet,
        sorted: &[Arc<ControllerRevision>],
        collisions: &mut i32,
    ) -> Result<Arc<ControllerRevision>, SyncError> {
        let Some(spec) = &set.spec else { return Err(SyncError::MissingSpec("StatefulSet")) };
        match plan::find_update_revision(&spec.template, sorted) {
            UpdateRevision::Latest(revision) => Ok(revision),
            UpdateRevision::Renumber(revision, number) => {
                Ok(Arc::new(revisions::renumber(&self.revisions, &revision, number).await?))
            }
            UpdateRevision::New(number) => loop {
                let data = history::data_of(&spec.template);
                let hash = history::hash_of(&data, *collisions);
                let created = revisions::create(&self.revisions, set, &spec.template, HASH, &hash, number).await?;
                if let Some(created) = created {
                    return Ok(Arc::new(created));
                }
                *collisions += 1;
            },
        }
    }

    /// Applies the steps in order, or concurrently if `podManagementPolicy` is `Parallel`.
    async fn apply_plan(&self, set: &StatefulSet, steps: Vec<Step>) -> Result<(), SyncError> {
        let parallel = set.spec.as_ref().and_then(|spec| spec.pod_management_policy.as_deref()) == Some("Parallel");
        if parallel {
            try_join_all(steps.into_iter().map(|step| self.step(set, step))).await?;
        } else {
            for step in steps {
                self.step(set, step).await?;
            }
        }
        Ok(())
    }

    async fn step(&self, set: &StatefulSet, step: Step) -> Result<(), SyncError> {
        match step {
            Step::Create(ordinal, pod) => self.create(set, ordinal, &pod).await,
            Step::Delete(pod) => {
                let name = pod.metadata.name.as_deref().unwrap_or_default();
                let deleted = self.pods.delete(&*pod).await;
                self.record_pod_event(set, "Delete", name, deleted.as_ref().err().map(error_message));
                Ok(deleted?)
            }
            Step::Sync(ordinal, pod) => {
                if pods::phase(&pod) == "Pending" {
                    self.claims.create_missing(set, ordinal).await?;
                }

                self.claims.update_owners(set, ordinal, &pod).await?;
                if !identity::is_labelled(set, &pod, ordinal) {
                    let labels =
                        json!({"metadata": {"uid": pod.metadata.uid, "labels": identity::labels(set, ordinal)}});
                    let patched = self.pods.patch(&Key::of(&*pod), &labels).await;
                    let name = pod.metadata.name.as_deref().unwrap_or_default();
                    self.record_pod_event(set, "Update", name, patched.as_ref().err().map(error_message));
                    patched?;
                }

                Ok(())
            }
        }
    }

    async fn create(&self, set: &StatefulSet, ordinal: i32, pod: &Pod) -> Result<(), SyncError> {
        if self.claims.are_stale(set, ordinal, None) {
            // The garbage collector deletes the stale PVCs, which requeues the StatefulSet.
            return Ok(());
        }

        let name = pod.metadata.name.as_deref().unwrap_or_default();
        if let Err(error) = self.claims.create_missing(set, ordinal).await {
            let message = match &error {
                SyncError::Api(error) => error_message(error),
                other => other.to_string(),
            };
            self.record_pod_event(set, "Create", name, Some(message));
            return Err(error);
        }

        match self.pods.create(set.metadata.namespace.as_deref().unwrap_or_default(), pod).await {
            Ok(created) => {
                self.claims.update_owners(set, ordinal, &created).await?;
                self.record_pod_event(set, "Create", name, None);
                Ok(())
            }
            Err(error) => {
                let already_exists = matches!(&error, kube::Error::Api(status) if status.reason == "AlreadyExists");
                if !already_exists && !is_terminating_namespace(&error) {
                    self.record_pod_event(set, "Create", name, Some(error_message(&error)));
                }
                Err(error.into())
            }
        }
    }

    /// Records the event for a create, update or delete of a Pod.
    fn record_pod_event(&self, set: &StatefulSet, verb: &str, pod: &str, failure: Option<String>) {
        let set_name = identity::name(set);
        match failure {
            None => {
                let reason = match verb {
                    "Create" => "SuccessfulCreate",
                    "Delete" => "SuccessfulDelete",
                    _ => "SuccessfulUpdate",
                };
                self.recorder.normal(set, reason, format!("{verb} Pod {pod} in StatefulSet {set_name} successful"));
            }
            Some(error) => {
                let reason = match verb {
                    "Create" => "FailedCreate",
                    "Delete" => "FailedDelete",
                    _ => "FailedUpdate",
                };
                let message = format!("{verb} Pod {pod} in StatefulSet {set_name} failed error: {error}");
                self.recorder.warning(set, reason, message);
            }
        }
    }

    /// Deletes the oldest unused revisions beyond `revisionHistoryLimit`.
    async fn prune_history(
        &self,
        set: &StatefulSet,
        sorted: &[Arc<ControllerRevision>],
        pods: &[Arc<Pod>],
        in_status: [&String; 2],
    ) -> Result<(), SyncError> {
        let limit = set.spec.as_ref().and_then(|spec| spec.revision_history_limit).unwrap_or(10);
        let mut live: Vec<&str> = pods.iter().map(|pod| identity::revision(pod)).collect();
        live.extend(in_status.map(String::as_str));
        for revision in history::surplus(sorted, &live, limit) {
            self.revisions.delete(&*revision).await?;
        }
        Ok(())
    }
}

fn decode_revision(revision: &ControllerRevision) -> Result<Revision, SyncError> {
    let name = history::name(revision).to_owned();
    match history::template_of(revision) {
        Some(template) => Ok(Revision { name, template }),
        None => Err(SyncError::controller(InvalidRevision { name })),
    }
}
