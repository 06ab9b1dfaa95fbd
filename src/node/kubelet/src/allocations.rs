//! Tracks the node resources allocated to each Pod, for admission and in-place resize.
//!
//! A new Pod is admitted if it fits, which it normally does unless it bypassed the scheduler. A resize is granted if
//! there is capacity and deferred otherwise. Freed capacity is assigned to deferred resizes in priority order before
//! their workers are woken.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use component_helpers::{
    host_ports::HostPort,
    resources::{Requests, Resources},
};
use k8s_openapi::{
    api::core::v1::{Node, Pod},
    apimachinery::pkg::api::resource::Quantity,
};
use kubelet_base::{pod::PodExt, resources::qos_class, shrink_if_sparse};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::pod::{
    admission::AdmissionRejection,
    predicates::{NodeView, OtherPods, PredicateFailure, check_predicates},
    preemption::pods_to_preempt,
};

/// The reason and message of a `PodResizePending` condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResizeRejection {
    /// `Deferred`, or `Infeasible` if the resize can never fit this node.
    pub reason: &'static str,
    /// Describes the insufficient resource.
    pub message: String,
}

/// The resource allocations of all Pods on the node.
pub struct Allocations {
    /// The locally measured allocatable resources, which override those in the Node object.
    own: Resources,
    state: Mutex<State>,
    node_synced: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    node: NodeView,
    /// Allocations by Pod UID.
    pods: HashMap<String, PodAllocation>,
    /// The sum of all allocations.
    used: Resources,
    /// The UIDs of the Pods that bind host ports.
    with_host_ports: BTreeSet<String>,
    /// Deferred resizes, ordered by priority, then Guaranteed QoS first, then by age.
    deferred: Vec<DeferredResize>,
}

/// The node resources that one Pod holds or requests.
#[derive(Debug, Clone, Default)]
pub struct PodAllocation {
    /// The Pod's effective requests.
    pub requests: Resources,
    /// The host ports that the Pod binds.
    pub host_ports: BTreeSet<HostPort>,
    /// The Pod's QoS class.
    pub qos: QosClass,
    /// The Pod's `spec.priority`.
    pub priority: Option<i32>,
    /// Whether this is a static or system-critical Pod.
    pub is_critical: bool,
}

/// A QoS class. Lower classes are preempted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum QosClass {
    /// No requests or limits.
    #[default]
    BestEffort,
    /// Some requests or limits.
    Burstable,
    /// Requests equal limits.
    Guaranteed,
}

struct DeferredResize {
    uid: String,
    desired: PodAllocation,
    wake: Arc<dyn Fn() + Send + Sync>,
}

impl DeferredResize {
    fn rank(&self) -> (Reverse<i32>, bool) {
        (Reverse(self.desired.priority.unwrap_or(0)), self.desired.qos != QosClass::Guaranteed)
    }
}

impl PodAllocation {
    /// Computes the allocation that `pod` requests.
    pub fn of(pod: &Pod) -> Self {
        let spec = pod.pod_spec();
        let qos = match qos_class(pod) {
            "Guaranteed" => QosClass::Guaranteed,
            "Burstable" => QosClass::Burstable,
            _ => QosClass::BestEffort,
        };

        Self {
            requests: spec.map(|spec| Requests::of(spec).real).unwrap_or_default(),
            host_ports: spec.map(HostPort::all_of).unwrap_or_default(),
            qos,
            priority: spec.and_then(|spec| spec.priority),
            is_critical: pod.is_critical(),
        }
    }
}

impl State {
    fn insert(&mut self, uid: &str, allocation: PodAllocation) {
        self.remove(uid);
        self.used.add(&allocation.requests);
        if !allocation.host_ports.is_empty() {
            self.with_host_ports.insert(uid.to_owned());
        }
        self.pods.insert(uid.to_owned(), allocation);
    }

    fn remove(&mut self, uid: &str) {
        if let Some(allocation) = self.pods.remove(uid) {
            self.used.subtract(&allocation.requests);
            self.with_host_ports.remove(uid);
            shrink_if_sparse(&mut self.pods);
        }
    }

    fn check_resize(&self, uid: &str, desired: &PodAllocation) -> Result<(), ResizeRejection> {
        let current = self.pods.get(uid);
        let usage = |name: &'static str| {
            let current = current.map_or(0, |allocation| allocation.requests.get(name));
            (name, desired.requests.get(name), current, self.used.get(name) - current, self.node.allocatable.get(name))
        };

        // Only resources that grow can fail to fit.
        let growing: Vec<_> =
            ["cpu", "memory"].map(usage).into_iter().filter(|(_, desired, current, ..)| desired > current).collect();
        if let Some((name, desired, _, _, node)) = growing.iter().rfind(|(_, desired, _, _, node)| desired > node) {
            let message = format!("Node didn't have enough capacity: {name}, requested: {desired}, capacity: {node}");
            return Err(ResizeRejection { reason: "Infeasible", message });
        }

        match growing.iter().find(|(_, desired, _, used, node)| desired.saturating_add(*used) > *node) {
            Some((name, desired, _, used, node)) => {
                let message = format!(
                    "Node didn't have enough resource: {name}, requested: {desired}, used: {used}, capacity: {node}"
                );
                Err(ResizeRejection { reason: "Deferred", message })
            }
            None => Ok(()),
        }
    }

    fn grant_deferred(&mut self) {
        let mut index = 0;
        while let Some(DeferredResize { uid, desired, .. }) = self.deferred.get(index) {
            if self.check_resize(uid, desired).is_err() {
                index += 1;
                continue;
            }
            let DeferredResize { uid, desired, wake } = self.deferred.remove(index);
            self.insert(&uid, desired);
            wake();
        }
    }
}

impl Allocations {
    /// Creates an empty tracker. `node` describes the node until the API server's version is known.
    pub fn new(own: &BTreeMap<String, Quantity>, node: NodeView) -> Self {
        let own = Resources::from_list(Some(own));
        let state = State { node: NodeView { allocatable: own.clone(), ..node }, ..State::default() };
        Self { own, state: Mutex::new(state), node_synced: watch::Sender::new(false) }
    }

    /// Updates the node's labels, taints and extended resources from its API object.
    pub fn update_node(&self, node: &Node) {
        let mut view = NodeView::of(node);
        self.own.iter().for_each(|(name, amount)| view.allocatable.set(name, amount));
        self.state.lock().node = view;
        self.node_synced.send_replace(true);
    }

    /// Waits until the Node object has been received from the API server.
    pub async fn wait_for_node(&self) {
        // `self` owns the sender, so the channel cannot close.
        let _ = self.node_synced.subscribe().wait_for(|known| *known).await;
    }

    /// Returns the UID of the Node object, or an empty string if it is not known yet.
    pub fn node_uid(&self) -> String {
        self.state.lock().node.uid.clone()
    }

    /// Returns whether the cached Node fails the Pod's `nodeSelector` or required node affinity.
    pub fn violates_node_affinity(&self, pod: &Pod) -> bool {
        !self.state.lock().node.is_selected(pod)
    }

    /// Admits a new Pod. Returns the UIDs of the Pods to preempt, whose allocations are already released.
    ///
    /// # Errors
    /// Returns the first predicate that the Pod fails.
    pub fn admit(&self, pod: &Pod) -> Result<Vec<String>, AdmissionRejection> {
        let allocation = PodAllocation::of(pod);
        let mut state = self.state.lock();
        let others = OtherPods {
            used: &state.used,
            count: state.pods.len(),
            host_ports: &|port| {
                let mut others = state.with_host_ports.iter().filter_map(|uid| state.pods.get(uid));
                others.any(|other| other.host_ports.iter().any(|own| port.conflicts(own)))
            },
        };
        let mut failures = check_predicates(pod, &allocation, &state.node, &others);
        let mut preempted = Vec::new();
        if allocation.is_critical && !failures.is_empty() {
            let is_lacking = |failure: &PredicateFailure| matches!(failure, PredicateFailure::Insufficient(_));
            if failures.iter().all(is_lacking) {
                preempted = pods_to_preempt(&allocation, &failures, &state.pods)?;
                failures.clear();
            }
            failures.retain(|failure| !is_lacking(failure));
        }

        if let Some(first) = failures.first() {
            return Err(first.into());
        }
        preempted.iter().for_each(|uid| state.remove(uid));
        state.insert(pod.uid(), allocation);
        Ok(preempted)
    }

    /// Allocates the Pod's current requests unconditionally and cancels its deferred resize.
    pub fn allocate(&self, pod: &Pod) {
        let mut state = self.state.lock();
        state.deferred.retain(|deferred| deferred.uid != pod.uid());
        state.insert(pod.uid(), PodAllocation::of(pod));
        state.grant_deferred();
    }

    /// Releases the allocation of a terminated Pod.
    pub fn release(&self, uid: &str) {
        let mut state = self.state.lock();
        state.deferred.retain(|deferred| deferred.uid != uid);
        state.remove(uid);
        state.grant_deferred();
    }

    /// Requests a resize to the resources in `pod`. If it is deferred, `wake` is called once it has been granted.
    ///
    /// # Errors
    /// Returns a rejection if the resize is deferred or infeasible.
    pub fn request_resize(&self, pod: &Pod, wake: Arc<dyn Fn() + Send + Sync>) -> Result<(), ResizeRejection> {
        let uid = pod.uid();
        let desired = PodAllocation::of(pod);
        let mut state = self.state.lock();
        let result = state.check_resize(uid, &desired);
        let is_deferred = result.as_ref().is_err_and(|rejection| rejection.reason == "Deferred");
        if !is_deferred {
            state.deferred.retain(|deferred| deferred.uid != uid);
        } else if let Some(deferred) = state.deferred.iter_mut().find(|deferred| deferred.uid == uid) {
            deferred.desired = desired.clone();
        } else {
            state.deferred.push(DeferredResize { uid: uid.to_owned(), desired: desired.clone(), wake });
            state.deferred.sort_by_key(DeferredResize::rank);
        }

        if result.is_ok() {
            state.insert(uid, desired);
            state.grant_deferred();
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use serde_json::{Value, json};

    use super::*;

    fn pod(uid: &str, cpu: &str, priority: i32) -> Pod {
        let resources = json!({"requests": {"cpu": cpu, "memory": "1Mi"}});
        with(uid, json!({"priority": priority, "containers": [{"name": "c", "resources": resources}]}))
    }

    fn with(uid: &str, spec: Value) -> Pod {
        serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": spec})).expect("a pod")
    }

    fn node(cpu: &str, pods: &str) -> Allocations {
        let own = [("cpu", cpu), ("memory", "1Gi"), ("pods", pods)];
        let own = own.map(|(name, amount)| (name.to_owned(), Quantity(amount.to_owned()))).into();
        Allocations::new(&own, NodeView { name: "n".to_owned(), ..NodeView::default() })
    }

    fn describe(outcome: Result<Vec<String>, AdmissionRejection>) -> String {
        outcome.map_or_else(
            |rejected| format!("{}: {}", rejected.reason, rejected.message),
            |preempted| preempted.join(","),
        )
    }

    #[test]
    fn deferred_resizes_are_granted_by_priority() {
        let allocations = node("4", "9");
        for uid in ["a", "b", "c"] {
            allocations.allocate(&pod(uid, "1", 0));
        }

        let woken = Arc::new(AtomicUsize::new(0));
        let wake = || -> Arc<dyn Fn() + Send + Sync> {
            let woken = woken.clone();
            Arc::new(move || {
                woken.fetch_add(1, Ordering::Relaxed);
            })
        };
        let rejected = |result: Result<(), ResizeRejection>| result.expect_err("insufficient capacity");
        let infeasible = rejected(allocations.request_resize(&pod("a", "5", 0), wake()));
        assert_eq!(infeasible.message, "Node didn't have enough capacity: cpu, requested: 5000, capacity: 4000");

        let postponed = rejected(allocations.request_resize(&pod("a", "2500m", 0), wake()));
        let cause = "Node didn't have enough resource: cpu, requested: 2500, used: 2000, capacity: 4000";
        assert_eq!(
            (infeasible.reason, postponed.reason, postponed.message.as_str()),
            ("Infeasible", "Deferred", cause)
        );
        assert_eq!(rejected(allocations.request_resize(&pod("b", "2500m", 9), wake())).reason, "Deferred");

        allocations.release("c");
        assert_eq!(woken.load(Ordering::Relaxed), 1);
        assert_eq!(
            allocations.request_resize(&pod("b", "2500m", 9), wake()),
            Ok(()),
            "the deferred resize was granted"
        );
        assert_eq!(rejected(allocations.request_resize(&pod("a", "2500m", 0), wake())).reason, "Deferred");
        assert_eq!(allocations.request_resize(&pod("a", "500m", 0), wake()), Ok(()), "shrinking always fits");
    }

    #[test]
    fn new_pods_must_fit_beside_existing_allocations() {
        let allocations = node("2", "2");
        allocations.allocate(&pod("before", "1900m", 0));
        let cause = "OutOfcpu: Node didn't have enough resource: cpu, requested: 4000, used: 1900, capacity: 2000";
        assert_eq!(describe(allocations.admit(&pod("new", "4", 0))), cause);
        assert_eq!(describe(allocations.admit(&pod("small", "100m", 0))), "");
        let cause = "OutOfpods: Node didn't have enough resource: pods, requested: 1, used: 2, capacity: 2";
        assert_eq!(describe(allocations.admit(&pod("third", "0", 0))), cause);
        allocations.release("before");
        assert_eq!(describe(allocations.admit(&pod("third", "1", 0))), "", "a rejected Pod holds no allocation");
    }

    #[test]
    fn critical_pod_preempts_others_only_if_that_helps() {
        let allocations = node("2", "9");
        allocations.allocate(&pod("large", "1500m", 0));
        allocations.allocate(&pod("small", "400m", 0));
        let critical = pod("critical", "500m", 2_000_000_000);
        assert_eq!(describe(allocations.admit(&critical)), "small", "the smaller Pod is preempted");
        assert_eq!(describe(allocations.admit(&pod("late", "1", 0))).split(':').next(), Some("OutOfcpu"));
        let cause = "UnexpectedAdmissionError: Unexpected error while attempting to recover from admission failure: preemption: \
                   error finding a set of pods to preempt: no set of running pods found to reclaim resources: \
                   [(res: cpu, q: 1500), ]";
        assert_eq!(describe(allocations.admit(&pod("huge", "3", 2_000_000_000))), cause);
    }
}
