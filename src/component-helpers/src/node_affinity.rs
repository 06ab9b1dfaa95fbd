//! Matching of a Pod's `nodeSelector` and required node affinity against a node.

use apimachinery::selectors::matches_map;
use k8s_openapi::api::core::v1::PodSpec;

use crate::labels::{Labels, node_matches};

/// The upstream failure reason for a node that does not match.
pub const MISMATCH_REASON: &str = "node(s) didn't match Pod's node affinity/selector";

/// Returns whether a node matches both the Pod's `nodeSelector` and its required node affinity.
pub fn matches_required(spec: &PodSpec, name: &str, labels: &Labels) -> bool {
    let affinity = spec.affinity.as_ref().and_then(|affinity| affinity.node_affinity.as_ref());
    let required = affinity.and_then(|node| node.required_during_scheduling_ignored_during_execution.as_ref());
    spec.node_selector.as_ref().is_none_or(|selector| matches_map(selector, labels))
        && required.is_none_or(|selector| node_matches(selector, name, labels))
}
