//! What pods have of this node, who is taken, and who waits for more.
//!
//! A pod that comes to this node is taken if it fits: the scheduler saw to that, unless somebody else sent it. One that asks for
//! more while it is here (a resize) gets it when there is room, and waits otherwise. Room that others leave goes to who waits,
//! the most important first, before anybody is told.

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
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    pod::{
        admission::Rejected,
        predicates::{Misfit, NodeView, Others, misfits},
        preemption::pods_to_preempt,
        traits::PodExt,
    },
    status::qos_class,
};

/// Why a pod does not get what it asks for now, as the reason of its condition, and for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// `Deferred`, or `Infeasible` when waiting is no use.
    pub reason: &'static str,
    /// What there is too little of.
    pub message: String,
}

/// What the pods of one node have.
pub struct Allocations {
    /// What the node has, whatever the API server says.
    own: Resources,
    state: Mutex<State>,
    is_known: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    node: NodeView,
    /// By the uids of pods.
    promised: HashMap<String, Share>,
    /// What they have together.
    used: Resources,
    /// The most important first, then who has waited longest.
    waiting: Vec<Waiting>,
}

/// What one pod has of its node.
#[derive(Debug, Clone, Default)]
pub struct Share {
    /// What it asks for.
    pub requests: Resources,
    /// The node's ports that it takes.
    pub host_ports: BTreeSet<HostPort>,
    /// How much it is promised of what it may use.
    pub quality: Quality,
    /// More is more important.
    pub priority: Option<i32>,
    /// The node or the cluster does not work without it.
    pub is_critical: bool,
}

/// How much a pod is promised of what it may use: who is promised more goes later.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Quality {
    /// Nothing.
    #[default]
    BestEffort,
    /// A part.
    Burstable,
    /// All.
    Guaranteed,
}

struct Waiting {
    uid: String,
    wanted: Share,
    wake: Arc<dyn Fn() + Send + Sync>,
}

impl Waiting {
    fn rank(&self) -> (Reverse<i32>, bool) {
        (Reverse(self.wanted.priority.unwrap_or(0)), self.wanted.quality != Quality::Guaranteed)
    }
}

impl Share {
    /// What `pod` asks for.
    pub fn of(pod: &Pod) -> Self {
        let spec = pod.pod_spec();
        let quality = match qos_class(pod) {
            "Guaranteed" => Quality::Guaranteed,
            "Burstable" => Quality::Burstable,
            _ => Quality::BestEffort,
        };
        Self {
            requests: spec.map(|spec| Requests::of(spec).real).unwrap_or_default(),
            host_ports: spec.map(HostPort::all_of).unwrap_or_default(),
            quality,
            priority: spec.and_then(|spec| spec.priority),
            is_critical: pod.is_critical(),
        }
    }
}

impl State {
    fn give(&mut self, uid: &str, share: Share) {
        self.take(uid);
        self.used.add(&share.requests);
        self.promised.insert(uid.to_owned(), share);
    }

    fn take(&mut self, uid: &str) {
        if let Some(share) = self.promised.remove(uid) {
            self.used.subtract(&share.requests);
        }
    }

    fn judge(&self, uid: &str, wanted: &Share) -> Result<(), Refusal> {
        let has = self.promised.get(uid);
        let part = |name: &'static str| {
            let has = has.map_or(0, |share| share.requests.get(name));
            (name, wanted.requests.get(name), has, self.used.get(name) - has, self.node.allocatable.get(name))
        };
        // Who wants no more of something than it has is in nobody's way.
        let more: Vec<_> =
            ["cpu", "memory"].map(part).into_iter().filter(|(_, wanted, has, ..)| wanted > has).collect();
        if let Some((name, wanted, _, _, node)) = more.iter().rfind(|(_, wanted, _, _, node)| wanted > node) {
            let message = format!("Node didn't have enough capacity: {name}, requested: {wanted}, capacity: {node}");
            return Err(Refusal { reason: "Infeasible", message });
        }
        match more.iter().find(|(_, wanted, _, used, node)| wanted.saturating_add(*used) > *node) {
            Some((name, wanted, _, used, node)) => {
                let message = format!(
                    "Node didn't have enough resource: {name}, requested: {wanted}, used: {used}, capacity: {node}"
                );
                Err(Refusal { reason: "Deferred", message })
            }
            None => Ok(()),
        }
    }

    fn give_to_waiting(&mut self) {
        let mut place = 0;
        while let Some(Waiting { uid, wanted, .. }) = self.waiting.get(place) {
            if self.judge(uid, wanted).is_err() {
                place += 1;
                continue;
            }
            let Waiting { uid, wanted, wake } = self.waiting.remove(place);
            self.give(&uid, wanted);
            wake();
        }
    }
}

impl Allocations {
    /// Nobody has anything yet of a node that has `own`, and is `node` as far as it knows itself.
    pub fn new(own: &BTreeMap<String, Quantity>, node: NodeView) -> Self {
        let own = Resources::from_list(Some(own));
        let state = State { node: NodeView { allocatable: own.clone(), ..node }, ..State::default() };
        Self { own, state: Mutex::new(state), is_known: watch::Sender::new(false) }
    }

    /// The API server has this of the node.
    pub fn see_node(&self, node: &Node) {
        let mut view = NodeView::of(node);
        self.own.iter().for_each(|(name, amount)| view.allocatable.set(name, amount));
        self.state.lock().node = view;
        self.is_known.send_replace(true);
    }

    /// Returns once the API server has said what it has of the node.
    pub async fn node_is_known(&self) {
        // The sender is in `self`: it cannot be gone.
        let _ = self.is_known.subscribe().wait_for(|known| *known).await;
    }

    /// The uid that the node has in the API.
    pub fn node_uid(&self) -> String {
        self.state.lock().node.uid.clone()
    }

    /// Whether the pod asked for other nodes, as far as is known of this one.
    pub fn is_misplaced(&self, pod: &Pod) -> bool {
        !self.state.lock().node.is_selected(pod)
    }

    /// Takes a pod that is new here. Others (by uid) may have to go for it: they have nothing any more.
    ///
    /// # Errors
    /// With why it is not taken.
    pub fn admit(&self, pod: &Pod) -> Result<Vec<String>, Rejected> {
        let share = Share::of(pod);
        let mut state = self.state.lock();
        let others = Others {
            used: &state.used,
            count: state.promised.len(),
            host_ports: &|port| {
                state.promised.values().any(|other| other.host_ports.iter().any(|own| port.conflicts(own)))
            },
        };
        let mut found = misfits(pod, &share, &state.node, &others);
        let mut preempted = Vec::new();
        if share.is_critical && !found.is_empty() {
            let is_lacking = |misfit: &Misfit| matches!(misfit, Misfit::Lacking(_));
            if found.iter().all(is_lacking) {
                preempted = pods_to_preempt(&share, &found, &state.promised)?;
                found.clear();
            }
            found.retain(|misfit| !is_lacking(misfit));
        }
        if let Some(first) = found.first() {
            return Err(first.into());
        }
        preempted.iter().for_each(|uid| state.take(uid));
        state.give(pod.uid(), share);
        Ok(preempted)
    }

    /// The pod has what it asks for, and waits for nothing else.
    pub fn hold(&self, pod: &Pod) {
        let mut state = self.state.lock();
        state.waiting.retain(|waiting| waiting.uid != pod.uid());
        state.give(pod.uid(), Share::of(pod));
        state.give_to_waiting();
    }

    /// The pod has ended.
    pub fn release(&self, uid: &str) {
        let mut state = self.state.lock();
        state.waiting.retain(|waiting| waiting.uid != uid);
        state.take(uid);
        state.give_to_waiting();
    }

    /// The pod wants to be as `wanted` is. When it has to wait, `wake` is called as soon as it need not any more.
    ///
    /// # Errors
    /// With why it does not get that now, or never.
    pub fn ask(&self, pod: &Pod, wake: Arc<dyn Fn() + Send + Sync>) -> Result<(), Refusal> {
        let (uid, wanted) = (pod.uid(), Share::of(pod));
        let mut state = self.state.lock();
        let judged = state.judge(uid, &wanted);
        let waits = judged.as_ref().is_err_and(|refusal| refusal.reason == "Deferred");
        if !waits {
            state.waiting.retain(|waiting| waiting.uid != uid);
        } else if let Some(waiting) = state.waiting.iter_mut().find(|waiting| waiting.uid == uid) {
            waiting.wanted = wanted.clone();
        } else {
            state.waiting.push(Waiting { uid: uid.to_owned(), wanted: wanted.clone(), wake });
            state.waiting.sort_by_key(Waiting::rank);
        }
        if judged.is_ok() {
            state.give(uid, wanted);
            state.give_to_waiting();
        }
        judged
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

    fn said(outcome: Result<Vec<String>, Rejected>) -> String {
        outcome.map_or_else(|rejected| format!("{}: {}", rejected.reason, rejected.message), |gone| gone.join(","))
    }

    #[test]
    fn who_waits_for_room_gets_it_by_importance() {
        let all = node("4", "9");
        for uid in ["a", "b", "c"] {
            all.hold(&pod(uid, "1", 0));
        }
        let woken = Arc::new(AtomicUsize::new(0));
        let wake = || -> Arc<dyn Fn() + Send + Sync> {
            let woken = woken.clone();
            Arc::new(move || {
                woken.fetch_add(1, Ordering::Relaxed);
            })
        };
        let refused = |asked: Result<(), Refusal>| asked.expect_err("there is no room");
        let never = refused(all.ask(&pod("a", "5", 0), wake()));
        assert_eq!(never.message, "Node didn't have enough capacity: cpu, requested: 5000, capacity: 4000");
        let later = refused(all.ask(&pod("a", "2500m", 0), wake()));
        let why = "Node didn't have enough resource: cpu, requested: 2500, used: 2000, capacity: 4000";
        assert_eq!((never.reason, later.reason, later.message.as_str()), ("Infeasible", "Deferred", why));
        assert_eq!(refused(all.ask(&pod("b", "2500m", 9), wake())).reason, "Deferred");
        all.release("c");
        assert_eq!(woken.load(Ordering::Relaxed), 1);
        assert_eq!(all.ask(&pod("b", "2500m", 9), wake()), Ok(()), "it was given the room");
        assert_eq!(refused(all.ask(&pod("a", "2500m", 0), wake())).reason, "Deferred");
        assert_eq!(all.ask(&pod("a", "500m", 0), wake()), Ok(()), "less is always possible");
    }

    #[test]
    fn who_does_not_fit_is_not_taken_and_who_ran_before_is_not_asked() {
        let all = node("2", "2");
        all.hold(&pod("before", "1900m", 0));
        let why = "OutOfcpu: Node didn't have enough resource: cpu, requested: 4000, used: 1900, capacity: 2000";
        assert_eq!(said(all.admit(&pod("new", "4", 0))), why);
        assert_eq!(said(all.admit(&pod("small", "100m", 0))), "");
        let why = "OutOfpods: Node didn't have enough resource: pods, requested: 1, used: 2, capacity: 2";
        assert_eq!(said(all.admit(&pod("third", "0", 0))), why);
        all.release("before");
        assert_eq!(said(all.admit(&pod("third", "1", 0))), "", "who is not taken has nothing");
    }

    #[test]
    fn others_go_for_a_critical_pod_unless_that_is_no_use() {
        let all = node("2", "9");
        all.hold(&pod("large", "1500m", 0));
        all.hold(&pod("small", "400m", 0));
        let critical = pod("critical", "500m", 2_000_000_000);
        assert_eq!(said(all.admit(&critical)), "small", "less is lost");
        assert_eq!(said(all.admit(&pod("late", "1", 0))).split(':').next(), Some("OutOfcpu"));
        let why = "UnexpectedAdmissionError: Unexpected error while attempting to recover from admission failure: preemption: \
                   error finding a set of pods to preempt: no set of running pods found to reclaim resources: \
                   [(res: cpu, q: 1500), ]";
        assert_eq!(said(all.admit(&pod("huge", "3", 2_000_000_000))), why);
    }
}
