//! Topology spread constraints: pods that are alike go evenly over domains.
//!
//! A pod without constraints that belongs to a Service or a workload is still spread over hosts and zones, as far as possible.

use std::collections::{BTreeMap, HashMap};

use component_helpers::{
    labels::{Labels, selects},
    taints::tolerates,
};
use k8s_openapi::{
    api::core::v1::TopologySpreadConstraint, apimachinery::pkg::apis::meta::v1::LabelSelector,
    apimachinery::pkg::apis::meta::v1::LabelSelectorRequirement,
};
use kube::ResourceExt;

use super::{MAX_SCORE, Refusal, node_affinity};
use crate::{cache::NodeInfo, framework::Cycle, pod::PodInfo};

const SKEWED: &str = "node(s) didn't match pod topology spread constraints";
const NO_KEY: &str = "node(s) didn't match pod topology spread constraints (missing required label)";
const HOST: &str = "kubernetes.io/hostname";
/// How pods without constraints are spread: the key, and the skew that does not matter.
const DEFAULTS: [(&str, i64); 2] = [(HOST, 3), ("topology.kubernetes.io/zone", 5)];

/// What tells which pods are alike when they do not say so themselves.
#[derive(Debug, Default)]
pub struct Alike {
    /// What Services select, by namespace and name.
    pub services: HashMap<(String, String), Labels>,
    /// What ReplicaSets select, by uid.
    pub replica_sets: HashMap<String, LabelSelector>,
    /// What StatefulSets select, by uid.
    pub stateful_sets: HashMap<String, LabelSelector>,
    /// What ReplicationControllers select, by uid.
    pub replication_controllers: HashMap<String, LabelSelector>,
}

impl Alike {
    /// What selects the pods that are like `pod`; `None` when nothing does.
    fn selector(&self, pod: &PodInfo) -> Option<LabelSelector> {
        let selects = |labels: &Labels| {
            !labels.is_empty() && labels.iter().all(|(key, value)| pod.labels.get(key) == Some(value))
        };
        let services =
            self.services.iter().filter(|((namespace, _), labels)| *namespace == pod.namespace && selects(labels));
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

/// One constraint, with its selector completed by `matchLabelKeys`.
pub struct Constraint {
    key: String,
    max_skew: i64,
    min_domains: Option<i64>,
    selector: LabelSelector,
    /// Whether only nodes count that the pod asks for, and only those whose taints it tolerates.
    honours: (bool, bool),
}

impl Constraint {
    fn read(constraint: &TopologySpreadConstraint, pod: &PodInfo) -> Self {
        Self {
            key: constraint.topology_key.clone(),
            max_skew: constraint.max_skew.into(),
            min_domains: constraint.min_domains.map(i64::from),
            selector: completed(constraint, pod),
            honours: (
                constraint.node_affinity_policy.as_deref() != Some("Ignore"),
                constraint.node_taints_policy.as_deref() == Some("Honor"),
            ),
        }
    }

    /// Whether `node` counts at all.
    fn includes(&self, pod: &PodInfo, node: &NodeInfo) -> bool {
        let (affinity, taints) = self.honours;
        (!affinity || node_affinity::allows(pod, node))
            && (!taints
                || node.taints.iter().all(|taint| {
                    taint.effect == "PreferNoSchedule"
                        || pod.tolerations().iter().any(|toleration| tolerates(toleration, taint))
                }))
    }

    /// How many pods of `node` it speaks of.
    fn matching(&self, pod: &PodInfo, node: &NodeInfo) -> i64 {
        if is_empty(&self.selector) {
            return 0;
        }
        let alike = node.pods.values().filter(|other| {
            other.namespace == pod.namespace && !other.terminating() && selects(Some(&self.selector), &other.labels)
        });
        i64::try_from(alike.count()).unwrap_or(i64::MAX)
    }
}

fn is_empty(selector: &LabelSelector) -> bool {
    selector.match_labels.as_ref().is_none_or(BTreeMap::is_empty)
        && selector.match_expressions.as_ref().is_none_or(Vec::is_empty)
}

fn completed(constraint: &TopologySpreadConstraint, pod: &PodInfo) -> LabelSelector {
    let mut selector = constraint.label_selector.clone().unwrap_or_else(nothing);
    for key in constraint.match_label_keys.iter().flatten() {
        if let Some(value) = pod.labels.get(key) {
            selector.match_expressions.get_or_insert_default().push(LabelSelectorRequirement {
                key: key.clone(),
                operator: "In".to_owned(),
                values: Some(vec![value.clone()]),
            });
        }
    }
    selector
}

/// A constraint without a selector counts no pods.
fn nothing() -> LabelSelector {
    let never = LabelSelectorRequirement { key: String::new(), operator: "In".to_owned(), values: None };
    LabelSelector { match_expressions: Some(vec![never]), match_labels: None }
}

/// A hard constraint, and the matching pods of each domain.
pub struct Counted {
    constraint: Constraint,
    self_match: bool,
    per_domain: HashMap<String, i64>,
}

/// Counts for the constraints of `pod` that have to hold.
pub fn count(pod: &PodInfo, nodes: &[&NodeInfo]) -> Vec<Counted> {
    let required = pod.spread().iter().filter(|constraint| constraint.when_unsatisfiable == "DoNotSchedule");
    let required: Vec<_> = required.map(|constraint| Constraint::read(constraint, pod)).collect();
    let keys: Vec<String> = required.iter().map(|constraint| constraint.key.clone()).collect();
    let counted = required.into_iter().map(|constraint| {
        let mut per_domain = HashMap::new();
        let counting = nodes.iter().filter(|node| keys.iter().all(|key| node.labels.contains_key(key)));
        for node in counting.filter(|node| constraint.includes(pod, node)) {
            if let Some(domain) = node.labels.get(&constraint.key) {
                *per_domain.entry(domain.clone()).or_insert(0) += constraint.matching(pod, node);
            }
        }
        Counted { self_match: selects(Some(&constraint.selector), &pod.labels), constraint, per_domain }
    });
    counted.collect()
}

/// Refuses nodes that would make a domain too full compared with the emptiest.
pub fn filter(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<(), Refusal> {
    for Counted { constraint, self_match, per_domain } in &cycle.hard_spread {
        let Some(domain) = node.labels.get(&constraint.key) else { return Err(Refusal::unresolvable(NO_KEY)) };
        // Where nothing counts, nothing is too full.
        let fewest = per_domain.values().copied().min().unwrap_or(i64::MAX);
        let domains = i64::try_from(per_domain.len()).unwrap_or(i64::MAX);
        let fewest = if constraint.min_domains.is_some_and(|least| domains < least) { 0 } else { fewest };
        let here = per_domain.get(domain).copied().unwrap_or_default();
        if here + i64::from(*self_match) - fewest > constraint.max_skew {
            return Err(Refusal::resolvable(SKEWED));
        }
    }
    Ok(())
}

/// What the pod would like, and whether it says so itself.
fn preferred(cycle: &Cycle<'_>) -> (Vec<Constraint>, bool) {
    let pod = cycle.pod;
    if !pod.spread().is_empty() {
        let soft = pod.spread().iter().filter(|constraint| constraint.when_unsatisfiable != "DoNotSchedule");
        return (soft.map(|constraint| Constraint::read(constraint, pod)).collect(), true);
    }
    let Some(selector) = cycle.cache.alike.selector(pod) else { return (Vec::new(), false) };
    let defaults = DEFAULTS.map(|(key, max_skew)| Constraint {
        key: key.to_owned(),
        max_skew,
        min_domains: None,
        selector: selector.clone(),
        honours: (true, false),
    });
    (defaults.into(), false)
}

/// The fewer pods that are alike in a node's domains, the better.
pub fn score(cycle: &Cycle<'_>, nodes: &[&NodeInfo]) -> Vec<i64> {
    let (soft, own) = preferred(cycle);
    if soft.is_empty() {
        return vec![0; nodes.len()];
    }
    // What a pod asks for itself concerns only nodes that have all the labels.
    let concerned = |node: &NodeInfo| !own || soft.iter().all(|constraint| node.labels.contains_key(&constraint.key));
    let candidates: Vec<&NodeInfo> = nodes.iter().copied().filter(|node| concerned(node)).collect();
    let domain = |node: &'_ NodeInfo, key: &str| node.labels.get(key).cloned().unwrap_or_default();
    #[expect(clippy::cast_precision_loss, reason = "scores need no exact digits")]
    let counted = soft.iter().map(|constraint| {
        let mut pods: HashMap<String, i64> = HashMap::new();
        if constraint.key != HOST {
            pods.extend(candidates.iter().map(|node| (domain(node, &constraint.key), 0)));
            let counting = cycle.nodes.iter().filter(|node| concerned(node) && constraint.includes(cycle.pod, node));
            for node in counting {
                if let Some(pods) = pods.get_mut(&domain(node, &constraint.key)) {
                    *pods += constraint.matching(cycle.pod, node);
                }
            }
        }
        let domains = if constraint.key == HOST { candidates.len() } else { pods.len() };
        (constraint, ((domains + 2) as f64).ln(), pods)
    });
    let counted: Vec<_> = counted.collect();
    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "scores need no exact digits")]
    let weigh = |node: &NodeInfo| {
        let weights = counted.iter().filter_map(|(constraint, weight, pods)| {
            let here = match node.labels.get(&constraint.key)? {
                _ if constraint.key == HOST => constraint.matching(cycle.pod, node),
                domain => pods.get(domain).copied().unwrap_or_default(),
            };
            Some(here as f64 * weight + (constraint.max_skew - 1) as f64)
        });
        weights.sum::<f64>().round() as i64
    };
    let raw: Vec<Option<i64>> = nodes.iter().map(|node| concerned(node).then(|| weigh(node))).collect();
    let most = raw.iter().flatten().copied().max().unwrap_or_default();
    let least = raw.iter().flatten().copied().min().unwrap_or_default();
    let scaled = |score: i64| if most == 0 { MAX_SCORE } else { MAX_SCORE * (most + least - score) / most };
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
            let labels = json!({HOST: name, "topology.kubernetes.io/zone": name});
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
    fn pods_of_a_workload_or_a_service_are_spread_though_they_do_not_ask() {
        let mut cache = cluster(&["a", "b"]);
        cache.place("a", Arc::new(pod("first", "set", &json!([]))));
        let next = pod("next", "set", &json!([]));
        assert_eq!(scores(&cache, &next), [0, 0], "nobody knows that they are alike");
        let labels: Labels = [("app".to_owned(), "w".to_owned())].into();
        cache.alike.services.insert(("n".into(), "s".into()), labels.clone());
        let spread = scores(&cache, &next);
        assert!(spread[0] < spread[1], "{spread:?}");
        cache.alike.services.clear();
        let selector = LabelSelector { match_labels: Some(labels), match_expressions: None };
        cache.alike.replica_sets.insert("set".into(), selector);
        assert_eq!(scores(&cache, &next), spread);
        assert_eq!(scores(&cache, &pod("other", "another", &json!([]))), [0, 0]);
    }

    #[test]
    fn an_empty_selector_counts_nobody() {
        let mut cache = cluster(&["a", "b"]);
        cache.place("a", Arc::new(pod("first", "set", &json!([]))));
        let constraint = |selector: &Value| json!([{"maxSkew": 1, "topologyKey": HOST, "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector}]);
        let fits = |selector: &Value| {
            let pod = pod("next", "set", &constraint(selector));
            filter(&Cycle::new(&pod, &cache, cache.nodes().collect()), cache.node("a").expect("there")).is_ok()
        };
        assert!(!fits(&json!({"matchLabels": {"app": "w"}})));
        assert!(fits(&json!({})) && fits(&Value::Null));
    }
}
