//! Decides how many Pods a ReplicaSet creates and which it deletes, and computes its status.

use std::{
    cmp::{Ordering, Reverse},
    collections::HashMap,
    sync::Arc,
};

use apimachinery::selectors::matches_map;
use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{ReplicaSetCondition, ReplicaSetStatus},
        core::v1::Pod,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};

use super::owner::ReplicaOwner;
use crate::{framework::labels_of, pods};

/// The annotation that ranks Pods for scale-down. Lower costs are deleted first.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// The action that brings the Pod count to the desired number.
#[derive(Debug)]
pub enum Scale {
    /// The count is already correct.
    Nothing,
    /// Create this many Pods.
    Create(usize),
    /// Delete these Pods.
    Delete(Vec<Arc<Pod>>),
}

/// The cause of a surplus, which decides between equally healthy Pods.
#[derive(Debug)]
pub enum Order {
    /// Prefers nodes that run many of these Pods, which are those of the same Deployment.
    ScaleDown(Vec<Arc<Pod>>),
    /// A node has recovered from an outage that began at this time. Prefers the Pods that were created since.
    Recovery(Timestamp),
}

/// Compares the active Pods with the `desired` number.
pub fn scale(desired: usize, active: &[Arc<Pod>], order: impl FnOnce() -> Order, now: Timestamp) -> Scale {
    match active.len().cmp(&desired) {
        Ordering::Equal => Scale::Nothing,
        Ordering::Less => Scale::Create(desired - active.len()),
        Ordering::Greater if desired == 0 => Scale::Delete(active.to_vec()),
        Ordering::Greater => {
            let mut victims = match order() {
                Order::ScaleDown(related) => scale_down_order(active, &related, desired, now),
                Order::Recovery(outage_start) => recovery_order(active, outage_start, now),
            };
            victims.truncate(active.len() - desired);
            Scale::Delete(victims)
        }
    }
}

/// If a surplus is due to replaced Pods that count again, returns when the first of them was replaced.
pub fn recovered_outage(owner: &impl ReplicaOwner, active: &[Arc<Pod>]) -> Option<Timestamp> {
    let is_rescaled = owner.status().observed_generation != owner.meta().generation;
    let replaced_at = active.iter().filter_map(|pod| pods::replaced_at(pod));
    replaced_at.min().filter(|_| !is_rescaled && owner.replicas() > 1)
}

fn scale_down_order(active: &[Arc<Pod>], related: &[Arc<Pod>], desired: usize, now: Timestamp) -> Vec<Arc<Pod>> {
    let mut pods_on_node: HashMap<&str, usize> = HashMap::new();
    for pod in related {
        *pods_on_node.entry(pods::node_name(pod)).or_default() += 1;
    }

    let mut ranked: Vec<_> = active.iter().collect();
    ranked.sort_by_cached_key(|&pod| {
        let related_on_node = pods_on_node.get(pods::node_name(pod)).copied().unwrap_or_default();
        // A single replica does not move back to a node that has failed.
        let is_preferred = desired == 1 && pods::condition(pod, pods::REPLACED).is_some();
        deletion_rank(pod, is_preferred, related_on_node, now)
    });
    ranked.into_iter().cloned().collect()
}

/// Unlike a scale-down, this takes into account that each deletion leaves its node with one Pod less.
fn recovery_order(active: &[Arc<Pod>], outage_start: Timestamp, now: Timestamp) -> Vec<Arc<Pod>> {
    let mut oldest_first: Vec<_> = active.iter().collect();
    oldest_first.sort_by_key(|pod| pod.metadata.creation_timestamp.as_ref().map(|time| time.0));

    let mut pods_on_node: HashMap<&str, usize> = HashMap::new();
    let mut ranked = Vec::new();
    for pod in oldest_first {
        let count = pods_on_node.entry(pods::node_name(pod)).or_default();
        *count += 1;
        let rank = deletion_rank(pod, pods::is_created_since(pod, outage_start), *count, now);
        // A Pod that has returned is the last to have become ready, which must not count against it.
        ranked.push((DeletionRank { ready_age: None, restarts: Reverse(0), ..rank }, pod));
    }
    ranked.sort_by(|(left, _), (right, _)| left.cmp(right));
    ranked.into_iter().map(|(_, pod)| pod.clone()).collect()
}

/// A Pod's sort key for scale-down. Fields are in order of precedence and the lowest key is deleted first.
///
/// Ages are compared on a logarithmic scale, so that the UID breaks ties between Pods of similar age at random.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DeletionRank<'a> {
    scheduled: bool,
    phase: u8,
    ready: bool,
    deletion_cost: i32,
    is_preferred: Reverse<bool>,
    related_on_node: Reverse<usize>,
    ready_age: Option<Age>,
    restarts: Reverse<i32>,
    age: Option<Age>,
    uid: &'a str,
}

/// An age in seconds on a base-2 logarithmic scale.
type Age = u32;

fn deletion_rank(pod: &Pod, is_preferred: bool, pods_on_node: usize, now: Timestamp) -> DeletionRank<'_> {
    let age = |since: Timestamp| {
        let seconds = now.duration_since(since).as_secs().max(0).unsigned_abs();
        seconds.checked_ilog2().map_or(0, |magnitude| magnitude + 1)
    };

    let ready = pods::is_ready(pod);
    DeletionRank {
        scheduled: !pods::node_name(pod).is_empty(),
        phase: match pods::phase(pod) {
            "Running" => 2,
            "Unknown" => 1,
            _ => 0,
        },
        ready,
        deletion_cost: deletion_cost(pod),
        is_preferred: Reverse(is_preferred),
        related_on_node: Reverse(pods_on_node),
        ready_age: pods::ready_since(pod).filter(|_| ready).map(age),
        restarts: Reverse(pods::restarts(pod)),
        age: pod.metadata.creation_timestamp.as_ref().map(|time| age(time.0)),
        uid: pod.metadata.uid.as_deref().unwrap_or_default(),
    }
}

fn deletion_cost(pod: &Pod) -> i32 {
    let annotation = pod.metadata.annotations.as_ref().and_then(|annotations| annotations.get(DELETION_COST));
    annotation.and_then(|cost| cost.parse().ok()).unwrap_or_default()
}

/// The state of the Pods after scaling.
#[derive(Debug)]
pub struct ScaleResult<'a> {
    /// Pods that are neither finished nor being deleted.
    pub active: &'a [Arc<Pod>],
    /// Number of terminating Pods.
    pub terminating: usize,
    /// The reason and API error message of a failed create or delete.
    pub failure: Option<(&'static str, String)>,
}

/// Computes the owner's status.
pub fn status<O: ReplicaOwner>(owner: &O, result: &ScaleResult<'_>, now: &Time) -> ReplicaSetStatus {
    let before = owner.status();
    let count = |predicate: &dyn Fn(&Pod) -> bool| {
        let count = result.active.iter().filter(|pod| predicate(pod)).count();
        Some(to_i32(count)).filter(|count| *count != 0)
    };

    let template = owner.template().and_then(|template| template.metadata.as_ref()?.labels.as_ref());
    let fully_labeled = |pod: &Pod| template.is_none_or(|labels| matches_map(labels, labels_of(pod)));
    ReplicaSetStatus {
        replicas: to_i32(result.active.len()),
        fully_labeled_replicas: count(&fully_labeled),
        ready_replicas: count(&pods::is_ready),
        available_replicas: count(&|pod| pods::is_available(pod, owner.min_ready_seconds(), now.0)),
        terminating_replicas: O::COUNTS_TERMINATING.then(|| to_i32(result.terminating)),
        observed_generation: owner.meta().generation,
        conditions: conditions(before.conditions, result.failure.as_ref(), now),
    }
}

fn conditions(
    before: Option<Vec<ReplicaSetCondition>>,
    failure: Option<&(&'static str, String)>,
    now: &Time,
) -> Option<Vec<ReplicaSetCondition>> {
    let mut conditions = before.unwrap_or_default();
    let failed = conditions.iter().position(|condition| condition.type_ == "ReplicaFailure");
    match (failed, failure) {
        (None, Some((reason, message))) => conditions.push(ReplicaSetCondition {
            type_: "ReplicaFailure".to_owned(),
            status: "True".to_owned(),
            reason: Some((*reason).to_owned()),
            message: Some(message.clone()),
            last_transition_time: Some(now.clone()),
        }),
        (Some(index), None) => {
            conditions.remove(index);
        }
        _ => {}
    }

    Some(conditions).filter(|conditions| !conditions.is_empty())
}

fn to_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
