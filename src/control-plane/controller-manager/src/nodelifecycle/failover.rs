//! Connects [`Suspicions`] and the rules for [`replacement`] to the informers.

use std::{sync::Arc, time::Duration};

use api_client::{
    failure_detection::{PARTICIPANT_ANNOTATION, PeerReport},
    node_liveness::{FAST_FAILOVER_ANNOTATION, LEASE_NAMESPACE},
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    coordination::v1::Lease,
    core::v1::{Namespace, Node, Pod},
};
use kube::{Resource, ResourceExt};
use parking_lot::Mutex;

use super::{
    plan, replacement,
    suspicion::{Peer, Suspicions, Verdict},
};
use crate::framework::{Change, Context, Informer, Key, controller_of};

/// Nodes that become not ready within this time count as failing together.
const MASS_FAILURE_WINDOW: SignedDuration = SignedDuration::from_secs(60);

pub struct Failover {
    pub suspicions: Mutex<Suspicions>,
    grace: SignedDuration,
    namespaces: Informer<Namespace>,
    nodes: Informer<Node>,
    leases: Informer<Lease>,
    replica_sets: Informer<ReplicaSet>,
    deployments: Informer<Deployment>,
}

impl Failover {
    pub fn new(context: &Context, grace: Duration) -> Arc<Self> {
        Arc::new(Self {
            suspicions: Mutex::default(),
            grace: grace.try_into().unwrap_or(SignedDuration::MAX),
            namespaces: context.informers.of(),
            nodes: context.informers.of(),
            leases: context.informers.of(),
            replica_sets: context.informers.of(),
            deployments: context.informers.of(),
        })
    }

    /// Records the reports that are new in a node's Lease, and returns the names of their suspects.
    pub fn observe_reports(&self, change: &Change<Lease>) -> Vec<String> {
        let [old, new] =
            [&change.old, &change.new].map(|lease| lease.as_deref().map(PeerReport::of).unwrap_or_default());
        let changed = new.0.into_iter().filter(|(name, outage)| old.0.get(name) != Some(outage));
        let suspects: Vec<_> = changed.map(|(name, _)| name).collect();

        for name in &suspects {
            self.suspicions.lock().report(name);
        }
        suspects
    }

    /// Returns `None` if fast failover does not apply to the node in its current state. `heartbeat` and `now` are
    /// monotonic.
    pub fn evaluate(&self, node: &Node, heartbeat: Timestamp, now: Timestamp, wall_time: Timestamp) -> Option<Verdict> {
        let name = node.name_any();
        if !self.applies_to(node) || plan::readiness(node) != "True" {
            self.suspicions.lock().dismiss(&name);
            return None;
        }
        Some(self.suspicions.lock().evaluate(&name, heartbeat, self.grace, now, || self.peers_of(&name, wall_time)))
    }

    /// Returns why the node's stateless Pods should be replaced now, if they should.
    pub fn replacement_cause(&self, node: &Node) -> Option<&'static str> {
        let has_ready_node = || self.nodes.list().iter().any(|other| plan::readiness(other) == "True");
        if plan::has_failed_early(node) {
            Some("is unreachable")
        } else {
            (plan::is_shutting_down(node) && self.applies_to(node) && has_ready_node()).then_some("is shutting down")
        }
    }

    pub fn replica_set(&self, pod: &Pod) -> Option<Arc<ReplicaSet>> {
        owner(pod, |key| self.replica_sets.get(key))
    }

    pub fn is_replaceable(&self, pod: &Pod) -> bool {
        let Some(replica_set) = self.replica_set(pod) else { return false };
        owner(&*replica_set, |key| self.deployments.get(key))
            .is_some_and(|deployment| replacement::is_replaceable(pod, &replica_set, &deployment))
    }

    pub fn applies_to(&self, node: &Node) -> bool {
        let namespace = self.namespaces.get(&Key::new("", LEASE_NAMESPACE));
        takes_part(node) && namespace.is_some_and(|namespace| is_true(&*namespace, FAST_FAILOVER_ANNOTATION))
    }

    fn peers_of(&self, suspect: &str, now: Timestamp) -> Vec<Peer> {
        let nodes = self.nodes.list();
        let others = nodes.iter().filter(|node| takes_part(node) && node.name_any() != suspect);
        let peers = others.filter_map(|node| {
            let ready = plan::condition(node, "Ready")?;
            let is_ready = ready.status == "True";
            if !is_ready && now.duration_since(ready.last_transition_time.as_ref()?.0).abs() > MASS_FAILURE_WINDOW {
                return None;
            }

            let name = node.name_any();
            let lease = self.leases.get(&Key::new(LEASE_NAMESPACE, name.as_str()));
            let report = lease.and_then(|lease| PeerReport::of(&lease).0.remove(suspect));
            Some(Peer { name, is_ready, report })
        });
        peers.collect()
    }
}

fn takes_part(node: &Node) -> bool {
    is_true(node, PARTICIPANT_ANNOTATION) && !plan::is_autonomous(node)
}

fn is_true(object: &impl Resource, annotation: &str) -> bool {
    object.annotations().get(annotation).is_some_and(|value| value == "true")
}

/// Returns the controller of `object` if `get` finds it.
fn owner<O: Resource>(object: &impl Resource, get: impl Fn(&Key) -> Option<Arc<O>>) -> Option<Arc<O>> {
    let reference = controller_of(object)?;
    let owner = get(&Key::new(object.meta().namespace.as_deref()?, reference.name.as_str()))?;
    (owner.meta().uid.as_ref() == Some(&reference.uid)).then_some(owner)
}
