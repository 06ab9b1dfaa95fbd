//! Reads the Pod condition for the brokers of message triggers. A Pod that serves HTTP is Ready without its brokers.

use k8s_openapi::api::core::v1::{Event, Pod, PodCondition};

const CONDITION: &str = "coracle.dev/BrokersConnected";
/// The reasons that need the user's attention.
pub const WARNING_REASONS: [&str; 2] = ["BrokerUnavailable", "BrokerLimited"];

/// Whether the Pod lacks a connection to one of its brokers.
pub fn is_disconnected(pod: &Pod) -> bool {
    condition(pod).is_some_and(|condition| condition.status != "True")
}

/// Returns the reason and the message if a broker is unavailable, or grants less than a trigger requests.
pub fn warning(pod: &Pod) -> Option<(String, String)> {
    let condition = condition(pod)?;
    let reason = condition.reason.clone().filter(|reason| WARNING_REASONS.contains(&reason.as_str()))?;
    Some((reason, condition.message.clone().filter(|message| !message.is_empty())?))
}

/// Whether `event` is an earlier form of a [`warning`] of `pod`, which may no longer be true.
pub fn supersedes(pod: &Pod, event: &Event) -> bool {
    condition(pod).is_some()
        && event.involved_object.uid == pod.metadata.uid
        && event.reason.as_deref().is_some_and(|reason| WARNING_REASONS.contains(&reason))
}

fn condition(pod: &Pod) -> Option<&PodCondition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|condition| condition.type_ == CONDITION)
}
