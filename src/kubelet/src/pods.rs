//! All pods of this node: one worker each.
//!
//! A worker is made when both sides have spoken: the API server says what is wanted, and the runtime what is there.
//! What the runtime has and nobody wants is removed, once the API server has listed all.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use component_base::Tasks;
use cri::{labels, v1};
use futures::{StreamExt, future::join_all};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{
    Api,
    runtime::{WatchStreamExt, watcher},
};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    context::Context,
    eviction::check_pressures,
    pod::{
        observed::Observed,
        operations::remove_pod,
        predicates::check_system,
        preemption,
        traits::{API_SOURCE, PodExt},
        worker::{Arrival, Eviction, Mailbox, News, Snapshot, Worker},
    },
    static_pods::mirrored,
    volumes,
    watching::Patience,
};

/// Who cannot remove what a pod left is not waited for.
const CLEARING_MAX: Duration = Duration::from_secs(30);

/// All pods of this node.
#[derive(Clone)]
pub struct Pods {
    context: Arc<Context>,
    tasks: Tasks,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    workers: HashMap<String, Handle>,
    /// What the runtime has of pods that nobody has asked for yet.
    unclaimed: HashMap<String, Observed>,
    /// Pods that wait until the runtime has spoken.
    waiting: HashMap<String, Arc<Pod>>,
    /// The static pods that files of this node say now.
    from_files: HashMap<String, Arc<Pod>>,
    files_read: bool,
    runtime_listed: bool,
    api_listed: bool,
}

struct Handle {
    mailbox: Arc<Mailbox>,
    /// The namespace and name of a static pod.
    static_name: Option<(String, String)>,
    snapshot: watch::Receiver<Snapshot>,
}

impl Pods {
    /// None yet.
    pub fn new(context: Arc<Context>, tasks: Tasks) -> Self {
        Self { context, tasks, state: Arc::default() }
    }

    /// Follows the pods that the API server has for this node, for ever.
    pub async fn follow(self) {
        // Its labels and taints decide which of them it takes.
        self.context.allocations.node_is_known().await;
        let api: Api<Pod> = Api::all(self.context.config.client.clone());
        let config = watcher::Config::default().fields(&format!("spec.nodeName={}", self.context.config.node_name));
        let mut events = api_client::watcher(api, config).backoff(Patience::default()).boxed();
        let mut listing = Vec::new();
        while let Some(event) = events.next().await {
            match event {
                Ok(watcher::Event::Init) => listing.clear(),
                Ok(watcher::Event::InitApply(pod)) => listing.push(from_api(pod)),
                Ok(watcher::Event::InitDone) => {
                    let (mirrors, pods): (Vec<_>, Vec<_>) =
                        std::mem::take(&mut listing).into_iter().partition(|pod| mirrored(pod).is_some());
                    for pod in &pods {
                        self.look_again(pod).await;
                    }
                    let is_heard = (self.context.config.has_listed_pods)();
                    self.all_listed(pods, is_heard);
                    if is_heard {
                        self.context.mirrors.all_seen(mirrors.into_iter());
                        self.wake_static();
                    }
                }
                Ok(watcher::Event::Apply(pod)) if mirrored(&pod).is_some() => {
                    self.context.mirrors.see(Arc::new(pod));
                    self.wake_static();
                }
                Ok(watcher::Event::Delete(pod)) if mirrored(&pod).is_some() => self.context.mirrors.unsee(&pod),
                Ok(watcher::Event::Apply(pod)) => {
                    self.look_again(&pod).await;
                    self.wanted(&mut self.state.lock(), from_api(pod));
                }
                Ok(watcher::Event::Delete(pod)) => self.unwanted(pod.uid()),
                Err(error) => tracing::warn!(%error, "pods cannot be watched"),
            }
        }
    }

    /// Static pods may have something to show where there is a mirror now.
    fn wake_static(&self) {
        let state = self.state.lock();
        state.workers.values().filter(|worker| worker.static_name.is_some()).for_each(|worker| worker.mailbox.wake());
    }

    /// Files of this node say that these static pods run, and no others.
    pub fn all_from_files(&self, pods: Vec<Arc<Pod>>) {
        let mut state = self.state.lock();
        state.files_read = true;
        state.from_files = pods.iter().map(|pod| (pod.uid().to_owned(), pod.clone())).collect();
        self.context.mirrors.want(&pods);
        let State { workers, waiting, from_files, .. } = &mut *state;
        let is_over = |uid: &String| !from_files.contains_key(uid);
        waiting.retain(|uid, pod| {
            let goes = pod.is_static() && is_over(uid);
            if goes {
                self.context.mirrors.forget(uid);
            }
            !goes
        });
        for (uid, worker) in workers.iter().filter(|(uid, worker)| worker.static_name.is_some() && is_over(uid)) {
            self.context.allocations.release(uid);
            worker.mailbox.unsay();
        }
        let new = pods.into_iter().filter(|pod| !workers.contains_key(pod.uid())).collect();
        self.all_wanted(&mut state, new);
        self.remove_unclaimed(&mut state);
    }

    /// The node may have just got the labels that a new pod asks for.
    async fn look_again(&self, pod: &Pod) {
        let is_new = || !self.state.lock().workers.contains_key(pod.uid());
        if pod.is_terminal() || !self.context.allocations.is_misplaced(pod) || !is_new() {
            return;
        }
        let api: Api<Node> = Api::all(self.context.config.client.clone());
        match api.get(&self.context.config.node_name).await {
            Ok(node) => self.context.allocations.see_node(&node),
            Err(error) => tracing::debug!(%error, "the node cannot be read"),
        }
    }

    fn wanted(&self, state: &mut State, pod: Arc<Pod>) {
        if let Some(worker) = state.workers.get(pod.uid()) {
            worker.mailbox.pod(pod);
        } else if state.runtime_listed {
            let observed = state.unclaimed.remove(pod.uid()).unwrap_or_default();
            self.employ(state, pod, observed);
        } else {
            state.waiting.insert(pod.uid().to_owned(), pod);
        }
    }

    /// Many at once: who runs already first, then who did before, and then who came first, so that nobody loses its place.
    fn all_wanted(&self, state: &mut State, mut pods: Vec<Arc<Pod>>) {
        pods.sort_by_cached_key(|pod| {
            let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref());
            let created = pod.metadata.creation_timestamp.as_ref().map(|time| time.0);
            (!state.unclaimed.contains_key(pod.uid()), started.is_none(), created, pod.uid().to_owned())
        });
        for pod in pods {
            self.wanted(state, pod);
        }
    }

    /// Who is new here has to fit.
    fn admit(&self, state: &State, pod: &Pod, observed: &Observed) -> Arrival {
        if !observed.is_empty() || pod.is_terminal() || pod.is_deleted() {
            return Arrival::default();
        }
        let Context { admission, allocations, pressures, .. } = &*self.context;
        let taken = check_pressures(pod, &pressures.borrow()).and_then(|()| admission.check(pod));
        let taken = taken.and_then(|()| check_system(pod)).and_then(|()| allocations.admit(pod));
        let preempted = match taken {
            Ok(preempted) => preempted,
            Err(rejected) => return Arrival { rejected: Some(rejected), ..Arrival::default() },
        };
        let go = |worker: &Handle| {
            worker.mailbox.evict(Eviction {
                reason: preemption::PREEMPTING,
                message: preemption::MESSAGE.to_owned(),
                disruption: preemption::DISRUPTION.to_owned(),
            });
            worker.snapshot.clone()
        };
        let preempted = preempted.iter().filter_map(|uid| state.workers.get(uid)).map(go);
        // What a file said before it was changed ends first: it may have the same place on a disk.
        let name = static_name(pod);
        let before = state.workers.values().filter(|worker| name.is_some() && worker.static_name == name);
        let after = preempted.chain(before.map(|worker| worker.snapshot.clone())).collect();
        Arrival { after, ..Arrival::default() }
    }

    fn employ(&self, state: &mut State, pod: Arc<Pod>, observed: Observed) {
        let uid = pod.uid().to_owned();
        let mailbox = Arc::new(Mailbox::default());
        let arrival = self.admit(state, &pod, &observed);
        let static_name = static_name(&pod);
        let worker = Worker::new(self.context.clone(), pod, observed, mailbox.clone(), arrival);
        state.workers.insert(uid.clone(), Handle { mailbox, static_name, snapshot: worker.snapshot() });
        let pods = self.clone();
        self.tasks.spawn("pod-worker", async move {
            worker.run().await;
            let mut state = pods.state.lock();
            state.workers.remove(&uid);
            match state.from_files.get(&uid).cloned() {
                // The file went and came again.
                Some(pod) => pods.wanted(&mut state, pod),
                None => pods.context.mirrors.forget(&uid),
            }
        });
    }

    fn unwanted(&self, uid: &str) {
        let mut state = self.state.lock();
        state.waiting.remove(uid);
        // Others may be on their way to its place.
        self.context.allocations.release(uid);
        if let Some(worker) = state.workers.get(uid) {
            worker.mailbox.gone();
        }
    }

    /// There are these pods and no others, as the API server says, or did before this start.
    fn all_listed(&self, pods: Vec<Arc<Pod>>, is_heard: bool) {
        let mut state = self.state.lock();
        let listing: HashSet<&str> = pods.iter().map(|pod| pod.uid()).collect();
        state.api_listed |= is_heard;
        state.waiting.retain(|uid, pod| pod.is_static() || listing.contains(uid.as_str()));
        for (uid, worker) in &state.workers {
            if worker.static_name.is_none() && !listing.contains(uid.as_str()) {
                self.context.allocations.release(uid);
                worker.mailbox.gone();
            }
        }
        self.all_wanted(&mut state, pods);
        self.remove_unclaimed(&mut state);
    }

    /// The runtime was (re)connected and has this.
    pub fn runtime_listed(&self, mut list: HashMap<String, Observed>) {
        let mut state = self.state.lock();
        for (uid, worker) in &state.workers {
            worker.mailbox.news(News::Listed(Box::new(list.remove(uid).unwrap_or_default())));
        }
        state.runtime_listed = true;
        state.unclaimed = list;
        let waiting = std::mem::take(&mut state.waiting).into_values().collect();
        self.all_wanted(&mut state, waiting);
        self.remove_unclaimed(&mut state);
    }

    /// Something happened to a container.
    pub fn event(&self, event: v1::ContainerEventResponse) {
        let of_sandbox = event.pod_sandbox_status.as_ref().and_then(|sandbox| sandbox.metadata.as_ref());
        let of_container = || {
            let labels = event.containers_statuses.iter().map(|status| &status.labels);
            labels.filter_map(|all| all.get(labels::POD_UID)).next()
        };
        let Some(uid) = of_sandbox.map(|metadata| &metadata.uid).or_else(of_container).cloned() else { return };
        let mut state = self.state.lock();
        if let Some(worker) = state.workers.get(&uid) {
            worker.mailbox.news(News::Event(Box::new(event)));
        } else if let Some(observed) = state.unclaimed.get_mut(&uid) {
            // Its worker will begin with this, and nobody tells of the event again.
            observed.merge_event(&event, true);
        }
    }

    /// Has every pod look again at what it does at a time of day, whenever the clock jumps: tokens end, for example.
    pub async fn follow_clock(self) {
        let clock = self.context.config.clock.clone();
        let mut jump = clock.jump();
        loop {
            jump.await;
            jump = clock.jump();
            self.state.lock().workers.values().for_each(|worker| worker.mailbox.wake());
        }
    }

    /// Removes what nobody wants, in the runtime and on disk.
    fn remove_unclaimed(&self, state: &mut State) {
        if !state.api_listed || !state.runtime_listed || !state.files_read {
            return;
        }
        let (pods, unclaimed) = (self.clone(), std::mem::take(&mut state.unclaimed));
        self.tasks.spawn("orphans", async move {
            let context = &pods.context;
            let remove = |uid: String| async move {
                tracing::info!(uid, "removing a pod that the API server does not have");
                if let Err(status) = remove_pod(context, &uid, None).await {
                    tracing::warn!(%status, uid, "an unwanted pod cannot be removed");
                }
            };
            join_all(unclaimed.into_keys().map(remove)).await;
            // Nobody writes there any more.
            if let Err(error) = pods.sweep().await {
                tracing::warn!(%error, "leftover folders cannot be removed");
            }
        });
    }

    /// Removes the folders of pods that have no worker: `<uid>` and `<namespace>_<name>_<uid>`.
    async fn sweep(&self) -> std::io::Result<()> {
        let root = &self.context.config.root_dir;
        let mut folders = tokio::fs::read_dir(root.join("pods")).await?;
        while let Some(entry) = folders.next_entry().await? {
            let name = entry.file_name().to_string_lossy().into_owned();
            let uid = name.rsplit('_').next().unwrap_or(&name);
            // Asked only now: a worker is there before its folder is.
            if self.state.lock().workers.contains_key(uid) {
                continue;
            }
            if uid == name {
                // Other volumes may be mounted in it.
                volumes::remove(root, uid).await;
                continue;
            }
            match tokio::fs::remove_dir_all(entry.path()).await {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
                _gone => {}
            }
        }
        Ok(())
    }

    /// Tells a pod that it has to go. What becomes of it, unless it is gone already.
    pub fn evict(&self, uid: &str, eviction: Eviction) -> Option<watch::Receiver<Snapshot>> {
        let state = self.state.lock();
        let worker = state.workers.get(uid)?;
        worker.mailbox.evict(eviction);
        Some(worker.snapshot.clone())
    }

    /// Removes what those have left that have ended, but for what the API server has of them.
    pub async fn clear_ended(&self) {
        let ended = {
            let state = self.state.lock();
            let has_left = |worker: &&Handle| {
                let snapshot = worker.snapshot.borrow();
                snapshot.pod.is_terminal()
                    && !snapshot.observed.is_empty()
                    && snapshot.observed.alive().next().is_none()
            };
            let clear = |worker: &Handle| {
                worker.mailbox.clear();
                worker.snapshot.clone()
            };
            state.workers.values().filter(has_left).map(clear).collect::<Vec<_>>()
        };
        let cleared = ended.into_iter().map(|mut pod| async move {
            // Whose worker is gone has left nothing.
            let _ = pod.wait_for(|snapshot| snapshot.observed.is_empty()).await;
        });
        let _ = tokio::time::timeout(CLEARING_MAX, join_all(cleared)).await;
    }

    /// Every pod as it is.
    pub fn all(&self) -> Vec<Snapshot> {
        self.state.lock().workers.values().map(|worker| worker.snapshot.borrow().clone()).collect()
    }

    /// The pod of that name, as it is and will be.
    pub fn find(&self, namespace: &str, name: &str) -> Option<watch::Receiver<Snapshot>> {
        let state = self.state.lock();
        let matching = state.workers.values().filter(|worker| {
            let snapshot = worker.snapshot.borrow();
            snapshot.pod.namespace() == namespace && snapshot.pod.name() == name
        });
        // An old pod of that name may still be ending.
        matching
            .max_by_key(|worker| worker.snapshot.borrow().pod.metadata.creation_timestamp.clone())
            .map(|worker| worker.snapshot.clone())
    }

    /// How many pods have a worker.
    pub fn len(&self) -> usize {
        self.state.lock().workers.len()
    }
}

/// The namespace and name of a static pod, of which one runs at a time.
fn static_name(pod: &Pod) -> Option<(String, String)> {
    pod.is_static().then(|| (pod.namespace().to_owned(), pod.name().to_owned()))
}

/// A pod of the API server, which may not say that it comes from elsewhere.
fn from_api(mut pod: Pod) -> Arc<Pod> {
    if pod.is_static()
        && let Some(annotations) = &mut pod.metadata.annotations
    {
        annotations.insert(labels::CONFIG_SOURCE.to_owned(), API_SOURCE.to_owned());
    }
    Arc::new(pod)
}
