//! The node lifecycle controller. Detects nodes whose heartbeats have stopped, and taints nodes according to their
//! conditions.
//!
//! A heartbeat is a Lease renewal or a status update. The grace period starts when this process observes it, so a
//! server that has just started or was disconnected does not mark healthy nodes as unreachable.

pub mod plan;

use std::{collections::HashMap, sync::Arc, time::Duration};

use component_base::SharedClock;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::{
        coordination::v1::Lease,
        core::v1::{Node, ObjectReference, Pod},
    },
    apimachinery::pkg::apis::meta::v1::{MicroTime, Time},
};
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;

use crate::framework::{
    CachedApi, Context, Informer, Key, Outcome, Queue, Recorder, Severity, SyncError, is_not_found, spawn_workers,
};

const NAME: &str = "node-controller";
const LEASE_NAMESPACE: &str = "kube-node-lease";
/// Index of Pods by `spec.nodeName`.
pub(crate) const BY_NODE: &str = "node";

/// A work queue item.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Work {
    /// Reconcile the node with this name.
    Node(String),
    /// Requeue all nodes that are not ready, because eviction depends on the health of the other nodes.
    NotReady,
}

/// A node's last heartbeat and the local time at which it was observed.
#[derive(Debug, Clone, PartialEq)]
struct Heartbeat {
    renewed: Option<MicroTime>,
    heartbeat: Option<Time>,
    observed_at: Timestamp,
}

struct Controller {
    queue: Queue<Work>,
    nodes: CachedApi<Node>,
    pods: CachedApi<Pod>,
    leases: Informer<Lease>,
    recorder: Recorder,
    clock: SharedClock,
    heartbeats: Mutex<HashMap<String, Heartbeat>>,
    /// The earliest time at which the next node may get a `NoExecute` taint, by zone.
    next_eviction: Mutex<HashMap<String, Timestamp>>,
}

/// Adds the [`BY_NODE`] index.
pub(crate) fn index_by_node(pods: &Informer<Pod>) {
    pods.add_index(BY_NODE, |pod| pod.spec.iter().filter_map(|spec| spec.node_name.clone()).collect());
}

/// Starts the node lifecycle controller.
pub fn start(context: &Context) {
    let (client, recorder) = context.client_and_recorder(NAME);
    let (nodes, pods) = (context.informers.of::<Node>(), context.informers.of::<Pod>());
    let leases = context.informers.of::<Lease>();
    index_by_node(&pods);

    let queue = Queue::new(context.clock.clone());
    let node_queue = queue.clone();
    nodes.on_change(move |change| {
        node_queue.add(Work::Node(change.object().name_any()));
        let health = |node: &Node| (plan::readiness(node) == "True", plan::zone(node), plan::is_autonomous(node));
        if change.old.as_deref().map(health) != change.new.as_deref().map(health) {
            node_queue.add(Work::NotReady);
        }
    });

    let lease_queue = queue.clone();
    leases.on_change(move |change| {
        if change.object().namespace().as_deref() == Some(LEASE_NAMESPACE) {
            lease_queue.add(Work::Node(change.object().name_any()));
        }
    });

    let controller = Arc::new(Controller {
        queue: queue.clone(),
        nodes: CachedApi::new(client.clone(), nodes, context.clock.clone()),
        pods: CachedApi::new(client, pods, context.clock.clone()),
        leases,
        recorder,
        clock: context.clock.clone(),
        heartbeats: Mutex::default(),
        next_eviction: Mutex::default(),
    });

    spawn_workers(context, NAME, 2, &queue, move |work| {
        let controller = controller.clone();
        async move {
            match work {
                Work::Node(name) => controller.sync(&name).await,
                Work::NotReady => {
                    let nodes = controller.nodes.cache().list();
                    let not_ready = nodes.iter().filter(|node| plan::readiness(node) != "True");
                    not_ready.for_each(|node| controller.queue.add(Work::Node(node.name_any())));
                    Ok(Outcome::Done)
                }
            }
        }
    });
}

/// Builds the reference used in events about a node.
fn node_reference(name: &str, uid: Option<String>) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Node".to_owned()),
        name: Some(name.to_owned()),
        uid,
        ..ObjectReference::default()
    }
}

impl Controller {
    async fn sync(&self, name: &str) -> Result<Outcome, SyncError> {
        let key = Key::new("", name);
        let Some(node) = self.nodes.cache().get(&key) else {
            if self.heartbeats.lock().remove(name).is_some() {
                self.record_event(
                    node_reference(name, None),
                    "RemovingNode",
                    format!("Node {name} event: Removing Node {name} from Controller"),
                );
            }
            return Ok(Outcome::Done);
        };

        let now = self.clock.now();
        let grace_deadline = self.observe_heartbeat(name, &node, now);
        let mut node = node;
        if now >= grace_deadline
            && let Some(conditions) = plan::unknown_conditions(&node, now)
        {
            let was_ready = plan::readiness(&node) == "True";
            let patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version}, "status": {"conditions": conditions}});
            node = match self.nodes.patch_status(&key, &patch).await {
                Err(error) if is_not_found(&error) => return Ok(Outcome::Done),
                response => response?,
            };
            if was_ready {
                let message = format!("Node {name} status is now: NodeNotReady");
                self.record_event(node_reference(name, node.uid()), "NodeNotReady", message);
            }
        }

        let may_evict = self.may_evict(&node, now);
        let evict = matches!(may_evict, Ok(true));
        let taints = plan::taints(&node, evict, now);
        let labels = plan::labels(&node);
        if taints.is_some() || !labels.is_empty() {
            let mut patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version}});
            if let Some(taints) = taints {
                patch["spec"] = json!({"taints": taints});
            }
            if !labels.is_empty() {
                patch["metadata"]["labels"] = json!(labels);
            }
            match self.nodes.patch(&key, &patch).await {
                Err(error) if is_not_found(&error) => return Ok(Outcome::Done),
                response => response?,
            };
        }

        // Do this on every reconcile, because the attempt at the transition may have failed or been made by another
        // leader.
        if plan::has_stopped_posting_status(&node) {
            self.mark_pods_not_ready(name).await?;
        }

        let wait = |until: Timestamp| Duration::try_from(until.duration_since(now)).unwrap_or_default();
        Ok(match may_evict {
            Err(next) => Outcome::RequeueAfter(wait(next)),
            Ok(_) if grace_deadline > now => Outcome::RequeueAfter(wait(grace_deadline)),
            Ok(_) => Outcome::Done,
        })
    }

    /// Records any new heartbeat and returns when the node's grace period ends.
    fn observe_heartbeat(&self, name: &str, node: &Node, now: Timestamp) -> Timestamp {
        let ready = plan::condition(node, "Ready");
        let lease = self.leases.get(&Key::new(LEASE_NAMESPACE, name));
        let renewed = lease.and_then(|lease| lease.spec.as_ref()?.renew_time.clone());
        let heartbeat = ready.and_then(|ready| ready.last_heartbeat_time.clone());
        let mut heartbeats = self.heartbeats.lock();
        let last = match heartbeats.get_mut(name) {
            None => {
                let message = format!("Node {name} event: Registered Node {name} in Controller");
                self.record_event(node_reference(name, node.uid()), "RegisteredNode", message);
                heartbeats.entry(name.to_owned()).or_insert(Heartbeat { renewed, heartbeat, observed_at: now })
            }
            Some(last) => {
                // Ignore status changes that this controller wrote itself.
                let status_updated =
                    ready.is_some_and(|ready| ready.status != "Unknown") && last.heartbeat != heartbeat;
                if last.renewed != renewed || status_updated {
                    last.observed_at = now;
                }
                (last.renewed, last.heartbeat) = (renewed, heartbeat);
                last
            }
        };

        let grace = if ready.is_some() { plan::GRACE_SECONDS } else { plan::STARTUP_GRACE_SECONDS };
        last.observed_at.checked_add(SignedDuration::from_secs(grace)).unwrap_or(now)
    }

    /// Returns whether the node may get a `NoExecute` taint now. `Err` holds the time at which the zone's rate limit
    /// allows it.
    fn may_evict(&self, node: &Node, now: Timestamp) -> Result<bool, Timestamp> {
        if plan::readiness(node) == "True" || plan::is_autonomous(node) {
            return Ok(false);
        }

        let nodes = self.nodes.cache().list();
        let (zones, zone) = (plan::zones(nodes.iter().map(|node| &**node)), plan::zone(node));
        let Some(interval) = plan::eviction_interval(&zones, &zone) else { return Ok(false) };
        let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        if taints.into_iter().any(|taint| taint.effect == "NoExecute" && taint.key.starts_with("node.kubernetes.io/")) {
            return Ok(true);
        }

        let mut next = self.next_eviction.lock();
        match next.get(&zone) {
            Some(next) if *next > now => Err(*next),
            _ => {
                next.insert(zone, now.checked_add(SignedDuration::from_secs(interval)).unwrap_or(now));
                Ok(true)
            }
        }
    }

    /// Marks the Pods of an unreachable node as not ready, which removes them from Service endpoints.
    async fn mark_pods_not_ready(&self, node: &str) -> Result<(), SyncError> {
        for pod in self.pods.cache().by_index(BY_NODE, node) {
            let mut conditions = pod.status.as_ref().and_then(|status| status.conditions.clone()).unwrap_or_default();
            let Some(ready) =
                conditions.iter_mut().find(|condition| condition.type_ == "Ready" && condition.status != "False")
            else {
                continue;
            };
            ready.status = "False".to_owned();
            ready.last_transition_time = Some(Time(self.clock.now()));

            let meta = json!({"uid": pod.metadata.uid, "resourceVersion": pod.metadata.resource_version});
            let patch = json!({"metadata": meta, "status": {"conditions": conditions}});
            self.recorder.warning(&*pod, "NodeNotReady", "Node is not ready");
            match self.pods.patch_status(&Key::of(&*pod), &patch).await {
                Err(error) if !is_not_found(&error) => return Err(error.into()),
                _ => {}
            }
        }

        Ok(())
    }

    fn record_event(&self, node: ObjectReference, reason: &'static str, message: String) {
        self.recorder.record(node, Severity::Normal, reason, message);
    }
}
