//! The disruption controller. Computes how many evictions each PodDisruptionBudget (PDB) currently allows.

pub mod plan;
mod scale_changes;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::Duration,
};

use apimachinery::kinds::split_api_version;
use component_base::SharedClock;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{Deployment, ReplicaSet, StatefulSet},
        autoscaling::v1::Scale,
        core::v1::{Pod, ReplicationController},
        policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus},
    },
    apimachinery::pkg::apis::meta::v1::{OwnerReference, Time},
};
use kube::{Client, ResourceExt, core::Request};
use serde_json::json;

use self::plan::ExpectedCount;
use crate::{
    framework::{
        CachedApi, Change, Context, Informer, Key, Outcome, Queue, Recorder, SyncError, controller_of, format_selector,
        ignore_not_found, is_conflict, is_not_found, labels_of, parse_selector, spawn_workers,
    },
    inventory::Inventory,
    pods,
};

const NAME: &str = "disruption-controller";
/// How often a PDB reads the `scale` subresource of a controller whose kind is not watched.
const SCALE_POLL_INTERVAL: Duration = Duration::from_secs(30);

/// The reason that the expected number of Pods is unknown. The messages match upstream.
#[derive(Debug, thiserror::Error)]
enum ScaleError {
    #[error("found no controllers for pod {pod:?}")]
    NoController { pod: String },
    #[error("{resource}.{group} does not implement the scale subresource")]
    NotScalable { resource: String, group: String },
}

struct Controller {
    client: Client,
    budgets: CachedApi<PodDisruptionBudget>,
    pods: CachedApi<Pod>,
    replica_sets: Informer<ReplicaSet>,
    deployments: Informer<Deployment>,
    stateful_sets: Informer<StatefulSet>,
    replication_controllers: Informer<ReplicationController>,
    inventory: Inventory,
    recorder: Recorder,
    clock: SharedClock,
}

/// Starts the disruption controller.
pub fn start(context: &Context, inventory: &Inventory) {
    let (client, recorder) = context.client_and_recorder_as(NAME, "controllermanager");
    let budgets = context.informers.of::<PodDisruptionBudget>();
    let pods = context.informers.of::<Pod>();
    let queue = Queue::new(context.clock.clone());
    let stale = Queue::new(context.clock.clone());
    budgets.enqueue_changes(&queue);

    let pod_queue = queue.clone();
    let budget_cache = budgets.clone();
    let stale_queue = stale.clone();
    let pod_recorder = recorder.clone();
    pods.on_change(move |Change { old, new }| {
        if budget_cache.is_empty() {
            return;
        }

        let relevant_fields = |pod: &Pod| {
            (pods::is_deleting(pod), pods::is_ready(pod), labels_of(pod).clone(), controller_of(pod).cloned())
        };
        if old.as_deref().map(relevant_fields) != new.as_deref().map(relevant_fields) {
            let namespace = old.as_ref().or(new.as_ref()).and_then(|pod| pod.namespace()).unwrap_or_default();
            let mut matching = Vec::new();
            for budget in budget_cache.in_namespace(&namespace) {
                let Ok(selector) = selector_of(&budget) else { continue };
                if old.iter().chain(new).any(|pod| selector.matches(labels_of(&**pod))) {
                    pod_queue.add(Key::of(&*budget));
                }
                if new.as_ref().is_some_and(|pod| selector.matches(labels_of(&**pod))) {
                    matching.push(budget.name_any());
                }
            }

            if let ([first, _, ..], Some(pod)) = (matching.as_slice(), new) {
                let name = pod.name_any();
                let message = format!(
                    "Pod {namespace:?}/{name:?} matches multiple PodDisruptionBudgets.  Chose {first:?} arbitrarily."
                );
                pod_recorder.warning(&**pod, "MultiplePodDisruptionBudgets", message);
            }
        }

        if let Some(pod) = new
            && let Some(at) = stale_at(pod)
        {
            stale_queue.add_at(Key::of(&**pod), at);
        }
    });

    scale_changes::watch(context, &queue);

    let controller = Arc::new(Controller {
        client: client.clone(),
        budgets: CachedApi::new(client.clone(), budgets, context.clock.clone()),
        pods: CachedApi::new(client, pods, context.clock.clone()),
        replica_sets: context.informers.of(),
        deployments: context.informers.of(),
        stateful_sets: context.informers.of(),
        replication_controllers: context.informers.of(),
        inventory: inventory.clone(),
        recorder,
        clock: context.clock.clone(),
    });
    let budget_controller = controller.clone();
    let stale_controller = controller;
    spawn_workers(context, NAME, 2, &queue, move |key| {
        let controller = budget_controller.clone();
        async move { controller.sync(&key).await }
    });

    spawn_workers(context, NAME, 1, &stale, move |key| {
        let controller = stale_controller.clone();
        async move { controller.reset_stale_condition(&key).await }
    });
}

fn selector_of(budget: &PodDisruptionBudget) -> Result<apimachinery::selectors::LabelSelector, SyncError> {
    parse_selector(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()))
}

/// Returns whether [`scale_changes`] reports the changes of a Pod's controller.
fn is_watched(owner: &OwnerReference) -> bool {
    let (group, _) = split_api_version(&owner.api_version);
    matches!(
        (group, owner.kind.as_str()),
        ("apps", "ReplicaSet" | "StatefulSet" | "Deployment") | ("", "ReplicationController")
    )
}

/// Returns when an active Pod's `DisruptionTarget` condition becomes stale.
fn stale_at(pod: &Pod) -> Option<Timestamp> {
    let condition = pods::condition(pod, "DisruptionTarget").filter(|condition| condition.status == "True")?;
    let since = condition.last_transition_time.as_ref()?.0;
    pods::is_active(pod).then(|| since.checked_add(plan::STALE_CONDITION_TIMEOUT).unwrap_or(Timestamp::MAX))
}

impl Controller {
    async fn sync(&self, key: &Key) -> Result<Outcome, SyncError> {
        let Some(budget) = self.budgets.cache().get(key) else { return Ok(Outcome::Done) };
        match self.update_status(key, &budget).await {
            Err(SyncError::Api(error)) if is_conflict(&error) || is_not_found(&error) => Err(error.into()),
            Err(error) => {
                let status = plan::failed_status(&budget, &error.to_string(), self.clock.now());
                self.write(&budget, status).await?;
                Err(error)
            }
            result => result,
        }
    }

    async fn update_status(&self, key: &Key, budget: &PodDisruptionBudget) -> Result<Outcome, SyncError> {
        let selector = selector_of(budget)?;
        let all = self.pods.cache().in_namespace(&key.namespace);
        let selected: Vec<&Pod> =
            all.iter().map(|pod| &**pod).filter(|pod| selector.matches(labels_of(*pod))).collect();
        if selected.is_empty() {
            self.recorder.normal(budget, "NoPods", "No matching pods found");
        }

        let expected = match plan::expected(budget) {
            ExpectedCount::SelectedPods => i32::try_from(selected.len()).unwrap_or(i32::MAX),
            ExpectedCount::Scale => {
                let scale = self.expected_scale(&selected, key, budget).await;
                if let Err(error) = &scale {
                    let message = format!("Failed to calculate the number of expected pods: {error}");
                    self.recorder.warning(budget, "CalculateExpectedPodCountFailed", message);
                }
                scale?
            }
        };

        let now = self.clock.now();
        let plan = plan::plan(budget, &selected, expected, now);
        for pod in selected.iter().filter(|pod| plan.overdue.contains(&pod.name_any())) {
            let message = format!("Pod was expected by PDB {key} to be deleted but it wasn't");
            self.recorder.warning(*pod, "NotDeleted", message);
        }

        self.write(budget, plan.status).await?;
        let recheck = plan.recheck.map(|at| Duration::try_from(at.duration_since(now)).unwrap_or_default());
        let needs_polling = matches!(plan::expected(budget), ExpectedCount::Scale)
            && selected.iter().filter_map(|pod| controller_of(*pod)).any(|owner| !is_watched(owner));
        let delay = recheck.into_iter().chain(needs_polling.then_some(SCALE_POLL_INTERVAL)).min();
        Ok(delay.map_or(Outcome::Done, Outcome::RequeueAfter))
    }

    /// Returns the total desired replicas of the controllers of the selected Pods.
    async fn expected_scale(
        &self,
        selected: &[&Pod],
        key: &Key,
        budget: &PodDisruptionBudget,
    ) -> Result<i32, SyncError> {
        let mut scales: BTreeMap<String, i32> = BTreeMap::new();
        let mut visited: HashMap<&str, ()> = HashMap::new();
        let mut unmanaged = false;
        for pod in selected {
            let Some(owner) = controller_of(*pod) else {
                unmanaged = true;
                continue;
            };
            if visited.insert(&owner.uid, ()).is_some() {
                continue;
            }
            let found = self.scale(owner, &key.namespace).await?;
            let (uid, scale) =
                found.ok_or_else(|| SyncError::controller(ScaleError::NoController { pod: pod.name_any() }))?;
            scales.insert(uid, scale);
        }

        if unmanaged {
            let selector = format_selector(budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()));
            self.recorder.warning(budget, "UnmanagedPods", format!(
                "Pods selected by this PodDisruptionBudget (selector: {selector}) were found to be unmanaged. As a result, the status of the PDB \
                 cannot be calculated correctly, which may result in undefined behavior. To account for these pods please set \
                 \".spec.minAvailable\" field of the PDB to an integer value."
            ));
        }
        Ok(scales.values().copied().fold(0, i32::saturating_add))
    }

    /// Returns the UID and desired replicas of a Pod's controller. A ReplicaSet resolves to its Deployment if it has
    /// one.
    async fn scale(&self, owner: &OwnerReference, namespace: &str) -> Result<Option<(String, i32)>, SyncError> {
        let (group, _) = split_api_version(&owner.api_version);
        let key = Key::new(namespace, owner.name.as_str());
        let replicas = |count: Option<i32>| count.unwrap_or(1);
        let found = match (group, owner.kind.as_str()) {
            ("apps", "ReplicaSet") => {
                let Some(set) = self.replica_sets.get(&key).filter(|set| set.uid().as_ref() == Some(&owner.uid)) else {
                    return Ok(None);
                };
                let parent = controller_of(&*set).filter(|owner| owner.kind == "Deployment");
                let parent = parent.and_then(|owner| {
                    let deployment = self.deployments.get(&Key::new(namespace, owner.name.as_str()))?;
                    (deployment.uid().as_ref() == Some(&owner.uid)).then_some(deployment)
                });

                match parent {
                    Some(deployment) => {
                        (deployment.uid(), deployment.spec.as_ref().map_or(1, |spec| replicas(spec.replicas)))
                    }
                    None => (set.uid(), set.spec.as_ref().map_or(1, |spec| replicas(spec.replicas))),
                }
            }
            ("apps", "StatefulSet") => match self.stateful_sets.get(&key) {
                Some(set) => (set.uid(), set.spec.as_ref().map_or(1, |spec| replicas(spec.replicas))),
                None => return Ok(None),
            },
            ("", "ReplicationController") => match self.replication_controllers.get(&key) {
                Some(controller) => {
                    (controller.uid(), controller.spec.as_ref().map_or(1, |spec| replicas(spec.replicas)))
                }
                None => return Ok(None),
            },
            _ => return self.scale_subresource(owner, namespace).await,
        };
        Ok(found.0.filter(|uid| *uid == owner.uid || owner.kind == "ReplicaSet").map(|uid| (uid, found.1)))
    }

    /// Like [`Self::scale`], for any other kind that has a `scale` subresource.
    async fn scale_subresource(
        &self,
        owner: &OwnerReference,
        namespace: &str,
    ) -> Result<Option<(String, i32)>, SyncError> {
        let (group, _) = split_api_version(&owner.api_version);
        let Some(resource) = self.inventory.resource_for_kind(group, &owner.kind) else { return Ok(None) };
        let request = Request::new(resource.path(namespace)).get_subresource("scale", &owner.name);
        match self.client.request::<Scale>(request.map_err(kube::Error::BuildRequest)?).await {
            Err(error) if is_not_found(&error) => Err(SyncError::controller(ScaleError::NotScalable {
                resource: resource.plural.clone(),
                group: group.to_owned(),
            })),
            response => {
                let scale = response?;
                let desired = scale.spec.as_ref().and_then(|spec| spec.replicas).unwrap_or_default();
                Ok(scale.metadata.uid.filter(|uid| *uid == owner.uid).map(|uid| (uid, desired)))
            }
        }
    }

    async fn write(&self, budget: &PodDisruptionBudget, status: PodDisruptionBudgetStatus) -> Result<(), SyncError> {
        if budget.status.as_ref() == Some(&status) {
            return Ok(());
        }
        let updated = PodDisruptionBudget { status: Some(status), ..budget.clone() };
        Ok(ignore_not_found(self.budgets.replace_status(&updated).await)?)
    }

    /// Resets a stale `DisruptionTarget` condition on a Pod that was never deleted.
    async fn reset_stale_condition(&self, key: &Key) -> Result<Outcome, SyncError> {
        let Some(pod) = self.pods.cache().get(key) else { return Ok(Outcome::Done) };
        let now = self.clock.now();
        if stale_at(&pod).is_none_or(|at| at > now) {
            return Ok(Outcome::Done);
        }

        let mut conditions = pod.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
        for condition in conditions.iter_mut().filter(|condition| condition.type_ == "DisruptionTarget") {
            condition.status = "False".to_owned();
            condition.reason = None;
            condition.message = None;
            condition.last_transition_time = Some(Time(now));
        }

        let meta = json!({"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version});
        ignore_not_found(
            self.pods.patch_status(key, &json!({"metadata": meta, "status": {"conditions": conditions}})).await,
        )?;
        Ok(Outcome::Done)
    }
}
