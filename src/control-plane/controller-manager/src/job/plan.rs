//! Evaluates a Job's progress and decides which Pods to create and delete.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::{
        batch::v1::{Job, JobCondition, JobStatus},
        core::v1::Pod,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};

use super::{
    backoff::{self, BackoffRecord},
    indexes::Indexes,
    pod, policy,
    policy::FailureAction,
};
use crate::{pod_control, pods};

/// Maximum number of Pods created or removed in one reconcile.
const MAX_PODS_PER_SYNC: usize = 500;

/// The outcome of a finishing Job, as reported in its conditions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobOutcome {
    /// Whether the Job succeeded.
    pub success: bool,
    /// The condition's reason.
    pub reason: String,
    /// The condition's message.
    pub message: String,
}

impl JobOutcome {
    fn new(success: bool, reason: &str, message: &str) -> Self {
        Self { success, reason: reason.to_owned(), message: message.to_owned() }
    }
}

/// The state of a Job, derived from its status and its Pods.
#[derive(Debug)]
pub struct JobState<'a> {
    /// The Job being reconciled.
    pub job: &'a Job,
    /// All Pods that the Job controls.
    pub pods: &'a [Arc<Pod>],
    /// The current time, truncated to seconds.
    pub now: Time,
    /// Pods that are neither finished nor being deleted.
    pub active: Vec<Arc<Pod>>,
    /// Number of active Pods that are ready.
    pub ready: i32,
    /// Number of terminating Pods.
    pub terminating: i32,
    /// Number of succeeded Pods, including those not yet counted in the status.
    pub succeeded: i32,
    /// The indexes in `status.completedIndexes`.
    pub recorded_succeeded: Indexes,
    /// All succeeded indexes, including those not yet in the status.
    pub succeeded_indexes: Indexes,
    /// Permanently failed indexes, or `None` without `backoffLimitPerIndex`.
    pub failed_indexes: Option<Indexes>,
    /// The last failed Pod of each index that awaits a retry. It keeps its finalizer, because its annotations hold the
    /// index's failure count.
    pub awaiting_retry: BTreeMap<i32, Arc<Pod>>,
    /// The Job's outcome, if it is finishing.
    pub outcome: Option<JobOutcome>,
    /// The backoff record, including new failures.
    pub failures: BackoffRecord,
    /// The Job's start time.
    pub started: Option<Time>,
}

impl<'a> JobState<'a> {
    /// Evaluates a Job. `failures` is the backoff record from the previous reconcile.
    pub fn new(job: &'a Job, pods: &'a [Arc<Pod>], failures: &BackoffRecord, now: Time) -> Self {
        let status = job.status.clone().unwrap_or_default();
        let active: Vec<_> = pods.iter().filter(|pod| pods::is_active(pod)).cloned().collect();
        let uncounted = UncountedPods::new(&status);
        let new = |uncounted: &HashSet<String>, is_finished_pod: &dyn Fn(&Pod) -> bool| {
            let new = pods.iter().filter(|pod| pod::is_tracked(pod) && !uncounted.contains(pod::uid(pod)));
            new.filter(|pod| pod::has_valid_index(job, pod) && is_finished_pod(pod)).cloned().collect::<Vec<_>>()
        };
        let new_succeeded = new(&uncounted.succeeded, &pod::has_succeeded);
        let new_failed = new(&uncounted.failed, &|pod| pod::has_failed(job, pod));
        let counted = new_failed.iter().filter(|pod| policy::counts_as_failure(job, pod)).count();
        let failed = status.failed.unwrap_or_default() + to_i32(counted) + to_i32(uncounted.failed.len());
        let waiting = to_i32(new_succeeded.len()) + to_i32(uncounted.succeeded.len());
        let suspended = is_suspended(job);
        let mut state = Self {
            job,
            pods,
            ready: to_i32(active.iter().filter(|pod| pods::is_ready(pod)).count()),
            active,
            terminating: to_i32(pods.iter().filter(|pod| pods::is_terminating(pod)).count()),
            succeeded: status.succeeded.unwrap_or_default() + waiting,
            recorded_succeeded: Indexes::default(),
            succeeded_indexes: Indexes::default(),
            failed_indexes: None,
            awaiting_retry: BTreeMap::new(),
            outcome: None,
            failures: failures.with(&new_succeeded, &new_failed),
            started: status.start_time.clone().or_else(|| (!suspended).then(|| now.clone())),
            now,
        };
        state.outcome = state.recorded_outcome(&status).or_else(|| state.failed_by_policy());
        if state.outcome.is_none() {
            state.outcome = state.exceeded_limit(failed);
        }
        if pod::is_indexed(job) {
            state.evaluate_indexes(&status);
        }
        state
    }

    /// Returns the outcome that an earlier reconcile recorded in a `SuccessCriteriaMet` or `FailureTarget` condition.
    fn recorded_outcome(&self, status: &JobStatus) -> Option<JobOutcome> {
        let find = |type_: &str| {
            status.conditions.iter().flatten().find(|condition| condition.type_ == type_ && condition.status == "True")
        };
        let to_outcome = |condition: &JobCondition, success| JobOutcome {
            success,
            reason: condition.reason.clone().unwrap_or_default(),
            message: condition.message.clone().unwrap_or_default(),
        };
        let success = find("SuccessCriteriaMet").map(|condition| to_outcome(condition, true));
        success.or_else(|| find("FailureTarget").map(|condition| to_outcome(condition, false)))
    }

    fn failed_by_policy(&self) -> Option<JobOutcome> {
        let failed = self.pods.iter().filter(|pod| pod::has_failed(self.job, pod));
        failed.into_iter().find_map(|pod| match policy::match_failure_policy(self.job, pod) {
            FailureAction::FailJob(message) => Some(JobOutcome::new(false, "PodFailurePolicy", &message)),
            _ => None,
        })
    }

    fn exceeded_limit(&self, failed: i32) -> Option<JobOutcome> {
        let spec = self.job.spec.as_ref()?;
        let limit = spec.backoff_limit.unwrap_or(6);
        if failed > limit || self.restarted_too_often(limit) {
            return Some(JobOutcome::new(false, "BackoffLimitExceeded", "Job has reached the specified backoff limit"));
        }
        let exceeded = self.deadline().is_some_and(|deadline| deadline <= self.now.0);
        exceeded.then(|| JobOutcome::new(false, "DeadlineExceeded", "Job was active longer than specified deadline"))
    }

    /// With `restartPolicy: OnFailure`, container restarts count toward the backoff limit.
    fn restarted_too_often(&self, limit: i32) -> bool {
        let policy = self.job.spec.as_ref().and_then(|spec| spec.template.spec.as_ref()?.restart_policy.as_deref());
        if policy != Some("OnFailure") {
            return false;
        }
        let running = self.pods.iter().filter(|pod| matches!(pods::phase(pod), "Running" | "Pending"));
        let restarts = running.map(|pod| pod::restarts(pod)).fold(0, i32::saturating_add);
        if limit == 0 { restarts > 0 } else { restarts >= limit }
    }

    /// Returns when `activeDeadlineSeconds` expires. A suspended Job has no deadline.
    pub fn deadline(&self) -> Option<Timestamp> {
        let seconds = self.job.spec.as_ref()?.active_deadline_seconds?;
        if is_suspended(self.job) {
            return None;
        }
        self.started.as_ref()?.0.checked_add(SignedDuration::from_secs(seconds)).ok()
    }

    fn evaluate_indexes(&mut self, status: &JobStatus) {
        let job = self.job;
        let completions = pod::completions(self.job);
        let parse = |text: &Option<String>| Indexes::parse(text.as_deref().unwrap_or_default(), completions);
        let indexes_where = |predicate: &dyn Fn(&Pod) -> bool| {
            let tracked = self.pods.iter().filter(|pod| pod::is_tracked(pod) && predicate(pod));
            tracked.filter_map(|pod| pod::index(job, pod)).collect::<Indexes>()
        };

        self.recorded_succeeded = parse(&status.completed_indexes);
        self.succeeded_indexes = self.recorded_succeeded.union(&indexes_where(&pod::has_succeeded));
        self.succeeded = self.succeeded_indexes.total();
        if pod::backoff_limit_per_index(job).is_some() {
            let failed = |pod: &Pod| pod::has_failed(job, pod) && policy::fails_index(job, pod);
            let failed = parse(&status.failed_indexes).union(&indexes_where(&failed));
            self.outcome = self.outcome.take().or_else(|| self.failed_by_indexes(&failed, completions));
            self.awaiting_retry = self.last_failures(&failed);
            self.failed_indexes = Some(failed);
        }

        if self.outcome.is_none() {
            let met = policy::match_success_policy(job, &self.succeeded_indexes);
            self.outcome = met.map(|message| JobOutcome::new(true, "SuccessPolicy", &message));
        }
    }

    fn failed_by_indexes(&self, failed: &Indexes, completions: i32) -> Option<JobOutcome> {
        let max = self.job.spec.as_ref().and_then(|spec| spec.max_failed_indexes);
        if max.is_some_and(|max| failed.total() > max) {
            let message = "Job has exceeded the specified maximal number of failed indexes";
            return Some(JobOutcome::new(false, "MaxFailedIndexesExceeded", message));
        }
        let all = failed.total() > 0 && failed.total() + self.succeeded_indexes.total() >= completions;
        all.then(|| JobOutcome::new(false, "FailedIndexes", "Job has failed indexes"))
    }

    fn last_failures(&self, failed: &Indexes) -> BTreeMap<i32, Arc<Pod>> {
        let active: HashSet<_> = self.active.iter().filter_map(|pod| pod::index(self.job, pod)).collect();
        let mut last: BTreeMap<i32, Arc<Pod>> = BTreeMap::new();
        for pod in self.pods.iter().filter(|pod| pod::is_tracked(pod) && pod::has_failed(self.job, pod)) {
            let Some(index) = pod::index(self.job, pod) else { continue };
            if active.contains(&index) || self.succeeded_indexes.contains(index) || failed.contains(index) {
                continue;
            }
            let order = |pod: &Pod| (pod::total_failures(pod), pod::finished_at(pod));
            if last.get(&index).is_none_or(|other| order(other) <= order(pod)) {
                last.insert(index, pod.clone());
            }
        }

        last
    }

    /// Decides which Pods to create and delete.
    pub fn pods_plan(&self) -> PodsPlan {
        let mut plan = PodsPlan::default();
        if self.outcome.is_some() {
            plan.end = self.active.clone();
        } else if self.job.metadata.deletion_timestamp.is_none() {
            self.manage(&mut plan);
        }
        plan
    }

    fn manage(&self, plan: &mut PodsPlan) {
        let active = to_i32(self.active.len());
        if is_suspended(self.job) {
            plan.remove.clone_from(&self.active);
            return;
        }

        let desired_active = self.desired_active(active);
        let surplus = usize::try_from(active - desired_active).unwrap_or_default();
        plan.remove = self.surplus(surplus);
        plan.remove.truncate(MAX_PODS_PER_SYNC);
        if !plan.remove.is_empty() {
            return;
        }

        let terminating = if pod::replaces_only_failed(self.job) { self.terminating } else { 0 };
        let missing = usize::try_from(desired_active - terminating - active).unwrap_or_default().min(MAX_PODS_PER_SYNC);
        if missing == 0 {
            return;
        }

        if pod::backoff_limit_per_index(self.job).is_none() {
            let wait = self.failures.wait(self.now.0);
            if let Some(wait) = wait {
                plan.after = Some(wait);
                return;
            }
        }

        let allowance = self.job.spec.as_ref().map_or(0, |spec| pod_control::allowance(&spec.template, &self.active));
        let missing = missing.min(allowance);
        if pod::is_indexed(self.job) {
            self.create_indexed_pods(missing, plan);
        } else {
            plan.create = std::iter::repeat_with(|| pod::build(self.job, None, None)).take(missing).collect();
        }
    }

    /// Returns the desired number of active Pods.
    fn desired_active(&self, active: i32) -> i32 {
        let spec = self.job.spec.as_ref();
        let parallelism = spec.and_then(|spec| spec.parallelism).unwrap_or(1);
        match spec.and_then(|spec| spec.completions) {
            Some(completions) => (completions - self.succeeded).clamp(0, parallelism),
            // Without `completions`, no Pods are created after the first success, but running ones may finish.
            None if self.succeeded > 0 => active,
            None => parallelism,
        }
    }

    /// Selects at least `at_least` Pods to delete, always including those with a duplicate or invalid index.
    fn surplus(&self, at_least: usize) -> Vec<Arc<Pod>> {
        let mut candidates = self.active.clone();
        candidates.sort_by_key(|pod| deletion_order(pod));

        let mut surplus = Vec::new();
        if pod::is_indexed(self.job) {
            let mut seen = HashSet::new();
            // Keep the most advanced Pod of each index.
            candidates.reverse();
            let (keep, duplicates): (Vec<_>, Vec<_>) = candidates
                .into_iter()
                .partition(|pod| pod::index(self.job, pod).is_some_and(|index| seen.insert(index)));
            candidates = keep;
            surplus = duplicates;
            candidates.reverse();
        }

        let more = at_least.saturating_sub(surplus.len());
        surplus.extend(candidates.into_iter().take(more));
        surplus
    }

    fn create_indexed_pods(&self, missing: usize, plan: &mut PodsPlan) {
        let waits = pod::replaces_only_failed(self.job);
        let busy = self.pods.iter().filter(|pod| pods::is_active(pod) || (waits && pods::is_terminating(pod)));
        let busy: Indexes = busy.filter_map(|pod| pod::index(self.job, pod)).collect();
        let busy =
            busy.union(&self.succeeded_indexes).union(self.failed_indexes.as_ref().unwrap_or(&Indexes::default()));
        let mut soonest: Option<SignedDuration> = None;
        for index in busy.missing(pod::completions(self.job)).take(missing) {
            let replaced = self.awaiting_retry.get(&index);
            let wait = replaced.and_then(|pod| backoff::remaining_for_index(pod, self.now.0));
            match wait {
                Some(wait) => soonest = Some(soonest.map_or(wait, |soonest| soonest.min(wait))),
                None => plan.create.push(pod::build(self.job, Some(index), replaced.map(|pod| &**pod))),
            }
        }

        plan.after = soonest;
    }
}

/// The Pod writes of one reconcile.
#[derive(Debug, Default)]
pub struct PodsPlan {
    /// Pods to delete because the Job is finishing.
    pub end: Vec<Arc<Pod>>,
    /// Pods to delete without counting them, because they are excess or the Job is suspended.
    pub remove: Vec<Arc<Pod>>,
    /// Pods to create.
    pub create: Vec<Pod>,
    /// The remaining backoff before more Pods can be created.
    pub after: Option<SignedDuration>,
}

/// The result of applying a [`PodsPlan`].
#[derive(Debug, Default, Clone, Copy)]
pub struct PodChanges {
    /// Number of Pods deleted.
    pub deleted: i32,
    /// Number of deleted Pods that were ready.
    pub deleted_ready: i32,
    /// Number of Pods created.
    pub created: i32,
}

/// The UIDs in `status.uncountedTerminatedPods`. These Pods may still have the finalizer.
#[derive(Debug, Default)]
pub struct UncountedPods {
    /// UIDs of succeeded Pods.
    pub succeeded: HashSet<String>,
    /// UIDs of failed Pods.
    pub failed: HashSet<String>,
}

impl UncountedPods {
    /// Reads the UIDs from a status.
    pub fn new(status: &JobStatus) -> Self {
        let uncounted = status.uncounted_terminated_pods.clone().unwrap_or_default();
        Self {
            succeeded: uncounted.succeeded.into_iter().flatten().collect(),
            failed: uncounted.failed.into_iter().flatten().collect(),
        }
    }
}

/// Returns whether `spec.suspend` is set.
pub fn is_suspended(job: &Job) -> bool {
    job.spec.as_ref().and_then(|spec| spec.suspend) == Some(true)
}

/// Returns whether the Job has a true `Complete` or `Failed` condition.
pub fn is_finished(job: &Job) -> bool {
    let conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut true_conditions = conditions.filter(|condition| condition.status == "True");
    true_conditions.any(|condition| matches!(condition.type_.as_str(), "Complete" | "Failed"))
}

/// Returns the sort key for deletion, which puts the least advanced Pods first.
fn deletion_order(pod: &Pod) -> (bool, bool, bool, std::cmp::Reverse<Option<Timestamp>>, String) {
    let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
    let running = pods::phase(pod) == "Running";
    let scheduled = !pods::node_name(pod).is_empty();
    (scheduled, running, pods::is_ready(pod), std::cmp::Reverse(created), pod::uid(pod).to_owned())
}

/// Converts a count to the API's `i32`, saturating.
pub fn to_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
