//! The scheduler: assigns unscheduled Pods to nodes.
//!
//! [`queue`] orders pending Pods, [`framework`] picks a node as a pure function of the [`cache`], and `binding` writes
//! the result to the API server. The main loop applies all pending watch events before each scheduling cycle, and
//! assumes each decision in the cache before the API server confirms it.
//!
//! Rules that the kubelet and the controllers also need are in the `component-helpers` crate.

#![forbid(unsafe_code)]

mod binding;
pub mod cache;
pub mod framework;
mod informers;
pub mod label_groups;
mod metrics;
pub mod plugins;
pub mod pod;
mod preemption;
pub mod queue;
mod resize;
mod resource_claims;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use api_client::{Delta, ObjectKey};
use component_base::{SharedClock, SharedEntropy, Tasks, failpoint, panics};
use event_recorder::{Broadcaster, Recorder, Source};
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::{
    core::v1::{Namespace, Node, PersistentVolumeClaim, Pod},
    resource::v1::ResourceClaim,
};
use kube::ResourceExt;
use tokio::sync::mpsc;

pub use crate::metrics::SchedulerMetrics;
use crate::{
    binding::{BindFailure, Binder, UnschedulableStatus},
    cache::Cache,
    framework::Decision,
    informers::{ClusterEvent, InformerFactory, key_of, watch_all},
    plugins::{
        dynamic_resources::{self, Reservation},
        volumes,
    },
    pod::PodInfo,
    queue::Queue,
};

/// How long to wait for a Pod's PVCs to be bound before rescheduling it.
const VOLUME_BINDING_TIMEOUT: Duration = Duration::from_secs(600);
/// The number of scheduling cycles after which other tasks get the thread. The bindings of one turn share a sync of the
/// store.
const CYCLES_PER_YIELD: usize = 16;
/// The `spec.schedulerName` that this scheduler handles.
const SCHEDULER_NAME: &str = "default-scheduler";

/// Scheduler configuration.
#[derive(Clone)]
pub struct Config {
    /// An API client authenticated as `system:kube-scheduler`.
    pub client: kube::Client,
    /// The wall clock, for the timestamps of events and device allocations.
    pub clock: SharedClock,
    /// The source of generated ResourceClaim names and device share IDs.
    pub entropy: SharedEntropy,
    /// Receives the scheduler's metrics.
    pub metrics: SchedulerMetrics,
}

/// Runs the scheduler until `tasks` stops.
pub async fn run(config: Config, tasks: &Tasks) {
    let (broadcaster, event_writer) = Broadcaster::new(config.clock.clone());
    let recorder = broadcaster.recorder(config.client.clone(), Source { component: SCHEDULER_NAME, host: None });
    tasks.spawn("scheduler-events", event_writer);
    tasks.spawn("scheduler", Scheduler::new(config, recorder).run());
}

/// An assumed Pod that is waiting for its PVCs to be bound.
struct WaitingPod {
    pod: Arc<PodInfo>,
    node: String,
    devices: Vec<Reservation>,
    /// The deadline after which the Pod is rescheduled.
    deadline: Instant,
}

struct Scheduler {
    client: kube::Client,
    binder: Binder,
    failures: mpsc::UnboundedReceiver<BindFailure>,
    cache: Cache,
    queue: Queue,
    round: usize,
    /// The UIDs of all Pods that are not terminal, for detecting those that a relist lacks.
    known_pods: HashSet<String>,
    /// Pods waiting for volume binding, by UID.
    waiting: HashMap<String, WaitingPod>,
    /// Pods kept out of the queue until their ResourceClaims exist, by UID.
    gated: HashMap<String, Arc<PodInfo>>,
    entropy: SharedEntropy,
    metrics: SchedulerMetrics,
}

impl Drop for Scheduler {
    fn drop(&mut self) {
        self.metrics.set_pending([0; 3]);
    }
}

impl Scheduler {
    fn new(Config { client, clock, entropy, metrics }: Config, recorder: Recorder) -> Self {
        let (sender, failures) = mpsc::unbounded_channel();
        Self {
            binder: Binder::new(client.clone(), recorder, clock, sender),
            client,
            failures,
            cache: Cache::default(),
            queue: Queue::default(),
            round: 0,
            known_pods: HashSet::new(),
            waiting: HashMap::new(),
            gated: HashMap::new(),
            entropy,
            metrics,
        }
    }

    async fn run(mut self) {
        let mut informers = InformerFactory::new(self.client.clone());
        let mut events = watch_all(&mut informers);
        loop {
            // Apply every pending event before starting a scheduling cycle.
            while let Some(Some(event)) = events.next().now_or_never() {
                self.handle_event(event);
            }
            while let Ok(failure) = self.failures.try_recv() {
                self.handle_failure(&failure);
            }

            if !informers.has_synced() {
                let Some(event) = events.next().await else { return };
                self.handle_event(event);
                continue;
            }

            let next = self.queue.pop(Instant::now());
            self.metrics.set_pending(self.queue.lengths());
            if let Some(pod) = next {
                self.schedule(&pod);
                if self.round.is_multiple_of(CYCLES_PER_YIELD) {
                    tokio::task::yield_now().await;
                }
                continue;
            }

            self.expire_waiting_pods(Instant::now());
            let wake = self
                .queue
                .next_backoff_expiry()
                .into_iter()
                .chain(self.waiting.values().map(|waiting| waiting.deadline))
                .min();

            tokio::select! {
                Some(event) = events.next() => self.handle_event(event),
                Some(failure) = self.failures.recv() => self.handle_failure(&failure),
                () = component_base::timer::sleep_until_some(wake.map(Into::into)) => {}
            }
        }
    }

    fn schedule(&mut self, pod: &Arc<PodInfo>) {
        self.round = self.round.wrapping_add(1);
        let started = Instant::now();
        // Deciding changes no state, so a panic affects only this Pod.
        let decision = panics::catch_sync("scheduling-cycle", || {
            failpoint::check("scheduling-cycle");
            framework::decide(pod, &self.cache, self.round)
        });
        let decision = decision.unwrap_or_else(|error| {
            tracing::warn!(pod = %pod.key(), %error, "failed to schedule the Pod; retrying");
            Decision::Failed(error.to_string())
        });
        self.metrics.record_decision(&decision, started.elapsed());

        match decision {
            Decision::Node { node, volumes, mut devices } => {
                self.cache.add_pod(&node, pod.clone());
                self.cache.devices.assume(pod, &mut devices, &*self.entropy);
                if volumes.is_empty() {
                    self.binder.bind(pod.clone(), node, devices);
                } else {
                    self.binder.prepare_volumes(pod.clone(), node.clone(), &volumes, &self.cache.volumes);
                    self.cache.volumes.assume(pod, &volumes);
                    let deadline = Instant::now() + VOLUME_BINDING_TIMEOUT;
                    self.waiting.insert(pod.uid.clone(), WaitingPod { pod: pod.clone(), node, devices, deadline });
                }
            }
            Decision::Unschedulable { message, keep_nomination, release } => {
                if let Some(claim) = release {
                    self.binder.release(pod.clone(), claim);
                }
                let nominated = self.cache.nominated_node(pod).filter(|_| keep_nomination).map(str::to_owned);
                if nominated.is_none() {
                    self.clear_nomination(pod);
                }
                self.queue.failed(&pod.uid, false, Instant::now());
                self.binder.report(pod.clone(), UnschedulableStatus { reason: "Unschedulable", message, nominated });
            }
            Decision::Preempt { node, victims, message } => {
                self.queue.failed(&pod.uid, false, Instant::now());
                let victim_pods = self.cache.node(&node).into_iter().flat_map(|node| node.pods.values());
                let victim_pods: Vec<_> = victim_pods.filter(|other| victims.contains(&other.uid)).cloned().collect();
                self.cache.record_preemption(&node, pod.clone(), &victims);
                self.binder.preempt(pod.clone(), victim_pods);
                self.binder.report(
                    pod.clone(),
                    UnschedulableStatus { reason: "Unschedulable", message, nominated: Some(node) },
                );
            }
            Decision::Failed(message) => {
                self.queue.failed(&pod.uid, true, Instant::now());
                self.binder
                    .report(pod.clone(), UnschedulableStatus { reason: "SchedulerError", message, nominated: None });
            }
        }
    }

    /// Handles a failed API request from the binder.
    fn handle_failure(&mut self, failure: &BindFailure) {
        match failure {
            // The response was lost, but the binding succeeded.
            BindFailure::Binding { uid } if self.cache.pod(uid).is_some_and(|pod| pod.node_name().is_some()) => {}
            BindFailure::Binding { uid } => self.unreserve(uid, Instant::now()),
            BindFailure::Preemption { uid } => {
                self.cache.unmark_victim(uid);
                self.queue.on_cluster_change(Instant::now());
            }
        }
    }

    /// Reverts an assumed Pod's reservations and requeues it with backoff.
    fn unreserve(&mut self, uid: &str, now: Instant) {
        self.metrics.record_binding(self.queue.in_flight(uid), false);
        self.waiting.remove(uid);
        self.cache.volumes.forget(uid);
        self.cache.devices.forget(uid);
        if self.cache.forget(uid) {
            self.queue.on_cluster_change(now);
        }
        self.queue.failed(uid, true, now);
    }

    /// Clears the Pod's nominated node, which frees the capacity reserved for it.
    fn clear_nomination(&mut self, pod: &Arc<PodInfo>) {
        if self.cache.nominated_node(pod).is_some() {
            self.cache.nominate(pod.clone(), None);
            self.queue.on_cluster_change(Instant::now());
        }
    }

    fn handle_event(&mut self, event: ClusterEvent) {
        match event {
            ClusterEvent::Pod(delta) => self.handle_pod_delta(delta),
            ClusterEvent::Node(delta) => self.handle_node_delta(delta),
            ClusterEvent::Namespace(delta) => self.handle_namespace_delta(delta),
            ClusterEvent::Claim(delta) => self.handle_pvc_delta(delta),
            ClusterEvent::ResourceClaim(delta) => self.handle_resource_claim_delta(delta),
            ClusterEvent::CacheUpdate { apply, requeue } => {
                apply(&mut self.cache);
                if requeue {
                    self.bind_waiting();
                    self.queue.on_cluster_change(Instant::now());
                }
            }
        }
    }

    fn handle_namespace_delta(&mut self, delta: Delta<Arc<Namespace>>) {
        let mut has_changed = false;
        match delta {
            Delta::Replace(namespaces) => {
                for namespace in namespaces.values() {
                    has_changed |= self.cache.set_namespace(namespace);
                }
            }
            Delta::Apply(_, namespace) => has_changed = self.cache.set_namespace(&namespace),
            Delta::Delete(key, _) => self.cache.remove_namespace(&key.name),
        }

        if has_changed {
            self.queue.on_cluster_change(Instant::now());
        }
    }

    fn handle_pvc_delta(&mut self, delta: Delta<Arc<PersistentVolumeClaim>>) {
        let claims = &mut self.cache.volumes.claims;
        match delta {
            Delta::Replace(listed) => {
                *claims = listed.into_values().map(|claim| (key_of(&*claim), Arc::unwrap_or_clone(claim))).collect();
            }
            Delta::Apply(_, claim) => {
                let key = key_of(&*claim);
                // The provisioner has rejected the selected node, so the Pods that wait for this PVC must be
                // rescheduled.
                if claims.get(&key).is_some_and(|before| volumes::was_node_deselected(before, &claim)) {
                    let waiting = self.waiting.values_mut().filter(|waiting| volumes::uses(&waiting.pod, &key));
                    waiting.for_each(|waiting| waiting.deadline = Instant::now());
                }
                claims.insert(key, Arc::unwrap_or_clone(claim));
            }
            Delta::Delete(ObjectKey { namespace, name }, _) => {
                claims.remove(&(namespace, name));
            }
        }

        self.bind_waiting();
        self.queue.on_cluster_change(Instant::now());
    }

    fn handle_resource_claim_delta(&mut self, delta: Delta<Arc<ResourceClaim>>) {
        let devices = &mut self.cache.devices;
        match delta {
            Delta::Replace(claims) => {
                devices.claims.clear();
                for claim in claims.into_values() {
                    devices.set_claim(key_of(&*claim), Arc::unwrap_or_clone(claim));
                }
            }
            Delta::Apply(_, claim) => devices.set_claim(key_of(&*claim), Arc::unwrap_or_clone(claim)),
            Delta::Delete(ObjectKey { namespace, name }, _) => {
                devices.claims.remove(&(namespace, name));
            }
        }

        let devices = &self.cache.devices;
        let ready = self.gated.extract_if(|_, pod| dynamic_resources::claims_exist(pod, devices));
        for (_, pod) in ready.collect::<Vec<_>>() {
            self.queue.put(pod, Instant::now());
        }
        self.queue.on_cluster_change(Instant::now());
    }

    /// Binds the Pods whose PVCs are now bound. A Pod is rescheduled if a PVC was bound for another Pod to a volume
    /// that its node cannot access.
    fn bind_waiting(&mut self) {
        let volumes = &self.cache.volumes;
        let bound = self.waiting.extract_if(|_, waiting| volumes.all_bound(&waiting.pod));
        for (uid, WaitingPod { pod, node, devices, .. }) in bound.collect::<Vec<_>>() {
            if self.cache.node(&node).is_some_and(|node| self.cache.volumes.all_accessible(&pod, node)) {
                self.binder.bind(pod, node, devices);
            } else {
                self.unreserve(&uid, Instant::now());
            }
        }
    }

    /// Reschedules the Pods whose volume binding timed out.
    fn expire_waiting_pods(&mut self, now: Instant) {
        let expired: Vec<_> = self.waiting.extract_if(|_, waiting| waiting.deadline <= now).collect();
        expired.iter().for_each(|(uid, _)| self.unreserve(uid, now));
    }

    fn handle_pod_delta(&mut self, delta: Delta<Arc<Pod>>) {
        match delta {
            Delta::Replace(pods) => {
                // Compare UIDs, because a Pod may have been re-created under its name while no watch was open.
                let mut deleted = self.known_pods.clone();
                for pod in pods.into_values().map(PodInfo::new) {
                    deleted.remove(&pod.uid);
                    self.set_pod(pod);
                }
                for uid in deleted {
                    self.remove_pod(&uid);
                }
            }
            Delta::Apply(_, pod) => self.set_pod(PodInfo::new(pod)),
            Delta::Delete(_, pod) => self.remove_pod(&pod.and_then(|pod| pod.uid()).unwrap_or_default()),
        }
    }

    fn set_pod(&mut self, pod: PodInfo) {
        if pod.is_terminal() {
            self.remove_pod(&pod.uid);
            return;
        }

        let is_new = self.known_pods.insert(pod.uid.clone());
        self.gated.remove(&pod.uid);
        let pod = Arc::new(pod);
        if let Some(node) = pod.nominated_node().filter(|_| is_new && pod.node_name().is_none()) {
            self.cache.nominate(pod.clone(), Some(node));
        }

        match pod.node_name() {
            Some(node) => {
                self.metrics.record_binding(self.queue.in_flight(&pod.uid), true);
                self.queue.remove(&pod.uid);
                self.waiting.remove(&pod.uid);
                self.cache.volumes.forget(&pod.uid);
                match self.cache.pod(&pod.uid) {
                    Some(before) if before.group != pod.group || before.requests != pod.requests => {
                        self.queue.on_cluster_change(Instant::now());
                    }
                    Some(before) if before.node_name().is_some() && before.terminating() == pod.terminating() => {}
                    _ => self.queue.on_placement_change(Instant::now()),
                }
                self.cache.add_pod(node, pod.clone());
            }
            None if pod.terminating() => {
                self.queue.remove(&pod.uid);
                self.clear_nomination(&pod);
            }
            None if should_schedule(&pod) && !dynamic_resources::claims_exist(&pod, &self.cache.devices) => {
                self.gated.insert(pod.uid.clone(), pod);
            }
            None if should_schedule(&pod) => self.queue.put(pod, Instant::now()),
            None => {}
        }
    }

    fn remove_pod(&mut self, uid: &str) {
        self.waiting.remove(uid);
        self.gated.remove(uid);
        self.known_pods.remove(uid);
        self.known_pods.shrink_to(self.known_pods.len() * 4);
        self.queue.remove(uid);
        self.cache.volumes.forget(uid);
        self.cache.devices.forget(uid);
        if self.cache.forget(uid) {
            self.queue.on_cluster_change(Instant::now());
        }
    }

    fn handle_node_delta(&mut self, delta: Delta<Arc<Node>>) {
        let changed = match delta {
            Delta::Replace(nodes) => {
                let mut deleted: HashSet<String> = self.cache.nodes().map(|node| node.name.clone()).collect();
                let mut changed = false;
                for (key, node) in nodes {
                    deleted.remove(&key.name);
                    changed |= self.cache.set_node(&node);
                }
                for name in &deleted {
                    self.cache.remove_node(name);
                }
                changed || !deleted.is_empty()
            }
            Delta::Apply(_, node) => self.cache.set_node(&node),
            Delta::Delete(key, _) => {
                self.cache.remove_node(&key.name);
                true
            }
        };

        if changed {
            self.queue.on_cluster_change(Instant::now());
        }
    }
}

/// Returns whether `pod` names this scheduler and has no scheduling gates.
fn should_schedule(pod: &PodInfo) -> bool {
    let Some(spec) = &pod.pod.spec else { return false };
    spec.scheduler_name.as_deref().unwrap_or(SCHEDULER_NAME) == SCHEDULER_NAME
        && spec.scheduling_gates.as_ref().is_none_or(Vec::is_empty)
}
