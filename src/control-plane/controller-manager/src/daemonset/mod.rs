//! The DaemonSet controller. Runs one Pod on each eligible node.

mod plan;
mod template;

use std::{collections::HashMap, sync::Arc, time::Duration};

use apimachinery::selectors::LabelSelector;
use component_base::{Backoff, SharedClock};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet},
    core::v1::{Node, Pod},
};
use parking_lot::Mutex;

use self::plan::{ObservedState, Plan};
use crate::{
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, enqueue_controller,
        enqueue_controller_or_adopters, labels_of, now, parse_selector, slow_start, spawn_workers,
    },
    hash, history, pod_control, pods, revisions,
};

/// The ServiceAccount name and the event source differ, as upstream.
const ACCOUNT: &str = "daemon-set-controller";
const COMPONENT: &str = "daemonset-controller";
/// Number of DaemonSets reconciled concurrently.
const WORKERS: usize = 2;
/// Maximum number of Pods created, and of Pods deleted, in one reconcile.
const BURST_REPLICAS: usize = 250;
/// The backoff for replacing Pods that keep failing on a node, as upstream.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(15)).without_jitter();
/// The backoff resets after twice its maximum passes without a failure.
const BACKOFF_RESET: SignedDuration = SignedDuration::from_mins(30);

struct Controller {
    sets: CachedApi<DaemonSet>,
    pods: CachedApi<Pod>,
    revisions: CachedApi<ControllerRevision>,
    nodes: Informer<Node>,
    recorder: Recorder,
    queue: Queue<Key>,
    clock: SharedClock,
    /// Time of the last Pod failure and the number of consecutive failures, by DaemonSet and node.
    failures: Mutex<HashMap<(Key, String), (Timestamp, u32)>>,
}

/// Starts the DaemonSet controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder_as(ACCOUNT, COMPONENT);
    let sets = context.informers.of::<DaemonSet>();
    let pods = context.informers.of::<Pod>();
    let revisions = context.informers.of::<ControllerRevision>();
    let nodes = context.informers.of::<Node>();
    let queue = Queue::new(context.clock.clone());
    sets.enqueue_changes(&queue);

    let pod_queue = queue.clone();
    let owners = sets.clone();
    pods.on_change(move |change| enqueue_controller_or_adopters(&pod_queue, &owners, change, selector));
    let revision_queue = queue.clone();
    revisions.on_change(move |change| enqueue_controller::<DaemonSet, _>(&revision_queue, change));
    let node_queue = queue.clone();
    let owners = sets.clone();
    nodes.on_change(move |change| {
        if affects_placement(change) {
            owners.list().iter().for_each(|set| node_queue.add(Key::of(&**set)));
        }
    });

    let clock = &context.clock;
    let controller = Arc::new(Controller {
        sets: CachedApi::new(client.clone(), sets, clock.clone()),
        pods: CachedApi::new(client.clone(), pods, clock.clone()),
        revisions: CachedApi::new(client, revisions, clock.clone()),
        nodes,
        recorder,
        queue: queue.clone(),
        clock: clock.clone(),
        failures: Mutex::default(),
    });
    spawn_workers(context, COMPONENT, WORKERS, &queue, move |key| {
        let controller = controller.clone();
        async move { controller.sync(key).await }
    });
}

fn selector(set: &DaemonSet) -> Result<LabelSelector, SyncError> {
    parse_selector(set.spec.as_ref().map(|spec| &spec.selector))
}

/// Returns whether a node change can affect which DaemonSets run there. Heartbeats cannot.
fn affects_placement(change: &Change<Node>) -> bool {
    let (Some(old), Some(new)) = (&change.old, &change.new) else { return true };
    let taints = |node: &Node| node.spec.as_ref().and_then(|spec| spec.taints.clone()).unwrap_or_default();
    labels_of(&**old) != labels_of(&**new) || taints(old) != taints(new)
}

impl Controller {
    async fn sync(&self, key: Key) -> Result<Outcome, SyncError> {
        let Some(set) = self.sets.cache().get(&key) else {
            self.failures.lock().retain(|(owner, _), _| *owner != key);
            return Ok(Outcome::Done);
        };
        let selector = selector(&set)?;
        if selector.is_empty() {
            let message = "This daemon set is selecting all pods. A non-empty selector is required.";
            self.recorder.warning(&*set, "SelectingAll", message);
            return Ok(Outcome::Done);
        }

        if set.metadata.deletion_timestamp.is_some() {
            return Ok(Outcome::Done);
        }

        let all = revisions::claim_all(&self.revisions, &self.sets, &*set, &selector).await?;
        let current = self.current(&set, &all).await?;
        let hash = labels_of(&*current).get(template::REVISION).cloned().unwrap_or_default();
        let uid = set.metadata.uid.as_deref().unwrap_or_default();
        let candidates = self.pods.cache().claimable(&key.namespace, uid);
        let pods = self.pods.claim(&self.sets, &*set, &selector, candidates).await?;
        let template = template::build(&set, &hash);
        let nodes = self.nodes.list();
        let observed = |pods| ObservedState {
            set: &set,
            template: &template,
            hash: &hash,
            nodes: &nodes,
            pods,
            now: self.clock.now(),
        };
        let result = self.apply_plan(&key, &set, &observed(&pods)).await;

        // Re-read the Pods: the cache already includes the writes above.
        let pods = self.pods.cache().controlled_by(uid);
        let status = plan::status(&observed(&pods));
        if set.status.as_ref() != Some(&status) {
            let updated = DaemonSet { status: Some(status), ..DaemonSet::clone(&set) };
            self.sets.replace_status(&updated).await?;
        }

        result?;
        self.prune_history(&set, &all, &current, &pods).await?;
        Ok(pods::next_availability(&pods, plan::min_ready_seconds(&set), now(&self.clock).0).into())
    }

    async fn apply_plan(&self, key: &Key, set: &DaemonSet, observed: &ObservedState<'_>) -> Result<(), SyncError> {
        let Plan { mut create, mut delete, finished } = plan::plan(observed);
        for (node, pod) in finished {
            if self.should_delete_finished(key, set, &node, &pod) {
                delete.push(pod);
            }
        }

        create.truncate(BURST_REPLICAS);
        delete.truncate(BURST_REPLICAS);
        let pods: Vec<Pod> = create.iter().map(|node| self.new_pod(set, observed, node)).collect();
        let (_, create_error) =
            slow_start(pods.len(), |index| pod_control::create(&self.pods, &self.recorder, set, &pods[index])).await;
        let (_, delete_error) =
            slow_start(delete.len(), |index| pod_control::delete(&self.pods, &self.recorder, set, &delete[index]))
                .await;
        match create_error.or(delete_error) {
            Some(error) => Err(error.into()),
            None => Ok(()),
        }
    }

    fn new_pod(&self, set: &DaemonSet, observed: &ObservedState<'_>, node: &str) -> Pod {
        let mut pod = template::pod_for(set, observed.template, node);
        if let Some(node) = self.nodes.get(&Key::new("", node)) {
            template::add_cron_default(&mut pod, &node);
        }
        pod
    }

    /// Returns whether to delete a finished Pod now. Failed Pods are subject to a per-node backoff.
    fn should_delete_finished(&self, key: &Key, set: &DaemonSet, node: &str, pod: &Pod) -> bool {
        let name = pod.metadata.name.as_deref().unwrap_or_default();
        let location = format!("{}/{name} on node {node}", key.namespace);
        if pods::phase(pod) == "Succeeded" {
            let message = format!("Found succeeded daemon pod {location}, will try to delete it");
            self.recorder.normal(set, "SucceededDaemonPod", message);
            return true;
        }

        let now = self.clock.now();
        let mut failures = self.failures.lock();
        let (last, count) = failures.entry((key.clone(), node.to_owned())).or_insert((now, 0));
        let since = now.duration_since(*last);
        if since > BACKOFF_RESET {
            *count = 0;
        }

        if *count > 0 {
            let backoff =
                SignedDuration::try_from(BACKOFF.delay_after(*count)).expect("the backoff is at most 15 minutes");
            if since < backoff {
                self.queue.add_after(key.clone(), (backoff - since).unsigned_abs());
                return false;
            }
        }

        *last = now;
        *count = count.saturating_add(1);
        let message = format!("Found failed daemon pod {location}, will try to kill it");
        self.recorder.warning(set, "FailedDaemonPod", message);
        true
    }

    /// Returns the ControllerRevision of the current template, renumbering or creating it if necessary.
    async fn current(
        &self,
        set: &DaemonSet,
        sorted: &[Arc<ControllerRevision>],
    ) -> Result<Arc<ControllerRevision>, SyncError> {
        let Some(spec) = &set.spec else { return Err(SyncError::MissingSpec("DaemonSet")) };
        let (equal, others): (Vec<_>, Vec<_>) =
            sorted.iter().partition(|revision| history::has_template(revision, &spec.template));
        let number = others.last().map_or(1, |last| last.revision + 1);
        if let Some(current) = equal.last() {
            if current.revision >= number {
                return Ok(Arc::clone(current));
            }
            return Ok(Arc::new(revisions::renumber(&self.revisions, current, number).await?));
        }

        let mut collisions = set.status.as_ref().and_then(|status| status.collision_count);
        loop {
            let hash = hash::of(&spec.template, collisions);
            let created =
                revisions::create(&self.revisions, set, &spec.template, template::REVISION, &hash, number).await?;
            if let Some(created) = created {
                if collisions != set.status.as_ref().and_then(|status| status.collision_count) {
                    let mut updated = set.clone();
                    updated.status.get_or_insert_default().collision_count = collisions;
                    self.sets.replace_status(&updated).await?;
                }
                return Ok(Arc::new(created));
            }

            collisions = Some(collisions.unwrap_or_default() + 1);
        }
    }

    /// Deletes the oldest revisions beyond `revisionHistoryLimit`, except those that Pods still use.
    async fn prune_history(
        &self,
        set: &DaemonSet,
        sorted: &[Arc<ControllerRevision>],
        current: &ControllerRevision,
        pods: &[Arc<Pod>],
    ) -> Result<(), SyncError> {
        let limit = set.spec.as_ref().and_then(|spec| spec.revision_history_limit).unwrap_or(10);
        let used = |revision: &&Arc<ControllerRevision>| {
            let hash = labels_of(&***revision).get(template::REVISION);
            pods.iter().any(|pod| labels_of(&**pod).get(template::REVISION) == hash)
        };
        let mut live: Vec<&str> = sorted.iter().filter(used).map(|revision| history::name(revision)).collect();
        live.push(history::name(current));

        // Revisions in use count toward the limit but are never deleted.
        let old = sorted.iter().filter(|revision| history::name(revision) != history::name(current)).count();
        let excess = old.saturating_sub(usize::try_from(limit).unwrap_or_default());
        for revision in history::surplus(sorted, &live, 0).into_iter().take(excess) {
            self.revisions.delete(&*revision).await?;
        }
        Ok(())
    }
}
