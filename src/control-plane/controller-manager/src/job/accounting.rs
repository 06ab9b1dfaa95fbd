//! Counts a Job's finished Pods and computes its status.
//!
//! Each Pod carries a tracking finalizer until it is counted, so that none is missed or counted twice. The controller
//! first adds the Pod's UID to `status.uncountedTerminatedPods`, then removes the finalizer, and then replaces the UID
//! with an increment of `succeeded` or `failed`. It can resume after an interruption at any step.

use std::{collections::HashSet, sync::Arc};

use k8s_openapi::{
    api::{
        batch::v1::{JobCondition, JobStatus, UncountedTerminatedPods},
        core::v1::Pod,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};

use super::{
    indexes::Indexes,
    plan::{JobOutcome, JobState, PodChanges, UncountedPods, is_suspended, to_i32},
    pod, policy,
};

/// Maximum number of UIDs in `status.uncountedTerminatedPods`.
const MAX_UNCOUNTED_PODS: usize = 500;

/// The interim status and the finalizer removals of one reconcile.
#[derive(Debug)]
pub struct StatusUpdate {
    /// The status to write before removing finalizers.
    pub status: JobStatus,
    /// The Pods whose finalizer to remove.
    pub release: Vec<Arc<Pod>>,
    /// The Job's outcome once all Pods are counted, if it is finishing.
    pub outcome: Option<JobOutcome>,
    /// `Some(true)` if the Job has just been suspended, `Some(false)` if it has just been resumed.
    pub suspended: Option<bool>,
}

/// Computes the interim status after the Pod plan was applied. `all_succeeded` is whether all its requests succeeded.
pub fn plan_status_update(state: &JobState<'_>, changes: PodChanges, all_succeeded: bool) -> StatusUpdate {
    let job = state.job;
    let mut status = state.job.status.clone().unwrap_or_default();
    let active = to_i32(state.active.len()) - changes.deleted + changes.created;
    let mut outcome = state.outcome.clone();
    if outcome.is_some() && active > 0 {
        // The Job cannot finish until all active Pods have been deleted.
        outcome = None;
    }

    let managed = state.outcome.is_none() && job.metadata.deletion_timestamp.is_none();
    if state.outcome.is_none() && all_succeeded && is_complete(state, active) {
        outcome = Some(JobOutcome {
            success: true,
            reason: "CompletionsReached".to_owned(),
            message: "Reached expected number of succeeded pods".to_owned(),
        });
    }

    status.start_time.clone_from(&state.started);
    let mut suspended = None;
    if managed && outcome.is_none() {
        suspended = update_suspended_condition(&mut status, is_suspended(job), &state.now);
        if suspended == Some(false) {
            // Restart the clock, so that time spent suspended does not count toward the deadline.
            status.start_time = Some(state.now.clone());
        } else if is_suspended(job) {
            status.start_time = None;
        }
    } else if outcome.is_some() && job.spec.as_ref().and_then(|spec| spec.completions) != Some(0) {
        // A Job can finish while it is suspended, and validation requires a start time unless it had nothing to run.
        status.start_time.get_or_insert_with(|| state.now.clone());
    }

    status.active = Some(active).filter(|count| *count != 0);
    status.ready = Some(state.ready - changes.deleted_ready);
    status.terminating = Some(state.terminating + changes.deleted);
    count_released(&mut status, &tracked(state.pods));
    let release = record_finished_pods(state, &mut status, outcome.as_ref());
    if let Some(outcome) = &outcome {
        let type_ = if outcome.success { "SuccessCriteriaMet" } else { "FailureTarget" };
        set_outcome_condition(&mut status, type_, outcome, &state.now);
    }
    StatusUpdate { status, release, outcome, suspended }
}

fn is_complete(state: &JobState<'_>, active: i32) -> bool {
    match state.job.spec.as_ref().and_then(|spec| spec.completions) {
        Some(completions) => state.succeeded >= completions && active == 0,
        None => state.succeeded > 0 && active == 0,
    }
}

/// Returns the UIDs of the Pods that have the tracking finalizer.
pub fn tracked(pods: &[Arc<Pod>]) -> HashSet<&str> {
    pods.iter().filter(|pod| pod::is_tracked(pod)).map(|pod| pod::uid(pod)).collect()
}

/// Moves UIDs whose Pods no longer have the finalizer from `uncountedTerminatedPods` into the counters.
fn count_released(status: &mut JobStatus, tracked: &HashSet<&str>) {
    let uncounted = status.uncounted_terminated_pods.get_or_insert_default();
    let released = |uids: &mut Option<Vec<String>>| {
        let before = uids.as_ref().map_or(0, Vec::len);
        let remaining: Vec<String> =
            uids.take().into_iter().flatten().filter(|uid| tracked.contains(uid.as_str())).collect();
        let released = to_i32(before - remaining.len());
        *uids = Some(remaining).filter(|remaining| !remaining.is_empty());
        released
    };
    let succeeded = released(&mut uncounted.succeeded);
    let failed = released(&mut uncounted.failed);
    let add = |count: &mut Option<i32>, added: i32| {
        *count = Some(count.unwrap_or_default() + added).filter(|count| *count != 0);
    };
    add(&mut status.succeeded, succeeded);
    add(&mut status.failed, failed);
}

/// Records finished Pods in the status and returns the Pods whose finalizer can then be removed.
fn record_finished_pods(state: &JobState<'_>, status: &mut JobStatus, outcome: Option<&JobOutcome>) -> Vec<Arc<Pod>> {
    let job = state.job;
    let indexed = pod::is_indexed(job);
    let uncounted = UncountedPods::new(status);
    let mut release = Vec::new();
    let mut new_indexes = Vec::new();
    let mut succeeded = Vec::new();
    let mut failed = Vec::new();
    let mut pods: Vec<_> = state.pods.iter().filter(|pod| pod::is_tracked(pod)).collect();
    pods.sort_by_key(|pod| pod::index(job, pod));

    let capacity = MAX_UNCOUNTED_PODS.saturating_sub(uncounted.succeeded.len() + uncounted.failed.len());
    for pod in pods {
        if new_indexes.len() + succeeded.len() + failed.len() >= capacity {
            break;
        }

        let pod_succeeded = pod::has_succeeded(pod);
        let pod_failed = pod::has_failed(job, pod);
        if !can_remove_finalizer(state, pod, pod_failed, outcome) {
            continue;
        }

        release.push(Arc::clone(pod));
        let uid = pod::uid(pod);
        if pod_succeeded && !uncounted.failed.contains(uid) {
            match pod::index(job, pod) {
                Some(index) if indexed && !state.recorded_succeeded.contains(index) => new_indexes.push(index),
                _ if indexed || uncounted.succeeded.contains(uid) => {}
                _ => succeeded.push(uid.to_owned()),
            }
        } else if pod_failed || outcome.is_some_and(|outcome| !outcome.success) {
            // Unfinished Pods of a failed Job count as failed.
            let new = !uncounted.failed.contains(uid) && pod::has_valid_index(job, pod);
            if new && policy::counts_as_failure(job, pod) {
                failed.push(uid.to_owned());
            }
        }
    }

    let all = status.uncounted_terminated_pods.get_or_insert_default();
    let UncountedTerminatedPods { succeeded: all_succeeded, failed: all_failed } = all;
    extend(all_succeeded, succeeded);
    extend(all_failed, failed);

    if indexed {
        let completed = state.recorded_succeeded.union(&new_indexes.into_iter().collect());
        status.succeeded = Some(completed.total()).filter(|count| *count != 0);
        status.completed_indexes = text(&completed);
        if let Some(failed) = &state.failed_indexes {
            // Set even if empty, to show that failed indexes are tracked.
            status.failed_indexes = Some(failed.to_string());
        }
    }

    release
}

fn extend(uids: &mut Option<Vec<String>>, added: Vec<String>) {
    if !added.is_empty() {
        uids.get_or_insert_default().extend(added);
    }
}

fn text(indexes: &Indexes) -> Option<String> {
    Some(indexes.to_string()).filter(|text| !text.is_empty())
}

fn can_remove_finalizer(state: &JobState<'_>, pod: &Pod, failed: bool, outcome: Option<&JobOutcome>) -> bool {
    if state.job.metadata.deletion_timestamp.is_some() || outcome.is_some() || pod::has_succeeded(pod) {
        return true;
    }
    let awaiting_retry = pod::index(state.job, pod).and_then(|index| state.awaiting_retry.get(&index));
    failed && awaiting_retry.is_none_or(|awaiting_retry| pod::uid(awaiting_retry) != pod::uid(pod))
}

/// Returns the final status of this reconcile and whether the Job has finished. `tracked` holds the UIDs that still
/// have the finalizer.
pub fn finalize_status(update: &StatusUpdate, tracked: &HashSet<&str>, now: &Time) -> (JobStatus, bool) {
    let mut status = update.status.clone();
    count_released(&mut status, tracked);
    let Some(outcome) = &update.outcome else { return (status, false) };
    let uncounted = UncountedPods::new(&status);
    let has_uncounted = !uncounted.succeeded.is_empty() || !uncounted.failed.is_empty();
    if has_uncounted || !tracked.is_empty() || status.terminating.unwrap_or_default() > 0 {
        return (status, false);
    }

    set_outcome_condition(&mut status, if outcome.success { "Complete" } else { "Failed" }, outcome, now);
    if outcome.success {
        status.completion_time = Some(now.clone());
    }
    (status, true)
}

fn set_outcome_condition(status: &mut JobStatus, type_: &str, outcome: &JobOutcome, now: &Time) {
    set_condition(status, type_, true, (&outcome.reason, &outcome.message), now);
}

/// Updates the `Suspended` condition. Returns the new state if it changed.
fn update_suspended_condition(status: &mut JobStatus, suspended: bool, now: &Time) -> Option<bool> {
    let reason_and_message = if suspended { ("JobSuspended", "Job suspended") } else { ("JobResumed", "Job resumed") };
    set_condition(status, "Suspended", suspended, reason_and_message, now).then_some(suspended)
}

/// Sets a condition and returns whether its status changed. A false condition is written only if the condition already
/// exists.
fn set_condition(
    status: &mut JobStatus,
    type_: &str,
    is_true: bool,
    reason_and_message: (&str, &str),
    now: &Time,
) -> bool {
    let conditions = status.conditions.get_or_insert_default();
    let value = if is_true { "True" } else { "False" };
    let existing = conditions.iter().position(|condition| condition.type_ == type_);
    let changed = match existing {
        Some(index) => conditions[index].status != value,
        None => is_true,
    };

    if changed {
        let condition = JobCondition {
            type_: type_.to_owned(),
            status: value.to_owned(),
            reason: Some(reason_and_message.0.to_owned()),
            message: Some(reason_and_message.1.to_owned()),
            last_probe_time: Some(now.clone()),
            last_transition_time: Some(now.clone()),
        };
        match existing {
            Some(index) => conditions[index] = condition,
            None => conditions.push(condition),
        }
    }

    if status.conditions.as_ref().is_some_and(Vec::is_empty) {
        status.conditions = None;
    }
    changed
}
