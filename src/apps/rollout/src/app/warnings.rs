//! Selects the Warning Events that still concern an app.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Event, ObjectReference, Pod};
use kube::ResourceExt;
use serde::Serialize;

use crate::brokers;

/// The reason of the Events in which the runtime reports the failed requests since a container's start.
pub const REQUESTS_FAILED: &str = "RequestsFailed";
/// The kinds whose Events count only while their object is current.
const TRACKED_KINDS: [&str; 7] = ["DaemonSet", "Deployment", "Ingress", "Job", "ReplicaSet", "Service", "StatefulSet"];

/// A row of `coracle status`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Warning {
    /// The reason of the Event or condition.
    pub reason: String,
    /// Its message, which may have several lines.
    pub message: String,
    /// `KIND/NAME`.
    pub object: String,
    /// `None` for a condition, which is true now.
    pub last_seen: Option<Timestamp>,
}

/// Whether `event` is still true of its object. `current` has the UIDs of the app's objects, without earlier revisions.
pub fn is_current(event: &Event, pods: &[Pod], current: &[String]) -> bool {
    let ObjectReference { kind, uid, .. } = &event.involved_object;
    if let Some(pod) = pods.iter().find(|pod| pod.metadata.uid == *uid) {
        let is_replaced = pod.metadata.deletion_timestamp.is_some() && event.reason.as_deref() == Some(REQUESTS_FAILED);
        return !(is_replaced || brokers::supersedes(pod, event));
    }
    !TRACKED_KINDS.contains(&kind.as_deref().unwrap_or_default()) || uid.as_ref().is_some_and(|it| current.contains(it))
}

/// Returns the latest Event of each kind, and the warnings in the conditions of `pods`.
pub fn summarize(mut events: Vec<Event>, pods: &[Pod]) -> Vec<Warning> {
    // Timestamps have whole seconds. The name ends in the nanoseconds of the first occurrence.
    events.sort_by_cached_key(|event| (last_seen(event), event.name_any()));

    let mut warnings = BTreeMap::new();
    for event in events {
        let last_seen = last_seen(&event);
        let Some((reason, message)) = event.reason.zip(event.message) else { continue };
        let ObjectReference { kind, name, field_path, .. } = event.involved_object;
        let object = format!("{}/{}", kind.unwrap_or_default(), name.unwrap_or_default());

        // Replicas repeat each other's messages, but each container counts its own requests.
        let key = match reason.as_str() {
            REQUESTS_FAILED => format!("{object}/{}", field_path.unwrap_or_default()),
            _ => message.clone(),
        };
        let message = message.trim_start_matches("(combined from similar events): ").to_owned();
        warnings.insert((reason.clone(), key), Warning { reason, message, object, last_seen });
    }

    for pod in pods {
        if let Some((reason, message)) = brokers::warning(pod) {
            let object = format!("Pod/{}", pod.name_any());
            warnings.insert((reason.clone(), message.clone()), Warning { reason, message, object, last_seen: None });
        }
    }
    warnings.into_values().collect()
}

pub fn last_seen(event: &Event) -> Option<Timestamp> {
    let in_series = event.series.as_ref().and_then(|series| series.last_observed_time.as_ref()).map(|time| time.0);
    let last = event.last_timestamp.as_ref().map(|time| time.0);
    in_series.or(last).or(event.event_time.as_ref().map(|time| time.0))
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn event(kind: &str, uid: &str, reason: &str, message: &str, second: u8) -> Event {
        let object = json!({"kind": kind, "name": uid, "uid": uid});
        let time = format!("2026-01-01T00:00:{second:02}Z");
        from_value(json!({
            "metadata": {}, "involvedObject": object, "reason": reason, "message": message, "lastTimestamp": time,
        }))
        .unwrap()
    }

    fn messages(events: Vec<Event>) -> Vec<String> {
        summarize(events, &[]).into_iter().map(|warning| warning.message).collect()
    }

    #[test]
    fn warning_of_a_deleted_ingress_is_dropped() {
        let warning = event("Ingress", "first", "IngressPortUnavailable", "", 0);

        assert!(is_current(&warning, &[], &["first".to_owned()]));
        assert!(!is_current(&warning, &[], &["second".to_owned()]));
    }

    #[test]
    fn failed_requests_of_a_terminating_pod_are_dropped() {
        let metadata = json!({"uid": "old", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let pods: [Pod; 1] = [from_value(json!({"metadata": metadata})).unwrap()];

        assert!(!is_current(&event("Pod", "old", REQUESTS_FAILED, "", 0), &pods, &[]));
        assert!(is_current(&event("Pod", "old", "FailedKillPod", "", 0), &pods, &[]));
    }

    #[test]
    fn each_pod_has_only_its_latest_count_of_failed_requests() {
        let events = vec![
            event("Pod", "a", REQUESTS_FAILED, "(combined from similar events): traps: 20", 2),
            event("Pod", "a", REQUESTS_FAILED, "traps: 1", 1),
            event("Pod", "b", REQUESTS_FAILED, "traps: 20", 1),
        ];
        assert_eq!(messages(events), ["traps: 20", "traps: 20"]);
    }

    #[test]
    fn message_of_several_replicas_appears_once() {
        let events = ["a", "b"].map(|pod| event("Pod", pod, "Failed", "no such image", 0));
        assert_eq!(messages(events.into()), ["no such image"]);
    }
}
