//! The sandboxes and containers of this node: the one table that all calls work on.
//!
//! A container goes from created to running to exited and never back, whatever runs it ([`Guest`]). Each step is recorded
//! before it is told, so what a caller was told holds after a restart too. The table is locked for lookups only; a step
//! locks its container.

mod containers;
mod create;
mod filter;
mod found;
mod host_ports;
mod image_users;
mod image_volumes;
mod metrics;
mod network;
mod plugged;
mod sandboxes;
mod stats;
mod streams;
mod views;

pub(crate) use create::image_failed;
pub(crate) use metrics::metric_descriptors;

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use cni::{Ipam, plugins::Plugins};
use component_base::{SharedClock, SharedEntropy, rate::Counts};
use cri::{labels, v1};
use host_ports::HostPorts;
use network::Place;
use parking_lot::Mutex;
use plugged::Plugged;
use runtime_oci::LinuxRuntime;
use runtime_wasm::WasmRuntime;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::Status;

use crate::{
    events::Events,
    format::{FolderError, io_error},
    guest::Guest,
    records::{ContainerRecord, ExitRecord, Records, SandboxRecord},
};

/// As of a killed process.
const EXIT_KILLED: i32 = 137;

/// What the table needs of the world.
#[derive(Debug)]
pub struct Parts {
    /// The runtime's folder.
    pub root: PathBuf,
    /// The pods' addresses until the kubelet tells another range.
    pub pod_cidr: Option<String>,
    /// Images.
    pub images: Arc<images::Store>,
    /// WebAssembly guests.
    pub wasm: WasmRuntime,
    /// Linux containers.
    pub linux: LinuxRuntime,
    /// Who makes the networks of pods, if others do.
    pub network_plugins: Option<Plugins>,
    /// Whether Linux containers end with this process when it is told to.
    pub end_containers: bool,
    /// What time it is.
    pub clock: SharedClock,
    /// For ids.
    pub entropy: SharedEntropy,
}

/// All sandboxes and containers; see the module's head.
pub struct Pods {
    root: PathBuf,
    pub(crate) images: Arc<images::Store>,
    wasm: WasmRuntime,
    linux: LinuxRuntime,
    plugged: Option<Plugged>,
    end_containers: bool,
    clock: SharedClock,
    entropy: SharedEntropy,
    records: Records,
    ipam: Mutex<Option<Ipam>>,
    table: Mutex<Table>,
    /// The images of containers that are being made and are not in the table yet.
    beginning: Mutex<HashMap<String, Vec<String>>>,
    pub(crate) events: Events,
    /// Cancelled when the process is told to end: nothing new is begun.
    pub(crate) ending: CancellationToken,
    tasks: TaskTracker,
}

#[derive(Default)]
struct Table {
    pods: BTreeMap<String, Pod>,
    containers: HashMap<String, Arc<Container>>,
    /// Sandboxes by their pod's uid: there are few of one pod, and many pods.
    by_uid: HashMap<String, Vec<String>>,
    /// Containers that serve HTTP, by address.
    serving: HashMap<SocketAddr, Arc<Container>>,
}

/// A sandbox and what is in it.
struct Pod {
    sandbox: Arc<Sandbox>,
    containers: Vec<Arc<Container>>,
}

struct Sandbox {
    record: SandboxRecord,
    stopped: AtomicBool,
    /// What its Linux containers have in common, once there is one.
    linux: OnceLock<Arc<runtime_oci::Pod>>,
    network: tokio::sync::Mutex<Place>,
    /// Ports of the node that lead here, as long as it is not stopped.
    host_ports: Mutex<HostPorts>,
}

struct Container {
    record: ContainerRecord,
    sandbox: Arc<Sandbox>,
    life: Mutex<Life>,
    /// Held while it is being started, which may take a while.
    starting: tokio::sync::Mutex<()>,
    resources: Mutex<Option<v1::LinuxContainerResources>>,
    /// What it had used of processors; nothing before it is counted, of one that an earlier process started.
    used: Mutex<Option<Counts>>,
}

#[derive(Clone)]
enum Life {
    Created(Arc<Guest>),
    Running {
        guest: Arc<Guest>,
        since: i64,
    },
    /// `since` is 0 when it never ran.
    Exited {
        since: i64,
        exit: ExitRecord,
    },
}

impl Life {
    /// Why nothing comes of a call for which a container would have to be further, or not as far: as containerd says it.
    fn refusal(&self) -> String {
        let state = match self {
            Self::Created(_) => v1::ContainerState::ContainerCreated,
            Self::Running { .. } => v1::ContainerState::ContainerRunning,
            Self::Exited { .. } => v1::ContainerState::ContainerExited,
        };
        format!("container is in {} state", state.as_str_name())
    }
}

impl Sandbox {
    fn new(record: SandboxRecord, stopped: bool) -> Arc<Self> {
        Arc::new(Self {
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
        self.record.config.metadata.as_ref().map(|metadata| metadata.uid.as_str()).unwrap_or_default()
    }
}

impl Container {
    fn new(record: ContainerRecord, sandbox: Arc<Sandbox>, life: Life) -> Arc<Self> {
        let resources = Mutex::new(record.resources);
        let record = ContainerRecord { resources: None, ..record };
        let used = matches!(life, Life::Created(_)).then(|| Counts::new(record.created_at, 0));
        let (life, used) = (Mutex::new(life), Mutex::new(used));
        Arc::new(Self { record, sandbox, life, starting: Default::default(), resources, used })
    }

    fn id(&self) -> &str {
        &self.record.id
    }
}

impl Table {
    fn insert_sandbox(&mut self, sandbox: Arc<Sandbox>) {
        self.by_uid.entry(sandbox.uid().to_owned()).or_default().push(sandbox.id().to_owned());
        self.pods.insert(sandbox.id().to_owned(), Pod { sandbox, containers: Vec::new() });
    }

    fn insert_container(&mut self, container: Arc<Container>) {
        if let Some(pod) = self.pods.get_mut(container.sandbox.id()) {
            pod.containers.push(container.clone());
        }
        self.containers.insert(container.id().to_owned(), container);
    }

    fn remove_container(&mut self, container: &Container) {
        self.containers.remove(container.id());
        if let Some(pod) = self.pods.get_mut(container.sandbox.id()) {
            pod.containers.retain(|other| other.id() != container.id());
        }
    }

    fn remove_sandbox(&mut self, sandbox: &Sandbox) {
        self.pods.remove(sandbox.id());
        if let Some(ids) = self.by_uid.get_mut(sandbox.uid()) {
            ids.retain(|id| id != sandbox.id());
            if ids.is_empty() {
                self.by_uid.remove(sandbox.uid());
            }
        }
    }

    /// The sandboxes that a selector can mean: of one pod where it names one, else all.
    fn candidates<'a>(&'a self, selector: Option<&HashMap<String, String>>) -> Box<dyn Iterator<Item = &'a Pod> + 'a> {
        match selector.and_then(|selector| selector.get(labels::POD_UID)) {
            Some(uid) => Box::new(self.by_uid.get(uid).into_iter().flatten().filter_map(|id| self.pods.get(id))),
            None => Box::new(self.pods.values()),
        }
    }
}

impl Pods {
    /// The table as an earlier process left it: sandboxes with their addresses; WebAssembly containers that ran have
    /// exited, Linux containers go on.
    ///
    /// # Errors
    /// When the folder cannot be read or written, or the addresses' record is damaged.
    pub fn open(parts: Parts) -> Result<Arc<Self>, PodsError> {
        let Parts { root, pod_cidr, images, wasm, linux, network_plugins, end_containers, clock, entropy } = parts;
        let records = Records::open(&root)?;
        let pods = Self {
            images,
            wasm,
            linux,
            plugged: network_plugins.map(|plugins| Plugged::new(plugins, &root)),
            end_containers,
            clock,
            entropy,
            records,
            ipam: Mutex::default(),
            table: Mutex::default(),
            beginning: Mutex::default(),
            events: Events::default(),
            ending: CancellationToken::new(),
            tasks: TaskTracker::new(),
            root,
        };
        let found = pods.records.read()?;
        if let Some(cidr) = told_cidr(&pods.root)?.or(pod_cidr) {
            let mut ipam = Ipam::open(&cidr, &pods.address_record())?;
            own(&ipam);
            ipam.retain(|id| found.iter().any(|found| found.sandbox.id == id && !found.stopped))?;
            *pods.ipam.lock() = Some(ipam);
        }
        pods.linux.clear(&|id| found.iter().any(|found| found.sandbox.id == id));
        let pods = Arc::new(pods);
        found.into_iter().try_for_each(|found| pods.adopt(found))?;
        pods.clear_plugged();
        if let Err(error) = cni::network::clear() {
            // Who may not take rules away had none.
            tracing::debug!(%error, "no rules for pods with a network of their own");
        }
        Ok(pods)
    }

    /// Takes the pods' range from the kubelet, and remembers it for the next process. What was given out stays.
    ///
    /// # Errors
    /// When it is no range, or cannot be remembered.
    pub fn set_pod_cidr(&self, cidr: &str) -> Result<(), PodsError> {
        let mut ipam = self.ipam.lock();
        if ipam.as_ref().is_some_and(|ipam| ipam.cidr() == cidr) {
            return Ok(());
        }
        let mut fresh = Ipam::open(cidr, &self.address_record())?;
        own(&fresh);
        let ready: Vec<_> = self.table.lock().pods.values().map(|pod| pod.sandbox.clone()).collect();
        let has_address = |sandbox: &&Arc<Sandbox>| sandbox.is_ready() && !sandbox.record.is_on_node_network();
        for sandbox in ready.iter().filter(has_address) {
            fresh.claim(sandbox.id(), sandbox.record.ip)?;
        }
        let path = cidr_record(&self.root);
        std::fs::write(&path, cidr).map_err(io_error("write", &path))?;
        tracing::info!(cidr, "the kubelet told the range of pod addresses");
        *ipam = Some(fresh);
        Ok(())
    }

    /// The pods' range.
    pub fn pod_cidr(&self) -> Option<String> {
        self.ipam.lock().as_ref().map(|ipam| ipam.cidr().to_owned())
    }

    /// The folder of sandboxes, which holds all that guests write outside of volumes.
    pub fn folder(&self) -> &Path {
        self.records.folder()
    }

    /// Serves a connection that the service proxy accepted for `address`.
    ///
    /// # Errors
    /// With the reason when no container serves there.
    pub fn serve_connection(&self, address: SocketAddr, connection: std::net::TcpStream) -> Result<(), String> {
        let container = self.table.lock().serving.get(&address).cloned();
        let guest = container.and_then(|container| match &*container.life.lock() {
            Life::Running { guest, .. } => Some(guest.clone()),
            Life::Created(_) | Life::Exited { .. } => None,
        });
        guest.ok_or_else(|| format!("no HTTP component serves at {address}"))?.serve_connection(connection)
    }

    fn address_record(&self) -> PathBuf {
        self.root.join("addresses")
    }

    pub(crate) fn now(&self) -> i64 {
        i64::try_from(self.clock.now().as_nanosecond()).unwrap_or(i64::MAX)
    }

    /// An id as other runtimes make them.
    fn fresh_id(&self) -> String {
        let mut bytes = [0; 32];
        self.entropy.fill(&mut bytes);
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn sandbox(&self, id: &str) -> Result<Arc<Sandbox>, Status> {
        let table = self.table.lock();
        let found = table.pods.get(id).or_else(|| {
            // As other runtimes do it: the beginning of an id will do when there is no other like it.
            let mut alike = table.pods.range(id.to_owned()..).take_while(|(known, _)| known.starts_with(id));
            alike.next().filter(|_| !id.is_empty() && alike.next().is_none()).map(|(_, pod)| pod)
        });
        found.map(|pod| pod.sandbox.clone()).ok_or_else(|| Status::not_found(absent("sandbox", id)))
    }

    fn container(&self, id: &str) -> Result<Arc<Container>, Status> {
        let table = self.table.lock();
        let found = table.containers.get(id).or_else(|| {
            let mut alike = table.containers.iter().filter(|(known, _)| known.starts_with(id));
            alike.next().filter(|_| !id.is_empty() && alike.next().is_none()).map(|(_, container)| container)
        });
        found.cloned().ok_or_else(|| Status::not_found(absent("container", id)))
    }

    /// Refuses what would begin something while the process ends.
    fn check_serving(&self) -> Result<(), Status> {
        if self.ending.is_cancelled() { Err(Status::unavailable("the runtime is ending")) } else { Ok(()) }
    }
}

/// Why the table cannot be had.
#[derive(Debug, thiserror::Error)]
pub enum PodsError {
    /// Its records.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// The pods' addresses.
    #[error(transparent)]
    Addresses(#[from] cni::IpamError),
}

/// As containerd says it, word for word.
fn absent(kind: &str, id: &str) -> String {
    format!("an error occurred when try to find {kind} {id:?}: not found")
}

/// Two of the same name, as containerd says it.
fn reserved(kind: &str, name: &str, id: &str) -> Status {
    Status::already_exists(format!("failed to reserve {kind} name {name:?}: name {name:?} is reserved for {id:?}"))
}

/// Guests listen at their pods' addresses in the node's network.
fn own(addresses: &Ipam) {
    if let Err(error) = cni::network::own(addresses.range()) {
        tracing::error!(%error, "guests have no addresses: it needs root, or a range of pods in 127.64.0.0/10");
    }
}

fn cidr_record(root: &Path) -> PathBuf {
    root.join("pod-cidr")
}

/// The range that the kubelet told an earlier process.
fn told_cidr(root: &Path) -> Result<Option<String>, FolderError> {
    let path = cidr_record(root);
    match std::fs::read_to_string(&path) {
        Ok(text) => Ok(Some(text.trim().to_owned()).filter(|cidr| !cidr.is_empty())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", &path)(error)),
    }
}

/// Where an address is of use to others. The node's own is not ours to tell.
fn shown(ip: IpAddr) -> String {
    if ip.is_unspecified() { String::new() } else { ip.to_string() }
}
