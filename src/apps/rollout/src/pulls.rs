//! Follows the image pulls of a rollout, which include compilation and do not count against `--timeout`.

use std::{collections::BTreeMap, time::Duration};

use component_helpers::event_annotations::DOWNLOADED_BYTES;
use k8s_openapi::api::core::v1::Event;
use kube::ResourceExt;
use tokio::time::Instant;

use crate::Progress;

/// The kubelet's first progress Event follows after this long. Each later one doubles the interval.
const FIRST_EVENT_DELAY: Duration = Duration::from_secs(5);
const REMINDER_INTERVAL: Duration = Duration::from_secs(10);

/// The running pulls, by the name of the Pod and the field path of the container.
#[derive(Default)]
pub struct Pulls {
    running: BTreeMap<(Option<String>, Option<String>), Pull>,
    reminded_at: Option<Instant>,
}

struct Pull {
    started_at: Instant,
    message: String,
    downloaded_bytes: Option<String>,
    next_event_at: Instant,
}

impl Pulls {
    /// If `event` shows progress, returns the time from which the timeout counts again.
    pub fn observe(&mut self, event: &Event, now: Instant) -> Option<Instant> {
        let key = (event.involved_object.name.clone(), event.involved_object.field_path.clone());
        match event.reason.as_deref()? {
            "Pulling" => {
                // Compilation reports no amounts. The node itself stops a compiler that hangs.
                let downloaded_bytes = event.annotations().get(DOWNLOADED_BYTES).cloned();
                let known = self.running.get(&key);
                if downloaded_bytes.is_some() && known.is_some_and(|pull| pull.downloaded_bytes == downloaded_bytes) {
                    return None;
                }

                let started_at = known.map_or(now, |pull| pull.started_at);
                let next_event_at = now + (now - started_at) + FIRST_EVENT_DELAY;
                if self.running.is_empty() {
                    self.reminded_at = Some(now);
                }
                let message = event.message.clone().unwrap_or_default();
                self.running.insert(key, Pull { started_at, message, downloaded_bytes, next_event_at });
            }
            "Pulled" | "Failed" => {
                self.running.remove(&key)?;
            }
            _ => return None,
        }
        Some(self.running.values().map(|pull| pull.next_event_at).fold(now, Instant::max))
    }

    /// Returns when to call [`Self::remind`]. The Events alone would leave minutes without output.
    pub fn next_reminder(&self) -> Option<Instant> {
        self.reminded_at.filter(|_| !self.running.is_empty()).map(|time| time + REMINDER_INTERVAL)
    }

    /// Describes the longest pull.
    pub fn remind(&mut self, now: Instant) -> Option<Progress> {
        self.reminded_at = Some(now);
        let pull = self.running.values().min_by_key(|pull| pull.started_at)?;
        Some(Progress::Pulling { message: pull.message.clone(), elapsed: now - pull.started_at })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// Returns the second from which the timeout counts after each Event, given as its second, reason and downloaded bytes.
    fn restarts(events: &[(u64, &str, &str)]) -> Vec<Option<u64>> {
        let start = Instant::now();
        let mut pulls = Pulls::default();
        let observe = |&(second, reason, bytes): &(u64, &str, &str)| {
            let mut event = json!({"metadata": {}, "involvedObject": {"name": "app"}, "reason": reason});
            if !bytes.is_empty() {
                event["metadata"]["annotations"] = json!({DOWNLOADED_BYTES: bytes});
            }
            let restart = pulls.observe(&from_value(event).unwrap(), start + Duration::from_secs(second));
            restart.map(|time| (time - start).as_secs())
        };
        events.iter().map(observe).collect()
    }

    #[test]
    fn compilation_suspends_the_timeout_until_the_next_event_is_due() {
        let events = [(0, "Pulling", ""), (155, "Pulling", ""), (315, "Pulling", ""), (400, "Pulled", "")];

        assert_eq!(restarts(&events), [Some(5), Some(315), Some(635), Some(400)]);
    }

    #[test]
    fn stalled_download_and_cached_image_do_not_suspend_the_timeout() {
        let stalled = "1000";
        let events = [(0, "Pulled", ""), (0, "Pulling", ""), (5, "Pulling", stalled), (15, "Pulling", stalled)];

        assert_eq!(restarts(&events), [None, Some(5), Some(15), None]);
    }
}
