//! The InterPodAffinity plugin: Pod affinity and anti-affinity.

use std::collections::{HashMap, HashSet};

use apimachinery::selectors::matches_selector;
use k8s_openapi::{
    api::core::v1::PodAffinityTerm,
    apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement},
};

use super::{MAX_SCORE, Rejection};
use crate::{
    cache::{Cache, NodeInfo},
    framework::Cycle,
    pod::PodInfo,
};

/// The score weight of an existing Pod's required affinity term that matches the incoming Pod.
const HARD_POD_AFFINITY_WEIGHT: i64 = 1;

/// A topology key and one of its values.
type Domain = (String, String);

/// The topology domains in which required terms match, computed once for all nodes.
#[derive(Default)]
pub struct PreFilterState {
    /// Domains with a Pod that matches all of the incoming Pod's affinity terms.
    affinity: HashSet<Domain>,
    /// Domains with a Pod that matches one of the incoming Pod's anti-affinity terms.
    anti_affinity: HashSet<Domain>,
    /// Domains with a Pod whose anti-affinity matches the incoming Pod.
    existing_anti_affinity: HashSet<Domain>,
    /// Whether only the incoming Pod matches its own affinity terms. The first Pod of such a group may be scheduled.
    only_matches_self: bool,
}

/// Matches the terms of `pod` against the existing Pods, and theirs against `pod`.
pub fn pre_filter(pod: &PodInfo, nodes: &[&NodeInfo], cache: &Cache) -> PreFilterState {
    let mut state = PreFilterState::default();
    let has_terms = !pod.affinity().is_empty() || !pod.anti_affinity().is_empty();
    for node in nodes {
        for other in relevant_pods(node, has_terms) {
            if !pod.affinity().is_empty() && pod.affinity().iter().all(|term| term_matches(term, pod, other, cache)) {
                let keys = pod.affinity().iter().map(|term| &term.topology_key);
                state.affinity.extend(keys.filter_map(|key| domain(key, node)));
            }
            let anti_terms = pod.anti_affinity().iter().filter(|term| term_matches(term, pod, other, cache));
            state.anti_affinity.extend(anti_terms.filter_map(|term| domain(&term.topology_key, node)));
            let existing_terms = other.anti_affinity().iter().filter(|term| term_matches(term, other, pod, cache));
            state.existing_anti_affinity.extend(existing_terms.filter_map(|term| domain(&term.topology_key, node)));
        }
    }

    state.only_matches_self =
        state.affinity.is_empty() && pod.affinity().iter().all(|term| term_matches(term, pod, pod, cache));
    state
}

/// If the incoming Pod has no terms, only the Pods with terms of their own can affect it.
fn relevant_pods(node: &NodeInfo, has_terms: bool) -> impl Iterator<Item = &PodInfo> {
    if has_terms { &node.pods } else { &node.pods_with_affinity }.values().map(|pod| &**pod)
}

fn domain(key: &str, node: &NodeInfo) -> Option<Domain> {
    Some((key.to_owned(), node.labels.get(key)?.clone()))
}

/// Returns whether `other` matches `term`, which belongs to `owner`.
fn term_matches(term: &PodAffinityTerm, owner: &PodInfo, other: &PodInfo, cache: &Cache) -> bool {
    let listed = term.namespaces.iter().flatten().any(|namespace| *namespace == other.namespace);
    let by_label = term.namespace_selector.as_ref().is_some_and(|selector| {
        cache.namespace(&other.namespace).is_some_and(|labels| matches_selector(Some(selector), labels))
    });
    let same_namespace = term.namespaces.as_ref().is_none_or(Vec::is_empty) && term.namespace_selector.is_none();
    (listed || by_label || same_namespace && owner.namespace == other.namespace)
        && term
            .label_selector
            .as_ref()
            .is_some_and(|selector| matches_selector(Some(&merge_label_keys(selector, term, owner)), other.labels()))
}

/// Merges `matchLabelKeys` and `mismatchLabelKeys` into the selector, using the owner's label values.
fn merge_label_keys(selector: &LabelSelector, term: &PodAffinityTerm, owner: &PodInfo) -> LabelSelector {
    let mut selector = selector.clone();
    let mut add = |keys: &Option<Vec<String>>, operator: &str| {
        for key in keys.iter().flatten() {
            if let Some(value) = owner.labels().get(key) {
                selector.match_expressions.get_or_insert_default().push(LabelSelectorRequirement {
                    key: key.clone(),
                    operator: operator.to_owned(),
                    values: Some(vec![value.clone()]),
                });
            }
        }
    };
    add(&term.match_label_keys, "In");
    add(&term.mismatch_label_keys, "NotIn");
    selector
}

/// Rejects nodes that violate a required affinity or anti-affinity term.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    let state = &cycle.pod_affinity;
    let in_domains =
        |domains: &HashSet<Domain>, key: &str| domain(key, node).is_some_and(|topology| domains.contains(&topology));
    let satisfied = cycle.pod.affinity().iter().all(|term| in_domains(&state.affinity, &term.topology_key));
    let has_keys = cycle.pod.affinity().iter().all(|term| node.labels.contains_key(&term.topology_key));
    if !(satisfied || state.only_matches_self && has_keys) {
        return Err(Rejection::unresolvable("node(s) didn't match pod affinity rules"));
    }
    if cycle.pod.anti_affinity().iter().any(|term| in_domains(&state.anti_affinity, &term.topology_key)) {
        return Err(Rejection::resolvable("node(s) didn't match pod anti-affinity rules"));
    }
    if state.existing_anti_affinity.iter().any(|(key, value)| node.labels.get(key) == Some(value)) {
        return Err(Rejection::resolvable("node(s) didn't satisfy existing pods anti-affinity rules"));
    }
    Ok(())
}

/// Sums the weights of the incoming Pod's preferred terms and of existing Pods' terms that match it.
pub fn score(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let (pod, cache) = (cycle.pod, cycle.cache);
    let mut weights: HashMap<Domain, i64> = HashMap::new();
    let mut add = |term: &PodAffinityTerm, owner: &PodInfo, other: &PodInfo, node: &NodeInfo, weight: i64| {
        if term_matches(term, owner, other, cache)
            && let Some(topology) = domain(&term.topology_key, node)
        {
            *weights.entry(topology).or_default() += weight;
        }
    };

    let has_terms = !pod.preferred_affinity().is_empty() || !pod.preferred_anti_affinity().is_empty();
    for node in &cycle.nodes {
        for other in relevant_pods(node, has_terms) {
            for preferred in pod.preferred_affinity() {
                add(&preferred.pod_affinity_term, pod, other, node, preferred.weight.into());
            }
            for preferred in pod.preferred_anti_affinity() {
                add(&preferred.pod_affinity_term, pod, other, node, -i64::from(preferred.weight));
            }

            if !other.has_pod_affinity() {
                continue;
            }
            for term in other.affinity() {
                add(term, other, pod, node, HARD_POD_AFFINITY_WEIGHT);
            }

            for preferred in other.preferred_affinity() {
                add(&preferred.pod_affinity_term, other, pod, node, preferred.weight.into());
            }
            for preferred in other.preferred_anti_affinity() {
                add(&preferred.pod_affinity_term, other, pod, node, -i64::from(preferred.weight));
            }
        }
    }

    if weights.is_empty() {
        return vec![0; nodes.len()];
    }

    let sum = |node: &&NodeInfo| -> i64 {
        weights.iter().filter(|((key, value), _)| node.labels.get(key) == Some(value)).map(|(_, weight)| weight).sum()
    };
    let raw: Vec<i64> = nodes.iter().map(sum).collect();
    let max = raw.iter().copied().max().unwrap_or_default();
    let min = raw.iter().copied().min().unwrap_or_default();
    let scaled = |score: i64| if max == min { 0 } else { MAX_SCORE * (score - min) / (max - min) };
    raw.into_iter().map(scaled).collect()
}
