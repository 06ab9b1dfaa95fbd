//! The node's sandboxes and containers: the state behind all CRI calls.
//!
//! A container moves from created to running to exited and never back, whichever [`Workload`] it has. Each transition is
//! written to disk before it is reported, so responses stay true across a restart. The table lock is held only for
//! lookups, and a transition locks just its container.

mod cadvisor;
mod capacity;
mod compact;
mod containers;
mod create;
mod image_usage;
mod image_volumes;
mod metrics;
mod network;
mod probes;
mod recovery;
mod resume;
mod sandboxes;
mod stats;
mod streams;
mod table;
mod teardown;
mod views;
mod worker_events;
mod writable_layers;

pub(crate) use capacity::exhausted_open_files;
pub(crate) use compact::{CompactContainer, CompactSandbox};
pub(crate) use create::image_status_error;
pub(crate) use metrics::metric_descriptors;
pub use network::NetworkConfig;
pub use teardown::{TeardownError, mount_dirs, stored_blocks, teardown};

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use component_base::{KeyedLocks, SharedClock, SharedEntropy, rate::RateWindow};
use cri::v1;
use network::{Datapath, HostPortListeners, IpAllocator, NetworkMode};
use parking_lot::Mutex;
use runtime_ipc::service_env;
use runtime_oci::LinuxRuntime;
use table::Table;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::Status;

use crate::{
    events::Events,
    records::{ContainerRecord, ExitRecord, Records, RecoveredContainer, SandboxRecord},
    sealed_configs::SealedConfigs,
    state_dir::StateDirError,
    supervisor::{WasmContainer, Workers},
    workload::{HandoffRejection, Workload},
};

/// The configuration and dependencies of [`Pods`].
pub struct PodsConfig {
    /// The runtime's root directory.
    pub root: PathBuf,
    /// The Pod CIDR to use until the kubelet sends one.
    pub pod_cidr: Option<String>,
    /// The image store.
    pub images: Arc<images::Store>,
    /// The processes that run WebAssembly containers.
    pub workers: Arc<Workers>,
    /// The Linux container runtime.
    pub linux: LinuxRuntime,
    /// See [`crate::Config::cdi_dirs`].
    pub cdi_dirs: Vec<PathBuf>,
    /// How Pods are connected.
    pub network: NetworkConfig,
    /// Whether to stop Linux containers when the runtime shuts down.
    pub end_containers: bool,
    /// See [`crate::Config::resume_key`].
    pub resume_key: encryption::Keyring,
    /// The clock for timestamps.
    pub clock: SharedClock,
    /// The source of sandbox and container IDs.
    pub entropy: SharedEntropy,
}

/// All sandboxes and containers of the node.
pub struct Pods {
    root: PathBuf,
    pub(crate) images: Arc<images::Store>,
    pub(crate) workers: Arc<Workers>,
    linux: LinuxRuntime,
    cdi_dirs: Vec<PathBuf>,
    datapath: Datapath,
    end_containers: bool,
    clock: SharedClock,
    entropy: SharedEntropy,
    records: Records,
    ips: IpAllocator,
    table: Mutex<Table>,
    /// The image IDs of containers that are being created and are not in the table yet.
    creating: Mutex<HashMap<String, Vec<String>>>,
    /// Held while the writable layers of an app are assigned or changed.
    layer_locks: KeyedLocks,
    service_envs: service_env::Versions,
    sealed_configs: SealedConfigs,
    /// The recovered containers that wait for [`Self::resume_containers`].
    resumable: Mutex<Vec<(Arc<Sandbox>, RecoveredContainer)>>,
    /// Cancelled once they are in the table.
    pub(crate) resumed: CancellationToken,
    pub(crate) events: Events,
    /// The result of the last [`Self::check_capacity`]. Empty if there was no shortage.
    shortage_reason: watch::Sender<&'static str>,
    /// Cancelled at shutdown, after which nothing new is started.
    pub(crate) shutdown: CancellationToken,
    tasks: TaskTracker,
}

struct Sandbox {
    record: Arc<CompactSandbox>,
    stopped: AtomicBool,
    /// Whether the Pod has yet to run a container, and is therefore subject to admission.
    is_new: AtomicBool,
    /// The Linux Pod handle, created on first use.
    linux: OnceLock<Arc<runtime_oci::Pod>>,
    network: tokio::sync::Mutex<NetworkMode>,
    /// The host port listeners, closed when the sandbox stops.
    host_ports: Mutex<HostPortListeners>,
}

struct Container {
    record: Arc<CompactContainer>,
    sandbox: Arc<Sandbox>,
    state: Mutex<Lifecycle>,
    /// Held while the container is started, resumed or resized, which can be slow.
    starting: tokio::sync::Mutex<()>,
    resources: Mutex<Option<v1::LinuxContainerResources>>,
    /// CPU usage samples. For an adopted container, sampling starts at the first reading.
    cpu_samples: Mutex<Option<RateWindow>>,
}

#[derive(Clone)]
enum Lifecycle {
    Created(Arc<Workload>),
    Running {
        workload: Arc<Workload>,
        started_at: i64,
    },
    /// `started_at` is the time of the exit if it never ran.
    Exited {
        started_at: i64,
        exit: ExitRecord,
    },
}

impl Lifecycle {
    /// Returns the handle of a Wasm container that has not exited.
    fn wasm(&self) -> Option<&Arc<WasmContainer>> {
        match self {
            Self::Created(workload) | Self::Running { workload, .. } => workload.wasm(),
            Self::Exited { .. } => None,
        }
    }

    /// Returns containerd's message for a call that is invalid in this state.
    fn state_error(&self) -> String {
        let state = match self {
            Self::Created(_) => v1::ContainerState::ContainerCreated,
            Self::Running { .. } => v1::ContainerState::ContainerRunning,
            Self::Exited { .. } => v1::ContainerState::ContainerExited,
        };
        format!("container is in {} state", state.as_str_name())
    }
}

impl Sandbox {
    fn new(record: &SandboxRecord, stopped: bool) -> Arc<Self> {
        let record = Arc::new(CompactSandbox::new(record));
        Arc::new(Self {
            is_new: AtomicBool::new(record.metadata.attempt == 0),
            record,
            stopped: AtomicBool::new(stopped),
            linux: OnceLock::new(),
            network: Default::default(),
            host_ports: Default::default(),
        })
    }

    fn id(&self) -> &str {
        &self.record.id
    }

    fn is_ready(&self) -> bool {
        !self.stopped.load(Ordering::Acquire)
    }

    fn uid(&self) -> &str {
        &self.record.metadata.uid
    }
}

impl Container {
    fn new(mut record: ContainerRecord, sandbox: Arc<Sandbox>, state: Lifecycle) -> Arc<Self> {
        let mut resources = record.resources.take();
        if let (Some(resources), Some(_)) = (&mut resources, state.wasm()) {
            // A guest has no cgroup, and the map would cost every Pod memory.
            resources.unified = HashMap::new();
        }

        let resources = Mutex::new(resources);
        let cpu_samples = matches!(state, Lifecycle::Created(_)).then(|| RateWindow::new(record.created_at, 0));
        let cpu_samples = Mutex::new(cpu_samples);
        let record = state.wasm().map_or_else(|| Arc::new(CompactContainer::new(record)), |wasm| wasm.record.clone());
        let state = Mutex::new(state);
        Arc::new(Self { record, sandbox, state, starting: Default::default(), resources, cpu_samples })
    }

    fn id(&self) -> &str {
        &self.record.id
    }
}

impl Pods {
    /// Recovers the state that an earlier runtime left. Pods keep their IPs, Linux containers keep running, and
    /// Wasm containers that were running are marked as exited unless they can be [resumed](Self::resume_containers).
    ///
    /// # Errors
    /// Fails if the root directory cannot be read or written, or the datapath cannot be set up.
    pub fn open(parts: PodsConfig) -> Result<Arc<Self>, PodsError> {
        let PodsConfig {
            root,
            pod_cidr,
            images,
            workers,
            linux,
            cdi_dirs,
            network,
            end_containers,
            resume_key,
            clock,
            entropy,
        } = parts;
        let (records, recovered) = Records::open(&root)?;
        let pods = Self {
            images,
            workers,
            linux,
            cdi_dirs,
            datapath: Datapath::open(network, &root)?,
            end_containers,
            sealed_configs: SealedConfigs::new(&root, resume_key, entropy.clone()),
            resumable: Mutex::default(),
            resumed: CancellationToken::new(),
            clock,
            entropy,
            records,
            ips: IpAllocator::default(),
            table: Mutex::default(),
            creating: Mutex::default(),
            layer_locks: KeyedLocks::default(),
            service_envs: Default::default(),
            events: Events::default(),
            shortage_reason: watch::Sender::default(),
            shutdown: CancellationToken::new(),
            tasks: TaskTracker::new(),
            root,
        };
        let lost_ips = pods.recover_ips(pod_cidr.as_deref(), &recovered)?;

        pods.linux.remove_orphans(recovered.iter().map(|recovered| recovered.sandbox.id.as_str()));
        let pods = Arc::new(pods);
        pods.workers.set_observer(Arc::<Self>::downgrade(&pods));
        for recovered in recovered {
            let has_lost_ip = lost_ips.contains(&recovered.sandbox.id);
            pods.adopt(recovered, has_lost_ip);
        }
        pods.remove_orphaned_cni_networks();
        // It exists only after a network migration.
        let _ = std::fs::remove_file(pods.root.join(crate::state_dir::DISCARD_IPS_FILE));
        Ok(pods)
    }

    /// Returns the sandboxes directory, which holds everything that containers write outside of volumes.
    pub fn dir(&self) -> &Path {
        self.records.dir()
    }

    /// Serves a connection that the service proxy accepted for `address`.
    ///
    /// # Errors
    /// Fails if no HTTP component is serving `address`.
    pub async fn serve_connection(
        &self,
        address: SocketAddr,
        connection: std::net::TcpStream,
    ) -> Result<(), HandoffRejection> {
        let container = self.table.lock().serving.get(&address).filter(|_| !self.shutdown.is_cancelled()).cloned();
        let wasm = container.and_then(|container| container.state.lock().wasm().cloned());
        Ok(wasm.ok_or(HandoffRejection::NoComponent(address))?.serve_connection(connection).await?)
    }

    /// Returns unless the container table is stuck. Each worker has a watchdog of its own.
    pub fn ping(&self) {
        drop(self.table.lock());
    }

    pub(crate) fn now(&self) -> i64 {
        i64::try_from(self.clock.now().as_nanosecond()).unwrap_or(i64::MAX)
    }

    /// Generates an ID of 64 hex digits, like other runtimes.
    fn generate_id(&self) -> String {
        let mut bytes = [0; 32];
        self.entropy.fill(&mut bytes);
        hex::encode(bytes)
    }

    fn sandbox(&self, id: &str) -> Result<Arc<Sandbox>, Status> {
        let found = table::find(&self.table.lock().pods, id).map(|pod| pod.sandbox.clone());
        found.ok_or_else(|| Status::not_found(not_found_message("sandbox", id)))
    }

    fn all_sandboxes(&self) -> Vec<Arc<Sandbox>> {
        self.select_sandboxes("", &HashMap::new())
    }

    /// See [`Table::select_pods`].
    fn select_sandboxes(&self, id: &str, selector: &HashMap<String, String>) -> Vec<Arc<Sandbox>> {
        self.table.lock().select_pods(id, selector).into_iter().map(|pod| pod.sandbox.clone()).collect()
    }

    fn container(&self, id: &str) -> Result<Arc<Container>, Status> {
        let found = table::find(&self.table.lock().containers, id).cloned();
        found.ok_or_else(|| Status::not_found(not_found_message("container", id)))
    }

    /// Rejects calls that would start something during shutdown.
    fn check_serving(&self) -> Result<(), Status> {
        if self.shutdown.is_cancelled() { Err(Status::unavailable("the runtime is shutting down")) } else { Ok(()) }
    }
}

/// A failure to recover or update the runtime's state.
#[derive(Debug, thiserror::Error)]
pub enum PodsError {
    /// The root directory is unusable.
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    /// The Pod CIDR is invalid.
    #[error(transparent)]
    Ipam(#[from] cni::IpamError),
    /// The kernel datapath was given a loopback Pod CIDR.
    #[error("invalid Pod CIDR {0:?}: the kernel datapath cannot route loopback addresses")]
    LoopbackCidr(String),
    /// A link or route cannot be set up.
    #[error(transparent)]
    Network(#[from] cni::NetworkError),
    /// The runtime with this root directory has the node's Pod links.
    #[error(
        "failed to set up the kernel datapath: the runtime in {0} uses it; stop that cluster, or use loopback CIDRs"
    )]
    DatapathInUse(String),
}

/// Formats containerd's not-found message verbatim.
fn not_found_message(kind: &str, id: &str) -> String {
    format!("an error occurred when try to find {kind} {id:?}: not found")
}

/// Builds containerd's error for a duplicate name.
fn reserved(kind: &str, name: &str, id: &str) -> Status {
    Status::already_exists(format!("failed to reserve {kind} name {name:?}: name {name:?} is reserved for {id:?}"))
}

/// Formats a sandbox IP for its status. A host-network sandbox reports none, and the kubelet uses the node's IP.
fn status_ip(ip: IpAddr) -> String {
    if ip.is_unspecified() { String::new() } else { ip.to_string() }
}
