//! The Pod manager, which runs one worker per Pod.
//!
//! A worker is created once both the desired Pod and the runtime's state are known. Pods that exist only in the runtime
//! are removed as orphans after the API server has listed this node's Pods.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use api_client::{Delta, Reflector};
use component_base::Tasks;
use cri::{labels, v1};
use futures::{StreamExt, future::join_all, stream};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, runtime::watcher};
use kubelet_base::{
    pod::{API_SOURCE, PodExt},
    retry::WATCH_BACKOFF,
    shrink_if_sparse,
};
use kubelet_plugins::release_devices;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    context::Context,
    eviction::check_pressures,
    pod::{
        observed_pod::ObservedPod,
        operations::remove_pod,
        predicates::check_os,
        preemption,
        worker::{AdmissionResult, Eviction, Mailbox, RuntimeUpdate, Snapshot, Worker},
    },
    runtime_state::pod_uid,
    static_pods::mirrored_uid,
};

/// How long to wait for terminated Pods' local data to be removed.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of orphaned Pods that are removed concurrently.
const MAX_CONCURRENT_REMOVALS: usize = 64;

/// A handle to the node's Pod workers.
#[derive(Clone)]
pub struct Pods {
    context: Arc<Context>,
    tasks: Tasks,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    workers: HashMap<String, Handle>,
    /// The runtime state of Pods that have no worker yet, by UID.
    unclaimed: HashMap<String, ObservedPod>,
    /// Pods waiting for the first list from the runtime.
    waiting: HashMap<String, Arc<Pod>>,
    /// The static Pods that the manifests currently define.
    static_pods: HashMap<String, Arc<Pod>>,
    files_read: bool,
    runtime_listed: bool,
    api_listed: bool,
    /// Cloned for the workers of the first list. See [`crate::Kubelet::readiness_reported`].
    stale_status: Option<watch::Receiver<()>>,
}

struct Handle {
    mailbox: Arc<Mailbox>,
    /// The namespace and name of a static pod.
    static_name: Option<Box<(String, String)>>,
    snapshot: watch::Receiver<Snapshot>,
}

impl Pods {
    /// Creates a manager with no Pods. Workers stop with `tasks`. `stale_status` is held until the first Pods'
    /// readiness has been reported.
    pub fn new(context: Arc<Context>, tasks: Tasks, stale_status: watch::Receiver<()>) -> Self {
        let state = State { stale_status: Some(stale_status), ..State::default() };
        Self { context, tasks, state: Arc::new(Mutex::new(state)) }
    }

    /// Watches the Pods assigned to this node until the task is cancelled.
    pub async fn follow(self) {
        // Admission depends on the Node's labels and taints.
        self.context.allocations.wait_for_node().await;

        let api: Api<Pod> = Api::all(self.context.config.client.clone());
        let config = watcher::Config::default().fields(&format!("spec.nodeName={}", self.context.config.node_name));
        let mut reflector = Reflector::objects(api, config).with_backoff(WATCH_BACKOFF);

        while let Some(delta) = reflector.next_or_error().await {
            match delta {
                Ok(Delta::Replace(pods)) => self.on_pods_listed(pods.into_values().map(from_api)).await,
                Ok(Delta::Apply(_, pod)) if mirrored_uid(&pod).is_some() => {
                    self.context.mirrors.observe(pod);
                    self.wake_static();
                }
                Ok(Delta::Apply(_, pod)) => {
                    self.refresh_node_for(&pod).await;
                    self.add_or_update(&mut self.state.lock(), from_api(pod));
                }
                Ok(Delta::Delete(_, Some(pod))) if mirrored_uid(&pod).is_some() => {
                    self.context.mirrors.remove_observed(&pod);
                }
                Ok(Delta::Delete(_, Some(pod))) => self.on_pod_deleted(pod.uid()),
                // A reflector of whole objects always has the last state.
                Ok(Delta::Delete(_, None)) => {}
                Err(error) => tracing::warn!(%error, "failed to watch pods"),
            }
        }
    }

    async fn on_pods_listed(&self, listed: impl Iterator<Item = Arc<Pod>>) {
        let (mirrors, pods): (Vec<_>, Vec<_>) = listed.partition(|pod| mirrored_uid(pod).is_some());
        for pod in &pods {
            self.refresh_node_for(pod).await;
        }

        // A list from the offline cache is no proof that a Pod or a mirror Pod is missing.
        let is_live = (self.context.config.has_listed_pods)();
        self.replace_api_pods(pods, is_live);
        if is_live {
            self.context.mirrors.replace_observed(mirrors.into_iter());
            self.wake_static();
        }
    }

    /// Wakes the static Pods' workers so that they report status to any new mirror Pod.
    fn wake_static(&self) {
        let state = self.state.lock();
        state.workers.values().filter(|worker| worker.static_name.is_some()).for_each(|worker| worker.mailbox.wake());
    }

    /// Replaces the set of static Pods.
    pub fn replace_static_pods(&self, pods: Vec<Arc<Pod>>) {
        let mut state = self.state.lock();
        state.files_read = true;
        state.static_pods = pods.iter().map(|pod| (pod.uid().to_owned(), pod.clone())).collect();
        self.context.mirrors.add_desired(&pods);

        let State { workers, waiting, static_pods, .. } = &mut *state;
        let is_removed = |uid: &String| !static_pods.contains_key(uid);
        waiting.retain(|uid, pod| {
            let removed = pod.is_static() && is_removed(uid);
            if removed {
                self.context.mirrors.forget(uid);
            }
            !removed
        });

        for (uid, worker) in workers.iter().filter(|(uid, worker)| worker.static_name.is_some() && is_removed(uid)) {
            self.context.allocations.release(uid);
            worker.mailbox.manifest_removed();
        }

        let new = pods.into_iter().filter(|pod| !workers.contains_key(pod.uid())).collect();
        self.add_all(&mut state, new);
        self.remove_orphans(&mut state);
    }

    /// Refetches the Node before a new Pod is rejected for node affinity, because the cached labels may be stale.
    async fn refresh_node_for(&self, pod: &Pod) {
        let is_new = || !self.state.lock().workers.contains_key(pod.uid());
        if pod.is_terminal() || !self.context.allocations.violates_node_affinity(pod) || !is_new() {
            return;
        }
        let api: Api<Node> = Api::all(self.context.config.client.clone());
        match api.get(&self.context.config.node_name).await {
            Ok(node) => self.context.allocations.update_node(&node),
            Err(error) => tracing::debug!(%error, "failed to get node"),
        }
    }

    fn add_or_update(&self, state: &mut State, pod: Arc<Pod>) {
        if let Some(worker) = state.workers.get(pod.uid()) {
            worker.mailbox.pod(pod);
        } else if state.runtime_listed {
            let observed = state.unclaimed.remove(pod.uid()).unwrap_or_default();
            self.start_worker(state, pod, observed);
        } else {
            state.waiting.insert(pod.uid().to_owned(), pod);
        }
    }

    /// Adds many Pods, admitting running ones first, then previously started ones, then the oldest, so that none loses
    /// its capacity to a newer Pod.
    fn add_all(&self, state: &mut State, mut pods: Vec<Arc<Pod>>) {
        pods.sort_by_cached_key(|pod| {
            let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
            let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
            (!state.unclaimed.contains_key(pod.uid()), started.is_none(), created, pod.uid().to_owned())
        });
        for pod in pods {
            self.add_or_update(state, pod);
        }
    }

    /// Runs the admission checks for a Pod that is new to this node.
    fn admit(&self, state: &State, pod: &Pod, observed: &ObservedPod) -> AdmissionResult {
        if !observed.is_empty() || pod.is_terminal() || pod.is_deleted() {
            return AdmissionResult::default();
        }

        let Context { admission, allocations, limits, pressures, .. } = &*self.context;
        // A node that reboots under pressure restarts the Pods that it was running.
        let has_started = pod.status.as_ref().is_some_and(|status| status.start_time.is_some());
        let admitted = if has_started { Ok(()) } else { check_pressures(pod, &pressures.borrow()) };
        let admitted = admitted.and_then(|()| admission.check(pod));
        let admitted = admitted
            .and_then(|()| check_os(pod))
            .and_then(|()| limits.check(pod))
            .and_then(|()| allocations.admit(pod));
        let preempted = match admitted {
            Ok(preempted) => preempted,
            Err(rejected) => return AdmissionResult { rejected: Some(rejected), ..AdmissionResult::default() },
        };

        let preempt = |worker: &Handle| {
            worker.mailbox.evict(Eviction {
                reason: preemption::PREEMPTING,
                message: preemption::MESSAGE.to_owned(),
                disruption: preemption::DISRUPTION.to_owned(),
            });
            worker.snapshot.clone()
        };
        let preempted = preempted.iter().filter_map(|uid| state.workers.get(uid)).map(preempt);

        // The previous version of a static Pod must terminate first, because it may use the same host paths.
        let same_name = static_name(pod)
            .into_iter()
            .flat_map(|name| state.workers.values().filter(move |worker| worker.static_name.as_ref() == Some(&name)));
        let predecessors = preempted.chain(same_name.map(|worker| worker.snapshot.clone())).collect();
        AdmissionResult { predecessors, ..AdmissionResult::default() }
    }

    fn start_worker(&self, state: &mut State, pod: Arc<Pod>, observed: ObservedPod) {
        let uid = pod.uid().to_owned();
        let mailbox = Arc::new(Mailbox::default());
        let admission_result = self.admit(state, &pod, &observed);
        let static_name = static_name(&pod);
        let stale_status = state.stale_status.clone().filter(|_| pod.is_ready());
        let worker = Worker::new(self.context.clone(), pod, observed, mailbox.clone(), admission_result, stale_status);
        state.workers.insert(uid.clone(), Handle { mailbox, static_name, snapshot: worker.snapshot() });

        // `Tasks::spawn` would add a tracing span and two more copies of the future to every Pod.
        let pods = self.clone();
        let stop = self.tasks.stopping();
        tokio::spawn(async move {
            tokio::select! {
                () = worker.run() => {}
                () = stop.cancelled() => return,
            }

            let mut state = pods.state.lock();
            state.workers.remove(&uid);
            shrink_if_sparse(&mut state.workers);
            match state.static_pods.get(&uid).cloned() {
                // The manifest was removed and then restored.
                Some(pod) => pods.add_or_update(&mut state, pod),
                None => pods.context.mirrors.forget(&uid),
            }
        });
    }

    fn on_pod_deleted(&self, uid: &str) {
        let mut state = self.state.lock();
        state.waiting.remove(uid);
        // Release now, because a replacement Pod may already be scheduled here.
        self.context.allocations.release(uid);
        if let Some(worker) = state.workers.get(uid) {
            worker.mailbox.deleted();
        }
    }

    /// Applies a full list of Pods. `is_live` is false if the list came from the offline cache.
    fn replace_api_pods(&self, pods: Vec<Arc<Pod>>, is_live: bool) {
        let mut state = self.state.lock();
        let listing: HashSet<&str> = pods.iter().map(|pod| pod.uid()).collect();
        if is_live && !state.api_listed {
            // These Pods started offline, and must replace their cached tokens.
            state.workers.values().for_each(|worker| worker.mailbox.objects_changed());
        }

        state.api_listed |= is_live;
        state.waiting.retain(|uid, pod| pod.is_static() || listing.contains(uid.as_str()));
        for (uid, worker) in &state.workers {
            if worker.static_name.is_none() && !listing.contains(uid.as_str()) {
                self.context.allocations.release(uid);
                worker.mailbox.deleted();
            }
        }

        self.add_all(&mut state, pods);
        self.remove_orphans(&mut state);
    }

    /// Applies the full list that is fetched whenever the runtime connects or reconnects.
    pub fn runtime_listed(&self, mut list: HashMap<String, ObservedPod>) {
        let mut state = self.state.lock();
        for (uid, worker) in &state.workers {
            worker.mailbox.runtime_update(RuntimeUpdate::Listed(Box::new(list.remove(uid).unwrap_or_default())));
        }
        state.runtime_listed = true;
        state.unclaimed = list;
        let waiting = std::mem::take(&mut state.waiting).into_values().collect();
        self.add_all(&mut state, waiting);
        self.remove_orphans(&mut state);
    }

    /// Routes a container event to its Pod's worker.
    pub fn event(&self, event: v1::ContainerEventResponse) {
        let Some(uid) = pod_uid(&event) else { return };
        let mut state = self.state.lock();
        if let Some(worker) = state.workers.get(uid) {
            worker.mailbox.runtime_update(RuntimeUpdate::Event(Box::new(event)));
        } else if let Some(observed) = state.unclaimed.get_mut(uid) {
            // The future worker starts from this state, and the event is not delivered again.
            observed.merge_event(&event, true);
        }
    }

    /// Wakes every worker when the wall clock jumps, so that deadlines such as token expiry are recomputed.
    pub async fn follow_clock(self) {
        let clock = self.context.config.clock.clone();
        let mut jump = clock.jump();
        loop {
            jump.await;
            jump = clock.jump();
            self.wake_all();
        }
    }

    /// Makes every worker sync.
    pub fn wake_all(&self) {
        self.state.lock().workers.values().for_each(|worker| worker.mailbox.wake());
    }

    /// Subscribes to the state of every Pod.
    pub fn subscribe_all(&self) -> Vec<watch::Receiver<Snapshot>> {
        self.state.lock().workers.values().map(|worker| worker.snapshot.clone()).collect()
    }

    /// Ends the backoff of the containers that are waiting for an image.
    pub fn images_imported(&self) {
        self.state.lock().workers.values().for_each(|worker| worker.mailbox.images_imported());
    }

    /// Ends start-up once all sources have been listed: removes orphaned Pods from the runtime and from disk.
    fn remove_orphans(&self, state: &mut State) {
        if !state.api_listed || !state.runtime_listed || !state.files_read {
            return;
        }

        state.stale_status = None;
        let pods = self.clone();
        let mut orphans: HashSet<String> = std::mem::take(&mut state.unclaimed).into_keys().collect();
        let holders = self.context.volumes.mounts.pods().into_iter().chain(self.context.plugins.devices.pods());
        orphans.extend(holders.filter(|uid| !state.workers.contains_key(uid)));
        self.tasks.spawn("orphans", async move {
            let Pods { context, tasks, .. } = &pods;
            let remove = |uid: String| async move {
                tracing::info!(uid, "removing orphaned pod");
                if let Err(status) = remove_pod(context, &uid, None).await {
                    return tracing::warn!(%status, uid, "failed to remove orphaned pod");
                }

                // A driver that is down must not delay the other orphans.
                let context = context.clone();
                tasks.spawn("orphan-devices", async move {
                    release_devices(&context.plugins.devices, &uid, |message| tracing::warn!(uid, "{message}")).await;
                });
            };
            stream::iter(orphans).for_each_concurrent(MAX_CONCURRENT_REMOVALS, remove).await;

            // The orphans' containers are gone, so nothing writes to their directories any more.
            if let Err(error) = pods.remove_orphaned_dirs().await {
                tracing::warn!(%error, "failed to remove orphaned pod directories");
            }
        });
    }

    /// Removes the `<uid>` and `<namespace>_<name>_<uid>` directories of Pods that have no worker.
    async fn remove_orphaned_dirs(&self) -> std::io::Result<()> {
        let root = &self.context.config.root_dir;
        // Check after listing a directory: a worker always exists before its directories do.
        let is_orphaned = |name: &String| {
            let uid = name.rsplit('_').next().unwrap_or(name);
            !self.state.lock().workers.contains_key(uid)
        };

        let mut logs = self.context.pod_logs.claimed()?;
        let mut entries = tokio::fs::read_dir(root.join("pods")).await?;
        while let Some(entry) = entries.next_entry().await? {
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.contains('_') {
                logs.push(name);
            } else if is_orphaned(&name) {
                // The directory may contain mounts.
                kubelet_volumes::remove(root, &name).await;
            }
        }

        logs.retain(is_orphaned);
        self.context.pod_logs.remove(logs).await;
        Ok(())
    }

    /// Returns the Pod with this UID and its worker's mailbox.
    pub fn by_uid(&self, uid: &str) -> Option<(Arc<Pod>, Arc<Mailbox>)> {
        let state = self.state.lock();
        let worker = state.workers.get(uid)?;
        let pod = worker.snapshot.borrow().pod.clone();
        Some((pod, worker.mailbox.clone()))
    }

    /// Evicts a Pod. Returns a receiver for its state, or `None` if it has no worker.
    pub fn evict(&self, uid: &str, eviction: Eviction) -> Option<watch::Receiver<Snapshot>> {
        let state = self.state.lock();
        let worker = state.workers.get(uid)?;
        worker.mailbox.evict(eviction);
        Some(worker.snapshot.clone())
    }

    /// Returns the terminated Pods whose logs and writable layers are still on the node.
    pub fn reclaimable(&self) -> Vec<Snapshot> {
        let mut pods = self.all();
        pods.retain(|snapshot| {
            snapshot.is_terminal() && !snapshot.is_reclaimed() && snapshot.observed.alive().next().is_none()
        });
        pods
    }

    /// Removes the local data of terminated `pods`, leaving their API objects.
    pub async fn reclaim(&self, pods: &[Snapshot]) {
        let mut snapshots = Vec::new();
        for pod in pods {
            if let Some(worker) = self.state.lock().workers.get(pod.pod.uid()) {
                worker.mailbox.reclaim_disk();
                snapshots.push(worker.snapshot.clone());
            }
        }

        let reclaimed = snapshots.into_iter().map(|mut snapshot| async move {
            // A closed channel means that the worker has already cleaned up.
            let _ = snapshot.wait_for(Snapshot::is_reclaimed).await;
        });
        let _ = tokio::time::timeout(RECLAIM_TIMEOUT, join_all(reclaimed)).await;
    }

    /// Returns a snapshot of every Pod.
    pub fn all(&self) -> Vec<Snapshot> {
        self.state.lock().workers.values().map(|worker| worker.snapshot.borrow().clone()).collect()
    }

    /// Returns the state of the Pod with this UID.
    pub fn snapshot(&self, uid: &str) -> Option<Snapshot> {
        self.state.lock().workers.get(uid).map(|worker| worker.snapshot.borrow().clone())
    }

    /// Subscribes to the state of the Pod with this namespace and name.
    pub fn find(&self, namespace: &str, name: &str) -> Option<watch::Receiver<Snapshot>> {
        let state = self.state.lock();
        let matching = state.workers.values().filter(|worker| {
            let snapshot = worker.snapshot.borrow();
            snapshot.pod.namespace() == namespace && snapshot.pod.name() == name
        });
        // An older Pod with the same name may still be terminating.
        matching
            .max_by_key(|worker| worker.snapshot.borrow().pod.metadata.creation_timestamp.clone())
            .map(|worker| worker.snapshot.clone())
    }
}

/// Returns a static Pod's namespace and name. Only one Pod with that name runs at a time.
fn static_name(pod: &Pod) -> Option<Box<(String, String)>> {
    pod.is_static().then(|| Box::new((pod.namespace().to_owned(), pod.name().to_owned())))
}

/// Overrides the config source annotation, so that a Pod from the API server cannot pose as a static Pod.
fn from_api(mut pod: Arc<Pod>) -> Arc<Pod> {
    if pod.is_static()
        && let Some(annotations) = &mut Arc::make_mut(&mut pod).metadata.annotations
    {
        annotations.insert(labels::CONFIG_SOURCE.to_owned(), API_SOURCE.to_owned());
    }
    pod
}
