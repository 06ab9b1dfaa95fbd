//! Pod accessors and predicates shared by the workload controllers.

use std::{sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::core::v1::{Pod, PodCondition, PodTemplateSpec},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};

/// The condition of a stateless Pod whose node has failed. While it is true, the Pod's ReplicaSet does not count it.
pub const REPLACED: &str = "coracle.dev/Replaced";

/// Returns `status.phase`, or an empty string if it is not set.
pub fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or_default()
}

/// Returns whether the phase is `Succeeded` or `Failed`.
pub fn is_finished(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Returns whether the Pod has a deletion timestamp.
pub fn is_deleting(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some()
}

/// Returns whether the Pod is neither finished nor being deleted.
pub fn is_active(pod: &Pod) -> bool {
    !is_finished(pod) && !is_deleting(pod)
}

/// Returns whether the Pod is being deleted and has not finished yet.
pub fn is_terminating(pod: &Pod) -> bool {
    !is_finished(pod) && is_deleting(pod)
}

/// Returns the condition of the given type.
pub fn condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    pod.status.iter().flat_map(|status| status.conditions.iter().flatten()).find(|condition| condition.type_ == type_)
}

/// Returns whether the `Ready` condition is true.
pub fn is_ready(pod: &Pod) -> bool {
    condition(pod, "Ready").is_some_and(|condition| condition.status == "True")
}

/// Returns whether the [`REPLACED`] condition is true.
pub fn is_replaced(pod: &Pod) -> bool {
    condition(pod, REPLACED).is_some_and(|condition| condition.status == "True")
}

/// Returns when the Pod was last replaced. The `lastProbeTime` of [`REPLACED`] keeps that after the node has returned.
pub fn replaced_at(pod: &Pod) -> Option<Timestamp> {
    condition(pod, REPLACED)?.last_probe_time.as_ref().map(|time| time.0)
}

/// Returns whether the Pod was created at or after `time`, which is in whole seconds.
pub fn is_created_since(pod: &Pod, time: Timestamp) -> bool {
    pod.metadata.creation_timestamp.as_ref().is_some_and(|created| created.0 >= time)
}

/// Returns the last transition time of the `Ready` condition, whatever its status.
pub fn ready_since(pod: &Pod) -> Option<Timestamp> {
    condition(pod, "Ready").and_then(|condition| condition.last_transition_time.as_ref()).map(|time| time.0)
}

/// Returns when the Pod will have been ready for `min_ready_seconds`, or `None` if it is not ready.
pub fn available_at(pod: &Pod, min_ready_seconds: i32) -> Option<Timestamp> {
    if !is_ready(pod) {
        return None;
    }
    if min_ready_seconds == 0 {
        return Some(Timestamp::MIN);
    }
    ready_since(pod)?.checked_add(SignedDuration::from_secs(min_ready_seconds.into())).ok()
}

/// Returns whether the Pod has been ready for `min_ready_seconds`.
pub fn is_available(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> bool {
    available_at(pod, min_ready_seconds).is_some_and(|time| time <= now)
}

/// Returns the time until the next ready Pod becomes available.
pub fn next_availability<'a>(
    pods: impl IntoIterator<Item = &'a Arc<Pod>>,
    min_ready_seconds: i32,
    now: Timestamp,
) -> Option<Duration> {
    let times = pods.into_iter().filter_map(|pod| available_at(pod, min_ready_seconds));
    let next = times.filter(|time| *time > now).min()?;
    Duration::try_from(next.duration_since(now)).ok()
}

/// Returns the total restart count of the Pod's regular containers.
pub fn restarts(pod: &Pod) -> i32 {
    let statuses = pod.status.iter().flat_map(|status| status.container_statuses.iter().flatten());
    statuses.map(|status| status.restart_count).fold(0, i32::saturating_add)
}

/// Returns `spec.nodeName`, or an empty string if the Pod is not scheduled.
pub fn node_name(pod: &Pod) -> &str {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default()
}

/// Builds a Pod from `template`, with `<owner_name>-` as its `generateName`.
pub fn from_template(template: &PodTemplateSpec, owner_name: &str, owner: OwnerReference) -> Pod {
    let meta = template.metadata.clone().unwrap_or_default();
    Pod {
        metadata: ObjectMeta {
            generate_name: Some(format!("{owner_name}-")),
            labels: meta.labels,
            annotations: meta.annotations,
            finalizers: meta.finalizers,
            owner_references: Some(vec![owner]),
            ..Default::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}
