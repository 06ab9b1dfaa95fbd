//! Who has to leave so that a more important pod can run.
//!
//! On each node that others' leaving could help, all less important pods are taken away; if the pod fits then, they
//! are let back one by one, those first whose leaving a disruption budget forbids, then the most important, as long as it
//! still fits. The node where the least harm is done is chosen: the fewest broken budgets, then the lowest of the highest
//! priorities, then of their sum, then the fewest, then those that started last.

use std::{cmp::Reverse, sync::Arc};

use component_helpers::labels::selects;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;

use crate::{cache::NodeInfo, framework::Cycle, plugins::Refusal, pod::PodInfo};

/// Why nobody has to leave a node that would not take the pod anyway.
const USELESS: &str = "Preemption is not helpful for scheduling";
/// Why nobody has to leave a node where all are as important.
const NOBODY: &str = "No preemption victims found for incoming pod";

/// Those that must leave a node.
struct Victims {
    pods: Vec<Arc<PodInfo>>,
    /// How many of them a budget would keep.
    violations: usize,
}

/// What making room comes to.
#[derive(Debug)]
pub enum Room {
    /// On this node, when these pods (by uid) have left it.
    On(String, Vec<String>),
    /// Nowhere; a reason or several for each node.
    Nowhere(Vec<String>),
}

/// Why the pod may make nobody leave, if it may not.
pub fn forbidden(cycle: &Cycle<'_>, refusals: &[(&NodeInfo, Refusal)]) -> Option<&'static str> {
    let policy = cycle.pod.pod.spec.as_ref().and_then(|spec| spec.preemption_policy.as_deref());
    if policy == Some("Never") {
        return Some("not eligible due to preemptionPolicy=Never.");
    }
    let nominated = cycle.cache.nominated_node(cycle.pod)?;
    let (node, _) = refusals.iter().find(|(node, refusal)| node.name == nominated && !refusal.unresolvable)?;
    let mut lesser = node.pods.values().filter(|pod| pod.priority < cycle.pod.priority);
    let leaving = lesser.any(|pod| cycle.cache.is_leaving(pod));
    leaving.then_some("not eligible due to a terminating pod on the nominated node.")
}

/// Where others would have to leave.
pub fn find(cycle: &Cycle<'_>, refusals: &[(&NodeInfo, Refusal)]) -> Room {
    let mut reasons = Vec::new();
    let mut candidates = Vec::new();
    for (node, refusal) in refusals {
        if refusal.unresolvable {
            reasons.push(USELESS.to_owned());
            continue;
        }
        match victims(cycle, node) {
            Ok(victims) => candidates.push((*node, victims)),
            Err(why) => reasons.extend(why),
        }
    }
    let harm = |victims: &Victims| {
        let priorities = || victims.pods.iter().map(|pod| pod.priority);
        let highest = priorities().max();
        let sum: i64 = priorities().map(|priority| i64::from(priority) + i64::from(i32::MAX) + 1).sum();
        let earliest = victims.pods.iter().filter(|pod| Some(pod.priority) == highest).map(|pod| started(pod)).min();
        (victims.violations, highest, sum, victims.pods.len(), Reverse(earliest))
    };
    match candidates.into_iter().min_by_key(|(_, victims)| harm(victims)) {
        Some((node, victims)) => Room::On(node.name.clone(), victims.pods.iter().map(|pod| pod.uid.clone()).collect()),
        None => Room::Nowhere(reasons),
    }
}

/// When a pod started; one that has not starts after all others.
fn started(pod: &PodInfo) -> (bool, Option<Time>) {
    let time = pod.pod.status.as_ref().and_then(|status| status.start_time.clone());
    (time.is_none(), time)
}

/// The fewest that must leave `node`, or why nobody's leaving helps.
fn victims(cycle: &Cycle<'_>, node: &NodeInfo) -> Result<Victims, Vec<String>> {
    let mut rest = node.clone();
    let mut lesser: Vec<_> = node.pods.values().filter(|pod| pod.priority < cycle.pod.priority).cloned().collect();
    if lesser.is_empty() {
        return Err(vec![NOBODY.to_owned()]);
    }
    lesser.iter().for_each(|pod| drop(rest.remove(&pod.uid)));
    if let Some(refusal) = cycle.with(&rest).judge(&rest) {
        return Err(refusal.reasons);
    }
    lesser.sort_by_cached_key(|pod| (Reverse(pod.priority), started(pod), pod.key()));
    let (kept, free) = by_budgets(cycle, lesser);
    let mut victims = Victims { pods: Vec::new(), violations: 0 };
    for (pod, violates) in kept.into_iter().map(|pod| (pod, true)).chain(free.into_iter().map(|pod| (pod, false))) {
        rest.add(pod.clone());
        if cycle.with(&rest).judge(&rest).is_some() {
            rest.remove(&pod.uid);
            victims.violations += usize::from(violates);
            victims.pods.push(pod);
        }
    }
    Ok(victims)
}

/// The pods whose leaving some budget forbids, and the others.
fn by_budgets(cycle: &Cycle<'_>, pods: Vec<Arc<PodInfo>>) -> (Vec<Arc<PodInfo>>, Vec<Arc<PodInfo>>) {
    let budgets: Vec<_> = cycle.cache.budgets.values().collect();
    let status = |at: usize| budgets[at].status.as_ref();
    let mut allowed: Vec<i32> = (0..budgets.len())
        .map(|at| status(at).and_then(|status| status.disruptions_allowed).unwrap_or_default())
        .collect();
    pods.into_iter().partition(|pod| {
        let mut violates = false;
        for (at, budget) in budgets.iter().enumerate() {
            let selector = budget.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            let empty = selector.is_none_or(|selector| {
                selector.match_labels.as_ref().is_none_or(|labels| labels.is_empty())
                    && selector.match_expressions.as_ref().is_none_or(Vec::is_empty)
            });
            let covers = budget.namespace().as_deref() == Some(pod.namespace.as_str())
                && !empty
                && !pod.labels.is_empty()
                && selects(selector, &pod.labels);
            let counted = status(at).and_then(|status| status.disrupted_pods.as_ref());
            if covers && counted.is_none_or(|disrupted| !disrupted.contains_key(&pod.name)) {
                allowed[at] -= 1;
                violates |= allowed[at] < 0;
            }
        }
        violates
    })
}
