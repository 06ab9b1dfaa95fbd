//! Scheduling plugins, one module each, named after their kube-scheduler counterparts.
//!
//! A filter plugin decides whether a Pod can run on a node. A score plugin ranks the feasible nodes.

pub mod dynamic_resources;
pub mod image_locality;
pub mod inter_pod_affinity;
pub mod node_affinity;
pub mod node_ports;
pub mod node_resources;
pub mod node_unschedulable;
pub mod pod_topology_spread;
pub mod taint_toleration;
pub mod volumes;

use crate::{cache::NodeInfo, framework::Cycle, pod::PodInfo};

/// The maximum score that a plugin can give a node.
pub const MAX_SCORE: i64 = 100;

/// The reason that a filter plugin rejected a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The upstream reason strings, which are tallied in the `FailedScheduling` message.
    pub reasons: Vec<String>,
    /// Whether preemption cannot help (`UnschedulableAndUnresolvable`).
    pub unresolvable: bool,
    /// Whether this is a plugin error, which aborts the scheduling cycle.
    pub is_failure: bool,
}

impl Rejection {
    /// Creates a rejection that preemption might resolve.
    pub fn resolvable(reason: &str) -> Self {
        Self { reasons: vec![reason.to_owned()], unresolvable: false, is_failure: false }
    }

    /// Creates a rejection that preemption cannot resolve.
    pub fn unresolvable(reason: &str) -> Self {
        Self { reasons: vec![reason.to_owned()], unresolvable: true, is_failure: false }
    }
}

/// A filter plugin.
pub type Filter = fn(&Cycle<'_>, &NodeInfo) -> Result<(), Rejection>;
/// A score plugin. Returns one score per feasible node, normalized to 0..=[`MAX_SCORE`], or none if it does not apply.
pub type Score = fn(&Cycle<'_>, &[&NodeInfo]) -> Vec<i64>;

/// Returns the filter plugins that can reject a node for `pod`, in kube-scheduler's order. The first rejection is the one reported.
pub fn filters(pod: &PodInfo) -> Vec<Filter> {
    let uses_storage = volumes::uses_storage(pod);
    let all: [(Filter, bool); _] = [
        (node_unschedulable::filter, true),
        (taint_toleration::filter, true),
        (node_affinity::filter, true),
        (node_ports::filter, !pod.host_ports.is_empty()),
        (node_resources::filter, true),
        (volumes::restrictions, uses_storage),
        (volumes::limits, uses_storage),
        (volumes::binding, uses_storage),
        (volumes::zones, uses_storage),
        (pod_topology_spread::filter, !pod.spread().is_empty()),
        (inter_pod_affinity::filter, true),
        (dynamic_resources::filter, true),
    ];
    all.into_iter().filter_map(|(filter, applies)| applies.then_some(filter)).collect()
}

/// The score plugins and their weights in kube-scheduler's default profile.
pub const SCORES: &[(Score, i64)] = &[
    (taint_toleration::score, 3),
    (node_affinity::score, 2),
    (pod_topology_spread::score, 2),
    (inter_pod_affinity::score, 2),
    (dynamic_resources::score, 2),
    (node_resources::least_allocated, 1),
    (node_resources::balanced_allocation, 1),
    (image_locality::score, 1),
];

/// Scales raw scores so that the largest becomes [`MAX_SCORE`]. With `reverse`, the smallest scores highest.
pub fn normalize(mut scores: Vec<i64>, reverse: bool) -> Vec<i64> {
    let largest = scores.iter().copied().max().unwrap_or_default();
    for score in &mut scores {
        let scaled = if largest == 0 { 0 } else { MAX_SCORE * *score / largest };
        *score = if reverse { MAX_SCORE - scaled } else { scaled };
    }
    scores
}
