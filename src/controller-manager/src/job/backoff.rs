//! The exponential backoff before a Job replaces failed Pods.

use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;

use super::pod;

/// Bounds of the backoff, which doubles with each failure.
const INITIAL_BACKOFF: SignedDuration = SignedDuration::from_secs(10);
const MAX_BACKOFF: SignedDuration = SignedDuration::from_mins(10);

/// A Job's Pod failures since its last success.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackoffRecord {
    count: u32,
    last: Option<Timestamp>,
}

impl BackoffRecord {
    /// Returns the record updated with newly finished Pods.
    pub fn with(&self, succeeded: &[Arc<Pod>], failed: &[Arc<Pod>]) -> Self {
        let success = succeeded.iter().filter_map(|pod| pod::finished_at(pod)).max();
        let times = failed.iter().filter_map(|pod| pod::finished_at(pod));
        let (before, later): (Self, Vec<_>) = match success {
            Some(success) => (Self::default(), times.filter(|time| *time > success).collect()),
            None => (*self, times.collect()),
        };
        let count = u32::try_from(later.len()).unwrap_or(u32::MAX);
        Self { count: before.count.saturating_add(count), last: later.into_iter().max().max(before.last) }
    }

    /// Returns the remaining backoff, if any.
    pub fn wait(&self, now: Timestamp) -> Option<SignedDuration> {
        remaining(self.count, self.last?, now)
    }
}

/// Returns the remaining backoff of a failed Pod's index, for Jobs with `backoffLimitPerIndex`.
pub fn remaining_for_index(failed: &Pod, now: Timestamp) -> Option<SignedDuration> {
    let count = u32::try_from(pod::total_failures(failed)).unwrap_or_default();
    remaining(count, pod::finished_at(failed)?, now)
}

fn remaining(failures: u32, last: Timestamp, now: Timestamp) -> Option<SignedDuration> {
    let doublings = failures.checked_sub(1)?;
    let backoff = INITIAL_BACKOFF.checked_mul(2_i32.saturating_pow(doublings)).unwrap_or(MAX_BACKOFF).min(MAX_BACKOFF);
    let remaining = backoff - now.duration_since(last);
    remaining.is_positive().then_some(remaining)
}
