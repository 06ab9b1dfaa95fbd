//! The ReplicaSet and ReplicationController controllers. Keep the desired number of Pods running.

mod owner;
mod plan;
mod rebalance;

use std::{collections::HashSet, sync::Arc, time::Duration};

use api_client::node_liveness::MOVED_ANNOTATION;
use component_base::SharedClock;
use k8s_openapi::api::{
    apps::v1::ReplicaSet,
    core::v1::{Pod, ReplicationController},
};
use serde_json::json;

pub use self::rebalance::Rebalancer;
use self::{
    owner::ReplicaOwner,
    plan::{Order, Scale, ScaleResult},
};
use crate::{
    framework::{
        CachedApi, Context, Key, Outcome, Queue, Recorder, SyncError, controller_of, controller_ref,
        enqueue_controller_or_adopters, error_message, now, slow_start, spawn_workers,
    },
    pod_control, pods,
};

/// Number of objects of each kind reconciled concurrently.
const WORKERS: usize = 5;
/// Maximum number of Pods created or deleted in one reconcile.
const BURST_REPLICAS: usize = 500;
/// See [`Queue::cool_down`].
const COOLDOWN_PER_POD: Duration = Duration::from_micros(150);

/// Starts the ReplicaSet and ReplicationController controllers.
pub fn start(context: &Context) -> Rebalancer {
    Controller::<ReplicationController>::start(context);
    Controller::<ReplicaSet>::start(context)
}

struct Controller<O> {
    owners: CachedApi<O>,
    pods: CachedApi<Pod>,
    recorder: Recorder,
    queue: Queue<Key>,
    rebalancer: Rebalancer,
    clock: SharedClock,
}

impl<O: ReplicaOwner> Controller<O> {
    fn start(context: &Context) -> Rebalancer {
        let (client, recorder) = context.client_and_recorder(O::CONTROLLER);
        let owners = context.informers.of::<O>();
        let pods = context.informers.of::<Pod>();
        let queue = Queue::new(context.clock.clone());
        owners.enqueue_changes(&queue);
        let pod_queue = queue.clone();
        let owner_cache = owners.clone();
        pods.on_change(move |change| enqueue_controller_or_adopters(&pod_queue, &owner_cache, change, O::selector));

        let rebalancer = Rebalancer::new(queue.clone());
        let controller = Arc::new(Self {
            owners: CachedApi::new(client.clone(), owners, context.clock.clone()),
            pods: CachedApi::new(client, pods, context.clock.clone()),
            recorder,
            queue: queue.clone(),
            rebalancer: rebalancer.clone(),
            clock: context.clock.clone(),
        });
        spawn_workers(context, O::CONTROLLER, WORKERS, &queue, move |key| {
            let controller = controller.clone();
            async move { controller.sync(key).await }
        });
        rebalancer
    }

    async fn sync(&self, key: Key) -> Result<Outcome, SyncError> {
        let Some(owner) = self.owners.cache().get(&key) else {
            self.rebalancer.cancel(&key);
            return Ok(Outcome::Done);
        };
        let selector = owner.selector()?;
        let uid = owner.meta().uid.as_deref().unwrap_or_default();
        let candidates = self.pods.cache().claimable(&key.namespace, uid);
        let (active, others): (Vec<_>, Vec<_>) = candidates.into_iter().partition(|pod| pods::is_active(pod));
        let is_owned = |pod: &Pod| controller_of(pod).is_some_and(|owner| owner.uid == uid);
        let terminating = others.iter().filter(|pod| is_owned(pod) && pods::is_terminating(pod)).count();
        let mut active = self.pods.claim(&self.owners, &*owner, &selector, active).await?;
        // A replaced Pod stays until it is evicted or its node returns, unless no Pod should remain at all.
        active.retain(|pod| !pods::is_replaced(pod) || owner.replicas() == 0);

        let step = self.rebalancer.step(&key, &*owner, &active, self.clock.now());
        let desired = usize::try_from(owner.replicas()).unwrap_or_default() + step.surge;
        let has_surplus = active.len() > desired;
        let outage_start =
            has_surplus.then(|| step.outage_start.or_else(|| plan::recovered_outage(&*owner, &active))).flatten();
        let order = || match outage_start {
            Some(since) => Order::Recovery(since),
            None => Order::ScaleDown(self.related_pods(&owner, &active)),
        };
        let scale = match owner.meta().deletion_timestamp {
            None => plan::scale(desired, &active, order, self.clock.now()),
            Some(_) => Scale::Nothing,
        };
        match &scale {
            Scale::Nothing => self.queue.cool_down(&key, active.len() + terminating, COOLDOWN_PER_POD),
            Scale::Delete(victims) if outage_start.is_some() => self.mark_moved(victims).await,
            _ => {}
        }

        let (active, terminating, failure) = self.apply_plan(&owner, scale, active, terminating).await;
        if step.surge > 0 && failure.is_some() {
            // A quota may leave no room for the surge.
            self.rebalancer.cancel(&key);
        }
        let result = ScaleResult {
            active: &active,
            terminating,
            failure: failure.as_ref().map(|(reason, error)| (*reason, error_message(error))),
        };

        let now = now(&self.clock);
        let status = plan::status(&*owner, &result, &now);
        if status != owner.status() {
            self.owners.replace_status(&owner.with_status(status)).await?;
        }

        match failure {
            Some((_, error)) => Err(error.into()),
            None => Ok(pods::next_availability(&active, owner.min_ready_seconds(), now.0).into()),
        }
    }

    /// Creates or deletes Pods. Returns the active Pods, the number of terminating Pods and the first failure.
    async fn apply_plan(
        &self,
        owner: &O,
        scale: Scale,
        mut active: Vec<Arc<Pod>>,
        terminating: usize,
    ) -> (Vec<Arc<Pod>>, usize, Option<(&'static str, kube::Error)>) {
        match scale {
            Scale::Nothing => (active, terminating, None),
            Scale::Create(count) => {
                let allowance = owner.template().map_or(0, |template| pod_control::allowance(template, &active));
                let (created, failure) = self.create(owner, count.min(allowance).min(BURST_REPLICAS)).await;
                active.extend(created);
                (active, terminating, failure.map(|error| ("FailedCreate", error)))
            }
            Scale::Delete(mut victims) => {
                victims.truncate(BURST_REPLICAS);
                let (deleted, failure) = self.delete(owner, &victims).await;
                let deleted_uids: HashSet<_> = deleted.iter().map(|pod| &pod.metadata.uid).collect();
                active.retain(|pod| !deleted_uids.contains(&pod.metadata.uid));
                // Unscheduled Pods are deleted immediately and never count as terminating.
                let still_terminating =
                    deleted.iter().filter(|pod| self.pods.cache().get(&Key::of(&***pod)).is_some()).count();
                (active, terminating + still_terminating, failure.map(|error| ("FailedDelete", error)))
            }
        }
    }

    /// An app may have no preStop hook, and must not lose requests to a move that its owner has not requested.
    async fn mark_moved(&self, victims: &[Arc<Pod>]) {
        let patch = json!({"metadata": {"annotations": {MOVED_ANNOTATION: "true"}}});
        for pod in victims.iter().take(BURST_REPLICAS) {
            if let Err(error) = self.pods.patch(&Key::of(&**pod), &patch).await {
                tracing::debug!(%error, "failed to mark a Pod as moved; deleting it without a delay");
            }
        }
    }

    async fn create(&self, owner: &O, count: usize) -> (Vec<Arc<Pod>>, Option<kube::Error>) {
        let Some(template) = owner.template() else { return (Vec::new(), None) };
        let key = Key::of(owner);
        let pod = pods::from_template(template, &key.name, controller_ref(owner));
        slow_start(count, |_| pod_control::create(&self.pods, &self.recorder, owner, &pod)).await
    }

    async fn delete(&self, owner: &O, victims: &[Arc<Pod>]) -> (Vec<Arc<Pod>>, Option<kube::Error>) {
        slow_start(victims.len(), |index| async move {
            let pod = &victims[index];
            pod_control::delete(&self.pods, &self.recorder, owner, pod).await.map(|()| pod.clone())
        })
        .await
    }

    /// Returns the active Pods of `owner` and its siblings, such as all ReplicaSets of one Deployment.
    fn related_pods(&self, owner: &O, active: &[Arc<Pod>]) -> Vec<Arc<Pod>> {
        let Some(controller) = controller_of(owner) else { return active.to_vec() };
        let siblings = self.owners.cache().controlled_by(&controller.uid);
        let uids = siblings.iter().filter_map(|sibling| sibling.meta().uid.as_deref());
        let related_pods = uids.flat_map(|uid| self.pods.cache().controlled_by(uid));
        related_pods.filter(|pod| pods::is_active(pod)).collect()
    }
}
