//! The configuration and services that the runtime provides to capabilities.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use disk_quota::DiskQuota;
use runtime_ipc::service_env::ServiceEnv;
use spin_app::RuntimeConfig;
use tokio::net::TcpStream;

/// The parts of a container's spec that configure capabilities.
#[derive(Clone, Copy)]
pub struct ContainerContext<'a> {
    /// The Pod's namespace.
    pub namespace: &'a str,
    /// The Pod's name.
    pub pod_name: &'a str,
    /// The name of the Pod's top-level controller, or else of the Pod. Only Coracle's kubelet reports it.
    pub workload: Option<&'a str>,
    /// The Pod's annotations.
    pub annotations: &'a HashMap<String, String>,
    /// The container's environment variables.
    pub env: &'a [(String, String)],
    /// The Service variables, which `env` overrides.
    pub service_env: &'a ServiceEnv,
    /// The container's volume mounts.
    pub volumes: &'a [Volume],
    /// Whether the Pod may have Linux containers, which can open the files on its volumes.
    pub may_have_linux_containers: bool,
    /// A directory that is private to the container and deleted with it. It may not exist yet.
    pub scratch_dir: &'a Path,
    /// The worker's clients for the cluster's data.
    pub guest_data: &'a Arc<crate::GuestData>,
    /// The runtime's directory, of which only [`runtime_ipc::restricted::mqtt_dir`] is accessed.
    pub runtime_dir: &'a Path,
    /// Set if the component belongs to a Spin application.
    pub spin: Option<&'a SpinContext>,
}

impl ContainerContext<'_> {
    /// Returns the value of an environment variable. The last definition wins, as in Kubernetes.
    pub(crate) fn env_var(&self, name: &str) -> Option<&str> {
        self.env
            .iter()
            .rev()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
            .or_else(|| self.service_env.get(name))
    }

    /// Identifies the connection pools. A container's components share them, except those with their own TLS settings.
    pub(crate) fn pool_key(&self) -> PathBuf {
        let has_own_tls = |spin: &&SpinContext| {
            spin.runtime_config.client_tls.iter().any(|tls| tls.component_ids.contains(&spin.component_id))
        };
        self.scratch_dir.join(self.spin.filter(has_own_tls).map_or("", |spin| spin.component_id.as_str()))
    }

    /// Returns the innermost volume that contains `path`.
    pub(crate) fn volume_of(&self, path: &Path) -> Option<&Volume> {
        let containing = self.volumes.iter().filter(|volume| path.starts_with(&volume.path));
        containing.max_by_key(|volume| volume.path.components().count())
    }
}

/// A volume mount.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// The mount path in the container.
    pub path: PathBuf,
    /// Whether the mount is read-only.
    pub read_only: bool,
}

/// The settings of one component in a Spin manifest.
#[derive(Clone, Default)]
pub struct SpinContext {
    /// The component's ID, or empty for the application itself.
    pub component_id: String,
    /// The application's variables and their defaults. A variable without a default is required.
    pub app_variables: BTreeMap<String, Option<String>>,
    /// The component's variables, as `{{ name }}` templates over the application's.
    pub variables: BTreeMap<String, String>,
    /// The key-value stores that the component may open.
    pub key_value_stores: Vec<String>,
    /// The SQLite databases that the component may open.
    pub sqlite_databases: Vec<String>,
    /// The LLMs that the component may use.
    pub ai_models: Vec<String>,
    /// The application's backends, which take precedence over the Pod's annotations.
    pub runtime_config: RuntimeConfig,
}

/// Access to the container's network, files, log and limits.
#[async_trait]
pub trait Host: Send + Sync + 'static {
    /// Connects as the Pod, with its DNS configuration and source IP.
    async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream>;

    /// Sends a request as the Pod, and reads a body of up to `limit` bytes. The caller sets the timeout.
    async fn fetch(&self, request: http::Request<Bytes>, limit: usize) -> io::Result<http::Response<Bytes>>;

    /// Returns whether the component may connect to an address that it chose itself. Only a Spin component's
    /// `allowed_outbound_hosts` restricts this.
    fn allows_outbound(&self, scheme: &str, host: &str, port: u16) -> bool;

    /// Returns the TLS configuration for a new connection to `host`: the current CAs and client certificate, and no ALPN.
    fn tls_config(&self, host: &str) -> io::Result<rustls::ClientConfig>;

    /// Returns a verifier with the CAs of [`Self::tls_config`], which does not expose its own.
    fn tls_verifier(&self, host: &str) -> io::Result<Arc<dyn rustls::client::danger::ServerCertVerifier>>;

    /// Opens the directory at `path` in the container, without following a symlink out of its volume.
    fn open_dir(&self, path: &Path) -> io::Result<OwnedFd>;

    /// Makes the parent of [`ContainerContext::scratch_dir`] accessible. This blocks the first time.
    fn create_container_dir(&self) -> io::Result<()>;

    /// Returns the quota that limits the container's writes.
    fn disk_quota(&self) -> &Arc<DiskQuota>;

    /// Writes a line to the container's log.
    fn log(&self, line: &str);

    /// Charges the CPU time of the calling thread to the container until the meter is dropped. This is for blocking threads,
    /// since the time of async host calls is already charged.
    fn meter_thread(&self) -> Box<dyn ThreadMeter>;

    /// Charges host memory to the container's memory limit until the reservation is dropped.
    fn reserve(&self, bytes: usize) -> Result<Reservation, OutOfMemory>;

    /// Returns whether the container has `limits.memory`. Otherwise only the node's memory bounds [`Self::reserve`].
    fn has_memory_limit(&self) -> bool;

    /// Returns the node's time, against which entries expire.
    fn now(&self) -> jiff::Timestamp;
}

/// Measures a blocking thread's CPU time. It must be used and dropped on that thread.
pub trait ThreadMeter: Send {
    /// Blocks while the container is over its CPU share or quota. Long work calls this many times per millisecond.
    fn checkpoint(&mut self, is_cancelled: &dyn Fn() -> bool);
}

/// Host memory that counts against a container's limit until this is dropped.
pub type Reservation = Box<dyn Send + Sync>;

/// A container cannot have more memory. All sizes are in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OutOfMemory {
    /// An allocation would exceed the container's memory limit.
    #[error("out of memory: {requested} bytes requested with {used} in use and a limit of {limit}")]
    Limit {
        /// The container's usage.
        used: u64,
        /// The size of the allocation.
        requested: u64,
        /// The container's limit.
        limit: u64,
    },
    /// The node has too little memory.
    #[error(
        "out of memory: {}Mi needed, but the node has {}Mi available and keeps {}Mi of it free; raise requests.memory or add memory",
        .needed.div_ceil(1 << 20), .available >> 20, .floor >> 20
    )]
    Node {
        /// The memory that the guest could make resident.
        needed: u64,
        /// The node's available memory.
        available: u64,
        /// The part of `available` that is left to other containers.
        floor: u64,
    },
}
