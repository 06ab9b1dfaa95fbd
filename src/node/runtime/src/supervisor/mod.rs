//! Starts and watches the [workers](crate::worker), and gives them what their containers need.
//!
//! A worker starts with its first container, and exits a little after its last, so that the containers and Jobs that follow each other
//! share one. It is untrusted. Its messages are bounded, and it can name only containers that it runs. One that violates the protocol
//! or hangs is killed. After any crash the [`Observer`] resumes its HTTP containers in a new worker.

mod connection;
mod container;
mod files;
mod image_mounts;
mod listeners;
mod process;
mod requests;
mod sessions;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use cni::Namespace;
use component_base::{Backoff, SharedClock, blocking, tasks::supervised};
use cri::{
    isolation::{self, WorkerKey},
    v1,
};
use fs_utils::disk_budget::DiskBudget;
use futures::future::join_all;
use images::WasmImage;
use parking_lot::Mutex;
use runtime_ipc::{
    deferred_files::DeferredFiles,
    node_memory,
    service_env::ServiceEnv,
    transport::{self, Outbox},
};
use runtime_wasm::PoolSize;
use tokio::time::{Instant, timeout};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::Status;

pub use self::files::is_host_access;
use self::{connection::Worker, files::Grant, process::Process};
pub use self::{
    container::{WasmContainer, report},
    listeners::{Pause, SharedListeners},
    process::kill_orphans,
};
use crate::{
    pods::{CompactContainer, CompactSandbox},
    worker::{
        is_disconnect,
        protocol::{Load, NetworkKind},
    },
};

/// How long a worker stays without a container. Every Pod start would wait for the shared one, and no other Pod can use a Pod's own.
const SHARED_LINGER: Duration = Duration::from_secs(30);
const NAMESPACE_LINGER: Duration = Duration::from_secs(5);
const POD_LINGER: Duration = Duration::from_secs(1);
/// Crashes with less time between them are a crash loop.
const STABLE_UPTIME: Duration = Duration::from_secs(10);
const RESUME_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
/// After this many crashes in a loop, containers are not resumed, so that the kubelet backs off the one at fault.
const RESUMED_CRASHES_MAX: u32 = 5;
/// How long a worker may take to return its listeners. Connections to the others wait meanwhile.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The settings that all workers share.
#[derive(Debug)]
pub struct Config {
    /// The runtime's root directory.
    pub root: PathBuf,
    /// See [`crate::Config::worker_command`].
    pub command: (PathBuf, Vec<OsString>),
    /// The pool of the shared worker.
    pub pool: PoolSize,
    pub disk_budget: DiskBudget,
    pub node_memory: node_memory::Source,
    pub clock: SharedClock,
}

/// Receives the changes that workers cause. The methods must not block.
pub trait Observer: Send + Sync {
    /// The container has exited, or its health has changed.
    fn container_changed(self: Arc<Self>, container: &Arc<WasmContainer>);

    /// The containers have lost their worker. Connections to the shared listeners wait until `pause` is dropped.
    fn worker_crashed(self: Arc<Self>, containers: Vec<Arc<WasmContainer>>, pause: Option<Pause>);

    /// [`Workers::shared_load`] has changed.
    fn load_changed(&self);
}

/// The unexpected end of a worker.
#[derive(Debug)]
pub struct Crash {
    /// The cause, as a sentence without its subject.
    pub cause: String,
    /// The backoff before its containers are resumed, or `None` if they must not be.
    pub resume_after: Option<Duration>,
    /// Whether the next worker will probably fail too, because this one did not start or is in a crash loop.
    pub is_persistent: bool,
}

/// The network namespace of a Pod's guests.
#[derive(Clone)]
pub enum Network {
    Node,
    Shared(Arc<SharedListeners>),
    Pod(Arc<Namespace>),
}

impl Network {
    fn kind(&self) -> NetworkKind {
        match self {
            Self::Node => NetworkKind::Node,
            Self::Shared(_) => NetworkKind::Shared,
            Self::Pod(_) => NetworkKind::Pod,
        }
    }

    fn namespace(&self) -> Option<&Namespace> {
        match self {
            Self::Node => None,
            Self::Shared(listeners) => Some(listeners.namespace()),
            Self::Pod(namespace) => Some(namespace),
        }
    }

    /// Identifies the namespace, also to another process. The node's has 0.
    fn inode(&self) -> io::Result<u64> {
        self.namespace().map_or(Ok(0), |namespace| Ok(rustix::fs::fstat(namespace)?.st_ino))
    }
}

/// The input of [`Workers::create`].
pub struct ContainerParts {
    pub sandbox: Arc<CompactSandbox>,
    pub sandbox_config: v1::PodSandboxConfig,
    pub network: Network,
    pub record: Arc<CompactContainer>,
    /// Its image volumes are mounted already.
    pub config: v1::ContainerConfig,
    pub image: WasmImage,
    pub deferred: DeferredFiles,
    pub service_env: ServiceEnv,
    /// `None` if there are no variables.
    pub service_env_version: Option<String>,
}

/// Containers with equal keys share a worker. The key of the shared worker sorts first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    scope: WorkerKey,
    /// The paths that only this worker's Landlock rules have, since those cannot change.
    grants: Vec<Grant>,
    /// A rule belongs to an inode, so a path that the host has replaced needs a new worker.
    granted_inodes: Vec<(u64, u64)>,
    /// A worker cannot leave its network namespace.
    network_inode: u64,
}

impl Key {
    fn is_shared(&self) -> bool {
        self.scope == WorkerKey::Shared && self.grants.is_empty()
    }

    fn linger(&self) -> Duration {
        match self.scope {
            WorkerKey::Shared if self.is_shared() => SHARED_LINGER,
            WorkerKey::Shared | WorkerKey::Namespace(_) => NAMESPACE_LINGER,
            WorkerKey::Pod { .. } => POD_LINGER,
        }
    }
}

/// The part of [`Workers`] that each worker refers to.
struct Context {
    config: Config,
    observer: OnceLock<Weak<dyn Observer>>,
}

impl Context {
    fn observer(&self) -> Option<Arc<dyn Observer>> {
        self.observer.get()?.upgrade()
    }

    fn root(&self) -> &Path {
        &self.config.root
    }
}

/// The workers of a node.
pub struct Workers {
    context: Arc<Context>,
    /// Those that take new containers.
    running: Mutex<BTreeMap<Key, Arc<Worker>>>,
    /// The length of each crash loop, and the time of its last crash.
    crash_loops: Mutex<BTreeMap<Key, (u32, Instant)>>,
    /// Whether workers have Landlock rules instead of a mount namespace.
    has_fixed_paths: AtomicBool,
    next_token: AtomicU64,
    shutdown: CancellationToken,
    tasks: TaskTracker,
}

impl Workers {
    /// Starts no process yet.
    pub fn new(config: Config) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::new(Context { config, observer: OnceLock::new() }),
            running: Mutex::default(),
            crash_loops: Mutex::default(),
            has_fixed_paths: AtomicBool::new(!rustix::process::geteuid().is_root() && confinement::has_landlock()),
            next_token: AtomicU64::new(0),
            shutdown: CancellationToken::new(),
            tasks: TaskTracker::new(),
        })
    }

    /// Must precede the first container.
    pub fn set_observer(&self, observer: Weak<dyn Observer>) {
        self.context.observer.get_or_init(|| observer);
    }

    /// Creates a container in its worker, which is started if necessary.
    ///
    /// # Errors
    /// Fails if the worker does not start, a file cannot be given to it, or it rejects the container.
    pub async fn create(self: &Arc<Self>, parts: ContainerParts) -> Result<Arc<WasmContainer>, Status> {
        loop {
            let has_fixed_paths = self.has_fixed_paths.load(Ordering::Relaxed);
            let container = self.place(self.key(&parts, has_fixed_paths).await?, &parts);

            // Root of a user namespace learns only from its first worker that it may not mount.
            if container.worker.wait_until_started().await?.layers.landlock && !has_fixed_paths {
                self.has_fixed_paths.store(true, Ordering::Relaxed);
                continue;
            }
            container.create(parts).await?;
            return Ok(container);
        }
    }

    async fn key(&self, parts: &ContainerParts, has_fixed_paths: bool) -> Result<Key, Status> {
        // Other kubelets do not request a worker for a Pod with devices or host paths.
        let has_host_path = !parts.sandbox_config.annotations.contains_key(isolation::ANNOTATION)
            && parts
                .config
                .mounts
                .iter()
                .any(|it| files::is_host_access(self.context.root(), &parts.sandbox.metadata.uid, it));
        let scope = if matches!(parts.network, Network::Pod(_)) || !parts.config.devices.is_empty() || has_host_path {
            let pod = &parts.sandbox.metadata;
            WorkerKey::Pod { namespace: pod.namespace.clone(), uid: pod.uid.clone() }
        } else {
            WorkerKey::requested(&parts.sandbox_config, &parts.sandbox.runtime_handler)
        };
        let grants = if has_fixed_paths { files::grants(self.context.root(), parts) } else { Vec::new() };
        let network_inode = parts.network.inode().map_err(|error| Status::internal(error.to_string()))?;

        let granted_inodes = if grants.is_empty() {
            Vec::new()
        } else {
            let grants = grants.clone();
            blocking::run(move || files::inodes(&grants)).await
        };
        Ok(Key { scope, grants, granted_inodes, network_inode })
    }

    fn place(self: &Arc<Self>, key: Key, parts: &ContainerParts) -> Arc<WasmContainer> {
        // The lock keeps an idle worker from exiting before it has the container.
        let mut running = self.running.lock();
        let worker = running.entry(key).or_insert_with_key(|key| {
            let (commands, outbox) = transport::queue();
            let worker = Arc::new(Worker::new(self.context.clone(), key.clone(), parts.network.clone(), commands));
            self.tasks.spawn(supervised("wasm-worker", self.clone().supervise(worker.clone(), outbox)));
            worker
        });
        WasmContainer::new(worker.clone(), self.next_token.fetch_add(1, Ordering::Relaxed), parts)
    }

    /// Runs the whole life of a worker.
    async fn supervise(self: Arc<Self>, worker: Arc<Worker>, outbox: Outbox) {
        let (process, outcome) = match Process::spawn(&worker) {
            Ok(process) => {
                let outcome = tokio::select! {
                    error = worker.communicate(&process, outbox) => Err(error),
                    () = worker.hung(process.pid) => Err(io::Error::other("it does not respond")),
                    () = self.retire_when_idle(&worker) => Ok(()),
                    () = self.shutdown.cancelled() => Ok(()),
                    never = worker.revoke_unused_namespaces() => match never {},
                };
                (Some(process), outcome)
            }
            Err(error) => (None, Err(error)),
        };

        // The next worker must not accept the queued connections before it has resumed their containers.
        let pause = worker.shared_listeners().map(|listeners| listeners.pause());
        self.running.lock().retain(|_, other| !Arc::ptr_eq(other, &worker));
        // Its ports are free once it has exited.
        let status = match process {
            Some(process) => process.kill().await,
            None => None,
        };

        let cause = match (&outcome, status) {
            (Ok(()), _) => "was stopped".to_owned(),
            (Err(error), Some(status)) if is_disconnect(error) => format!("exited ({status})"),
            (Err(error), _) => format!("failed: {error}"),
        };
        if outcome.is_err() {
            tracing::error!(worker = %worker.key.scope, "a Wasm worker {cause}");
        }
        let has_failed = outcome.is_err();
        let resume_after = has_failed.then(|| self.count_crash(&worker.key)).flatten();
        let is_persistent = has_failed && (worker.started().is_none() || resume_after != Some(Duration::ZERO));
        let containers = worker.close(Crash { cause, resume_after, is_persistent });

        if let Some(observer) = self.context.observer() {
            observer.load_changed();
            observer.worker_crashed(containers, pause);
        }
    }

    async fn retire_when_idle(&self, worker: &Worker) {
        loop {
            worker.idle_for(worker.key.linger()).await;
            let mut running = self.running.lock();
            if worker.container_count() == 0 {
                running.remove(&worker.key);
                return;
            }
        }
    }

    /// Returns [`Crash::resume_after`].
    fn count_crash(&self, key: &Key) -> Option<Duration> {
        let mut crash_loops = self.crash_loops.lock();
        crash_loops.retain(|_, (_, crashed_at)| crashed_at.elapsed() < STABLE_UPTIME);
        let crashes = crash_loops.get(key).map_or(1, |(crashes, _)| crashes.saturating_add(1));
        crash_loops.insert(key.clone(), (crashes, Instant::now()));

        match crashes {
            1 => Some(Duration::ZERO),
            2..=RESUMED_CRASHES_MAX => Some(RESUME_BACKOFF.delay_after(crashes - 1)),
            _ => None,
        }
    }

    fn shared(&self) -> Option<Arc<Worker>> {
        let running = self.running.lock();
        running.first_key_value().filter(|(key, _)| key.is_shared()).map(|(_, worker)| worker.clone())
    }

    /// Returns the latest load of the shared worker. That of any other must not keep Pods off the node.
    pub fn shared_load(&self) -> Load {
        self.shared().map(|worker| worker.load()).unwrap_or_default()
    }

    /// Lets the shared worker accept connections after a [`Pause`].
    pub fn offer_listeners(&self) {
        if let Some(worker) = self.shared() {
            worker.offer_listeners();
        }
    }

    /// Describes each worker, for the verbose CRI status.
    pub fn describe(&self) -> Vec<serde_json::Value> {
        let describe = |worker: &Arc<Worker>| {
            let started = worker.started()?;
            let name = worker.key.scope.to_string();
            let containers = worker.container_count();
            Some(
                serde_json::json!({"name": name, "pid": started.pid, "layers": started.layers, "containers": containers}),
            )
        };
        self.running.lock().values().filter_map(describe).collect()
    }

    /// Makes the workers stop accepting connections, and adds their listeners to the [inherited](net_utils::inherited) descriptors.
    /// The next runtime leaves these workers running.
    pub async fn hand_over(&self) {
        process::disown_all(self.context.root());
        let workers = Vec::from_iter(self.running.lock().values().cloned());
        join_all(workers.into_iter().map(Self::hand_over_one)).await;
    }

    async fn hand_over_one(worker: Arc<Worker>) {
        if timeout(HAND_OVER_TIMEOUT, worker.hand_over()).await.is_err() {
            tracing::warn!(worker = %worker.key.scope, "a Wasm worker has not returned its listeners");
        }
    }

    /// Kills all workers, and waits for their exit.
    pub async fn shut_down(&self) {
        self.shutdown.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}
