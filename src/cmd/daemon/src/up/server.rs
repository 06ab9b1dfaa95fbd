//! Runs the server of `coracle up`, and publishes its state to the node.

use std::{
    convert::Infallible,
    fs::File,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use ::agent::Identity;
use cli_base::{kubeconfig, local_cluster::SERVER_FAILED_MESSAGE, output::print_line, shutdown::Shutdown};
use component_base::errors::error_chain;
use fs_utils::{
    data_dir,
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
};
use futures::FutureExt;
use server::{Config, DataDirError, EncryptionError, LocalApi, NodeSetup, Server, ServerError};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    DaemonError,
    lifecycle::{Exit, RESTART_TIMEOUT},
    upgrade::trial,
};

/// The kernel has no event for free space, or for a file system that is writable again.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A server that failed on a full disk is restarted once this much has been freed, or after [`RESTART_DELAY_MAX`].
const RESTART_FREED_BYTES: u64 = 4 << 20;
/// The delay before a server that failed while it was serving is restarted.
const RESTART_DELAY_MIN: Duration = Duration::from_secs(1);
/// The delay after a failed start. Each restart briefly interrupts the node's proxies.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);

/// The state of the server. Its channel closes when the server has stopped for good.
#[derive(Clone)]
pub enum State {
    Starting,
    /// The server is one of several, and may wait for the others indefinitely.
    WaitingForQuorum(NodeSetup),
    /// The server has failed, or is waiting for free space or its rebuild. The node runs from its own state.
    Down,
    Serving(Box<Serving>),
}

/// A server whose API is ready.
#[derive(Clone)]
pub struct Serving {
    pub setup: NodeSetup,
    pub api: LocalApi,
    pub url: String,
    pub kubeconfig: PathBuf,
}

/// Runs the server until `stop` resolves. If its stored state makes it fail, the node keeps running, and the process
/// restarts once that may help.
pub async fn run(config: Config, merge_kubeconfig: bool, state: watch::Sender<State>, stop: Shutdown) -> Exit {
    let data_dir = config.data_dir.clone();
    let error = match serve(config, merge_kubeconfig, &state, stop.clone()).await {
        Ok(()) => return Exit::Shutdown,
        Err(DaemonError::Server(error)) => error,
        Err(error) => return error.into(),
    };

    // A node that has never run has no Pods, and a failed trial must return to the previous release.
    let can_run_node = Identity::exists(&data_dir.join(data_dir::AGENT)) && !trial::is_running();
    let available = available_if_full(&data_dir);
    let Some(recovery) = Recovery::of(&error, available.is_some()).filter(|_| can_run_node) else {
        return error.into();
    };
    if available.is_none() && error.is_disk_full() {
        return Exit::Restart;
    }

    let cause = if available.is_some() { "the disk is full" } else { "the server has failed" };
    tracing::error!(error = error_chain(&error), "{cause}; running the node without its server");
    let has_served = matches!(state.send_replace(State::Down), State::Serving(_));
    if !has_served && available.is_none() {
        print_line(&format!("{SERVER_FAILED_MESSAGE}{}", error_chain(&error)));
    }

    let restart_due = async {
        match (recovery, available) {
            // A read can fail because of bad RAM or a loose cable. The next start shows whether the store still opens.
            (Recovery::Operator, _) if has_served => sleep(RESTART_DELAY_MAX).await,
            (Recovery::Operator, _) => std::future::pending().await,
            (Recovery::Restart, Some(available)) => wait_for_space(&data_dir, available).await,
            (Recovery::Restart, None) if has_served => sleep(RESTART_DELAY_MIN).await,
            (Recovery::Restart, None) => sleep(RESTART_DELAY_MAX).await,
        }
        // A restart would only interrupt the node.
        while is_read_only(&data_dir) {
            sleep(DISK_CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = stop => Exit::Shutdown,
        () = restart_due => Exit::Restart,
    }
}

/// The remedy for a failure that the server's stored state has caused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Recovery {
    Restart,
    /// The error names the command to run.
    Operator,
}

impl Recovery {
    /// Returns `None` for an error that ends or restarts the process at once, such as a usage error.
    fn of(error: &ServerError, is_disk_full: bool) -> Option<Self> {
        match error {
            // Another process runs this server and its node.
            ServerError::DataDir(DataDirError::Locked { .. }) => None,
            ServerError::Audit(_) if is_disk_full => Some(Self::Restart),
            ServerError::Rebuild(_)
            | ServerError::DataDir(DataDirError::UnsupportedFormat { .. })
            | ServerError::Encryption(EncryptionError::Open(_) | EncryptionError::MissingKey { .. }) => {
                Some(Self::Operator)
            }
            ServerError::Store(_)
            | ServerError::DataDir(_)
            | ServerError::DataDirAccess { .. }
            | ServerError::Restore(_)
            | ServerError::Api(_)
            | ServerError::Pki(_)
            | ServerError::Trust(_)
            | ServerError::Certificate(_)
            | ServerError::Encryption(_)
            | ServerError::File { .. } => Some(Self::Restart),
            _ => None,
        }
    }
}

async fn serve(
    config: Config,
    merge_kubeconfig: bool,
    state: &watch::Sender<State>,
    stop: Shutdown,
) -> Result<(), DaemonError> {
    let publisher = state.clone();
    let on_waiting = Box::new(move |setup: Option<NodeSetup>| {
        publisher.send_replace(setup.map_or(State::Down, State::WaitingForQuorum));
    });
    let data_dir = config.data_dir.clone();
    let server = tokio::select! {
        started = Server::start_with_node(config, stop.clone().boxed(), on_waiting) => started?,
        never = report_full_disk(&data_dir, state) => match never {},
    };

    let served = async {
        if merge_kubeconfig {
            kubeconfig::merge(server.admin_kubeconfig())?;
        }
        state.send_replace(State::Serving(Box::new(Serving {
            setup: server.node_setup(),
            api: server.local_api(),
            url: server.url(),
            kubeconfig: server.admin_kubeconfig().to_owned(),
        })));

        tokio::select! {
            () = stop => Ok(()),
            error = server.failed() => Err(DaemonError::from(error)),
        }
    };
    let result = served.await;
    if matches!(result, Err(DaemonError::Server(ServerError::Panic(_)))) {
        // Other tasks may wait for the one that has panicked.
        let _ = timeout(RESTART_TIMEOUT, server.stop()).await;
    } else {
        server.stop().await;
    }
    result
}

/// Lets the node start if the server's start-up is waiting for space.
async fn report_full_disk(data_dir: &Path, state: &watch::Sender<State>) -> Infallible {
    while matches!(*state.borrow(), State::Starting) {
        sleep(DISK_CHECK_INTERVAL).await;
        if matches!(*state.borrow(), State::Starting) && available_if_full(data_dir).is_some() {
            state.send_replace(State::Down);
        }
    }
    std::future::pending().await
}

fn is_read_only(data_dir: &Path) -> bool {
    let opened = File::options().append(true).open(data_dir.join(data_dir::SERVER_LOCK));
    opened.is_err_and(|error| error.kind() == io::ErrorKind::ReadOnlyFilesystem)
}

/// Returns the free bytes if no more than the store's reserve is left.
fn available_if_full(dir: &Path) -> Option<u64> {
    let space = Space::of(dir).ok()?;
    DiskBudget::default().check_create(Writer::Log, space).is_err().then_some(space.available)
}

async fn wait_for_space(dir: &Path, available_at_failure: u64) {
    let deadline = Instant::now() + RESTART_DELAY_MAX;
    while Instant::now() < deadline {
        sleep(DISK_CHECK_INTERVAL).await;
        if available_if_full(dir).is_none_or(|available| available >= available_at_failure + RESTART_FREED_BYTES) {
            return;
        }
    }
}
