//! The scheduling cycle: filter the nodes, score the feasible ones and select one. A pure function of the cache.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    cache::{Cache, NodeInfo},
    plugins::{
        self, Filter, Rejection, SCORES, dynamic_resources, inter_pod_affinity, node_affinity, pod_topology_spread,
        volumes,
    },
    pod::PodInfo,
    preemption::{self, PreemptionResult},
};

/// The state of one Pod's scheduling cycle, including PreFilter results that are computed once for all nodes.
pub struct Cycle<'a> {
    /// The Pod being scheduled.
    pub pod: &'a PodInfo,
    /// The cluster state.
    pub cache: &'a Cache,
    /// The candidate nodes.
    pub nodes: Vec<&'a NodeInfo>,
    /// Matching Pods per topology domain, for each `DoNotSchedule` spread constraint.
    pub hard_spread: Vec<pod_topology_spread::ConstraintCounts>,
    /// The topology domains in which inter-Pod affinity terms match.
    pub pod_affinity: inter_pod_affinity::PreFilterState,
    /// The Pod's ResourceClaims and the available devices, if it needs any.
    pub devices: Option<Arc<dynamic_resources::Demand<'a>>>,
    filters: Vec<Filter>,
}

impl<'a> Cycle<'a> {
    /// Starts a scheduling cycle for `pod` over `nodes`.
    pub fn new(pod: &'a PodInfo, cache: &'a Cache, nodes: Vec<&'a NodeInfo>) -> Self {
        let devices = dynamic_resources::Demand::of(pod, &cache.devices).map(Arc::new);
        Self::with_devices(pod, cache, nodes, devices)
    }

    fn with_devices(
        pod: &'a PodInfo,
        cache: &'a Cache,
        nodes: Vec<&'a NodeInfo>,
        devices: Option<Arc<dynamic_resources::Demand<'a>>>,
    ) -> Self {
        let hard_spread = pod_topology_spread::count(pod, &nodes, cache);
        let pod_affinity = inter_pod_affinity::pre_filter(pod, &nodes, cache);
        Self { pod, cache, nodes, hard_spread, pod_affinity, devices, filters: plugins::filters(pod) }
    }

    /// Returns a copy of this cycle in which `changed` replaces the node of the same name.
    pub fn with<'b>(&'b self, changed: &'b NodeInfo) -> Cycle<'b> {
        let nodes = self.nodes.iter().map(|node| if node.name == changed.name { changed } else { *node }).collect();
        Cycle::with_devices(self.pod, self.cache, nodes, self.devices.clone())
    }

    /// Runs the filter plugins on `node` and returns the first rejection.
    fn run_filters(&self, node: &NodeInfo) -> Option<Rejection> {
        self.filters.iter().find_map(|filter| filter(self, node).err())
    }

    /// Runs the filter plugins on `node` both with and without the Pods nominated to it. Both runs must pass.
    pub fn filter_node(&self, node: &NodeInfo) -> Option<Rejection> {
        let mut nominated = self.cache.nominated_to(&node.name, self.pod).peekable();
        if nominated.peek().is_some() {
            let mut with_nominated = node.clone();
            nominated.for_each(|pod| drop(with_nominated.add(pod.clone())));
            let rejection = self.with(&with_nominated).run_filters(&with_nominated);
            if rejection.is_some() {
                return rejection;
            }
        }
        self.run_filters(node)
    }
}

/// The result of a scheduling cycle.
#[derive(Debug, Clone, PartialEq)]
pub enum Decision {
    /// Bind the Pod to a node.
    Node {
        /// The selected node.
        node: String,
        /// PVCs to bind or provision before the Pod is bound.
        volumes: Vec<volumes::Step>,
        /// ResourceClaims to allocate or reserve before the Pod is bound.
        devices: Vec<dynamic_resources::Reservation>,
    },
    /// No node is feasible at present.
    Unschedulable {
        /// The message of the `PodScheduled` condition.
        message: String,
        /// Whether the Pod keeps its nominated node, as it does while its victims are still terminating.
        keep_nomination: bool,
        /// A ResourceClaim to release so that other devices can be tried.
        release: Option<dynamic_resources::Release>,
    },
    /// The Pod fits a node once some Pods are preempted.
    Preempt {
        /// The node to nominate.
        node: String,
        /// The UIDs of the Pods to preempt.
        victims: Vec<String>,
        /// The message of the `PodScheduled` condition until then.
        message: String,
    },
    /// A plugin returned an error. The Pod is retried after a backoff.
    Failed(String),
}

impl Decision {
    fn unschedulable(message: String) -> Self {
        Self::Unschedulable { message, keep_nomination: false, release: None }
    }
}

/// Runs a scheduling cycle for `pod`. `round` selects the part of a large cluster that is searched first, and breaks ties, so
/// that equally scored nodes are chosen round-robin.
pub fn decide(pod: &PodInfo, cache: &Cache, round: usize) -> Decision {
    let nodes: Vec<&NodeInfo> = cache.nodes().collect();
    let total = nodes.len();
    if nodes.is_empty() {
        return Decision::unschedulable("no nodes available to schedule pods".to_owned());
    }
    if let Some(reason) = node_affinity::pre_filter(pod).or_else(|| volumes::pre_filter(pod, &cache.volumes)) {
        // Mirrors kube-scheduler: DynamicResources' PreFilter has not run yet, so its PostFilter finds no cycle state.
        return Decision::unschedulable(format!("0/{total} nodes are available: {reason}. not found"));
    }

    let cycle = Cycle::new(pod, cache, nodes.clone());
    if let Some(reason) = dynamic_resources::pre_filter(pod, &cache.devices) {
        let rejections: Vec<_> = nodes.into_iter().map(|node| (node, Rejection::unresolvable(&reason))).collect();
        return post_filter(&cycle, &rejections, &reason, "no new claims to deallocate");
    }

    if let Some(node) = cache.nominated_node(pod).and_then(|node| cache.node(node))
        && cycle.filter_node(node).is_none()
    {
        return select_node(&cycle, node);
    }

    let candidate_names = node_affinity::candidate_names(pod);
    let mut feasible = Vec::new();
    let mut rejections: Vec<(&NodeInfo, Rejection)> = Vec::new();
    let wanted = feasible_nodes_to_find(total);
    let (searched_last, searched_first) = nodes.split_at(round.wrapping_mul(wanted) % total);
    for &node in searched_first.iter().chain(searched_last) {
        if feasible.len() == wanted {
            break;
        }
        if candidate_names.as_ref().is_some_and(|names| !names.contains(node.name.as_str())) {
            rejections.push((node, Rejection::unresolvable("node(s) didn't satisfy plugin(s) [NodeAffinity]")));
            continue;
        }
        match cycle.filter_node(node) {
            None => feasible.push(node),
            Some(rejection) if rejection.is_failure => return Decision::Failed(rejection.reasons.join(", ")),
            Some(rejection) => rejections.push((node, rejection)),
        }
    }

    if feasible.is_empty() {
        rejections.sort_by_key(|(node, _)| &node.name);
        let reason = summarize_reasons(rejections.iter().flat_map(|(_, rejection)| rejection.reasons.iter().cloned()));
        let claims = if cycle.devices.is_none() { "no new claims to deallocate" } else { "still not schedulable" };
        return post_filter(&cycle, &rejections, &reason, claims);
    }
    let highest_scored = highest_scored(&cycle, &feasible);
    select_node(&cycle, highest_scored[round % highest_scored.len()])
}

/// Returns after how many feasible nodes the search stops. This is kube-scheduler's default `percentageOfNodesToScore`, which falls
/// from 50 % at 100 nodes to 5 %, with a minimum of 100 nodes.
fn feasible_nodes_to_find(total: usize) -> usize {
    let percentage = 50_usize.saturating_sub(total / 125).max(5);
    (total * percentage / 100).max(100).min(total)
}

/// Builds the decision for a feasible node, including its volume and device plans.
fn select_node(cycle: &Cycle<'_>, node: &NodeInfo) -> Decision {
    // The node passed the filters, which compute the same plans, so neither call fails.
    let volumes = volumes::plan(cycle, node).unwrap_or_default();
    let devices = dynamic_resources::plan(cycle, node).unwrap_or_default();
    Decision::Node { node: node.name.clone(), volumes, devices }
}

/// Returns the nodes with the highest total score.
fn highest_scored<'a>(cycle: &Cycle<'_>, feasible: &[&'a NodeInfo]) -> Vec<&'a NodeInfo> {
    if let [only] = feasible {
        return vec![only];
    }
    let mut totals = vec![0; feasible.len()];
    for (score, weight) in SCORES {
        for (total, value) in totals.iter_mut().zip(score(cycle, feasible)) {
            *total += weight * value;
        }
    }
    let highest = totals.iter().copied().max().unwrap_or_default();
    feasible.iter().zip(totals).filter(|(_, total)| *total == highest).map(|(node, _)| *node).collect()
}

/// The PostFilter phase for a Pod that fits no node: tries ResourceClaim deallocation and preemption.
fn post_filter(cycle: &Cycle<'_>, rejections: &[(&NodeInfo, Rejection)], reason: &str, claims: &str) -> Decision {
    let total = rejections.len();
    let release = dynamic_resources::claim_to_release(cycle);
    let claims = match release {
        Some(dynamic_resources::Release::Deallocate(_)) => "deallocation of ResourceClaim completed",
        Some(dynamic_resources::Release::Delete(_)) => "deletion of ResourceClaim completed",
        None => claims,
    };
    let message =
        |preemption: &str| format!("0/{total} nodes are available: {reason}. {claims}, preemption: {preemption}");
    if let Some(ineligible_reason) = preemption::ineligible_reason(cycle, rejections) {
        return Decision::Unschedulable { message: message(ineligible_reason), keep_nomination: true, release };
    }

    match preemption::find(cycle, rejections) {
        PreemptionResult::Candidate(node, victims) => {
            Decision::Preempt { node, victims, message: format!("0/{total} nodes are available: {reason}.") }
        }
        PreemptionResult::NoCandidate(reasons) => {
            let preemption_message =
                format!("0/{total} nodes are available: {}.", summarize_reasons(reasons.into_iter()));
            Decision::Unschedulable { message: message(&preemption_message), keep_nomination: false, release }
        }
    }
}

/// Formats reasons as `1 other, 2 reason`, sorted as strings like kube-scheduler does.
fn summarize_reasons(reasons: impl Iterator<Item = String>) -> String {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    reasons.for_each(|reason| *counts.entry(reason).or_default() += 1);
    let mut parts: Vec<String> = counts.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    parts.sort();
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, from_value, json};

    use super::*;

    fn cluster(nodes: &[Value]) -> Cache {
        let mut cache = Cache::default();
        for node in nodes {
            let mut node = node.clone();
            if node["status"].is_null() {
                node["status"] = json!({"allocatable": {"cpu": "4", "memory": "8Gi", "pods": "110"}});
            }
            cache.set_node(&from_value(node).expect("a Node"));
        }
        cache
    }

    fn pod(name: &str, spec: Value) -> PodInfo {
        let mut spec = spec;
        if spec["containers"].is_null() {
            spec["containers"] = json!([{"name": "c"}]);
        }
        let metadata = json!({"name": name, "uid": name, "namespace": "default", "labels": {"app": name}});
        PodInfo::new(Arc::new(from_value(json!({"metadata": metadata, "spec": spec})).expect("a Pod")))
    }

    fn on(node: &str) -> Decision {
        Decision::Node { node: node.to_owned(), volumes: Vec::new(), devices: Vec::new() }
    }

    fn message(decision: Decision) -> String {
        match decision {
            Decision::Unschedulable { message, .. } => message,
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn least_allocated_node_is_selected() {
        let mut cache = cluster(&[json!({"metadata": {"name": "a"}}), json!({"metadata": {"name": "b"}})]);
        cache.add_pod("a", Arc::new(pod("x", json!({}))));
        assert_eq!(decide(&pod("y", json!({})), &cache, 0), on("b"));
    }

    #[test]
    fn equally_scored_nodes_alternate() {
        let cache = cluster(&[json!({"metadata": {"name": "a"}}), json!({"metadata": {"name": "b"}})]);
        let chosen: Vec<_> = (0..2).map(|round| decide(&pod("y", json!({})), &cache, round)).collect();
        assert_ne!(chosen[0], chosen[1]);
    }

    fn numbered_nodes(count: usize) -> Vec<Value> {
        (0..count)
            .map(|index| json!({"metadata": {"name": format!("{index:04}"), "labels": {"index": index.to_string()}}}))
            .collect()
    }

    #[test]
    fn large_cluster_is_filled_evenly_although_only_a_part_is_scored() {
        let mut cache = cluster(&numbered_nodes(300));
        for round in 0..900 {
            let pod = pod(&round.to_string(), json!({}));
            let Decision::Node { node, .. } = decide(&pod, &cache, round) else { panic!("unschedulable") };
            cache.add_pod(&node, Arc::new(pod));
        }
        assert!(cache.nodes().all(|node| (2..=4).contains(&node.pods.len())));
    }

    #[test]
    fn only_feasible_node_of_a_large_cluster_is_found_in_every_round() {
        let cache = cluster(&numbered_nodes(300));
        let pod = pod("y", json!({"nodeSelector": {"index": "7"}}));
        assert!((0..20).all(|round| decide(&pod, &cache, round) == on("0007")));
    }

    #[test]
    fn unschedulable_message_counts_reasons() {
        let tainted = json!([{"key": "k", "effect": "NoSchedule"}]);
        let cache = cluster(&[
            json!({"metadata": {"name": "a"}, "spec": {"taints": tainted}}),
            json!({"metadata": {"name": "b"}, "spec": {"unschedulable": true}}),
            json!({"metadata": {"name": "c"}}),
        ]);

        let spec = json!({"containers": [{"name": "c", "resources": {"requests": {"cpu": "9"}}}]});
        assert_eq!(
            message(decide(&pod("y", spec), &cache, 0)),
            "0/3 nodes are available: 1 Insufficient cpu, 1 node(s) had untolerated taint(s), \
             1 node(s) were unschedulable. no new claims to deallocate, preemption: \
             0/3 nodes are available: 3 Preemption is not helpful for scheduling."
        );
    }

    #[test]
    fn empty_cluster_reports_no_nodes() {
        assert_eq!(message(decide(&pod("y", json!({})), &Cache::default(), 0)), "no nodes available to schedule pods");
    }

    #[test]
    fn pod_anti_affinity_excludes_node() {
        let labelled = |name: &str| json!({"metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}}});
        let mut cache = cluster(&[labelled("a"), labelled("b")]);
        cache.add_pod("b", Arc::new(pod("x", json!({}))));
        cache.add_pod("a", Arc::new(pod("z", json!({}))));
        let term = json!({"labelSelector": {"matchLabels": {"app": "x"}}, "topologyKey": "kubernetes.io/hostname"});
        let spec = json!({"affinity": {"podAntiAffinity":
            {"requiredDuringSchedulingIgnoredDuringExecution": [term]}}});
        assert_eq!(decide(&pod("y", spec), &cache, 0), on("a"));
    }

    #[test]
    fn topology_spread_rejects_skewed_zone() {
        let zoned = |name: &str, zone: &str| json!({"metadata": {"name": name, "labels": {"zone": zone}}});
        let mut cache = cluster(&[zoned("a", "1"), zoned("b", "1"), zoned("c", "2")]);
        cache.add_pod("a", Arc::new(pod("y", json!({}))));
        let mut another = pod(
            "y",
            json!({"topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone",
            "whenUnsatisfiable": "DoNotSchedule", "labelSelector": {"matchLabels": {"app": "y"}}}]}),
        );
        another.uid = "another".into();
        assert_eq!(decide(&another, &cache, 0), on("c"));
    }

    #[test]
    fn lower_priority_pod_is_preempted() {
        let mut cache = cluster(&[json!({"metadata": {"name": "a"}})]);
        let spec = |priority: i32| json!({"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": "3"}}}]});
        cache.add_pod("a", Arc::new(pod("low", spec(1))));
        let Decision::Preempt { node, victims, .. } = decide(&pod("high", spec(9)), &cache, 0) else {
            panic!("no preemption")
        };
        assert_eq!((node.as_str(), victims), ("a", vec!["low".to_owned()]));
        assert!(matches!(decide(&pod("same", spec(1)), &cache, 0), Decision::Unschedulable { .. }));
    }

    #[test]
    fn nominated_node_is_reserved_for_preemptor() {
        let mut cache = cluster(&[json!({"metadata": {"name": "a"}})]);
        let spec = |priority: i32, cpu: &str| json!({"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]});
        cache.add_pod("a", Arc::new(pod("low", spec(1, "3"))));
        let high = Arc::new(pod("high", spec(9, "3")));
        let Decision::Preempt { victims, message: actual, .. } = decide(&high, &cache, 0) else {
            panic!("no preemption")
        };
        assert_eq!(actual, "0/1 nodes are available: 1 Insufficient cpu.");

        cache.record_preemption("a", high.clone(), &victims);
        let full = "0/1 nodes are available: 1 Insufficient cpu. no new claims to deallocate, preemption: ";
        let waits = decide(&high, &cache, 0);
        assert!(matches!(&waits, Decision::Unschedulable { keep_nomination: true, .. }));
        assert_eq!(message(waits), format!("{full}not eligible due to a terminating pod on the nominated node."));

        cache.forget("low");
        assert!(
            matches!(decide(&pod("late", spec(1, "2")), &cache, 0), Decision::Unschedulable { .. }),
            "the capacity is reserved for the nominated Pod"
        );
        assert_eq!(decide(&high, &cache, 0), on("a"));

        cache.add_pod("a", high);
        assert_eq!(decide(&pod("late", spec(1, "1")), &cache, 0), on("a"));
    }

    #[test]
    fn failed_preemption_reports_reason_per_node() {
        let mut cache = cluster(&[json!({"metadata": {"name": "a"}})]);
        let spec = |priority: i32, cpu: &str| json!({"priority": priority, "containers": [{"name": "c", "resources": {"requests": {"cpu": cpu}}}]});
        cache.add_pod("a", Arc::new(pod("low", spec(1, "1"))));
        cache.add_pod("a", Arc::new(pod("top", spec(99, "3"))));
        let actual = message(decide(&pod("high", spec(9, "2")), &cache, 0));
        assert!(actual.ends_with("preemption: 0/1 nodes are available: 1 Insufficient cpu."), "{actual}");
    }

    #[test]
    fn match_fields_restrict_candidate_nodes() {
        let cache = cluster(&[json!({"metadata": {"name": "a"}}), json!({"metadata": {"name": "b"}})]);
        let candidate_names = |names: &[&[&str]]| {
            let field = |values: &&[&str]| json!({"key": "metadata.name", "operator": "In", "values": values});
            let term = json!({"matchFields": names.iter().map(field).collect::<Vec<_>>()});
            json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution":
                {"nodeSelectorTerms": [term]}}}, "containers": [{"name": "c", "resources": {"requests": {"cpu": "9"}}}]})
        };
        let actual = message(decide(&pod("y", candidate_names(&[&["b"]])), &cache, 0));
        let reason = "0/2 nodes are available: 1 Insufficient cpu, 1 node(s) didn't satisfy plugin(s) [NodeAffinity]. ";
        assert!(actual.starts_with(reason), "{actual}");

        let actual = message(decide(&pod("y", candidate_names(&[&["a"], &["b"]])), &cache, 0));
        assert_eq!(actual, "0/2 nodes are available: pod affinity terms conflict. not found");
    }
}
