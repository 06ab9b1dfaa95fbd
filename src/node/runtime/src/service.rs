//! Startup, serving and shutdown of the runtime.

use std::{ffi::OsString, future::Future, io, path::PathBuf, sync::Arc, time::Duration};

use component_base::{
    SharedClock, SharedEntropy,
    tasks::{self, supervised},
};
use cri::server::ServeError;
use cri_streaming::StreamingServer;
use fs_utils::{disk_budget::DiskBudget, pid_file::PidFile};
use futures::future::{BoxFuture, join_all};
use images::{Compiler, ImageError, Registries, Store};
use net_utils::unix::SocketError;
use runtime_ipc::node_memory;
use runtime_oci::LinuxRuntime;
use runtime_wasm::PoolSize;
use signature::PublicKeys;
use tokio::{
    net::{TcpListener, UnixListener},
    task::JoinHandle,
};
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::{
    cri_images::CriImages,
    cri_runtime::CriRuntime,
    handover::{self, Successor},
    ipc,
    pods::{NetworkConfig, Pods, PodsConfig, PodsError},
    state_dir::{IMAGES_DIR, StateDirError, lock_root},
    supervisor::{self, Workers},
};

/// How long in-flight requests may take to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The same after a handover, when no client waits for this process to exit.
const HANDOVER_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// Configuration of a [`Runtime`].
#[derive(Debug, Clone)]
pub struct Config {
    /// The root directory for all state. It is absolute, and has no `..`.
    pub root: PathBuf,
    /// The path of the CRI socket.
    pub socket: PathBuf,
    /// The Pod CIDR (such as `127.64.0.0/18`) to use until the kubelet sends one.
    pub pod_cidr: Option<String>,
    /// Registry settings for pulls.
    pub registries: Registries,
    /// If set, containers run only images that one of these keys has signed.
    pub signature_keys: Option<PublicKeys>,
    /// How Wasm binaries are compiled.
    pub compiler: Compiler,
    /// The binary and arguments that run [`crate::run_shim_zygote`].
    pub shim_command: (PathBuf, Vec<OsString>),
    /// The binary and arguments that run [`crate::run_worker`].
    pub worker_command: (PathBuf, Vec<OsString>),
    /// The directories of CDI specs, in ascending priority. Normally [`crate::CDI_SPEC_DIRS`].
    pub cdi_dirs: Vec<PathBuf>,
    /// The soft `RLIMIT_NOFILE` of Linux containers, or `None` for the default.
    pub container_open_files: Option<u32>,
    /// How Pods are connected.
    pub network: NetworkConfig,
    /// Whether to stop Linux containers at shutdown. Otherwise they keep running and the next runtime adopts them.
    pub end_containers: bool,
    /// See [`runtime_ipc::RESUME_KEY_VARIABLE`]. With an empty keyring, no container is resumed.
    pub resume_key: encryption::Keyring,
    /// A pull fails if the registry sends nothing for this long. `None` selects the default.
    pub registry_idle_timeout: Option<Duration>,
    /// The pool of Wasm instances of the shared worker.
    pub pool: PoolSize,
    /// The free space that images and guests' files must leave.
    pub disk_budget: DiskBudget,
    /// The clock for timestamps.
    pub clock: SharedClock,
    /// The source of IDs and tokens.
    pub entropy: SharedEntropy,
}

/// A fatal error of the runtime.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The root directory is unusable.
    #[error(transparent)]
    StateDir(#[from] StateDirError),
    /// The image store cannot be opened.
    #[error(transparent)]
    Images(#[from] ImageError),
    /// The state of an earlier runtime cannot be recovered.
    #[error(transparent)]
    Pods(#[from] PodsError),
    /// A socket cannot be opened.
    #[error(transparent)]
    Socket(#[from] SocketError),
    /// The CRI server failed.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// The streaming server cannot bind a port.
    #[error("failed to open a port for exec, attach and port-forward: {0}")]
    Streams(io::Error),
    /// The node's memory cannot be measured.
    #[error("failed to open /proc/meminfo: {0}")]
    NodeMemory(io::Error),
    /// A long-lived task panicked.
    #[error(transparent)]
    Panic(#[from] component_base::Panic),
}

/// A runtime whose sockets are bound. Connections queue until [`Runtime::serve`] is called.
pub struct Runtime {
    pods: Arc<Pods>,
    registries: Arc<Registries>,
    listener: UnixListener,
    /// Serves probes, handoffs and imports. `None` if their socket could not be opened.
    ipc: Option<BoxFuture<'static, ()>>,
    imports: TaskTracker,
    streams: (Arc<StreamingServer>, TcpListener),
    successors: Option<UnixListener>,
    lock: PidFile,
}

impl Runtime {
    /// Locks the root directory, recovers existing sandboxes and binds the sockets.
    ///
    /// # Errors
    /// Fails if any of these steps fails.
    pub fn open(config: Config) -> Result<Self, Error> {
        let lock = lock_root(&config.root)?;
        supervisor::kill_orphans(&config.root);
        let successors = handover::listen(&config.root);
        let store = images::Config::new(config.root.join(IMAGES_DIR), config.compiler, config.clock.clone());
        let idle_timeout = config.registry_idle_timeout.unwrap_or(store.idle_timeout);
        let memory_reservation = config.pool.slot_bytes;
        let registries = config.registries.clone();
        let store = images::Config {
            registries,
            idle_timeout,
            memory_reservation,
            disk_budget: config.disk_budget,
            signature_keys: config.signature_keys,
            ..store
        };
        let images = Arc::new(Store::open(store)?);
        let workers = Workers::new(supervisor::Config {
            root: config.root.clone(),
            command: config.worker_command,
            pool: config.pool,
            disk_budget: config.disk_budget,
            node_memory: node_memory::Source::open().map_err(Error::NodeMemory)?,
            clock: config.clock.clone(),
        });

        let (shim, arguments) = config.shim_command;
        let clock = config.clock.clone();
        let linux = LinuxRuntime::new(runtime_oci::Config {
            root: config.root.clone(),
            shim,
            arguments,
            open_files: config.container_open_files,
            clock,
        });
        let streams = StreamingServer::bind(config.entropy.clone()).map_err(Error::Streams)?;

        let pods = Pods::open(PodsConfig {
            root: config.root,
            pod_cidr: config.pod_cidr,
            images,
            workers,
            linux,
            cdi_dirs: config.cdi_dirs,
            network: config.network,
            end_containers: config.end_containers,
            resume_key: config.resume_key,
            clock: config.clock,
            entropy: config.entropy,
        })?;

        let imports = TaskTracker::new();
        let ipc = match ipc::bind(&config.socket, &pods, imports.clone()) {
            Ok(serving) => Some(serving),
            Err(error) => {
                tracing::warn!(%error, "failed to serve probes, handoffs and imports; probes and Services will use TCP");
                None
            }
        };
        let listener = cri::server::bind(&config.socket)?;
        Ok(Self { pods, registries: Arc::new(config.registries), listener, ipc, imports, streams, successors, lock })
    }

    /// Serves until `stop` resolves, then drains in-flight requests briefly and stops all Wasm containers. If another
    /// runtime [takes over](crate::take_over), it only finishes the requests.
    ///
    /// # Errors
    /// Fails if a socket fails or a long-lived task panics.
    pub async fn serve(self, stop: impl Future<Output = ()>) -> Result<(), Error> {
        let Self { pods, registries, listener, ipc, imports, streams: (streams, streaming), successors, lock } = self;
        let ipc = ipc.map(|serving| AbortOnDropHandle::new(tokio::spawn(supervised("runtime-ipc", serving))));
        let network = AbortOnDropHandle::new(tokio::spawn(supervised("pod-network", pods.clone().maintain_network())));
        pods.resume_containers().await;
        net_utils::inherited::close_unclaimed();

        let shutdown = pods.shutdown.clone();
        let images = CriImages { pods: pods.clone(), registries };
        let runtime = CriRuntime { pods: pods.clone(), streams: streams.clone(), serves_probes: ipc.is_some() };
        let cri = cri::server::serve_on(listener, runtime, images, shutdown.clone().cancelled_owned());
        let cri = tokio::spawn(supervised("cri", cri));

        let successor = tokio::select! {
            () = stop => Ok(None),
            successor = Successor::accept(successors) => Ok(Some(successor)),
            () = streams.serve(streaming, pods.clone()) => Ok(None),
            panic = tasks::process().failed() => Err(panic.into()),
            never = pods.sample_cpu_usage() => match never {},
        };
        shutdown.cancel();

        let Ok(Some(successor)) = successor else {
            pods.stop_for_shutdown(DRAIN_TIMEOUT).await;
            pods.workers.shut_down().await;
            pods.shut_down_network().await;
            return finish_calls(imports, cri).await.and(successor.map(drop));
        };

        // Guests accept connections until the last step, so clients do not wait for the earlier ones.
        let served = finish_calls(imports, cri).await;
        let servers = pods.release(DRAIN_TIMEOUT).await;
        for task in ipc.into_iter().chain([network]) {
            task.abort();
            let _cancelled = task.await;
        }
        pods.workers.hand_over().await;
        drop(lock);
        if let Err(error) = successor.hand_over().await {
            tracing::error!(%error, "failed to hand over the listeners");
        }

        join_all(servers.iter().map(|server| server.stop(HANDOVER_DRAIN_TIMEOUT))).await;
        pods.workers.shut_down().await;
        served
    }
}

/// Waits briefly for the calls in flight, which may be waiting for something that has stopped. The CRI socket is then
/// closed.
async fn finish_calls(imports: TaskTracker, mut cri: JoinHandle<Result<(), ServeError>>) -> Result<(), Error> {
    imports.close();
    let calls = async {
        imports.wait().await;
        (&mut cri).await
    };

    match tokio::time::timeout(DRAIN_TIMEOUT, calls).await {
        Ok(Ok(served)) => served?,
        Ok(Err(error)) => tracing::error!(%error, "the CRI server task failed"),
        Err(_late) => {
            tracing::warn!("CRI calls were still in flight at shutdown");
            cri.abort();
            let _cancelled = cri.await;
        }
    }
    Ok(())
}
