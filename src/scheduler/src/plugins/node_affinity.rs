//! The NodeAffinity plugin: `nodeSelector` and node affinity.

use std::collections::BTreeSet;

use component_helpers::{
    labels::node_matches_term,
    node_affinity::{MISMATCH_REASON, matches_required},
};

use super::{Rejection, normalize};
use crate::{cache::NodeInfo, framework::Cycle, pod::PodInfo};

/// Returns whether `node` matches the Pod's `nodeSelector` and required node affinity.
pub fn allows(pod: &PodInfo, node: &NodeInfo) -> bool {
    pod.pod.spec.as_ref().is_none_or(|spec| matches_required(spec, &node.name, &node.labels))
}

/// Returns the only nodes worth filtering, if every required term restricts `metadata.name`.
pub fn candidate_names(pod: &PodInfo) -> Option<BTreeSet<&str>> {
    let mut all = BTreeSet::new();
    let terms = pod.node_affinity().map(|selector| selector.node_selector_terms.as_slice()).unwrap_or_default();
    for term in terms {
        let fields = term.match_fields.iter().flatten();
        let names = fields.filter(|field| field.key == "metadata.name" && field.operator == "In");
        let sets = names.map(|field| field.values.iter().flatten().map(String::as_str).collect::<BTreeSet<_>>());
        all.extend(sets.reduce(|one, other| &one & &other)?);
    }
    (!terms.is_empty()).then_some(all)
}

/// Returns a reason if the Pod's terms exclude every node name.
pub fn pre_filter(pod: &PodInfo) -> Option<String> {
    candidate_names(pod).is_some_and(|names| names.is_empty()).then(|| "pod affinity terms conflict".to_owned())
}

/// Rejects nodes that do not match the Pod's `nodeSelector` or required node affinity.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    if allows(cycle.pod, node) {
        return Ok(());
    }
    Err(Rejection::unresolvable(MISMATCH_REASON))
}

/// Sums the weights of the preferred terms that each node matches.
pub fn score(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let score_node = |node: &&NodeInfo| {
        let matching = cycle
            .pod
            .preferred_nodes()
            .iter()
            .filter(|term| node_matches_term(&term.preference, &node.name, &node.labels));
        matching.map(|term| i64::from(term.weight)).sum()
    };
    normalize(nodes.iter().map(score_node).collect(), false)
}
