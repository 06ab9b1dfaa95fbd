//! Preemption: selects lower-priority Pods to delete so that a higher-priority Pod fits.
//!
//! On each node where preemption might help, all lower-priority Pods are removed. If the preemptor then fits, they are
//! reprieved one at a time as long as it still fits: first those protected by a PodDisruptionBudget (PDB), then by
//! descending priority. Nodes are ranked by fewest PDB violations, lowest maximum victim priority, lowest sum of
//! priorities, fewest victims, and latest start time.

use std::{cmp::Reverse, sync::Arc};

use apimachinery::selectors::matches_selector;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;

use crate::{cache::NodeInfo, framework::Cycle, plugins::Rejection, pod::PodInfo};

/// The upstream reason for a node whose rejection is unresolvable.
const NOT_HELPFUL: &str = "Preemption is not helpful for scheduling";
/// The upstream reason for a node without lower-priority Pods.
const NO_VICTIMS: &str = "No preemption victims found for incoming pod";

/// The Pods to preempt on one node.
struct Victims {
    pods: Vec<Arc<PodInfo>>,
    /// The number of victims whose deletion violates a PDB.
    violations: usize,
}

/// The result of a search for preemption victims.
#[derive(Debug)]
pub enum PreemptionResult {
    /// The selected node and the UIDs of its victims.
    Candidate(String, Vec<String>),
    /// No node is a candidate. Holds at least one reason per node.
    NoCandidate(Vec<String>),
}

/// Returns the reason, if any, that the Pod is not eligible to preempt others.
pub fn ineligible_reason(cycle: &Cycle<'_>, rejections: &[(&NodeInfo, Rejection)]) -> Option<&'static str> {
    let policy = cycle.pod.pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref());
    if policy == Some("Never") {
        return Some("not eligible due to preemptionPolicy=Never.");
    }
    let nominated = cycle.cache.nominated_node(cycle.pod)?;
    let (node, _) = rejections.iter().find(|(node, rejection)| node.name == nominated && !rejection.unresolvable)?;
    let mut lower_priority = node.pods.values().filter(|pod| pod.priority < cycle.pod.priority);
    let terminating = lower_priority.any(|pod| cycle.cache.is_victim(pod));
    terminating.then_some("not eligible due to a terminating pod on the nominated node.")
}

/// Finds the node on which preemption is least disruptive.
pub fn find(cycle: &Cycle<'_>, rejections: &[(&NodeInfo, Rejection)]) -> PreemptionResult {
    let mut reasons = Vec::new();
    let mut candidates = Vec::new();
    for (node, rejection) in rejections {
        if rejection.unresolvable {
            reasons.push(NOT_HELPFUL.to_owned());
            continue;
        }
        match victims(cycle, node) {
            Ok(victims) => candidates.push((*node, victims)),
            Err(node_reasons) => reasons.extend(node_reasons),
        }
    }

    let cost = |victims: &Victims| {
        let priorities = || victims.pods.iter().map(|pod| pod.priority);
        let highest = priorities().max();
        let sum: i64 = priorities().map(|priority| i64::from(priority) + i64::from(i32::MAX) + 1).sum();
        let earliest =
            victims.pods.iter().filter(|pod| Some(pod.priority) == highest).map(|pod| start_time_key(pod)).min();
        (victims.violations, highest, sum, victims.pods.len(), Reverse(earliest))
    };

    match candidates.into_iter().min_by_key(|(_, victims)| cost(victims)) {
        Some((node, victims)) => {
            PreemptionResult::Candidate(node.name.clone(), victims.pods.iter().map(|pod| pod.uid.clone()).collect())
        }
        None => PreemptionResult::NoCandidate(reasons),
    }
}

/// Returns a sort key for the start time. A Pod that has not started sorts last.
fn start_time_key(pod: &PodInfo) -> (bool, Option<Time>) {
    let time = pod.pod.status.as_ref().and_then(|status| status.start_time.clone());
    (time.is_none(), time)
}

/// Returns a minimal set of victims on `node`, or the reasons that preemption does not help there.
fn victims(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<Victims, Vec<String>> {
    let mut lower_priority: Vec<_> =
        node.pods.values().filter(|pod| pod.priority < cycle.pod.priority).cloned().collect();
    if lower_priority.is_empty() {
        return Err(vec![NO_VICTIMS.to_owned()]);
    }

    let mut simulated = node.clone();
    lower_priority.iter().for_each(|pod| drop(simulated.remove(&pod.uid)));
    if let Some(rejection) = cycle.with(&simulated).filter_node(&simulated) {
        return Err(rejection.reasons);
    }

    lower_priority.sort_by_cached_key(|pod| (Reverse(pod.priority), start_time_key(pod), pod.key()));
    let (violating, non_violating) = partition_by_pdb_violation(cycle, lower_priority);
    let mut victims = Victims { pods: Vec::new(), violations: 0 };
    for (pod, violates) in
        violating.into_iter().map(|pod| (pod, true)).chain(non_violating.into_iter().map(|pod| (pod, false)))
    {
        simulated.add(pod.clone());
        if cycle.with(&simulated).filter_node(&simulated).is_some() {
            simulated.remove(&pod.uid);
            victims.violations += usize::from(violates);
            victims.pods.push(pod);
        }
    }

    Ok(victims)
}

/// Splits `pods` into those whose deletion would violate a PDB and the rest.
fn partition_by_pdb_violation(cycle: &Cycle<'_>, pods: Vec<Arc<PodInfo>>) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let budgets: Vec<_> = cycle.cache.budgets.values().collect();
    let status = |index: usize| budgets[index].status.as_ref();
    let mut allowed: Vec<i32> = (0..budgets.len())
        .map(|index| status(index).and_then(|status| status.disruptions_allowed).unwrap_or_default())
        .collect();
    pods.into_iter().partition(|pod| {
        let mut violates = false;
        for (index, budget) in budgets.iter().enumerate() {
            let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            let empty = selector.is_none_or(|selector| {
                selector.match_labels.as_ref().is_none_or(|labels| labels.is_empty())
                    && selector.match_expressions.as_ref().is_none_or(Vec::is_empty)
            });
            let covers = budget.namespace().as_deref() == Some(pod.namespace.as_str())
                && !empty
                && !pod.labels().is_empty()
                && matches_selector(selector, pod.labels());

            let counted = status(index).and_then(|status| status.disrupted_pods.as_ref());
            if covers && counted.is_none_or(|disrupted| !disrupted.contains_key(&pod.name)) {
                allowed[index] -= 1;
                violates |= allowed[index] < 0;
            }
        }

        violates
    })
}
