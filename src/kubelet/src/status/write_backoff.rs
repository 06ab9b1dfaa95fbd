//! Backoff for status patches that have no effect, for example because a webhook reverts them.

use std::time::Duration;

use k8s_openapi::api::core::v1::PodStatus;
use serde_json::Value;
use tokio::time::Instant;

const INITIAL_DELAY: Duration = Duration::from_millis(250);
const MAX_DELAY: Duration = Duration::from_secs(60);

/// The last ineffective patch and the earliest time to repeat it.
#[derive(Debug, Default)]
pub struct WriteBackoff {
    last_patch: Option<Value>,
    attempts: u32,
    until: Option<Instant>,
}

impl WriteBackoff {
    /// Returns how long `patch` must wait if an equivalent one just had no effect. A different patch never waits.
    pub fn blocked_until(&self, patch: &Value, now: Instant) -> Option<Instant> {
        self.until.filter(|until| *until > now && self.last_patch.as_ref() == Some(&without_timestamps(patch)))
    }

    /// Records that applying `patch` to the status `before` produced `after`.
    pub fn record_response(
        &mut self,
        patch: &Value,
        before: Option<&PodStatus>,
        after: Option<&PodStatus>,
        now: Instant,
    ) {
        if before != after {
            *self = Self::default();
            return;
        }
        let last_patch = Some(without_timestamps(patch));
        if self.last_patch != last_patch {
            *self = Self { last_patch, ..Self::default() };
        }
        self.until = Some(now + INITIAL_DELAY.saturating_mul(1 << self.attempts.min(8)).min(MAX_DELAY));
        self.attempts = self.attempts.saturating_add(1);
    }
}

/// Strips the condition timestamps, which differ on every attempt.
fn without_timestamps(patch: &Value) -> Value {
    let mut patch = patch.clone();
    let conditions = patch.pointer_mut("/status/conditions").and_then(Value::as_array_mut);
    for condition in conditions.into_iter().flatten().filter_map(Value::as_object_mut) {
        condition.retain(|field, _| !matches!(field.as_str(), "lastTransitionTime" | "lastProbeTime"));
    }
    patch
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ineffective_patch_backs_off_but_new_patch_does_not() {
        let start = Instant::now();
        let patch = |phase: &str, second: u8| {
            let time = format!("2026-01-01T00:00:{second:02}Z");
            json!({"status": {"phase": phase, "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": time}]}})
        };
        let status = PodStatus { phase: Some("Pending".to_owned()), ..PodStatus::default() };
        let changed = PodStatus { phase: Some("Running".to_owned()), ..PodStatus::default() };
        let mut write_backoff = WriteBackoff::default();
        assert_eq!(write_backoff.blocked_until(&patch("Running", 1), start), None, "nothing was tried yet");

        let mut waits = Vec::new();
        let mut now = start;
        for second in 1..=12 {
            write_backoff.record_response(&patch("Running", second), Some(&status), Some(&status), now);
            let until =
                write_backoff.blocked_until(&patch("Running", second + 1), now).expect("the patch had no effect");
            waits.push((until - now).as_millis());
            assert_eq!(write_backoff.blocked_until(&patch("Failed", 1), now), None, "a different patch is not delayed");
            now = until;
            assert_eq!(write_backoff.blocked_until(&patch("Running", second), now), None, "the backoff has expired");
        }

        assert_eq!(waits[..4], [250, 500, 1000, 2000]);
        assert_eq!(waits[8..], [60_000; 4]);

        write_backoff.record_response(&patch("Running", 1), Some(&status), Some(&changed), now);
        assert_eq!(
            write_backoff.blocked_until(&patch("Running", 1), now),
            None,
            "an effective patch resets the backoff"
        );

        write_backoff.record_response(&patch("Running", 1), Some(&status), Some(&status), now);
        let until = write_backoff.blocked_until(&patch("Running", 1), now).expect("the patch had no effect");
        assert_eq!((until - now).as_millis(), 250, "the backoff restarts");
    }
}
