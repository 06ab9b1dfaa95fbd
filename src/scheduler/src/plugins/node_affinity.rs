//! Node selectors and node affinity.

use std::collections::BTreeSet;

use component_helpers::{
    labels::node_matches_term,
    node_affinity::{NOT_SELECTED, matches_required},
};

use super::{Refusal, normalise};
use crate::{cache::NodeInfo, framework::Cycle, pod::PodInfo};

/// Whether the pod's node selector and required affinity allow `node`.
pub fn allows(pod: &PodInfo, node: &NodeInfo) -> bool {
    pod.pod.spec.as_ref().is_none_or(|spec| matches_required(spec, &node.name, &node.labels))
}

/// The nodes that the pod names, if it names some in each of its terms: no others are asked.
pub fn named(pod: &PodInfo) -> Option<BTreeSet<&str>> {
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

/// Why no node at all can take the pod.
pub fn before(pod: &PodInfo) -> Option<String> {
    named(pod).is_some_and(|names| names.is_empty()).then(|| "pod affinity terms conflict".to_owned())
}

/// Refuses nodes that the pod did not ask for.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Refusal> {
    if allows(cycle.pod, node) {
        return Ok(());
    }
    Err(Refusal::unresolvable(NOT_SELECTED))
}

/// Adds up the weights of the preferences that a node meets.
pub fn score(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let weigh = |node: &&NodeInfo| {
        let met = cycle
            .pod
            .preferred_nodes()
            .iter()
            .filter(|term| node_matches_term(&term.preference, &node.name, &node.labels));
        met.map(|term| i64::from(term.weight)).sum()
    };
    normalise(nodes.iter().map(weigh).collect(), false)
}
