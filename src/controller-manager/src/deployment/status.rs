//! Computes a Deployment's replica counts and conditions. Reasons and messages match kube-controller-manager.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::apps::v1::{Deployment, DeploymentCondition, DeploymentStatus, ReplicaSet, ReplicaSetStatus},
    apimachinery::pkg::apis::meta::v1::Time,
};

use super::sets;

const AVAILABLE: &str = "Available";
const PROGRESSING: &str = "Progressing";
const REPLICA_FAILURE: &str = "ReplicaFailure";

const NEW_SET_AVAILABLE: &str = "NewReplicaSetAvailable";
const TIMED_OUT: &str = "ProgressDeadlineExceeded";
const PAUSED: &str = "DeploymentPaused";
const RESUMED: &str = "DeploymentResumed";
/// The reason reported when the new ReplicaSet cannot be created.
pub const CREATE_ERROR: &str = "ReplicaSetCreateError";

/// The ReplicaSets of a Deployment.
#[derive(Debug, Clone, Copy)]
pub struct Sets<'a> {
    /// The ReplicaSet of the current template.
    pub newest: Option<&'a ReplicaSet>,
    /// The ReplicaSets of earlier templates.
    pub old: &'a [ReplicaSet],
}

impl<'a> Sets<'a> {
    fn iter(self) -> impl Iterator<Item = &'a ReplicaSet> + Clone {
        self.old.iter().chain(self.newest)
    }
}

/// Computes the replica counts and the `Available` condition. Other conditions and the collision count come from
/// `before`.
pub fn calculate(deployment: &Deployment, before: &DeploymentStatus, sets: &Sets<'_>) -> DeploymentStatus {
    let sum =
        |count: &dyn Fn(&ReplicaSetStatus) -> i32| sets::sum(sets.iter(), |set| set.status.as_ref().map_or(0, count));
    let non_zero = |count: i32| Some(count).filter(|count| *count != 0);
    let available = sets::sum(sets.iter(), sets::available);
    let unavailable = sets::sum(sets.iter(), sets::replicas) - available;
    let updated = sets.newest.and_then(|newest| newest.status.as_ref()).map_or(0, |status| status.replicas);
    let mut status = DeploymentStatus {
        observed_generation: deployment.metadata.generation,
        replicas: non_zero(sum(&|status| status.replicas)),
        updated_replicas: non_zero(updated),
        ready_replicas: non_zero(sum(&|status| status.ready_replicas.unwrap_or_default())),
        available_replicas: non_zero(available),
        unavailable_replicas: non_zero(unavailable.max(0)),
        terminating_replicas: terminating(*sets),
        collision_count: before.collision_count,
        conditions: before.conditions.clone(),
    };

    let (_, max_unavailable) = sets::rollout_limits(deployment);
    let max_unavailable = if sets::desired_replicas(deployment) == 0 { 0 } else { max_unavailable };
    let condition = if available >= sets::desired_replicas(deployment) - max_unavailable {
        (AVAILABLE, "True", "MinimumReplicasAvailable", "Deployment has minimum availability.".to_owned())
    } else {
        (AVAILABLE, "False", "MinimumReplicasUnavailable", "Deployment does not have minimum availability.".to_owned())
    };
    status.conditions.get_or_insert_default();
    NewCondition(condition).apply(&mut status, None);
    status
}

/// Returns the number of terminating Pods, or `None` if a synced ReplicaSet does not report it.
fn terminating(sets: Sets<'_>) -> Option<i32> {
    let unknown = ReplicaSetStatus::default();
    let mut sum = 0_i32;
    for status in sets.iter().map(|set| set.status.as_ref().unwrap_or(&unknown)) {
        match status.terminating_replicas {
            Some(count) => sum = sum.saturating_add(count),
            None if status.observed_generation.unwrap_or_default() == 0 => {}
            None => return None,
        }
    }
    Some(sum)
}

/// The type, status, reason and message of a condition to set.
struct NewCondition((&'static str, &'static str, &'static str, String));

impl NewCondition {
    /// Sets the condition unless one with the same status and reason exists. The transition time changes only with the
    /// status. If `now` is `None`, [`fill_timestamps`] fills in the timestamps later.
    fn apply(self, status: &mut DeploymentStatus, now: Option<&Time>) {
        let (type_, value, reason, message) = self.0;
        let conditions = status.conditions.get_or_insert_default();
        let existing = conditions.iter().position(|condition| condition.type_ == type_);
        let before = existing.map(|index| &conditions[index]);
        if before.is_some_and(|before| before.status == value && before.reason.as_deref() == Some(reason)) {
            return;
        }

        let transition =
            before.filter(|before| before.status == value).map(|before| before.last_transition_time.clone());
        if let Some(index) = existing {
            conditions.remove(index);
        }

        conditions.push(DeploymentCondition {
            type_: type_.to_owned(),
            status: value.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_update_time: now.cloned(),
            last_transition_time: transition.unwrap_or(now.cloned()),
        });
    }
}

/// Fills in the missing timestamps of new conditions.
pub fn fill_timestamps(status: &mut DeploymentStatus, now: &Time) {
    for condition in status.conditions.iter_mut().flatten() {
        condition.last_update_time.get_or_insert_with(|| now.clone());
        condition.last_transition_time.get_or_insert_with(|| now.clone());
    }
}

fn condition<'a>(status: &'a DeploymentStatus, type_: &str) -> Option<&'a DeploymentCondition> {
    status.conditions.iter().flatten().find(|condition| condition.type_ == type_)
}

fn remove(status: &mut DeploymentStatus, type_: &str) {
    if let Some(conditions) = &mut status.conditions {
        conditions.retain(|condition| condition.type_ != type_);
    }
}

fn progressing(status: &mut DeploymentStatus, value: &'static str, reason: &'static str, message: String, now: &Time) {
    NewCondition((PROGRESSING, value, reason, message)).apply(status, Some(now));
}

/// Returns `progressDeadlineSeconds`, or `None` if there is no deadline.
fn progress_deadline(deployment: &Deployment) -> Option<i32> {
    let seconds = deployment.spec.as_ref().and_then(|spec| spec.progress_deadline_seconds);
    seconds.filter(|seconds| *seconds != i32::MAX)
}

/// Records a pause or resume in the `Progressing` condition. Pausing stops the progress deadline and resuming restarts
/// it.
pub fn record_pause(deployment: &Deployment, status: &mut DeploymentStatus, now: &Time) {
    if progress_deadline(deployment).is_none() {
        return;
    }
    let reason = condition(status, PROGRESSING).and_then(|condition| condition.reason.as_deref());
    let paused = deployment.spec.as_ref().and_then(|spec| spec.paused) == Some(true);
    match (paused, reason) {
        (_, Some(TIMED_OUT)) | (true, Some(PAUSED)) => {}
        (true, _) => progressing(status, "Unknown", PAUSED, "Deployment is paused".to_owned(), now),
        (false, Some(PAUSED)) => progressing(status, "Unknown", RESUMED, "Deployment is resumed".to_owned(), now),
        (false, _) => {}
    }
}

/// Records that the newest ReplicaSet already existed, unless there is a `Progressing` condition.
pub fn record_found(deployment: &Deployment, status: &mut DeploymentStatus, newest: &ReplicaSet, now: &Time) {
    if progress_deadline(deployment).is_some() && condition(status, PROGRESSING).is_none() {
        let message = format!("Found new replica set \"{}\"", name(newest));
        progressing(status, "True", "FoundNewReplicaSet", message, now);
    }
}

/// Records that the newest ReplicaSet was created.
pub fn record_created(deployment: &Deployment, status: &mut DeploymentStatus, newest: &ReplicaSet, now: &Time) {
    if progress_deadline(deployment).is_some() {
        let message = format!("Created new replica set \"{}\"", name(newest));
        progressing(status, "True", "NewReplicaSetCreated", message, now);
    }
}

/// Records that the newest ReplicaSet could not be created.
pub fn record_create_failed(deployment: &Deployment, status: &mut DeploymentStatus, message: String, now: &Time) {
    if progress_deadline(deployment).is_some() {
        progressing(status, "False", CREATE_ERROR, message, now);
    }
}

/// Returns whether all desired replicas are updated and available, with no old ones left.
pub fn is_complete(deployment: &Deployment, status: &DeploymentStatus) -> bool {
    let desired_replicas = sets::desired_replicas(deployment);
    let counts = [status.updated_replicas, status.replicas, status.available_replicas];
    counts.iter().all(|count| count.unwrap_or_default() == desired_replicas)
        && status.observed_generation.unwrap_or_default() >= deployment.metadata.generation.unwrap_or_default()
}

/// Returns whether the rollout has advanced since `before`.
fn has_progressed(before: &DeploymentStatus, status: &DeploymentStatus) -> bool {
    let or_zero = |count: Option<i32>| count.unwrap_or_default();
    let old = |status: &DeploymentStatus| or_zero(status.replicas) - or_zero(status.updated_replicas);
    or_zero(status.updated_replicas) > or_zero(before.updated_replicas)
        || old(status) < old(before)
        || or_zero(status.ready_replicas) > or_zero(before.ready_replicas)
        || or_zero(status.available_replicas) > or_zero(before.available_replicas)
}

fn has_timed_out(deployment: &Deployment, status: &DeploymentStatus, now: Timestamp) -> bool {
    match condition(status, PROGRESSING).and_then(|condition| condition.reason.as_deref()) {
        Some(TIMED_OUT) => true,
        _ => deadline(deployment, status).is_some_and(|time| time < now),
    }
}

/// Returns the progress deadline of an ongoing rollout.
pub fn deadline(deployment: &Deployment, status: &DeploymentStatus) -> Option<Timestamp> {
    let seconds = progress_deadline(deployment)?;
    let condition = condition(status, PROGRESSING)?;
    let finished = matches!(condition.reason.as_deref(), Some(NEW_SET_AVAILABLE | TIMED_OUT));
    if finished || is_complete(deployment, status) {
        return None;
    }
    condition.last_update_time.as_ref()?.0.checked_add(SignedDuration::from_secs(seconds.into())).ok()
}

/// Updates the `Progressing` and `ReplicaFailure` conditions by comparing `status` with `before`.
pub fn record_progress(
    deployment: &Deployment,
    before: &DeploymentStatus,
    status: &mut DeploymentStatus,
    sets: &Sets<'_>,
    now: &Time,
) {
    let subject = match sets.newest {
        Some(newest) => format!("ReplicaSet \"{}\"", name(newest)),
        None => format!("Deployment \"{}\"", deployment.metadata.name.as_deref().unwrap_or_default()),
    };

    if progress_deadline(deployment).is_none() {
        remove(status, PROGRESSING);
    } else {
        let current = condition(before, PROGRESSING).cloned();
        let already_complete = status.replicas == status.updated_replicas
            && current.as_ref().is_some_and(|current| current.reason.as_deref() == Some(NEW_SET_AVAILABLE));
        if already_complete {
        } else if is_complete(deployment, status) {
            progressing(status, "True", NEW_SET_AVAILABLE, format!("{subject} has successfully progressed."), now);
        } else if has_progressed(before, status) {
            // Replace the condition to refresh `lastUpdateTime`, from which the deadline is measured.
            remove(status, PROGRESSING);
            progressing(status, "True", "ReplicaSetUpdated", format!("{subject} is progressing."), now);
            let transition = current.filter(|current| current.status == "True").and_then(|it| it.last_transition_time);
            let progressing = status.conditions.iter_mut().flatten().find(|condition| condition.type_ == PROGRESSING);
            if let Some((progressing, transition)) = progressing.zip(transition) {
                progressing.last_transition_time = Some(transition);
            }
        } else if has_timed_out(deployment, status, now.0) {
            progressing(status, "False", TIMED_OUT, format!("{subject} has timed out progressing."), now);
        }
    }

    record_replica_failure(status, *sets);
}

/// Copies a ReplicaSet's `ReplicaFailure` condition to the Deployment, preferring the newest ReplicaSet.
fn record_replica_failure(status: &mut DeploymentStatus, sets: Sets<'_>) {
    let conditions = |set: &'_ ReplicaSet| set.status.clone().unwrap_or_default().conditions.unwrap_or_default();
    let mut failures = sets.newest.into_iter().chain(sets.old).flat_map(conditions);
    let Some(failure) = failures.find(|condition| condition.type_ == REPLICA_FAILURE) else {
        return remove(status, REPLICA_FAILURE);
    };
    let existing = condition(status, REPLICA_FAILURE);
    if existing.is_some_and(|existing| existing.status == failure.status && existing.reason == failure.reason) {
        return;
    }

    remove(status, REPLICA_FAILURE);
    status.conditions.get_or_insert_default().push(DeploymentCondition {
        type_: failure.type_,
        status: failure.status,
        reason: failure.reason,
        message: failure.message,
        last_update_time: failure.last_transition_time.clone(),
        last_transition_time: failure.last_transition_time,
    });
}

fn name(set: &ReplicaSet) -> &str {
    set.metadata.name.as_deref().unwrap_or_default()
}
