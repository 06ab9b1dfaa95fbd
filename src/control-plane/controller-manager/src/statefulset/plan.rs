//! Decides which of a StatefulSet's Pods to create, update and delete, in which order, and computes its status.

use std::{collections::BTreeMap, sync::Arc};

use apimachinery::intstr::IntOrString;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{ControllerRevision, RollingUpdateStatefulSetStrategy, StatefulSet, StatefulSetStatus},
        core::v1::{Pod, PodTemplateSpec},
    },
    apimachinery::pkg::util::intstr,
};

use super::identity;
use crate::{history, pod_control, pods};

/// How to obtain the ControllerRevision of the current template.
#[derive(Debug)]
pub enum UpdateRevision {
    /// It exists and has the highest revision number.
    Latest(Arc<ControllerRevision>),
    /// It exists from an earlier rollout and must get this new number.
    Renumber(Arc<ControllerRevision>, i64),
    /// It must be created with this number.
    New(i64),
}

/// Looks up the revision of `template` in a history sorted oldest first.
pub fn find_update_revision(template: &PodTemplateSpec, sorted: &[Arc<ControllerRevision>]) -> UpdateRevision {
    let equal = sorted.iter().rposition(|revision| history::has_template(revision, template));
    match equal {
        Some(index) if index + 1 == sorted.len() => UpdateRevision::Latest(sorted[index].clone()),
        Some(index) => UpdateRevision::Renumber(sorted[index].clone(), history::next(sorted)),
        None => UpdateRevision::New(history::next(sorted)),
    }
}

/// A decoded ControllerRevision.
#[derive(Debug, Clone)]
pub struct Revision {
    /// The revision's name, as used in the Pods' revision label.
    pub name: String,
    /// The Pod template stored in the revision.
    pub template: PodTemplateSpec,
}

/// The cluster state that a reconcile is based on.
#[derive(Debug)]
pub struct ObservedState<'a> {
    /// The StatefulSet being reconciled.
    pub set: &'a StatefulSet,
    /// The Pods that it controls.
    pub pods: &'a [Arc<Pod>],
    /// The revision that the rollout started from.
    pub current: &'a Revision,
    /// The revision being rolled out.
    pub update: &'a Revision,
    /// The current time.
    pub now: Timestamp,
}

/// An action on one Pod.
#[derive(Debug)]
pub enum Step {
    /// Create the PVCs and then the Pod with this ordinal.
    Create(i32, Box<Pod>),
    /// Delete this Pod.
    Delete(Arc<Pod>),
    /// Sync a Pod's identity labels and PVCs.
    Sync(i32, Arc<Pod>),
}

/// Returns the steps of one reconcile, in order. Unless `podManagementPolicy` is `Parallel`, at most one Pod is created
/// or scaled down at a time.
pub fn steps(observed: &ObservedState<'_>) -> Vec<Step> {
    let mut plan = Planner { observed, steps: Vec::new() };
    plan.plan_all();
    plan.steps
}

/// Pods by their ordinals.
type Numbered = BTreeMap<i32, Arc<Pod>>;

struct Planner<'a> {
    observed: &'a ObservedState<'a>,
    steps: Vec<Step>,
}

impl Planner<'_> {
    fn plan_all(&mut self) {
        let set = self.observed.set;
        if set.metadata.deletion_timestamp.is_some() {
            return;
        }

        let ordinals = identity::ordinals(set);
        let numbered = self.observed.pods.iter().filter_map(|pod| Some((identity::ordinal(set, pod)?, pod.clone())));
        let (replicas, condemned): (Numbered, Numbered) = numbered.partition(|(ordinal, _)| ordinals.contains(ordinal));
        let first_unhealthy = self.first_unhealthy(&replicas, &condemned);

        // `spec.replicas` may be in the billions, so only the Pods that exist and those that can be created now are visited.
        let mut slots: BTreeMap<_, _> = replicas.iter().map(|(ordinal, pod)| (*ordinal, Some(pod))).collect();
        let missing = ordinals.filter(|ordinal| !replicas.contains_key(ordinal));
        slots.extend(missing.take(self.creations_max()).map(|ordinal| (ordinal, None)));

        let must_wait = slots.into_iter().any(|(ordinal, pod)| self.plan_replica(ordinal, pod) == Flow::Wait)
            || condemned
                .iter()
                .rev()
                .any(|(ordinal, pod)| self.plan_condemned(*ordinal, pod, first_unhealthy.as_ref()) == Flow::Wait);
        if !must_wait && !self.is_on_delete() {
            self.plan_rolling_update(&replicas);
        }
    }

    fn creations_max(&self) -> usize {
        let ObservedState { update, pods, .. } = self.observed;
        if self.is_monotonic() { 1 } else { pod_control::allowance(&update.template, pods) }
    }

    fn is_monotonic(&self) -> bool {
        let policy = self.observed.set.spec.as_ref().and_then(|spec| spec.pod_management_policy.as_deref());
        policy != Some("Parallel")
    }

    fn is_on_delete(&self) -> bool {
        let strategy = self.observed.set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
        strategy.and_then(|strategy| strategy.type_.as_deref()) == Some("OnDelete")
    }

    fn rolling(&self) -> Option<&RollingUpdateStatefulSetStrategy> {
        self.observed.set.spec.as_ref()?.update_strategy.as_ref()?.rolling_update.as_ref()
    }

    fn is_available(&self, pod: &Pod) -> bool {
        is_running_and_ready(pod) && pods::is_available(pod, min_ready_seconds(self.observed.set), self.observed.now)
    }

    /// Returns the first unhealthy Pod, or `None` if a missing replica comes before it. It is the only unavailable Pod
    /// that an ordered scale-down may delete.
    fn first_unhealthy(&self, replicas: &Numbered, condemned: &Numbered) -> Option<Arc<Pod>> {
        let healthy = |pod: &Pod| is_running_and_ready(pod) && !pods::is_deleting(pod);
        let mut slots = identity::ordinals(self.observed.set).map(|ordinal| replicas.get(&ordinal));
        match slots.find(|pod| pod.is_none_or(|pod| !healthy(pod))) {
            Some(pod) => pod.cloned(),
            None => condemned.values().find(|pod| !healthy(pod)).cloned(),
        }
    }

    fn plan_replica(&mut self, ordinal: i32, pod: Option<&Arc<Pod>>) -> Flow {
        let monotonic = self.is_monotonic();
        let wait_if = |wait: bool| if wait { Flow::Wait } else { Flow::Continue };
        let Some(pod) = pod else {
            self.create(ordinal);
            return wait_if(monotonic);
        };

        if pods::is_finished(pod) {
            if !pods::is_deleting(pod) {
                self.steps.push(Step::Delete(pod.clone()));
            }
            // The replacement can be created once this Pod no longer exists.
            return wait_if(monotonic);
        }

        if pods::phase(pod) == "Pending" || !monotonic || self.is_available(pod) {
            self.sync_pod(ordinal, pod);
        }
        wait_if(monotonic && (pods::is_deleting(pod) || !self.is_available(pod)))
    }

    fn sync_pod(&mut self, ordinal: i32, pod: &Arc<Pod>) {
        let set = self.observed.set;
        let has_claims = set.spec.as_ref().is_some_and(|spec| spec.volume_claim_templates.iter().flatten().count() > 0);
        if !pods::is_deleting(pod) && (has_claims || !identity::is_labelled(set, pod, ordinal)) {
            self.steps.push(Step::Sync(ordinal, pod.clone()));
        }
    }

    fn create(&mut self, ordinal: i32) {
        let ObservedState { set, current, update, .. } = self.observed;
        let revision = if self.uses_current_revision(ordinal) { current } else { update };
        let pod = identity::pod(set, &revision.template, &revision.name, ordinal);
        self.steps.push(Step::Create(ordinal, Box::new(pod)));
    }

    /// Returns whether a new Pod with this ordinal uses the current revision, because it is below the partition or the
    /// rollout has not reached it.
    fn uses_current_revision(&self, ordinal: i32) -> bool {
        if self.is_on_delete() {
            return false;
        }
        let set = self.observed.set;
        let start = identity::ordinals(set).start;
        let bound = match self.rolling() {
            Some(rolling) => rolling.partition.unwrap_or_default(),
            None => set.status.as_ref().and_then(|status| status.current_replicas).unwrap_or_default(),
        };
        ordinal < start.saturating_add(bound)
    }

    fn plan_condemned(&mut self, ordinal: i32, pod: &Arc<Pod>, first_unhealthy: Option<&Arc<Pod>>) -> Flow {
        let monotonic = self.is_monotonic();
        if pods::is_deleting(pod) {
            return if monotonic { Flow::Wait } else { Flow::Continue };
        }
        let is_not_first_unhealthy = first_unhealthy.is_none_or(|first| !Arc::ptr_eq(first, pod));
        if monotonic && !self.is_available(pod) && is_not_first_unhealthy {
            return Flow::Wait;
        }
        self.sync_pod(ordinal, pod);
        self.steps.push(Step::Delete(pod.clone()));
        if monotonic { Flow::Wait } else { Flow::Continue }
    }

    /// Deletes outdated Pods from the highest ordinal down, within the `maxUnavailable` budget.
    fn plan_rolling_update(&mut self, replicas: &Numbered) {
        let desired = identity::replicas(self.observed.set);
        let partition = self.rolling().and_then(|rolling| rolling.partition).unwrap_or_default();
        let budget = max_unavailable(self.rolling(), desired);
        let ordinals = identity::ordinals(self.observed.set);
        let available = |pod: &Pod| self.is_available(pod) && !pods::is_deleting(pod);
        let mut unavailable = ordinals.len() - replicas.values().filter(|pod| available(pod)).count();

        let mut victims = Vec::new();
        for (ordinal, existing) in replicas.iter().rev() {
            let below_partition = ordinal - ordinals.start < partition;
            if below_partition
                || pods::is_deleting(existing)
                || identity::revision(existing) == self.observed.update.name
            {
                continue;
            }

            // Deleting a Pod that is already unavailable uses no budget.
            let cost = usize::from(available(existing));
            if unavailable + cost > budget {
                continue;
            }
            unavailable += cost;
            victims.push(Step::Delete(existing.clone()));
        }

        self.steps.extend(victims);
    }
}

/// Whether planning proceeds to the next Pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flow {
    Continue,
    Wait,
}

fn max_unavailable(rolling: Option<&RollingUpdateStatefulSetStrategy>, desired: i32) -> usize {
    let value = match rolling.and_then(|rolling| rolling.max_unavailable.as_ref()) {
        Some(intstr::IntOrString::Int(number)) => IntOrString::Int(*number),
        Some(intstr::IntOrString::String(text)) => IntOrString::String(text.clone()),
        None => IntOrString::Int(1),
    };
    usize::try_from(value.scaled(desired.into(), false).unwrap_or(1).max(1)).unwrap_or(1)
}

fn is_running_and_ready(pod: &Pod) -> bool {
    pods::phase(pod) == "Running" && pods::is_ready(pod)
}

/// Returns `spec.minReadySeconds`.
pub fn min_ready_seconds(set: &StatefulSet) -> i32 {
    set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or_default()
}

/// Computes the StatefulSet's status.
pub fn status(observed: &ObservedState<'_>, collision_count: i32) -> StatefulSetStatus {
    let ObservedState { set, pods: all, current, update, now } = observed;
    let count =
        |counts: &dyn Fn(&Pod) -> bool| i32::try_from(all.iter().filter(|pod| counts(pod)).count()).unwrap_or(i32::MAX);
    let non_zero = |count: i32| Some(count).filter(|count| *count != 0);
    let count_at =
        |revision: &Revision| count(&|pod| !pods::is_deleting(pod) && identity::revision(pod) == revision.name);
    let replicas = count(&|_| true);
    let ready = count(&is_running_and_ready);
    let updated = count_at(update);
    let available = count(&|pod| is_running_and_ready(pod) && pods::is_available(pod, min_ready_seconds(set), *now));
    let mut status = StatefulSetStatus {
        observed_generation: set.metadata.generation,
        replicas,
        ready_replicas: non_zero(ready),
        available_replicas: Some(available),
        current_replicas: non_zero(count_at(current)),
        updated_replicas: non_zero(updated),
        current_revision: Some(current.name.clone()),
        update_revision: Some(update.name.clone()),
        collision_count: Some(collision_count),
        conditions: set.status.as_ref().and_then(|status| status.conditions.clone()),
    };

    let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
    let is_rolling_update = strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete");
    let desired = identity::replicas(set);
    if is_rolling_update && updated == desired && replicas == desired && ready == desired {
        status.current_replicas = non_zero(updated);
        status.current_revision.clone_from(&status.update_revision);
    }
    status
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
