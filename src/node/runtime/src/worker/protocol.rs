//! The messages between the runtime and a worker. Both run the same binary, so they can change freely.
//!
//! The control socket carries [`Command`]s to the worker and [`Event`]s from it, each in order. A guest's thread can block on a
//! [`Request`] at any time, so those have a socket of their own, and each comes with a further socket for its [`Response`].

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use component_base::logs::Format;
use confinement::{Layers, PathRules};
use cri::{health::Health, log::Create, start_events::StartEvent, v1};
use fs_utils::disk_budget::DiskBudget;
use images::WasmImage;
use runtime_ipc::{
    protocol::{Probe, ProbeResponse},
    transport::Limits,
};
use runtime_wasm::{DeviceNode, EngineUsage, ExitStatus, HttpStats, LatencyBucket, PoolSize, Stats};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use tonic::Status;

/// An [`Event`] can have the detailed reports of a batch of containers, or a listener.
pub const EVENT_LIMITS: Limits = Limits { bytes: 4 << 20, descriptors: 1 };
/// A [`Request`] has the socket for its response.
pub const REQUEST_LIMITS: Limits = Limits { bytes: 32 << 10, descriptors: 1 };

/// The number of a container. The runtime never reuses one.
pub type Token = u64;

/// The first message to a worker. It has the socket for requests, the descriptors of the node's memory, and last the network
/// namespace, unless that is the node's.
#[derive(Serialize, Deserialize)]
pub struct Settings {
    pub runtime_dir: PathBuf,
    pub pool: PoolSize,
    pub disk_budget: DiskBudget,
    pub network: NetworkKind,
    pub rootless: PathRules,
    pub log: Option<LogSettings>,
}

/// See [`runtime_wasm::NetworkNamespace`].
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkKind {
    Node,
    Shared,
    Pod,
}

#[derive(Serialize, Deserialize)]
pub struct LogSettings {
    #[serde(with = "LogFormat")]
    pub format: Format,
    pub filter: String,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Format")]
enum LogFormat {
    Text,
    Json,
    Journal,
}

/// The first message from a worker. It precedes any untrusted input.
pub type Ready = Result<Layers, String>;

#[derive(Serialize, Deserialize)]
pub enum Command {
    /// Without an ID, there is no [`Event::Reply`].
    Call {
        id: Option<u64>,
        call: Call,
    },
    Cancel(u64),
}

#[derive(Serialize, Deserialize)]
pub enum Call {
    /// Returns once the guests' threads have run a task.
    Ping,
    /// Accepts connections on the attached listener, to which ports are redirected.
    Accept,
    /// Stops accepting connections, and sends an [`Event::Listener`] for each socket.
    HandOver,
    Report(Vec<Token>, Query),
    /// `service_env` has the variables of the container's version, once the worker has reported that as unknown.
    Create {
        container: Arc<NewContainer>,
        service_env: Option<String>,
    },
    Container(Token, Operation),
}

#[derive(Serialize, Deserialize)]
pub enum Operation {
    /// A listener of the previous runtime is attached for each of `inherited`.
    Start {
        is_resumed: bool,
        is_redirected: bool,
        inherited: Vec<SocketAddr>,
    },
    Stop(Duration),
    Remove,
    Update(Box<v1::LinuxContainerResources>),
    ReopenLog,
    Probe(Probe),
    /// Serves the attached connection.
    Serve,
    Exec {
        args: Vec<String>,
        tty: bool,
        stdio: Stdio,
    },
    Attach(Stdio),
}

/// The streams of a session. A socket is attached for each, in this order.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Stdio {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
}

/// The input of [`crate::spec::wasm_spec`]. Paths are as the worker sees them.
#[derive(Clone, Serialize, Deserialize)]
pub struct NewContainer {
    pub token: Token,
    pub id: String,
    pub config: v1::ContainerConfig,
    pub image: WasmImage,
    pub sandbox: v1::PodSandboxConfig,
    pub runtime_handler: String,
    pub pod_ip: IpAddr,
    pub pod_ipv6: Option<Ipv6Addr>,
    pub dir: PathBuf,
    /// The worker cannot open it.
    pub log_path: Option<PathBuf>,
    pub service_env_version: Option<String>,
    /// The mount point and content of each.
    pub deferred_files: Vec<(PathBuf, String)>,
    /// The mount points.
    pub deferred_volumes: Option<Vec<PathBuf>>,
    pub cluster_ca: Option<String>,
}

/// Selects the optional parts of a [`Report`].
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub struct Query {
    pub stats: bool,
    pub http: bool,
    pub details: bool,
}

/// The statistics of one container.
#[derive(Default, Serialize, Deserialize)]
pub struct Report {
    pub cpu_ns: u64,
    pub stats: Option<Stats>,
    pub http: Option<HttpStats>,
    pub details: Option<Details>,
}

#[derive(Serialize, Deserialize)]
pub struct Details {
    pub latency: Vec<LatencyBucket>,
    /// With whether the host provides each.
    pub imports: Vec<(String, bool)>,
    pub instances: u64,
}

#[derive(Serialize, Deserialize)]
pub enum Event {
    Reply(u64, Result<Reply, Failure>),
    Exited(Token, Exit),
    Health {
        container: Token,
        health: Health,
        is_resumable: bool,
    },
    PortClosed(Token),
    Load(Load),
    /// The socket is attached.
    Listener(SocketAddr),
}

#[derive(Serialize, Deserialize)]
pub enum Reply {
    Done,
    Created { is_resumable: bool, http_port: Option<u16>, listen_addresses: Vec<SocketAddr> },
    Started(Vec<StartEvent>),
    Stopped(Option<Exit>),
    Probed(ProbeResponse),
    ExitCode(i32),
    Reports(Vec<Option<Report>>),
}

#[derive(Serialize, Deserialize)]
pub enum Failure {
    Status { code: i32, message: String },
    VolumesRequired(String),
    UnknownServiceEnv,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Status { code: status.code().into(), message: status.message().to_owned() }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Exit {
    pub code: i32,
    pub is_oom_killed: bool,
    pub message: String,
}

impl From<&ExitStatus> for Exit {
    fn from(status: &ExitStatus) -> Self {
        Self { code: status.code, is_oom_killed: status.reason == "OOMKilled", message: status.message.clone() }
    }
}

/// A worker's use of the limits of its process.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    pub engine: Option<EngineUsage>,
    /// `RLIMIT_NOFILE`, if the worker is near it.
    pub exhausted_open_files: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Returns a connection to the agent that is restricted to this namespace.
    ConnectAgent(String),
    Container(Token, Service),
}

/// The methods of [`runtime_wasm::Supervisor`], and of the traits for logs, quotas and deferred volumes.
#[derive(Serialize, Deserialize)]
pub enum Service {
    CreateDir,
    WriteVolumes,
    OpenLog(Create),
    RotateLog,
    RemoveOldestLog,
    DeviceOf(PathBuf),
    UsageOf(PathBuf),
    InspectDevice(PathBuf),
    OpenDevice { path: PathBuf, read: bool, write: bool },
    Lookup(String),
    ClosePort,
}

#[derive(Serialize, Deserialize)]
pub enum Response {
    /// A descriptor is attached if the request opens one.
    Done,
    Number(u64),
    Device(DeviceNode),
    Ips(Vec<IpAddr>),
    Errno(i32),
    Error(String),
}

impl From<io::Error> for Response {
    fn from(error: io::Error) -> Self {
        match error.raw_os_error() {
            Some(errno) => Self::Errno(errno),
            // The disk budget rejects writes with this kind.
            None if error.kind() == io::ErrorKind::StorageFull => Self::Errno(Errno::NOSPC.raw_os_error()),
            None => Self::Error(error.to_string()),
        }
    }
}
