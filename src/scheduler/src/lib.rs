//! The scheduler: finds a node for each pod that has none.
//!
//! [`queue`] says whose turn it is, [`framework`] decides as a pure function of the [`cache`], `binding` tells the API
//! server. The loop below only brings them together: every event of a pod or node is taken in before the next turn,
//! and a decision counts in the cache at once, before the API server has confirmed it.
//!
//! What a pod asks for and which nodes take it is written here once: the kubelet, which has the last word, and the controllers
//! ask the same functions.

mod binding;
pub mod cache;
pub mod framework;
pub mod plugins;
pub mod pod;
mod preemption;
pub mod queue;
mod reserving;
mod resizing;
mod watching;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use component_base::Tasks;
use futures::{FutureExt, StreamExt};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{ResourceExt, runtime::watcher::Event};
use tokio::sync::mpsc;

use crate::{
    binding::{Binder, Outcome, Unplaced},
    cache::Cache,
    framework::Decision,
    plugins::{
        dynamic_resources::{self, Reservation},
        volumes,
    },
    pod::PodInfo,
    queue::Queue,
    watching::{Source, Told, everything, key_of},
};

/// How long a pod's volumes may take to be bound before another node is tried.
const VOLUMES_BOUND_WITHIN: Duration = Duration::from_secs(600);
/// The pods that this scheduler is for.
const SCHEDULER_NAME: &str = "default-scheduler";

/// What the scheduler needs to know.
#[derive(Clone)]
pub struct Config {
    /// How it sees and changes the cluster, as `system:kube-scheduler`.
    pub client: kube::Client,
}

/// Runs the scheduler until `tasks` stops.
pub async fn run(config: Config, tasks: &Tasks) {
    tasks.spawn("scheduler", async move { Scheduler::new(config.client).run().await });
}

/// A pod whose node is decided and whose volumes are being bound.
struct Waiting {
    pod: Arc<PodInfo>,
    node: String,
    devices: Vec<Reservation>,
    /// When another node is tried.
    until: Instant,
}

struct Scheduler {
    client: kube::Client,
    binder: Binder,
    outcomes: mpsc::UnboundedReceiver<Outcome>,
    cache: Cache,
    queue: Queue,
    turn: usize,
    // Names that a relist has not mentioned when it is done are gone.
    unseen_pods: HashSet<String>,
    unseen_nodes: HashSet<String>,
    known_pods: HashSet<String>,
    /// Pods whose volumes are being bound, by uid.
    waiting: HashMap<String, Waiting>,
    /// Pods that wait for their claims of devices to be made, by uid.
    held: HashMap<String, Arc<PodInfo>>,
}

impl Scheduler {
    fn new(client: kube::Client) -> Self {
        let (sender, outcomes) = mpsc::unbounded_channel();
        Self {
            binder: Binder::new(client.clone(), sender),
            client,
            outcomes,
            cache: Cache::default(),
            queue: Queue::default(),
            turn: 0,
            unseen_pods: HashSet::new(),
            unseen_nodes: HashSet::new(),
            known_pods: HashSet::new(),
            waiting: HashMap::new(),
            held: HashMap::new(),
        }
    }

    async fn run(mut self) {
        let source = Source::new(self.client.clone());
        let mut events = everything(&source);
        loop {
            // All that is known already counts before anyone's turn.
            while let Some(Some(event)) = events.next().now_or_never() {
                self.take_in(event);
            }
            while let Ok(outcome) = self.outcomes.try_recv() {
                self.settle(&outcome);
            }
            if !source.is_listed() {
                let Some(event) = events.next().await else { return };
                self.take_in(event);
                continue;
            }
            if let Some(pod) = self.queue.pop(Instant::now()) {
                self.schedule(&pod);
                tokio::task::yield_now().await;
                continue;
            }
            self.give_up_waiting(Instant::now());
            let wake =
                self.queue.next_wake().into_iter().chain(self.waiting.values().map(|waiting| waiting.until)).min();
            tokio::select! {
                Some(event) = events.next() => self.take_in(event),
                Some(outcome) = self.outcomes.recv() => self.settle(&outcome),
                () = until(wake) => {}
            }
        }
    }

    fn schedule(&mut self, pod: &Arc<PodInfo>) {
        self.turn = self.turn.wrapping_add(1);
        match framework::decide(pod, &self.cache, self.turn) {
            Decision::Node { node, volumes, devices } => {
                self.cache.place(&node, pod.clone());
                self.cache.devices.decide(&pod.uid, &devices);
                if volumes.is_empty() {
                    self.binder.bind(pod.clone(), node, devices);
                } else {
                    self.binder.prepare_volumes(pod.clone(), node.clone(), &volumes, &self.cache.volumes);
                    self.cache.volumes.decide(pod, &volumes);
                    let until = Instant::now() + VOLUMES_BOUND_WITHIN;
                    self.waiting.insert(pod.uid.clone(), Waiting { pod: pod.clone(), node, devices, until });
                }
            }
            Decision::Nowhere { message, expects_room, release } => {
                if let Some(claim) = release {
                    self.binder.release(pod.clone(), claim);
                }
                let nominated = self.cache.nominated_node(pod).filter(|_| expects_room).map(str::to_owned);
                if nominated.is_none() {
                    self.end_nomination(pod);
                }
                self.queue.failed(&pod.uid, false, Instant::now());
                self.binder.report(pod.clone(), Unplaced { reason: "Unschedulable", message, nominated });
            }
            Decision::Preempt { node, victims, message } => {
                self.queue.failed(&pod.uid, false, Instant::now());
                let leaving = self.cache.node(&node).into_iter().flat_map(|node| node.pods.values());
                let leaving: Vec<_> = leaving.filter(|other| victims.contains(&other.uid)).cloned().collect();
                self.cache.make_room(&node, pod.clone(), &victims);
                self.binder.preempt(pod.clone(), leaving);
                self.binder.report(pod.clone(), Unplaced { reason: "Unschedulable", message, nominated: Some(node) });
            }
            Decision::Failed(message) => {
                self.queue.failed(&pod.uid, true, Instant::now());
                self.binder.report(pod.clone(), Unplaced { reason: "SchedulerError", message, nominated: None });
            }
        }
    }

    /// What the API server did not do.
    fn settle(&mut self, outcome: &Outcome) {
        match outcome {
            // Its answer was lost, but it was done.
            Outcome::Failed { uid } if self.cache.pod(uid).is_some_and(|pod| pod.node_name().is_some()) => {}
            Outcome::Failed { uid } => self.take_back(uid, Instant::now()),
            Outcome::Stays { uid } => {
                self.cache.stays(uid);
                self.queue.something_changed(Instant::now());
            }
        }
    }

    /// Undoes what was decided for a pod, which is tried anew.
    fn take_back(&mut self, uid: &str, now: Instant) {
        self.waiting.remove(uid);
        self.cache.volumes.forget(uid);
        self.cache.devices.forget(uid);
        if self.cache.forget(uid) {
            self.queue.something_changed(now);
        }
        self.queue.failed(uid, true, now);
    }

    /// No room is kept for a pod any more.
    fn end_nomination(&mut self, pod: &Arc<PodInfo>) {
        if self.cache.nominated_node(pod).is_some() {
            self.cache.nominate(pod.clone(), None);
            self.queue.something_changed(Instant::now());
        }
    }

    fn take_in(&mut self, told: Told) {
        match told {
            Told::Pod(event) => self.take_in_pod(event),
            Told::Node(event) => self.take_in_node(event),
            Told::Namespace(Event::Apply(namespace) | Event::InitApply(namespace)) => {
                if self.cache.set_namespace(&namespace) {
                    self.queue.something_changed(Instant::now());
                }
            }
            Told::Namespace(Event::Delete(namespace)) => self.cache.remove_namespace(&namespace.name_any()),
            Told::Namespace(Event::Init | Event::InitDone) => {}
            Told::Claim(event) => {
                let claims = &mut self.cache.volumes.claims;
                match event {
                    Event::Init => claims.clear(),
                    Event::InitApply(claim) | Event::Apply(claim) => {
                        let key = key_of(&claim);
                        if claims.get(&key).is_some_and(|before| volumes::is_given_back(before, &claim)) {
                            let waiting = self.waiting.values_mut().filter(|waiting| volumes::uses(&waiting.pod, &key));
                            waiting.for_each(|waiting| waiting.until = Instant::now());
                        }
                        claims.insert(key, claim);
                    }
                    Event::Delete(claim) => drop(claims.remove(&key_of(&claim))),
                    Event::InitDone => {}
                }
                self.bind_waiting();
                self.queue.something_changed(Instant::now());
            }
            Told::DeviceClaim(event) => {
                let devices = &mut self.cache.devices;
                match event {
                    Event::Init => devices.claims.clear(),
                    Event::InitApply(claim) | Event::Apply(claim) => devices.set_claim(key_of(&claim), claim),
                    Event::Delete(claim) => drop(devices.claims.remove(&key_of(&claim))),
                    Event::InitDone => {}
                }
                let devices = &self.cache.devices;
                let ready = self.held.extract_if(|_, pod| dynamic_resources::are_there(pod, devices));
                for (_, pod) in ready.collect::<Vec<_>>() {
                    self.queue.put(pod, Instant::now());
                }
                self.queue.something_changed(Instant::now());
            }
            Told::Remember { take_in, makes_room } => {
                take_in(&mut self.cache);
                if makes_room {
                    self.bind_waiting();
                    self.queue.something_changed(Instant::now());
                }
            }
            Told::Failed(error) => tracing::warn!(%error, "watch failed; it is resumed"),
        }
    }

    /// Binds the pods whose volumes are bound by now, unless that was done for another pod on another node.
    fn bind_waiting(&mut self) {
        let volumes = &self.cache.volumes;
        let bound = self.waiting.extract_if(|_, waiting| volumes.all_bound(&waiting.pod));
        for (uid, Waiting { pod, node, devices, .. }) in bound.collect::<Vec<_>>() {
            if self.cache.node(&node).is_some_and(|node| self.cache.volumes.all_reach(&pod, node)) {
                self.binder.bind(pod, node, devices);
            } else {
                self.take_back(&uid, Instant::now());
            }
        }
    }

    /// Tries those anew whose volumes took too long.
    fn give_up_waiting(&mut self, now: Instant) {
        let late: Vec<_> = self.waiting.extract_if(|_, waiting| waiting.until <= now).collect();
        late.iter().for_each(|(uid, _)| self.take_back(uid, now));
    }

    fn take_in_pod(&mut self, event: Event<Pod>) {
        match event {
            Event::Init => self.unseen_pods.clone_from(&self.known_pods),
            Event::InitApply(pod) | Event::Apply(pod) => self.set_pod(PodInfo::new(Arc::new(pod))),
            Event::Delete(pod) => self.drop_pod(&pod.uid().unwrap_or_default()),
            Event::InitDone => std::mem::take(&mut self.unseen_pods).iter().for_each(|uid| self.drop_pod(uid)),
        }
    }

    fn set_pod(&mut self, pod: PodInfo) {
        self.unseen_pods.remove(&pod.uid);
        if pod.ended() {
            self.drop_pod(&pod.uid);
            return;
        }
        let is_new = self.known_pods.insert(pod.uid.clone());
        self.held.remove(&pod.uid);
        let pod = Arc::new(pod);
        if let Some(node) = pod.nominated_node().filter(|_| is_new && pod.node_name().is_none()) {
            self.cache.nominate(pod.clone(), Some(node));
        }
        match pod.node_name() {
            Some(node) => {
                self.queue.remove(&pod.uid);
                self.waiting.remove(&pod.uid);
                self.cache.volumes.forget(&pod.uid);
                match self.cache.pod(&pod.uid) {
                    Some(before) if before.labels != pod.labels || before.requests != pod.requests => {
                        self.queue.something_changed(Instant::now());
                    }
                    Some(before) if before.node_name().is_some() && before.terminating() == pod.terminating() => {}
                    _ => self.queue.company_changed(Instant::now()),
                }
                self.cache.place(node, pod.clone());
            }
            None if pod.terminating() => {
                self.queue.remove(&pod.uid);
                self.end_nomination(&pod);
            }
            None if is_ours(&pod) && !dynamic_resources::are_there(&pod, &self.cache.devices) => {
                self.held.insert(pod.uid.clone(), pod);
            }
            None if is_ours(&pod) => self.queue.put(pod, Instant::now()),
            None => {}
        }
    }

    fn drop_pod(&mut self, uid: &str) {
        self.waiting.remove(uid);
        self.held.remove(uid);
        self.known_pods.remove(uid);
        self.queue.remove(uid);
        self.cache.volumes.forget(uid);
        self.cache.devices.forget(uid);
        if self.cache.forget(uid) {
            self.queue.something_changed(Instant::now());
        }
    }

    fn take_in_node(&mut self, event: Event<Node>) {
        let changed = match event {
            Event::Init => {
                self.unseen_nodes = self.cache.nodes().map(|node| node.name.clone()).collect();
                false
            }
            Event::InitApply(node) | Event::Apply(node) => {
                self.unseen_nodes.remove(&node.name_any());
                self.cache.set_node(&node)
            }
            Event::Delete(node) => {
                self.cache.remove_node(&node.name_any());
                true
            }
            Event::InitDone => {
                let gone = std::mem::take(&mut self.unseen_nodes);
                gone.iter().for_each(|name| self.cache.remove_node(name));
                !gone.is_empty()
            }
        };
        if changed {
            self.queue.something_changed(Instant::now());
        }
    }
}

/// Whether this scheduler places `pod`, and may already.
fn is_ours(pod: &PodInfo) -> bool {
    let Some(spec) = &pod.pod.spec else { return false };
    spec.scheduler_name.as_deref().unwrap_or(SCHEDULER_NAME) == SCHEDULER_NAME
        && spec.scheduling_gates.as_ref().is_none_or(Vec::is_empty)
}

/// Waits for `time`, or for ever.
async fn until(time: Option<Instant>) {
    match time {
        Some(time) => tokio::time::sleep_until(time.into()).await,
        None => std::future::pending().await,
    }
}
