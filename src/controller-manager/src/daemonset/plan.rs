//! Decides which Pods a DaemonSet creates and deletes, and computes its status.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::{
    api::{
        apps::v1::{DaemonSet, DaemonSetStatus, RollingUpdateDaemonSet},
        core::v1::{Node, Pod, PodTemplateSpec},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};

use super::template::{self, Eligibility};
use crate::{nodes, pods};

/// The cluster state that a reconcile is based on.
#[derive(Debug)]
pub struct ObservedState<'a> {
    /// The DaemonSet being reconciled.
    pub set: &'a DaemonSet,
    /// The Pod template, as built by [`template::build`].
    pub template: &'a PodTemplateSpec,
    /// The hash of the current revision.
    pub hash: &'a str,
    /// All nodes in the cluster.
    pub nodes: &'a [Arc<Node>],
    /// The Pods that the DaemonSet controls.
    pub pods: &'a [Arc<Pod>],
    /// The current time.
    pub now: Timestamp,
}

/// The actions of one reconcile.
#[derive(Debug, Default)]
pub struct Plan {
    /// Names of the nodes that need a new Pod.
    pub create: Vec<String>,
    /// Pods that are duplicates, on an ineligible node, or outdated.
    pub delete: Vec<Arc<Pod>>,
    /// Succeeded or failed Pods with their node names. They are deleted too, the failed ones with backoff.
    pub finished: Vec<(String, Arc<Pod>)>,
}

/// Plans one reconcile. The rolling update advances only when every node already has the right number of Pods.
pub fn plan(observed: &ObservedState<'_>) -> Plan {
    let by_node = ByNode::new(observed);
    let mut plan = Plan::default();
    for (node, eligibility) in &by_node.nodes {
        plan_node(observed, node, *eligibility, by_node.pods_on(node), &mut plan);
    }

    // Pods that target a deleted node can never be scheduled.
    let known: HashSet<&str> = observed.nodes.iter().map(|node| nodes::name(node)).collect();
    let targets_deleted_node = |pod: &&Arc<Pod>| {
        pods::node_name(pod).is_empty()
            && !pods::is_deleting(pod)
            && template::target_node(pod).is_some_and(|node| !known.contains(node))
    };
    plan.delete.extend(observed.pods.iter().filter(targets_deleted_node).cloned());
    if is_rolling_update(observed.set) && plan.create.is_empty() && plan.delete.is_empty() && plan.finished.is_empty() {
        plan_rolling_update(observed, &by_node, &mut plan);
    }
    plan
}

/// The DaemonSet's Pods, grouped by the node that they run on or target.
struct ByNode<'a> {
    nodes: Vec<(&'a str, Eligibility)>,
    pods: BTreeMap<&'a str, Vec<&'a Arc<Pod>>>,
}

impl<'a> ByNode<'a> {
    fn new(observed: &ObservedState<'a>) -> Self {
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for pod in observed.pods.iter().filter(|pod| !(pods::is_deleting(pod) && pods::is_finished(pod))) {
            if let Some(node) = template::target_node(pod) {
                by_node.entry(node).or_default().push(pod);
            }
        }

        // Scheduled Pods first, then oldest first.
        let order = |pod: &&Arc<Pod>| {
            let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
            (pods::node_name(pod).is_empty(), created, pod.metadata.name.clone())
        };
        by_node.values_mut().for_each(|pods| pods.sort_by_key(order));
        let eligibility = |node: &'a Arc<Node>| (nodes::name(node), template::eligibility(observed.template, node));
        Self { nodes: observed.nodes.iter().map(eligibility).collect(), pods: by_node }
    }

    fn pods_on(&self, node: &str) -> &[&'a Arc<Pod>] {
        self.pods.get(node).map(Vec::as_slice).unwrap_or_default()
    }

    fn desired(&self) -> i32 {
        to_i32(self.nodes.iter().filter(|(_, eligibility)| eligibility.should_run).count())
    }
}

fn plan_node(
    observed: &ObservedState<'_>,
    node: &str,
    eligibility: Eligibility,
    node_pods: &[&Arc<Pod>],
    plan: &mut Plan,
) {
    if !eligibility.should_continue_running {
        plan.delete.extend(node_pods.iter().filter(|pod| !pods::is_deleting(pod)).map(|pod| Arc::clone(pod)));
        return;
    }

    if node_pods.is_empty() {
        plan.create.extend(eligibility.should_run.then(|| node.to_owned()));
        return;
    }

    let (finished, running): (Vec<_>, Vec<_>) =
        node_pods.iter().filter(|pod| !pods::is_deleting(pod)).partition(|pod| pods::is_finished(pod));
    plan.finished.extend(finished.into_iter().map(|pod| (node.to_owned(), Arc::clone(pod))));
    if !allows_surge(observed) {
        plan.delete.extend(running.into_iter().skip(1).cloned());
        return;
    }

    if running.is_empty() && node_pods.iter().all(|pod| pods::is_deleting(pod)) && eligibility.should_run {
        // With surge, the replacement does not wait for the terminating Pod.
        plan.create.push(node.to_owned());
        return;
    }

    if running.len() > 1 {
        plan.delete.extend(surplus(observed, &running));
    }
}

/// Returns the excess Pods on a node when surge is enabled. The oldest updated Pod stays. So does the oldest outdated
/// Pod, while it is ready and the updated one is not yet available.
fn surplus(observed: &ObservedState<'_>, running: &[&Arc<Pod>]) -> Vec<Arc<Pod>> {
    let (mut new, mut old, mut surplus) = (None, None, Vec::new());
    let generation = template::generation(observed.set);
    for pod in running {
        let updated = template::is_updated(pod, observed.hash, generation);
        let oldest = if updated { &mut new } else { &mut old };
        match oldest {
            None => *oldest = Some(Arc::clone(pod)),
            Some(_) => surplus.push(Arc::clone(pod)),
        }
    }

    if let (Some(new), Some(old)) = (new, old)
        && (!pods::is_ready(&old) || is_available(observed, &new))
    {
        surplus.push(old);
    }
    surplus
}

/// The non-terminating Pods on one node during a rolling update.
enum NodePods<'a> {
    /// More than one old or more than one new Pod.
    Duplicates,
    Empty,
    New(&'a Arc<Pod>),
    Old(&'a Arc<Pod>),
    Both {
        new: &'a Arc<Pod>,
        old: &'a Arc<Pod>,
    },
}

fn classify<'a>(observed: &ObservedState<'_>, node_pods: &[&'a Arc<Pod>]) -> NodePods<'a> {
    let generation = template::generation(observed.set);
    let live = node_pods.iter().copied().filter(|pod| !pods::is_deleting(pod));
    let (new, old): (Vec<_>, Vec<_>) = live.partition(|pod| template::is_updated(pod, observed.hash, generation));
    match (new.as_slice(), old.as_slice()) {
        ([], []) => NodePods::Empty,
        ([new], []) => NodePods::New(new),
        ([], [old]) => NodePods::Old(old),
        ([new], [old]) => NodePods::Both { new, old },
        _ => NodePods::Duplicates,
    }
}

fn plan_rolling_update(observed: &ObservedState<'_>, by_node: &ByNode<'_>, plan: &mut Plan) {
    let (surge, unavailable) = rollout_limits(observed.set, by_node.desired());
    let nodes: Vec<&str> = by_node
        .nodes
        .iter()
        .filter(|(node, eligibility)| eligibility.should_run || !by_node.pods_on(node).is_empty())
        .map(|(node, _)| *node)
        .collect();

    if surge == 0 {
        roll_by_deleting(observed, by_node, &nodes, unavailable, plan)
    } else {
        roll_by_surge(observed, by_node, &nodes, surge, plan)
    }
}

/// Deletes old Pods within the `maxUnavailable` budget. Old Pods that are already unavailable are always deleted.
fn roll_by_deleting(
    observed: &ObservedState<'_>,
    by_node: &ByNode<'_>,
    nodes: &[&str],
    max_unavailable: usize,
    plan: &mut Plan,
) {
    let (mut missing, mut candidates) = (0, Vec::new());
    for node in nodes {
        match classify(observed, by_node.pods_on(node)) {
            NodePods::New(pod) if is_available(observed, pod) => {}
            NodePods::Old(pod) if is_available(observed, pod) => candidates.push(Arc::clone(pod)),
            NodePods::Old(pod) => {
                missing += 1;
                plan.delete.push(Arc::clone(pod));
            }
            _ => missing += 1,
        }
    }

    plan.delete.extend(candidates.into_iter().take(max_unavailable.saturating_sub(missing)));
}

/// Creates new Pods next to old ones within the `maxSurge` budget. An old Pod is deleted once its replacement is
/// available.
fn roll_by_surge(
    observed: &ObservedState<'_>,
    by_node: &ByNode<'_>,
    nodes: &[&str],
    max_surge: usize,
    plan: &mut Plan,
) {
    let (mut surging, mut candidates) = (0, Vec::new());
    for node in nodes {
        match classify(observed, by_node.pods_on(node)) {
            NodePods::Duplicates => surging += 1,
            NodePods::Old(pod) if is_available(observed, pod) => candidates.push((*node).to_owned()),
            NodePods::Old(_) => plan.create.push((*node).to_owned()),
            NodePods::Both { new, old } if is_available(observed, new) => plan.delete.push(Arc::clone(old)),
            NodePods::Both { .. } => surging += 1,
            NodePods::Empty | NodePods::New(_) => {}
        }
    }
    plan.create.extend(candidates.into_iter().take(max_surge.saturating_sub(surging)));
}

fn is_available(observed: &ObservedState<'_>, pod: &Pod) -> bool {
    pods::is_available(pod, min_ready_seconds(observed.set), observed.now)
}

/// Returns `spec.minReadySeconds`.
pub fn min_ready_seconds(set: &DaemonSet) -> i32 {
    set.spec.as_ref().and_then(|spec| spec.min_ready_seconds).unwrap_or_default()
}

fn is_rolling_update(set: &DaemonSet) -> bool {
    let strategy = set.spec.as_ref().and_then(|spec| spec.update_strategy.as_ref());
    strategy.and_then(|strategy| strategy.type_.as_deref()) != Some("OnDelete")
}

fn rolling(set: &DaemonSet) -> Option<&RollingUpdateDaemonSet> {
    set.spec.as_ref()?.update_strategy.as_ref()?.rolling_update.as_ref()
}

fn allows_surge(observed: &ObservedState<'_>) -> bool {
    let surge = rolling(observed.set).and_then(|rolling| rolling.max_surge.as_ref());
    is_rolling_update(observed.set) && scaled(surge, 0, 100) > 0
}

/// Returns `maxSurge` and `maxUnavailable` as Pod counts.
fn rollout_limits(set: &DaemonSet, desired: i32) -> (usize, usize) {
    let rolling = rolling(set);
    let surge = scaled(rolling.and_then(|rolling| rolling.max_surge.as_ref()), 0, desired);
    let unavailable = scaled(rolling.and_then(|rolling| rolling.max_unavailable.as_ref()), 1, desired);
    if surge == 0 && unavailable == 0 { (0, 1) } else { (surge, unavailable) }
}

fn scaled(value: Option<&IntOrString>, default: i32, total: i32) -> usize {
    use apimachinery::intstr::IntOrString as Value;
    let value = match value {
        Some(IntOrString::Int(count)) => Value::Int(*count),
        Some(IntOrString::String(text)) => Value::String(text.clone()),
        None => Value::Int(default),
    };
    usize::try_from(value.scaled(total.into(), true).unwrap_or_default()).unwrap_or_default()
}

/// Computes the DaemonSet's status.
pub fn status(observed: &ObservedState<'_>) -> DaemonSetStatus {
    let by_node = ByNode::new(observed);
    let previous = observed.set.status.clone().unwrap_or_default();
    let generation = template::generation(observed.set);
    let (mut scheduled, mut misscheduled, mut ready, mut available, mut updated) = (0, 0, 0, 0, 0);
    for (node, eligibility) in &by_node.nodes {
        let Some(pod) = by_node.pods_on(node).first() else { continue };
        if !eligibility.should_run {
            misscheduled += 1;
            continue;
        }
        scheduled += 1;
        ready += i32::from(pods::is_ready(pod));
        available += i32::from(is_available(observed, pod));
        updated += i32::from(template::is_updated(pod, observed.hash, generation));
    }

    let non_zero = |count: i32| Some(count).filter(|count| *count != 0);
    DaemonSetStatus {
        current_number_scheduled: scheduled,
        desired_number_scheduled: by_node.desired(),
        number_available: non_zero(available),
        number_misscheduled: misscheduled,
        number_ready: ready,
        number_unavailable: non_zero(by_node.desired() - available),
        observed_generation: observed.set.metadata.generation,
        updated_number_scheduled: non_zero(updated),
        collision_count: previous.collision_count,
        conditions: previous.conditions,
    }
}

fn to_i32(count: usize) -> i32 {
    i32::try_from(count).unwrap_or(i32::MAX)
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
