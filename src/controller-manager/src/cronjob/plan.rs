//! Decides whether a CronJob starts a Job now and when to reconcile it next.

use std::{collections::HashSet, sync::Arc};

use apimachinery::cron::{Schedule, split_time_zone, time_zone};
use jiff::{SignedDuration, Timestamp, tz::TimeZone};
use k8s_openapi::{
    api::{
        batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job},
        core::v1::ObjectReference,
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};

use crate::framework::{Severity, controller_ref, object_reference};

/// The Job annotation that records its scheduled time.
const SCHEDULED_TIMESTAMP: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// More missed start times than this cause a `TooManyMissedTimes` event.
const MAX_MISSED_STARTS: usize = 100;

/// An event to record on the CronJob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedEvent {
    /// The event type.
    pub severity: Severity,
    /// The machine-readable reason.
    pub reason: &'static str,
    /// The human-readable message.
    pub message: String,
}

/// The actions of one reconcile.
#[derive(Debug, Default)]
pub struct Plan {
    /// The new status.
    pub status: CronJobStatus,
    /// Events to record.
    pub events: Vec<PlannedEvent>,
    /// Active Jobs to delete first, under the `Replace` concurrency policy.
    pub replace: Vec<Arc<Job>>,
    /// The Job to create and its scheduled time.
    pub start: Option<(Box<Job>, Timestamp)>,
    /// Finished Jobs that exceed the history limits.
    pub prune: Vec<Arc<Job>>,
    /// The next scheduled time.
    pub requeue_at: Option<Timestamp>,
}

/// Plans one reconcile of `cron`, which controls `jobs`.
pub fn plan(cron: &CronJob, jobs: &[Arc<Job>], now: Timestamp) -> Plan {
    let mut plan = Plan { status: cron.status.clone().unwrap_or_default(), ..Plan::default() };
    let spec = &cron.spec;
    let last_schedule_time = plan.status.last_schedule_time.clone();
    plan.recover_started_jobs(cron, jobs, now);
    plan.update_active_jobs(jobs);

    // Until the status is written, a recovered Job is the only record that its start time was served.
    if plan.status.last_schedule_time == last_schedule_time {
        plan.prune = over_history_limit(spec, jobs);
    }
    if cron.metadata.deletion_timestamp.is_none() && spec.suspend != Some(true) {
        plan.schedule(cron, spec, jobs, now);
    }
    plan
}

impl Plan {
    fn add_event(&mut self, severity: Severity, reason: &'static str, message: String) {
        self.events.push(PlannedEvent { severity, reason, message });
    }

    /// Records the Jobs whose creation an interrupted reconcile did not write to the status, as at a leader change.
    fn recover_started_jobs(&mut self, cron: &CronJob, jobs: &[Arc<Job>], now: Timestamp) {
        for job in jobs {
            let Some(scheduled) = scheduled_time(cron, job).filter(|scheduled| *scheduled <= now) else { continue };
            if self.status.last_schedule_time.as_ref().is_none_or(|last| last.0 < scheduled) {
                self.status.last_schedule_time = Some(Time(scheduled));
            }

            let is_listed = self.status.active.iter().flatten().any(|active| active.uid == job.metadata.uid);
            if !is_listed && finished_condition(job).is_none() && job.metadata.deletion_timestamp.is_none() {
                self.status.active.get_or_insert_default().push(object_reference(&**job));
            }
        }
    }

    /// Updates `status.active` and `status.lastSuccessfulTime` from the existing Jobs.
    fn update_active_jobs(&mut self, jobs: &[Arc<Job>]) {
        let active: HashSet<String> = self.status.active.iter().flatten().filter_map(|job| job.uid.clone()).collect();
        let mut finished = HashSet::new();
        for job in jobs {
            let (uid, name) = (job.metadata.uid.clone().unwrap_or_default(), name(job));
            match finished_condition(job) {
                None if !active.contains(&uid) => {
                    let message = format!("Saw a job that the controller did not create or forgot: {name}");
                    self.add_event(Severity::Warning, "UnexpectedJob", message);
                }
                Some(condition) if active.contains(&uid) => {
                    let message = format!("Saw completed job: {name}, condition: {condition}");
                    self.add_event(Severity::Normal, "SawCompletedJob", message);
                    finished.insert(uid);
                }
                _ => {}
            }
        }

        let existing: HashSet<&String> = jobs.iter().filter_map(|job| job.metadata.uid.as_ref()).collect();
        let (mut remaining, mut missing) = (Vec::new(), Vec::new());
        for job in self.status.active.take().into_iter().flatten() {
            match &job.uid {
                Some(uid) if finished.contains(uid) => {}
                Some(uid) if !existing.contains(uid) => missing.push(job.name.unwrap_or_default()),
                _ => remaining.push(job),
            }
        }

        for name in missing {
            self.add_event(Severity::Normal, "MissingJob", format!("Active job went missing: {name}"));
        }

        self.status.active = Some(remaining).filter(|remaining| !remaining.is_empty());
        let successes = jobs.iter().filter(|job| finished_condition(job) == Some("Complete"));
        let last = successes.filter_map(|job| job.status.as_ref()?.completion_time.clone()).max_by_key(|time| time.0);
        let recorded = self.status.last_successful_time.as_ref().map(|time| time.0);
        if last.as_ref().map(|time| time.0) > recorded {
            self.status.last_successful_time = last;
        }
    }

    fn schedule(&mut self, cron: &CronJob, spec: &CronJobSpec, jobs: &[Arc<Job>], now: Timestamp) {
        let (zone_prefix, expression) = split_time_zone(&spec.schedule);
        let zone_name = zone_prefix.or(spec.time_zone.as_deref()).unwrap_or_default();
        let Some(zone) = time_zone(zone_name) else {
            let message = format!("invalid timeZone: \"{zone_name}\": unknown time zone {zone_name}");
            return self.add_event(Severity::Warning, "UnknownTimeZone", message);
        };

        let schedule = match Schedule::parse(expression) {
            Ok(schedule) => schedule,
            Err(error) => {
                let message = format!("unparseable schedule: \"{}\" : {error}", spec.schedule);
                return self.add_event(Severity::Warning, "UnparseableSchedule", message);
            }
        };
        self.requeue_at = schedule.next(now, &zone);
        if self.requeue_at.is_none() {
            // The schedule names a date that does not exist. The message is Kubernetes'.
            let cause = "time difference between two schedules is less than 1 second";
            let message = format!("invalid schedule: {} : {cause}", spec.schedule);
            return self.add_event(Severity::Warning, "InvalidSchedule", message);
        }

        let since = self.since(cron, spec, now);
        let Some((due, missed)) = due(&schedule, &zone, since, now) else { return };
        if missed > MAX_MISSED_STARTS {
            let message =
                "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
            self.add_event(Severity::Warning, "TooManyMissedTimes", message.to_owned());
        }

        let deadline = spec.starting_deadline_seconds.map(SignedDuration::from_secs);
        let too_late = deadline.is_some_and(|deadline| due.checked_add(deadline).is_ok_and(|last| last < now));
        if too_late {
            let time = due.to_zoned(TimeZone::UTC).strftime("%a, %d %b %Y %H:%M:%S %z").to_string();
            return self.add_event(
                Severity::Warning,
                "MissSchedule",
                format!("Missed scheduled time to start a job: {time}"),
            );
        }

        let name = job_name(cron, due);
        let running = |job: &ObjectReference| job.name.as_deref() == Some(&name);
        let last = self.status.last_schedule_time.as_ref().map(|time| time.0);
        if self.status.active.iter().flatten().any(running) || last == Some(due) {
            return;
        }

        let active: HashSet<_> = self.status.active.iter().flatten().filter_map(|job| job.uid.as_ref()).collect();
        match spec.concurrency_policy.as_deref() {
            Some("Forbid") if !active.is_empty() => {
                let message = "Not starting job because prior execution is running and concurrency policy is Forbid";
                return self.add_event(Severity::Normal, "JobAlreadyActive", message.to_owned());
            }
            Some("Replace") => {
                let running = |job: &&Arc<Job>| job.metadata.uid.as_ref().is_some_and(|uid| active.contains(uid));
                self.replace = jobs.iter().filter(running).cloned().collect();
            }
            _ => {}
        }

        self.start = Some((Box::new(job(cron, spec, name, due, &zone)), due));
    }

    /// Returns the time after which start times count: the last schedule time or the creation time, limited by
    /// `startingDeadlineSeconds`.
    fn since(&self, cron: &CronJob, spec: &CronJobSpec, now: Timestamp) -> Timestamp {
        let last = self.status.last_schedule_time.as_ref().or(cron.metadata.creation_timestamp.as_ref());
        let since = last.map_or(now, |time| time.0);
        let deadline = spec.starting_deadline_seconds.map(SignedDuration::from_secs);
        let earliest = deadline.and_then(|deadline| now.checked_sub(deadline).ok());
        earliest.map_or(since, |earliest| since.max(earliest))
    }

    /// Records in the status that the Job for `scheduled` was created.
    pub fn started(&mut self, job: ObjectReference, scheduled: Timestamp) {
        self.status.active.get_or_insert_default().push(job);
        self.status.last_schedule_time = Some(Time(scheduled));
    }

    /// Removes a deleted Job from `status.active`.
    pub fn deleted(&mut self, job: &Job) {
        let others = |active: &ObjectReference| active.uid != job.metadata.uid;
        let remaining: Vec<_> = self.status.active.take().into_iter().flatten().filter(others).collect();
        self.status.active = Some(remaining).filter(|remaining| !remaining.is_empty());
    }
}

/// Returns the most recent start time in `(since, now]` and the number of start times in it, capped at `MISSED_MAX +
/// 1`.
fn due(schedule: &Schedule, zone: &TimeZone, since: Timestamp, now: Timestamp) -> Option<(Timestamp, usize)> {
    let times = |from| std::iter::successors(schedule.next(from, zone), |time| schedule.next(*time, zone));
    let first = schedule.next(since, zone).filter(|time| *time <= now)?;
    let missed = times(since).take_while(|time| *time <= now).take(MAX_MISSED_STARTS + 1).count();
    if missed <= MAX_MISSED_STARTS || matches!(schedule, Schedule::Every(_)) {
        return times(since).take_while(|time| *time <= now).last().map(|time| (time, missed));
    }

    // Search backwards from now in doubling windows, to avoid iterating over every missed time.
    let mut span = SignedDuration::from_mins(1);
    loop {
        let from = now.checked_sub(span).unwrap_or(first).max(since);
        if let Some(last) = times(from).take_while(|time| *time <= now).last() {
            return Some((last, missed));
        }
        span = span.saturating_mul(2);
    }
}

fn name(job: &Job) -> &str {
    job.metadata.name.as_deref().unwrap_or_default()
}

/// Returns `Complete` or `Failed` for a finished Job.
fn finished_condition(job: &Job) -> Option<&str> {
    let conditions = job.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let mut true_types =
        conditions.filter(|condition| condition.status == "True").map(|condition| condition.type_.as_str());
    true_types.find(|type_| matches!(*type_, "Complete" | "Failed"))
}

/// Returns the Job name for a start time. It is deterministic, so that no Job is created twice.
fn job_name(cron: &CronJob, scheduled: Timestamp) -> String {
    format!("{}-{}", cron.metadata.name.as_deref().unwrap_or_default(), scheduled.as_second() / 60)
}

/// Returns the start time for which this controller created a Job, or `None` if it was created by other means.
fn scheduled_time(cron: &CronJob, job: &Job) -> Option<Timestamp> {
    let scheduled = job.metadata.annotations.as_ref()?.get(SCHEDULED_TIMESTAMP)?.parse().ok()?;
    (name(job) == job_name(cron, scheduled)).then_some(scheduled)
}

fn job(cron: &CronJob, spec: &CronJobSpec, name: String, scheduled: Timestamp, zone: &TimeZone) -> Job {
    let template = spec.job_template.metadata.clone().unwrap_or_default();
    let mut annotations = template.annotations.unwrap_or_default();
    let local = scheduled.to_zoned(zone.clone());
    let format = if local.offset().is_zero() { "%Y-%m-%dT%H:%M:%SZ" } else { "%Y-%m-%dT%H:%M:%S%:z" };
    annotations.insert(SCHEDULED_TIMESTAMP.to_owned(), local.strftime(format).to_string());

    Job {
        metadata: ObjectMeta {
            name: Some(name),
            namespace: cron.metadata.namespace.clone(),
            labels: template.labels,
            annotations: Some(annotations),
            owner_references: Some(vec![controller_ref(cron)]),
            ..ObjectMeta::default()
        },
        spec: spec.job_template.spec.clone(),
        status: None,
    }
}

/// Returns the oldest successful and failed Jobs that exceed their history limits.
fn over_history_limit(spec: &CronJobSpec, jobs: &[Arc<Job>]) -> Vec<Arc<Job>> {
    let limits = [("Complete", spec.successful_jobs_history_limit), ("Failed", spec.failed_jobs_history_limit)];
    let mut over_history_limit = Vec::new();
    for (condition, limit) in limits {
        let Some(limit) = limit.and_then(|limit| usize::try_from(limit).ok()) else { continue };
        let mut finished: Vec<_> =
            jobs.iter().filter(|job| finished_condition(job) == Some(condition)).cloned().collect();
        finished.sort_by_key(|job| {
            let started = job.status.as_ref().and_then(|status| status.start_time.as_ref());
            (started.or(job.metadata.creation_timestamp.as_ref()).map(|time| time.0), job.metadata.name.clone())
        });
        let count = finished.len().saturating_sub(limit);
        over_history_limit
            .extend(finished.into_iter().take(count).filter(|job| job.metadata.deletion_timestamp.is_none()));
    }

    over_history_limit
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
