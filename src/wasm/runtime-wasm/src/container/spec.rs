//! The configuration of a Wasm container.

use std::{
    collections::HashMap,
    net::{IpAddr, Ipv6Addr},
    num::NonZeroU32,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use disk_quota::{Inspector, SizeLimit};
use images::{Modules, Program, SpinImage};
use runtime_ipc::deferred_files::DeferredFiles;
use runtime_ipc::service_env::ServiceEnv;

use crate::{
    Supervisor,
    filesystem::{Mount, devices::Device},
    network::{DnsConfig, NetworkNamespace},
};

/// The configuration of a container.
#[derive(Debug, Clone)]
pub struct ContainerSpec {
    /// The CRI container ID.
    pub id: String,
    /// The container's name in its Pod.
    pub name: String,
    /// The Pod that the container belongs to.
    pub pod: PodInfo,
    /// The code to run.
    pub entrypoint: Entrypoint,
    /// The image's Wasm binaries, for exec.
    pub modules: Modules,
    /// The directory with the image's files, if it has any.
    pub image_files: Option<PathBuf>,
    /// The image's layer of static assets, if it has one.
    pub assets: Option<PathBuf>,
    /// A directory that is private to the container. [`Supervisor::create_dir`] must precede any access.
    pub dir: PathBuf,
    /// The arguments, including `argv[0]`.
    pub args: Vec<String>,
    /// The environment variables.
    pub env: Vec<(String, String)>,
    /// Further variables, shared with other containers. `env` overrides them.
    pub service_env: ServiceEnv,
    /// The working directory. Empty means `/`.
    pub working_dir: String,
    /// Host directories and files that the guest can access.
    pub mounts: Vec<Mount>,
    /// The devices that the guest can open, apart from those in `mounts`.
    pub devices: Vec<Device>,
    /// The container path of the mount that receives the termination message.
    pub termination_message_path: String,
    /// A root that outlives the container, and already has the image's files. It can be a subPath, and other containers may use it.
    pub durable_root: Option<PathBuf>,
    /// Whether only mounts are writable.
    pub read_only_root: bool,
    /// The initial resource limits.
    pub limits: Limits,
    /// The limits on the container's directories and volumes.
    pub size_limits: Vec<SizeLimit>,
    /// Measures the directories of `size_limits`.
    pub disk_inspector: Arc<dyn Inspector>,
    /// The server's settings apply if the entrypoint handles HTTP.
    pub http: HttpOptions,
    /// The CRI log. Without one, output is discarded.
    pub log: Option<Arc<dyn cri::log::Storage>>,
    /// Set if the log is rotated as it is written.
    pub log_limits: Option<cri::log::rotation::Limits>,
    /// Performs the container's privileged operations.
    pub supervisor: Arc<dyn Supervisor>,
    /// The mounts whose host paths do not exist yet.
    pub deferred: Arc<DeferredFiles>,
    /// Whether attached clients can write to the guest's stdin.
    pub stdin: bool,
    /// Whether stdin closes when the first client detaches.
    pub stdin_once: bool,
    /// Whether the client of a task with `stdin` has a terminal.
    pub tty: bool,
}

/// The properties of a Pod that its containers depend on.
#[derive(Debug, Clone)]
pub struct PodInfo {
    /// The Pod's name.
    pub name: String,
    /// The name that all of the Pod's replicas share.
    pub workload: String,
    /// The hash of the Pod's template, or empty.
    pub revision: String,
    /// Whether no other replica can stand in for the Pod, as in a StatefulSet or DaemonSet.
    pub is_unique: bool,
    /// The Pod's Kubernetes namespace.
    pub namespace: String,
    /// The Pod's annotations, which configure capabilities.
    pub annotations: HashMap<String, String>,
    /// The Pod IP. It is unspecified for a `hostNetwork` Pod.
    pub ip: IpAddr,
    /// The additional IP of a dual-stack Pod.
    pub ipv6: Option<Ipv6Addr>,
    /// The network namespace of the Pod's sockets.
    pub network_namespace: NetworkNamespace,
    /// The Pod's resolver configuration.
    pub dns: DnsConfig,
}

/// The code that a container runs.
#[derive(Debug, Clone)]
pub enum Entrypoint {
    /// A command or an HTTP component.
    Program(Program),
    /// A Spin application.
    Spin(SpinImage),
}

/// Resource limits. `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Limits {
    /// Memory in bytes.
    pub memory_bytes: Option<u64>,
    /// The kubelet's `oom_score_adj`, the only form in which CRI carries the memory request. Zero means no request.
    pub oom_score_adj: i64,
    /// The CPU quota and its period, as in the cgroup's `cpu.max`.
    pub cpu: Option<(Duration, Duration)>,
    /// The container's part of its Pod's CPU weight: 1,024 per requested CPU.
    pub cpu_shares: u32,
}

/// Settings of a container's HTTP server and client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HttpOptions {
    /// The port on the Pod IP.
    pub port: u16,
    /// How many requests one instance serves in total. With 1, no request sees the state of another.
    pub requests_per_instance: NonZeroU32,
    /// How many of them a WASI 0.3 instance serves at once.
    pub concurrent_requests_per_instance: NonZeroU32,
    /// The limit on the time until the response head, and again on work after the response.
    pub request_timeout: Option<Duration>,
    /// The limit on the time until the handler of a message or timer returns.
    pub handler_timeout: Option<Duration>,
    /// How long a guest may keep running after its client has disconnected.
    pub disconnect_grace: Duration,
    /// Whether outgoing requests to HTTP components on this node may bypass TCP.
    pub local_calls: bool,
    /// Whether `X-Forwarded-Proto` sets the scheme of a request's URL. With `None`, only that of the built-in ingress does.
    pub trusts_forwarded_proto: Option<bool>,
}
