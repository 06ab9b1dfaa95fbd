//! The node lifecycle controller. Detects nodes whose heartbeats have stopped, and taints nodes according to their
//! conditions.
//!
//! A heartbeat is a Lease renewal or a status update. The grace period starts when this process observes it, so a
//! server that has just started or was disconnected does not mark healthy nodes as unreachable. All deadlines are
//! in monotonic time, and the wall clock only dates conditions and taints.
//!
//! With [fast failover](api_client::failure_detection), a node can be declared failed before that period ends. This starts
//! replacements for its stateless Pods, but does not advance any eviction.

mod failover;
pub mod plan;
mod pod_conditions;
mod recovery;
mod replacement;
mod suspicion;

use std::{collections::HashMap, sync::Arc, time::Duration};

use api_client::{
    failure_detection::Challenge,
    node_liveness::{LEASE_NAMESPACE, LeaseTiming},
};
use component_base::SharedClock;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::{
        coordination::v1::Lease,
        core::v1::{Node, NodeCondition, ObjectReference, Pod},
    },
    apimachinery::pkg::apis::meta::v1::{MicroTime, Time},
};
use kube::ResourceExt;
use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use self::{failover::Failover, pod_conditions::REPLACED_BY_NODE, recovery::Recovery, suspicion::Verdict};
use crate::{
    framework::{
        CachedApi, Context, Informer, Key, Outcome, Queue, Recorder, Severity, SyncError, is_not_found, spawn_workers,
    },
    pods::{is_replaced, node_name},
    replicaset::Rebalancer,
};

const NAME: &str = "node-controller";
/// The scheduler may bind a Pod to a node just after it has failed, so its Pods are checked again after this delay.
const LATE_BINDING_DELAY: Duration = Duration::from_millis(500);
/// Index of Pods by `spec.nodeName`.
pub(crate) const BY_NODE: &str = "node";

/// The times for which a node may be silent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeGracePeriods {
    /// The time without a heartbeat after which its conditions become `Unknown`.
    pub monitor: Duration,
    /// The time that it has to refute a challenge of fast failover.
    pub fast_failover: Duration,
}

impl Default for NodeGracePeriods {
    fn default() -> Self {
        Self { monitor: Duration::from_secs(50), fast_failover: Duration::from_millis(1500) }
    }
}

/// A work queue item.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Work {
    /// Reconcile the node with this name.
    Node(String),
    /// Requeue all nodes that are not ready, because eviction depends on the health of the other nodes.
    NotReady,
}

/// A node's last heartbeat and the monotonic time at which it was observed.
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
    failover: Arc<Failover>,
    recoveries: Mutex<HashMap<String, Recovery>>,
    rebalancer: Rebalancer,
    monitor_grace: SignedDuration,
    recorder: Recorder,
    clock: SharedClock,
    /// The start of the controller by both clocks.
    started: (Timestamp, Instant),
    heartbeats: Mutex<HashMap<String, Heartbeat>>,
    /// The earliest time at which the next node may get a `NoExecute` taint, by zone.
    next_eviction: Mutex<HashMap<String, Timestamp>>,
}

/// Adds the [`BY_NODE`] index.
pub(crate) fn index_by_node(pods: &Informer<Pod>) {
    pods.add_index(BY_NODE, |pod| pod.spec.iter().filter_map(|spec| spec.node_name.clone()).collect());
}

/// Starts the node lifecycle controller.
pub fn start(context: &Context, grace_periods: NodeGracePeriods, rebalancer: Rebalancer) {
    let (client, recorder) = context.client_and_recorder(NAME);
    let nodes = context.informers.of::<Node>();
    let pods = context.informers.of::<Pod>();
    let leases = context.informers.of::<Lease>();
    index_by_node(&pods);
    pods.add_index(REPLACED_BY_NODE, |pod| is_replaced(pod).then(|| node_name(pod).to_owned()).into_iter().collect());
    let failover = Failover::new(context, grace_periods.fast_failover);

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
    let reports = failover.clone();
    leases.on_change(move |change| {
        if change.object().namespace().as_deref() == Some(LEASE_NAMESPACE) {
            lease_queue.add(Work::Node(change.object().name_any()));
            reports.observe_reports(change).into_iter().for_each(|suspect| lease_queue.add(Work::Node(suspect)));
        }
    });

    let pod_queue = queue.clone();
    pods.on_change(move |change| {
        if let Some(pod) = change.old.as_deref().filter(|pod| is_replaced(pod)) {
            pod_queue.add(Work::Node(node_name(pod).to_owned()));
        }
    });

    let controller = Arc::new(Controller {
        queue: queue.clone(),
        nodes: CachedApi::new(client.clone(), nodes, context.clock.clone()),
        pods: CachedApi::new(client, pods, context.clock.clone()),
        leases,
        failover,
        recoveries: Mutex::default(),
        rebalancer,
        monitor_grace: grace_periods.monitor.try_into().unwrap_or(SignedDuration::MAX),
        recorder,
        clock: context.clock.clone(),
        started: (context.clock.now(), Instant::now()),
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
            self.failover.suspicions.lock().remove(name);
            self.recoveries.lock().remove(name);
            if self.heartbeats.lock().remove(name).is_some() {
                self.record_event(
                    node_reference(name, None),
                    "RemovingNode",
                    format!("Node {name} event: Removing Node {name} from Controller"),
                );
            }
            return Ok(Outcome::Done);
        };

        match self.sync_existing(name, node).await {
            Err(error) if is_not_found(&error) => Ok(Outcome::Done),
            outcome => Ok(outcome?),
        }
    }

    /// Returns the monotonic time. It counts from a wall-clock time so that the IDs of challenges differ between leaders.
    fn monotonic_now(&self) -> Timestamp {
        let (time, instant) = self.started;
        time.checked_add(instant.elapsed()).unwrap_or(Timestamp::MAX)
    }

    async fn sync_existing(&self, name: &str, mut node: Arc<Node>) -> kube::Result<Outcome> {
        let now = self.monotonic_now();
        let wall_time = self.clock.now();
        let heartbeat = self.observe_heartbeat(name, &node, now);
        let grace = match plan::condition(&node, "Ready") {
            Some(_) => self.grace_period(name),
            None => SignedDuration::from_secs(plan::STARTUP_GRACE_SECONDS),
        };
        let grace_deadline = heartbeat.checked_add(grace).unwrap_or(Timestamp::MAX);
        let is_in_grace = now < grace_deadline;
        if !is_in_grace && let Some(conditions) = plan::unknown_conditions(&node, wall_time) {
            node = self.mark_unknown(&node, conditions).await?;
        }

        let (challenge, recheck_at) = match self.failover.evaluate(&node, heartbeat, now, wall_time) {
            None => (None, None),
            Some(Verdict::Alive { challenge, recheck_at }) => (challenge, Some(recheck_at)),
            Some(Verdict::Failed(witnesses)) => {
                node = self.mark_failed(node, &witnesses, now).await?;
                (None, None)
            }
        };

        let may_evict = self.may_evict(&node, is_in_grace, now);
        self.patch_node(&node, matches!(may_evict, Ok(true)), challenge, wall_time).await?;

        // Do this on every reconcile, because the attempt at the transition may have failed or been made by another
        // leader.
        let has_changed_pods = self.sync_pod_conditions(&node).await?;

        let deadlines = [may_evict.err(), is_in_grace.then_some(grace_deadline), recheck_at].into_iter().flatten();
        let delays = deadlines.map(|deadline| Duration::try_from(deadline.duration_since(now)).unwrap_or_default());
        Ok(delays.chain(has_changed_pods.then_some(LATE_BINDING_DELAY)).min().into())
    }

    /// A node on a metered link states in its Lease that it stays silent for longer.
    fn grace_period(&self, name: &str) -> SignedDuration {
        let lease = self.leases.get(&Key::new(LEASE_NAMESPACE, name));
        match lease.map(|lease| LeaseTiming::of(&lease)).filter(|timing| *timing == LeaseTiming::METERED) {
            Some(timing) => self.monitor_grace.max(SignedDuration::from_secs(timing.duration_seconds.into())),
            None => self.monitor_grace,
        }
    }

    async fn mark_unknown(&self, node: &Node, conditions: Vec<NodeCondition>) -> kube::Result<Arc<Node>> {
        let patch = json!({"metadata": {"resourceVersion": node.metadata.resource_version}, "status": {"conditions": conditions}});
        let patched = self.nodes.patch_status(&Key::of(node), &patch).await?;

        if plan::readiness(node) == "True" {
            let name = node.name_any();
            let message = format!("Node {name} status is now: NodeNotReady");
            self.record_event(node_reference(&name, node.uid()), "NodeNotReady", message);
        }
        Ok(patched)
    }

    async fn mark_failed(&self, node: Arc<Node>, witnesses: &[String], now: Timestamp) -> kube::Result<Arc<Node>> {
        let name = node.name_any();
        let message = format!("Node {name} does not respond to the control plane or to {}", witnesses.join(", "));
        let Some(conditions) = plan::unreachable_conditions(&node, &message, self.clock.now()) else { return Ok(node) };
        let patched = self.mark_unknown(&node, conditions).await?;

        self.failover.suspicions.lock().record_failure(&name, now);
        self.recorder.record(node_reference(&name, node.uid()), Severity::Warning, "NodeUnreachable", message);
        Ok(patched)
    }

    /// Updates the node's taints, labels and challenge if they differ.
    async fn patch_node(
        &self,
        node: &Node,
        evict: bool,
        challenge: Option<Challenge>,
        now: Timestamp,
    ) -> kube::Result<()> {
        let unchanged = json!({"metadata": {"resourceVersion": node.metadata.resource_version}});
        let mut patch = unchanged.clone();
        if let Some(taints) = plan::taints(node, evict, now) {
            patch["spec"] = json!({"taints": taints});
        }
        let labels = plan::labels(node);
        if !labels.is_empty() {
            patch["metadata"]["labels"] = json!(labels);
        }
        if challenge != Challenge::of(node) {
            patch["metadata"]["annotations"] = json!({Challenge::ANNOTATION: challenge.map(|it| it.to_string())});
        }

        if patch != unchanged {
            self.nodes.patch(&Key::of(node), &patch).await?;
        }
        Ok(())
    }

    /// Records any new heartbeat, and returns when the last one was observed.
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
                last.renewed = renewed;
                last.heartbeat = heartbeat;
                last
            }
        };
        last.observed_at
    }

    /// Returns whether the node may get a `NoExecute` taint now. `Err` holds the time at which the zone's rate limit
    /// allows it.
    fn may_evict(&self, node: &Node, is_in_grace: bool, now: Timestamp) -> Result<bool, Timestamp> {
        if plan::readiness(node) == "True" || plan::is_autonomous(node) {
            return Ok(false);
        }

        let nodes = self.nodes.cache().list();
        let zones = plan::zones(nodes.iter().map(|node| &**node));
        let zone = plan::zone(node);
        let Some(interval) = plan::eviction_interval(&zones, &zone) else { return Ok(false) };
        let taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        if taints.into_iter().any(|taint| taint.effect == "NoExecute" && taint.key.starts_with("node.kubernetes.io/")) {
            return Ok(true);
        }
        if is_in_grace && plan::has_failed_early(node) {
            return Ok(false);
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

    fn record_event(&self, node: ObjectReference, reason: &'static str, message: String) {
        self.recorder.record(node, Severity::Normal, reason, message);
    }
}
