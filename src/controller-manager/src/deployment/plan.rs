//! Plans a Deployment's rollout. The planner modifies copies of the ReplicaSets as if each step succeeded, and returns
//! the writes to perform.

use std::{collections::HashSet, sync::Arc};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::apps::v1::{Deployment, DeploymentStatus, ReplicaSet, ReplicaSetSpec},
    apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta, Time},
};

use super::{
    sets::{self, DESIRED_REPLICAS, MAX_REPLICAS, REVISION, TEMPLATE_HASH, replicas},
    status,
};
use crate::{framework::controller_ref, hash};

/// The cluster state that a reconcile is based on.
#[derive(Debug)]
pub struct ObservedState<'a> {
    /// The Deployment being reconciled.
    pub deployment: &'a Deployment,
    /// The ReplicaSets that it controls.
    pub sets: Vec<Arc<ReplicaSet>>,
    /// UIDs of the ReplicaSets that have unfinished Pods. Used only by the `Recreate` strategy.
    pub running: HashSet<String>,
    /// The current time, truncated to seconds.
    pub now: Time,
}

/// A write to a ReplicaSet.
#[derive(Debug, Clone, PartialEq)]
pub enum Step {
    /// Creates the new ReplicaSet.
    Create(Box<ReplicaSet>),
    /// Updates a ReplicaSet's annotations, `replicas` and `minReadySeconds`.
    Update {
        /// The desired state.
        set: Box<ReplicaSet>,
        /// The old and new replica counts if they differ, for the scaling event.
        scaled: Option<(i32, i32)>,
    },
    /// Deletes an old ReplicaSet.
    Delete(Box<ReplicaSet>),
}

/// The actions of one reconcile.
#[derive(Debug)]
pub struct Plan {
    /// The writes, in order.
    pub steps: Vec<Step>,
    /// The status to write after the steps succeed.
    pub status: DeploymentStatus,
    /// The value of the Deployment's revision annotation.
    pub revision: Option<String>,
    /// When to reconcile again to check the progress deadline.
    pub requeue_at: Option<Timestamp>,
}

/// Plans one reconcile.
pub fn plan(observed: ObservedState<'_>) -> Plan {
    let mut rollout = Rollout::new(observed);
    let deployment = rollout.deployment;
    if deployment.metadata.deletion_timestamp.is_some() {
        return rollout.finish();
    }

    status::record_pause(deployment, &mut rollout.status, &rollout.now);
    rollout.sync_newest();
    if deployment.spec.as_ref().and_then(|spec| spec.paused) == Some(true) {
        rollout.scale_all();
        rollout.prune_history();
        return rollout.finish();
    }

    if rollout.is_scaling() {
        rollout.scale_all();
        return rollout.finish();
    }

    let acted = if sets::is_rolling_update(deployment) { rollout.rolling_update() } else { rollout.recreate() };
    if !acted && status::is_complete(deployment, &status::calculate(deployment, &rollout.status, &rollout.all())) {
        rollout.prune_history();
    }
    rollout.finish_with_progress()
}

struct Rollout<'a> {
    deployment: &'a Deployment,
    running: HashSet<String>,
    now: Time,
    /// The previous status plus the conditions set so far.
    status: DeploymentStatus,
    /// The ReplicaSet of the current template, which upstream calls the new ReplicaSet.
    newest: Option<ReplicaSet>,
    /// The other ReplicaSets, oldest first.
    old: Vec<ReplicaSet>,
    steps: Vec<Step>,
    revision: Option<String>,
}

impl<'a> Rollout<'a> {
    fn new(observed: ObservedState<'a>) -> Self {
        let ObservedState { deployment, mut sets, running, now } = observed;
        sets.sort_by(|a, b| sets::by_age(a, b));

        let template = deployment.spec.as_ref().map(|spec| &spec.template);
        let is_newest = |set: &Arc<ReplicaSet>| {
            let set_template = set.spec.as_ref().and_then(|spec| spec.template.as_ref());
            template
                .zip(set_template)
                .is_some_and(|(template, set_template)| sets::same_template(template, set_template))
        };
        let newest = sets.iter().position(is_newest).map(|index| sets.remove(index));
        let annotations = deployment.metadata.annotations.as_ref();
        Self {
            deployment,
            running,
            now,
            status: deployment.status.clone().unwrap_or_default(),
            newest: newest.map(Arc::unwrap_or_clone),
            old: sets.into_iter().map(Arc::unwrap_or_clone).collect(),
            steps: Vec::new(),
            revision: sets::annotation(annotations, REVISION).map(str::to_owned),
        }
    }

    fn all(&self) -> status::Sets<'_> {
        status::Sets { newest: self.newest.as_ref(), old: &self.old }
    }

    fn next_revision(&self) -> i64 {
        self.old.iter().map(sets::revision).max().unwrap_or_default() + 1
    }

    /// Syncs the newest ReplicaSet's annotations and `minReadySeconds`, and copies its revision to the Deployment.
    fn sync_newest(&mut self) {
        let revision = self.next_revision();
        let Some(newest) = &mut self.newest else { return };
        let annotations = sets::annotations_of_newest(self.deployment, newest, revision);
        let min_ready = self.deployment.spec.as_ref().and_then(|spec| spec.min_ready_seconds);
        let spec = newest.spec.get_or_insert_default();
        let same_min_ready = spec.min_ready_seconds.unwrap_or_default() == min_ready.unwrap_or_default();
        if newest.metadata.annotations.as_ref() != Some(&annotations) || !same_min_ready {
            newest.metadata.annotations = Some(annotations);
            spec.min_ready_seconds = min_ready;
            self.steps.push(Step::Update { set: Box::new(newest.clone()), scaled: None });
        }

        self.revision = sets::annotation(newest.metadata.annotations.as_ref(), REVISION).map(str::to_owned);
        status::record_found(self.deployment, &mut self.status, newest, &self.now);
    }

    fn create_newest(&mut self) {
        if self.newest.is_some() {
            return;
        }

        let (deployment, spec) = (self.deployment, sets::spec(self.deployment));
        let mut template = spec.template;
        let hash = hash::of(&template, self.status.collision_count);
        let labels = template.metadata.get_or_insert_default().labels.get_or_insert_default();
        labels.insert(TEMPLATE_HASH.to_owned(), hash.clone());
        let labels = labels.clone();
        let mut match_labels = spec.selector.match_labels.unwrap_or_default();
        match_labels.insert(TEMPLATE_HASH.to_owned(), hash.clone());

        let selector = LabelSelector { match_labels: Some(match_labels), ..spec.selector };
        let mut set = ReplicaSet {
            metadata: ObjectMeta {
                name: Some(format!("{}-{hash}", deployment.metadata.name.as_deref().unwrap_or_default())),
                namespace: deployment.metadata.namespace.clone(),
                labels: Some(labels),
                owner_references: Some(vec![controller_ref(deployment)]),
                ..ObjectMeta::default()
            },
            spec: Some(ReplicaSetSpec {
                replicas: Some(0),
                min_ready_seconds: spec.min_ready_seconds,
                selector,
                template: Some(template),
            }),
            status: None,
        };

        let revision = self.next_revision();
        let mut annotations = sets::annotations_of_newest(deployment, &set, revision);
        annotations.insert(DESIRED_REPLICAS.to_owned(), sets::desired_replicas(deployment).to_string());
        annotations.insert(MAX_REPLICAS.to_owned(), sets::max_replicas(deployment).to_string());
        set.metadata.annotations = Some(annotations);
        let initial_size = self.max_size_of_newest(0);
        set.spec.get_or_insert_default().replicas = Some(initial_size);
        self.steps.push(Step::Create(Box::new(set.clone())));
        self.revision = Some(revision.to_string());
        status::record_created(deployment, &mut self.status, &set, &self.now);
        self.newest = Some(set);
    }

    /// Returns the size that the newest ReplicaSet may grow to from `current` without exceeding `maxSurge`.
    fn max_size_of_newest(&self, current: i32) -> i32 {
        let desired_replicas = sets::desired_replicas(self.deployment);
        if !sets::is_rolling_update(self.deployment) {
            return desired_replicas;
        }
        let headroom = sets::max_replicas(self.deployment) - current - sets::sum(&self.old, replicas);
        if headroom <= 0 { current } else { current + headroom.min(desired_replicas - current) }
    }

    /// Returns whether `spec.replicas` has changed since the ReplicaSets were last scaled. Scaling takes precedence
    /// over the rollout.
    fn is_scaling(&self) -> bool {
        let active = self.old.iter().chain(&self.newest).filter(|set| replicas(set) > 0);
        let mut sizes = active.filter_map(|set| sets::int_annotation(set, DESIRED_REPLICAS));
        sizes.any(|size| size != sets::desired_replicas(self.deployment))
    }

    /// Advances a rolling update by one step. Returns whether it scaled a ReplicaSet.
    fn rolling_update(&mut self) -> bool {
        self.create_newest();
        self.scale_up_newest() || self.scale_down_old()
    }

    fn scale_up_newest(&mut self) -> bool {
        let Some(newest) = &self.newest else { return false };
        let (current, desired_replicas) = (replicas(newest), sets::desired_replicas(self.deployment));
        let target = if current >= desired_replicas { desired_replicas } else { self.max_size_of_newest(current) };
        // A ReplicaSet created by this plan already has the target size.
        current != target && self.scale_newest(target)
    }

    fn scale_down_old(&mut self) -> bool {
        let old_pods = sets::sum(&self.old, replicas);
        if old_pods == 0 {
            return false;
        }

        let (_, unavailable) = sets::rollout_limits(self.deployment);
        let min_available = sets::desired_replicas(self.deployment) - unavailable;
        let newest_unavailable = self.newest.as_ref().map_or(0, |newest| replicas(newest) - sets::available(newest));
        let newest_pods = self.newest.as_ref().map_or(0, replicas);
        // Keep the minimum available even if the newest ReplicaSet's unavailable Pods never become available.
        let max_scale_down = old_pods + newest_pods - min_available - newest_unavailable;
        if max_scale_down <= 0 {
            return false;
        }

        let mut cleaned = 0;
        for index in 0..self.old.len() {
            let (current, available) = (replicas(&self.old[index]), sets::available(&self.old[index]));
            let scale_down = (max_scale_down - cleaned).min(current - available);
            if current > 0 && scale_down > 0 {
                self.scale_old(index, current - scale_down);
                cleaned += scale_down;
            }
        }

        let available = sets::sum(self.old.iter().chain(&self.newest), sets::available);
        let (mut shrunk, max_scale_down) = (0, available - min_available);
        for index in 0..self.old.len() {
            let scale_down = replicas(&self.old[index]).min(max_scale_down - shrunk);
            if scale_down > 0 {
                let target = replicas(&self.old[index]) - scale_down;
                self.scale_old(index, target);
                shrunk += scale_down;
            }
        }
        cleaned + shrunk > 0
    }

    /// Advances a `Recreate` rollout. Returns `true` while old Pods are still being stopped.
    fn recreate(&mut self) -> bool {
        let mut scaled = false;
        for index in 0..self.old.len() {
            scaled |= replicas(&self.old[index]) > 0 && self.scale_old(index, 0);
        }
        if scaled || self.has_old_pods_running() {
            return true;
        }

        self.create_newest();
        if self.newest.as_ref().is_some_and(|newest| replicas(newest) != sets::desired_replicas(self.deployment)) {
            self.scale_newest(sets::desired_replicas(self.deployment));
        }
        false
    }

    fn has_old_pods_running(&self) -> bool {
        let reported = |set: &ReplicaSet| set.status.as_ref().map_or(0, |status| status.replicas);
        let newest = self.newest.as_ref().and_then(|newest| newest.metadata.uid.as_ref());
        sets::sum(&self.old, reported) > 0 || self.running.iter().any(|uid| Some(uid) != newest)
    }

    /// Applies a change of `spec.replicas` to the only active ReplicaSet, or proportionally to several.
    fn scale_all(&mut self) {
        let desired_replicas = sets::desired_replicas(self.deployment);
        let active: Vec<usize> = (0..self.old.len()).filter(|index| replicas(&self.old[*index]) > 0).collect();
        let newest_active = self.newest.as_ref().is_some_and(|newest| replicas(newest) > 0);
        match (active.as_slice(), newest_active) {
            ([], _) if self.newest.is_some() => {
                self.scale_newest(desired_replicas);
            }
            ([], _) => {
                if let Some(latest) = self.old.len().checked_sub(1) {
                    self.scale_old(latest, desired_replicas);
                }
            }
            ([only], false) => {
                self.scale_old(*only, desired_replicas);
            }
            _ if self.is_saturated() => active.into_iter().for_each(|index| {
                self.scale_old(index, 0);
            }),
            _ if sets::is_rolling_update(self.deployment) => self.scale_in_proportion(active, newest_active),
            _ => {}
        }
    }

    /// Returns whether the newest ReplicaSet has all desired replicas and all are available.
    fn is_saturated(&self) -> bool {
        let desired_replicas = sets::desired_replicas(self.deployment);
        self.newest.as_ref().is_some_and(|newest| {
            replicas(newest) == desired_replicas
                && sets::int_annotation(newest, DESIRED_REPLICAS) == Some(desired_replicas)
                && sets::available(newest) == desired_replicas
        })
    }

    fn scale_in_proportion(&mut self, active: Vec<usize>, newest_active: bool) {
        let desired_replicas = sets::desired_replicas(self.deployment);
        // Indexes into `self.old`, with `None` for the newest ReplicaSet.
        let mut order: Vec<Option<usize>> = active.into_iter().map(Some).collect();
        order.extend(newest_active.then_some(None));
        let size = |index: &Option<usize>| self.set_at(*index).map_or(0, replicas);
        let allowed = if desired_replicas > 0 { sets::max_replicas(self.deployment) } else { 0 };
        let to_add = allowed - order.iter().map(size).sum::<i32>();

        // Largest first. Ties go to the newer ReplicaSet when scaling up and to the older when scaling down.
        order.sort_by(|a, b| {
            let age =
                |index: &Option<usize>| self.set_at(*index).map(|set| (sets::created(set), set.metadata.name.clone()));
            let ages = if to_add > 0 { age(b).cmp(&age(a)) } else { age(a).cmp(&age(b)) };
            size(b).cmp(&size(a)).then(ages)
        });

        let (mut added, mut sizes) = (0, Vec::new());
        for index in &order {
            let Some(set) = self.set_at(*index) else { continue };
            let share = if to_add == 0 { 0 } else { self.share(set, to_add, added) };
            added += share;
            sizes.push((*index, replicas(set) + share));
        }

        if let Some((_, largest)) = sizes.first_mut() {
            *largest = (*largest + to_add - added).max(0);
        }

        for (index, size) in sizes {
            match index {
                Some(index) => self.scale_old(index, size),
                None => self.scale_newest(size),
            };
        }
    }

    fn set_at(&self, index: Option<usize>) -> Option<&ReplicaSet> {
        index.map_or(self.newest.as_ref(), |index| self.old.get(index))
    }

    /// Returns a ReplicaSet's proportional share of `to_add` replicas, of which `added` are already assigned. Negative
    /// when scaling down.
    fn share(&self, set: &ReplicaSet, to_add: i32, added: i32) -> i32 {
        let (current, allowed) = (replicas(set), to_add - added);
        if current == 0 || allowed == 0 {
            return 0;
        }

        let fraction = if sets::desired_replicas(self.deployment) == 0 {
            -current
        } else {
            let before = sets::int_annotation(set, MAX_REPLICAS).filter(|max_replicas| *max_replicas != 0);
            let before = before.or(self.status.replicas).unwrap_or_default();
            if before == 0 {
                0
            } else {
                scale_proportionally(current, sets::max_replicas(self.deployment), before) - current
            }
        };
        if to_add > 0 { fraction.min(allowed) } else { fraction.max(allowed) }
    }

    fn scale_newest(&mut self, size: i32) -> bool {
        let Some(newest) = &mut self.newest else { return false };
        let (scaled, step) = scale(self.deployment, newest, size);
        self.steps.extend(step);
        scaled
    }

    fn scale_old(&mut self, index: usize, size: i32) -> bool {
        let (scaled, step) = scale(self.deployment, &mut self.old[index], size);
        self.steps.extend(step);
        scaled
    }

    /// Deletes the oldest empty ReplicaSets beyond `revisionHistoryLimit`.
    fn prune_history(&mut self) {
        let limit = self.deployment.spec.as_ref().and_then(|spec| spec.revision_history_limit);
        let Some(limit) = limit.filter(|limit| *limit != i32::MAX) else { return };
        let alive = |set: &&ReplicaSet| set.metadata.deletion_timestamp.is_none();
        let mut cleanable: Vec<ReplicaSet> = self.old.iter().filter(alive).cloned().collect();
        let surplus = cleanable.len().saturating_sub(usize::try_from(limit).unwrap_or_default());
        cleanable.sort_by_key(|set| (sets::revision(set), sets::created(set)));

        for set in cleanable.into_iter().take(surplus) {
            let status = set.status.clone().unwrap_or_default();
            let status_is_stale =
                set.metadata.generation.unwrap_or_default() > status.observed_generation.unwrap_or_default();
            if status.replicas == 0 && replicas(&set) == 0 && !status_is_stale {
                self.steps.push(Step::Delete(Box::new(set)));
            }
        }
    }

    fn finish(self) -> Plan {
        let status = status::calculate(self.deployment, &self.status, &self.all());
        Plan { steps: self.steps, status, revision: self.revision, requeue_at: None }
    }

    fn finish_with_progress(self) -> Plan {
        let mut status = status::calculate(self.deployment, &self.status, &self.all());
        status::record_progress(self.deployment, &self.status, &mut status, &self.all(), &self.now);
        let requeue_at = status::deadline(self.deployment, &status);
        // Add a second, because timestamps are truncated to seconds.
        let requeue_at = requeue_at.and_then(|time| time.checked_add(SignedDuration::from_secs(1)).ok());
        Plan { steps: self.steps, status, revision: self.revision, requeue_at }
    }
}

/// Returns `have * now / before`, rounded half away from zero.
fn scale_proportionally(current: i32, new_total: i32, old_total: i32) -> i32 {
    let share = f64::from(current) * f64::from(new_total) / f64::from(old_total);
    #[expect(clippy::cast_possible_truncation, reason = "the result is a replica count, which fits in i32")]
    let share = share.round() as i32;
    share
}

/// Sets a ReplicaSet's size and its desired-replicas and max-replicas annotations. Returns whether the size changed,
/// and the write if any.
fn scale(deployment: &Deployment, set: &mut ReplicaSet, size: i32) -> (bool, Option<Step>) {
    let current = replicas(set);
    let (desired_replicas, max_replicas) =
        (sets::desired_replicas(deployment).to_string(), sets::max_replicas(deployment).to_string());
    let annotations = set.metadata.annotations.get_or_insert_default();
    let changes = annotations.get(DESIRED_REPLICAS) != Some(&desired_replicas)
        || annotations.get(MAX_REPLICAS) != Some(&max_replicas);
    if current == size && !changes {
        return (false, None);
    }

    annotations.insert(DESIRED_REPLICAS.to_owned(), desired_replicas);
    annotations.insert(MAX_REPLICAS.to_owned(), max_replicas);
    set.spec.get_or_insert_default().replicas = Some(size);
    let scaled = (current != size).then_some((current, size));
    (scaled.is_some(), Some(Step::Update { set: Box::new(set.clone()), scaled }))
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
