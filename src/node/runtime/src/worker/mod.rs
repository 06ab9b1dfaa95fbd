//! A worker: the confined child process of the runtime in which Wasm guests run.
//!
//! Its standard input is the control socket, and it exits when that closes. The main thread only handles the runtime's calls. Guests run
//! on the threads of [`runtime_wasm`]. [`crate::supervisor`] is the other side.

mod client;
pub(crate) mod protocol;
mod server;

use std::{
    convert::Infallible,
    io,
    os::fd::{AsFd, OwnedFd},
    path::{Path, PathBuf},
    sync::Arc,
};

use component_base::{OsEntropy, SystemClock, logs, tasks};
use confinement::Layers;
use disk_quota::NodeDisks;
use nix::sys::signal::{SigSet, Signal};
use runtime_ipc::{
    node_memory,
    transport::{self, Frame, Socket, frame},
};
use runtime_wasm::{NetworkNamespace, WasmRuntime};

use self::{
    client::Client,
    protocol::{LogSettings, NetworkKind, Ready, Settings},
    server::Server,
};
pub(crate) use self::{client::ContainerClient, server::session_stream};

/// A fatal error of a worker.
#[derive(Debug, thiserror::Error)]
pub enum WorkerError {
    /// The control socket failed, or is none.
    #[error("failed to communicate with the runtime: {0}")]
    Control(#[from] io::Error),
    /// A layer that the kernel offers cannot be set up.
    #[error(transparent)]
    Confinement(#[from] confinement::Error),
    /// A long-lived task panicked.
    #[error(transparent)]
    Panic(#[from] component_base::Panic),
}

/// Confines this process, which must have one thread, and runs guests until the runtime exits. `background` is polled meanwhile,
/// and guest threads call `on_thread_park` before they sleep.
///
/// # Errors
/// Fails if the process cannot be confined, or a long-lived task panics. It must then exit.
pub fn run_worker(background: impl Future<Output = Infallible>, on_thread_park: fn()) -> Result<(), WorkerError> {
    // A terminal or a service manager signals all processes at once, but the runtime must drain the guests first.
    SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP, Signal::SIGPIPE])
        .thread_block()
        .map_err(io::Error::from)?;
    rustix::thread::set_name(c"coracle-worker").map_err(io::Error::from)?;

    let control = io::stdin().as_fd().try_clone_to_owned()?;
    let (settings, mut fds) = Frame::read_blocking(control.as_fd())?.into_json()?;
    let Settings { runtime_dir, pool, disk_budget, network, rootless, log } = settings;
    if let Some(LogSettings { format, filter }) = log {
        logs::init(format, &filter).map_err(io::Error::other)?;
    }

    let namespace = if network == NetworkKind::Node { None } else { fds.pop() };
    let mut fds = fds.into_iter();
    let requests = fds.next().ok_or_else(|| io::Error::other("the settings have no descriptors"))?;
    let node_memory = Arc::new(node_memory::Source::from_descriptors(fds.collect())?);
    let disks = NodeDisks::new(disk_budget, data_dirs(&runtime_dir));

    // Guests bind low ports in every kind of network namespace, and that of a CNI plugin does not allow it by a sysctl.
    let confined = confinement::Worker { network: namespace, may_bind_low_ports: true, rootless }.apply();
    report(&control, &confined)?;
    confined?;

    let (events, outbox) = transport::queue();
    let client = Arc::new(Client::new(requests, events));
    let wasm = WasmRuntime::new(runtime_wasm::Config {
        clock: Arc::new(SystemClock),
        entropy: Arc::new(OsEntropy),
        pool,
        runtime_dir,
        agent: client.clone(),
        disks,
        node_memory,
        new_linker: wasm_linker::new,
        on_thread_park,
    });
    let network = match network {
        NetworkKind::Node => NetworkNamespace::Node,
        NetworkKind::Shared => NetworkNamespace::Shared(Arc::default()),
        NetworkKind::Pod => NetworkNamespace::Pod,
    };
    let server = Arc::new(Server::new(wasm, client.clone(), network));

    let executor = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result: Result<(), WorkerError> = executor.block_on(async {
        let control = Socket::register_duplex(control)?;
        let closed = tokio::select! {
            result = server.serve(&control) => result,
            result = outbox.write_to(&control) => result,
            panic = tasks::process().failed() => return Err(WorkerError::from(panic)),
            never = client.close_idle_logs() => match never {},
            never = background => match never {},
        };
        match closed {
            Err(error) if !is_disconnect(&error) => Err(error.into()),
            _ => Ok(()),
        }
    });

    // A blocking task may never finish.
    executor.shutdown_background();
    result
}

fn report(control: &OwnedFd, confined: &Result<Layers, confinement::Error>) -> io::Result<()> {
    let ready: Ready = confined.as_ref().copied().map_err(ToString::to_string);
    transport::send_now(control.as_fd(), &frame::encode_json(&ready)?, &[])
}

/// Returns whether `error` means that the other process has closed its socket.
pub(crate) fn is_disconnect(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset)
}

/// Returns the directories whose filesystems the disk budget protects. On a node, `root` is `DATA/agent/runtime`, the
/// kubelet's files are in `DATA/agent/kubelet`, and the store is in `DATA`.
fn data_dirs(root: &Path) -> Vec<PathBuf> {
    root.ancestors().take(3).map(Path::to_owned).chain([root.with_file_name("kubelet")]).collect()
}
