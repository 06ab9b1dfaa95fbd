//! The PodTopologySpread plugin: spreads matching Pods evenly across topology domains.
//!
//! A Pod without constraints that belongs to a Service or workload gets soft default constraints for hosts and zones.

use std::collections::{BTreeMap, HashMap};

use apimachinery::selectors::{matches_map, matches_selector};
use component_helpers::{labels::Labels, taints::tolerates};
use k8s_openapi::{
    api::core::v1::TopologySpreadConstraint, apimachinery::pkg::apis::meta::v1::LabelSelector,
    apimachinery::pkg::apis::meta::v1::LabelSelectorRequirement,
};
use kube::ResourceExt;

use super::{MAX_SCORE, Rejection, node_affinity};
use crate::{
    cache::{Cache, HOSTNAME_LABEL, NodeInfo, ZONE_LABEL},
    framework::Cycle,
    label_groups::GroupId,
    pod::PodInfo,
};

const SKEWED: &str = "node(s) didn't match pod topology spread constraints";
const NO_KEY: &str = "node(s) didn't match pod topology spread constraints (missing required label)";
/// The default constraints, as topology key and `maxSkew`.
const DEFAULTS: [(&str, i64); 2] = [(HOSTNAME_LABEL, 3), (ZONE_LABEL, 5)];

/// The Service and workload selectors from which default constraints are derived.
#[derive(Debug, Default)]
pub struct DefaultSelectors {
    /// Service selectors by namespace and name.
    pub services: HashMap<(String, String), Labels>,
    /// ReplicaSet selectors by UID.
    pub replica_sets: HashMap<String, LabelSelector>,
    /// StatefulSet selectors by UID.
    pub stateful_sets: HashMap<String, LabelSelector>,
    /// ReplicationController selectors by UID.
    pub replication_controllers: HashMap<String, LabelSelector>,
}

impl DefaultSelectors {
    /// Combines the selectors of the Pod's Services and controller. Returns `None` if the result is empty.
    fn selector(&self, pod: &PodInfo) -> Option<LabelSelector> {
        let selects_pod = |selector: &Labels| !selector.is_empty() && matches_map(selector, pod.labels());
        let services =
            self.services.iter().filter(|((namespace, _), labels)| *namespace == pod.namespace && selects_pod(labels));
        let mut labels: BTreeMap<_, _> = services.flat_map(|(_, labels)| labels.clone()).collect();
        let controller = pod.pod.owner_references().iter().find(|owner| owner.controller == Some(true));
        let workloads = [&self.replica_sets, &self.stateful_sets, &self.replication_controllers];
        let workload = controller.and_then(|owner| workloads.into_iter().find_map(|known| known.get(&owner.uid)));
        let workload = workload.cloned().unwrap_or_default();
        labels.extend(workload.match_labels.into_iter().flatten());
        let selector = LabelSelector { match_labels: Some(labels), match_expressions: workload.match_expressions };
        (!is_empty(&selector)).then_some(selector)
    }
}

/// A topology spread constraint with `matchLabelKeys` merged into its selector.
pub struct Constraint {
    key: String,
    max_skew: i64,
    min_domains: Option<i64>,
    /// The groups of Pods that the selector matches.
    groups: Vec<GroupId>,
    /// Whether the selector matches the incoming Pod.
    self_match: bool,
    /// Whether `nodeAffinityPolicy` and `nodeTaintsPolicy`, respectively, are `Honor`.
    honors: (bool, bool),
}

impl Constraint {
    fn new(constraint: &TopologySpreadConstraint, pod: &PodInfo, cache: &Cache) -> Self {
        let selector = merge_label_keys(constraint, pod);
        Self {
            key: constraint.topology_key.clone(),
            max_skew: constraint.max_skew.into(),
            min_domains: constraint.min_domains.map(i64::from),
            groups: if is_empty(&selector) { Vec::new() } else { cache.matching_groups(&pod.namespace, &selector) },
            self_match: matches_selector(Some(&selector), pod.labels()),
            honors: (
                constraint.node_affinity_policy.as_deref() != Some("Ignore"),
                constraint.node_taints_policy.as_deref() == Some("Honor"),
            ),
        }
    }

    /// Returns whether the node inclusion policies admit `node`.
    fn includes(&self, pod: &PodInfo, node: &NodeInfo) -> bool {
        let (affinity, taints) = self.honors;
        (!affinity || node_affinity::allows(pod, node))
            && (!taints
                || node.taints.iter().all(|taint| {
                    taint.effect == "PreferNoSchedule"
                        || pod.tolerations().iter().any(|toleration| tolerates(toleration, taint))
                }))
    }

    /// Counts the Pods on `node` that match the constraint.
    fn matching(&self, node: &NodeInfo) -> i64 {
        node.groups.sum(&self.groups)
    }
}

fn is_empty(selector: &LabelSelector) -> bool {
    selector.match_labels.as_ref().is_none_or(BTreeMap::is_empty)
        && selector.match_expressions.as_ref().is_none_or(Vec::is_empty)
}

fn merge_label_keys(constraint: &TopologySpreadConstraint, pod: &PodInfo) -> LabelSelector {
    let mut selector = constraint.label_selector.clone().unwrap_or_else(match_nothing);
    for key in constraint.match_label_keys.iter().flatten() {
        if let Some(value) = pod.labels().get(key) {
            selector.match_expressions.get_or_insert_default().push(LabelSelectorRequirement {
                key: key.clone(),
                operator: "In".to_owned(),
                values: Some(vec![value.clone()]),
            });
        }
    }
    selector
}

/// Returns a selector that matches no Pod, for a constraint without a selector.
fn match_nothing() -> LabelSelector {
    let never = LabelSelectorRequirement { key: String::new(), operator: "In".to_owned(), values: None };
    LabelSelector { match_expressions: Some(vec![never]), match_labels: None }
}

/// A `DoNotSchedule` constraint and the number of matching Pods in each domain.
pub struct ConstraintCounts {
    constraint: Constraint,
    per_domain: HashMap<String, i64>,
    /// The smallest count, or `i64::MAX` without eligible domains, where there is no skew.
    min_count: i64,
}

/// Counts the matching Pods per domain for each `DoNotSchedule` constraint of `pod`.
pub fn count(pod: &PodInfo, nodes: &[&NodeInfo], cache: &Cache) -> Vec<ConstraintCounts> {
    let required = pod.spread().iter().filter(|constraint| constraint.when_unsatisfiable == "DoNotSchedule");
    let required: Vec<_> = required.map(|constraint| Constraint::new(constraint, pod, cache)).collect();
    let keys: Vec<String> = required.iter().map(|constraint| constraint.key.clone()).collect();
    let counted = required.into_iter().map(|constraint| {
        let mut per_domain = HashMap::new();
        let eligible = nodes.iter().filter(|node| keys.iter().all(|key| node.labels.contains_key(key)));
        for node in eligible.filter(|node| constraint.includes(pod, node)) {
            if let Some(domain) = node.labels.get(&constraint.key) {
                *per_domain.entry(domain.clone()).or_insert(0) += constraint.matching(node);
            }
        }

        ConstraintCounts { min_count: per_domain.values().copied().min().unwrap_or(i64::MAX), constraint, per_domain }
    });
    counted.collect()
}

/// Rejects nodes on which the Pod would exceed `maxSkew`.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Rejection> {
    for ConstraintCounts { constraint, per_domain, min_count } in &cycle.hard_spread {
        let Some(domain) = node.labels.get(&constraint.key) else { return Err(Rejection::unresolvable(NO_KEY)) };
        let domains = i64::try_from(per_domain.len()).unwrap_or(i64::MAX);
        let min_count = if constraint.min_domains.is_some_and(|min| domains < min) { 0 } else { *min_count };
        let count = per_domain.get(domain).copied().unwrap_or_default();
        if count + i64::from(constraint.self_match) - min_count > constraint.max_skew {
            return Err(Rejection::resolvable(SKEWED));
        }
    }
    Ok(())
}

/// Returns the soft constraints, and whether they come from the Pod spec rather than the defaults.
fn preferred(cycle: &Cycle<'_>) -> (Vec<Constraint>, bool) {
    let pod = cycle.pod;
    if !pod.spread().is_empty() {
        let soft = pod.spread().iter().filter(|constraint| constraint.when_unsatisfiable != "DoNotSchedule");
        return (soft.map(|constraint| Constraint::new(constraint, pod, cycle.cache)).collect(), true);
    }

    let Some(selector) = cycle.cache.default_selectors.selector(pod) else { return (Vec::new(), false) };
    let groups = cycle.cache.matching_groups(&pod.namespace, &selector);
    let defaults = DEFAULTS.map(|(key, max_skew)| Constraint {
        key: key.to_owned(),
        max_skew,
        min_domains: None,
        groups: groups.clone(),
        self_match: true,
        honors: (true, false),
    });
    (defaults.into(), false)
}

/// Scores nodes higher the fewer matching Pods their domains contain.
pub fn score(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let (soft, explicit) = preferred(cycle);
    if soft.is_empty() {
        return vec![0; nodes.len()];
    }

    // Explicit constraints apply only to nodes that have all the topology keys.
    let is_eligible =
        |node: &NodeInfo| !explicit || soft.iter().all(|constraint| node.labels.contains_key(&constraint.key));
    let candidates: Vec<&NodeInfo> = nodes.iter().copied().filter(|node| is_eligible(node)).collect();
    #[expect(clippy::cast_precision_loss, reason = "scores are approximate")]
    let counted = soft.iter().map(|constraint| {
        let mut pods: HashMap<&str, i64> = HashMap::new();
        let (domain, is_host) = (NodeInfo::label_reader(&constraint.key), constraint.key == HOSTNAME_LABEL);
        if !is_host && candidates.iter().any(|node| domain(node).is_some()) {
            pods.extend(candidates.iter().map(|node| (domain(node).unwrap_or_default(), 0)));
            for node in &cycle.nodes {
                let count = constraint.matching(node);
                if count > 0
                    && is_eligible(node)
                    && constraint.includes(cycle.pod, node)
                    && let Some(pods) = pods.get_mut(domain(node).unwrap_or_default())
                {
                    *pods += count;
                }
            }
        }

        let domains = if is_host { candidates.len() } else { pods.len() };
        (constraint, ((domains + 2) as f64).ln(), domain, (!is_host).then_some(pods))
    });
    let counted: Vec<_> = counted.collect();
    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "scores are approximate")]
    let score_node = |node: &NodeInfo| {
        let weights = counted.iter().filter_map(|(constraint, weight, domain, pods)| {
            let domain = domain(node)?;
            let count = match pods {
                Some(pods) => pods.get(domain).copied().unwrap_or_default(),
                None => constraint.matching(node),
            };
            Some(count as f64 * weight + (constraint.max_skew - 1) as f64)
        });
        weights.sum::<f64>().round() as i64
    };
    let raw: Vec<Option<i64>> = nodes.iter().map(|node| is_eligible(node).then(|| score_node(node))).collect();
    let max = raw.iter().flatten().copied().max().unwrap_or_default();
    let min = raw.iter().flatten().copied().min().unwrap_or_default();
    let scaled = |score: i64| if max == 0 { MAX_SCORE } else { MAX_SCORE * (max + min - score) / max };
    raw.into_iter().map(|score| score.map_or(0, scaled)).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::cache::Cache;

    fn cluster(names: &[&str]) -> Cache {
        let mut cache = Cache::default();
        for name in names {
            let labels = json!({HOSTNAME_LABEL: name, "topology.kubernetes.io/zone": name});
            cache.set_node(&from_value(json!({"metadata": {"name": name, "labels": labels}})).expect("a Node"));
        }
        cache
    }

    fn pod(name: &str, owner: &str, constraints: &Value) -> PodInfo {
        let owner =
            json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": owner, "uid": owner, "controller": true});
        let metadata =
            json!({"name": name, "uid": name, "namespace": "n", "labels": {"app": "w"}, "ownerReferences": [owner]});
        let spec = json!({"containers": [], "topologySpreadConstraints": constraints});
        PodInfo::new(Arc::new(from_value(json!({"metadata": metadata, "spec": spec})).expect("a Pod")))
    }

    fn scores(cache: &Cache, pod: &PodInfo) -> Vec<i64> {
        let nodes: Vec<_> = cache.nodes().collect();
        score(&Cycle::new(pod, cache, nodes.clone()), &nodes)
    }

    #[test]
    fn service_and_workload_pods_get_default_constraints() {
        let mut cache = cluster(&["a", "b"]);
        cache.add_pod("a", Arc::new(pod("first", "set", &json!([]))));
        let next = pod("next", "set", &json!([]));
        assert_eq!(scores(&cache, &next), [0, 0], "no selector groups the Pods yet");

        let labels: Labels = [("app".to_owned(), "w".to_owned())].into();
        cache.default_selectors.services.insert(("n".into(), "s".into()), labels.clone());
        let spread = scores(&cache, &next);
        assert!(spread[0] < spread[1], "{spread:?}");

        cache.default_selectors.services.clear();
        let selector = LabelSelector { match_labels: Some(labels), match_expressions: None };
        cache.default_selectors.replica_sets.insert("set".into(), selector);
        assert_eq!(scores(&cache, &next), spread);
        assert_eq!(scores(&cache, &pod("other", "another", &json!([]))), [0, 0]);
    }

    #[test]
    fn empty_selector_matches_no_pods() {
        let mut cache = cluster(&["a", "b"]);
        cache.add_pod("a", Arc::new(pod("first", "set", &json!([]))));
        let constraint = |selector: &Value| json!([{"maxSkew": 1, "topologyKey": HOSTNAME_LABEL, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector}]);
        let fits = |selector: &Value| {
            let pod = pod("next", "set", &constraint(selector));
            filter(&Cycle::new(&pod, &cache, cache.nodes().collect()), cache.node("a").expect("node exists")).is_ok()
        };
        assert!(!fits(&json!({"matchLabels": {"app": "w"}})));
        assert!(fits(&json!({})) && fits(&Value::Null));
    }
}
