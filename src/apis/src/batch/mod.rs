//! The `batch` API group.

mod cron_job;
mod indexes;
mod job;
mod job_spec;
mod job_status;

use crate::kind::Kind;

/// Returns the strategy for a kind in this group.
pub(crate) fn find(kind: &str) -> Option<&'static dyn Kind> {
    Some(match kind {
        "Job" => &job::Job,
        "CronJob" => &cron_job::CronJob,
        _ => return None,
    })
}
