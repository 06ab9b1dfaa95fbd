//! The values of [`SQLITE`](crate::SQLITE) for replicated databases, and the annotations of other objects that go with them.

/// The value for the replicated databases of the Pod's workload, which is the default.
pub const CLUSTER: &str = "cluster";
/// The Job annotation with the workload of the Job's Pods, if that does not follow from the Job's name. See [`cron_job_name`].
pub const JOB_ANNOTATION: &str = "coracle.dev/sqlite-app";
/// Set on each Node, because release 0.2.0 selects [`CLUSTER`] for a new app only if all Nodes have it.
pub const NODE_ANNOTATION: &str = "coracle.dev/replicated-sqlite";
/// Set on each Node, because release 0.2.0 deploys migrations only if all Nodes have it.
pub const MIGRATIONS_NODE_ANNOTATION: &str = "coracle.dev/applies-sqlite-migrations";

/// 2020-01-01, in minutes since the epoch. A date such as `20261229` is a smaller number.
const SCHEDULED_MINUTE_MIN: i64 = 26_297_280;
/// Allows for a CronJob controller whose clock is ahead of the API server's.
const CLOCK_SKEW_MINUTES: i64 = 24 * 60;

/// Returns whether a value of [`SQLITE`](crate::SQLITE) selects replicated databases, and not a directory.
pub fn is_replicated(value: &str) -> bool {
    value.split(':').next() == Some(CLUSTER)
}

/// Returns `NAME` if `job` has the form `NAME-MINUTE`, in which a CronJob names its Jobs after their scheduled time. `created` is the
/// creation time of the Job or its Pod, in seconds since the epoch.
///
/// The result selects persistent data: a change to this rule would give existing apps empty databases.
pub fn cron_job_name(job: &str, created: i64) -> Option<&str> {
    let (name, minute) = job.rsplit_once('-')?;
    let minute: i64 = minute.parse().ok()?;
    (SCHEDULED_MINUTE_MIN..=created / 60 + CLOCK_SKEW_MINUTES).contains(&minute).then_some(name)
}
