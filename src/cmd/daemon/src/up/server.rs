//! Runs the server of `coracle up`, and publishes its state to the node.

use std::{
    convert::Infallible,
    path::{Path, PathBuf},
    time::Duration,
};

use ::agent::Identity;
use ::server::{Config, LocalApi, NodeSetup, Server, ServerError};
use client::{kubeconfig, shutdown::Shutdown};
use component_base::errors::error_chain;
use fs_utils::{
    data_dir,
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
};
use futures::FutureExt;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    DaemonError,
    lifecycle::{Exit, RESTART_TIMEOUT},
};

/// The kernel has no event for free space.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A server that failed on a full disk is restarted once this much has been freed, or after [`RESTART_DELAY_MAX`].
const RESTART_FREED_BYTES: u64 = 4 << 20;
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);

/// The state of the server. Its channel closes when the server has stopped for good.
#[derive(Clone)]
pub enum State {
    Starting,
    /// The server is one of several, and may wait for the others indefinitely.
    WaitingForQuorum(NodeSetup),
    /// The server has failed or is waiting on a full disk. The node has to run, because the kubelet frees space.
    DiskFull,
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

/// Runs the server until `stop` resolves. If it fails and a full disk is the likely cause, this waits for space first.
pub async fn run(config: Config, merge_kubeconfig: bool, state: watch::Sender<State>, stop: Shutdown) -> Exit {
    let data_dir = config.data_dir.clone();
    let error = match serve(config, merge_kubeconfig, &state, stop.clone()).await {
        Ok(()) => return Exit::Shutdown,
        Err(DaemonError::Server(error)) if is_disk_error(&error) => error,
        Err(error) => return error.into(),
    };

    let can_run_node = Identity::exists(&data_dir.join(data_dir::AGENT));
    let Some(available) = available_if_full(&data_dir).filter(|_| can_run_node) else { return error.into() };
    tracing::error!(error = error_chain(&error), "the disk is full; running the node without its server");
    state.send_replace(State::DiskFull);

    tokio::select! {
        () = stop => Exit::Shutdown,
        () = wait_for_space(&data_dir, available) => Exit::Restart,
    }
}

async fn serve(
    config: Config,
    merge_kubeconfig: bool,
    state: &watch::Sender<State>,
    stop: Shutdown,
) -> Result<(), DaemonError> {
    let publisher = state.clone();
    let on_waiting = Box::new(move |setup| {
        publisher.send_replace(State::WaitingForQuorum(setup));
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
        sleep(SPACE_CHECK_INTERVAL).await;
        if matches!(*state.borrow(), State::Starting) && available_if_full(data_dir).is_some() {
            state.send_replace(State::DiskFull);
        }
    }
    std::future::pending().await
}

fn is_disk_error(error: &ServerError) -> bool {
    matches!(
        error,
        ServerError::Store(_)
            | ServerError::Api(_)
            | ServerError::Pki(_)
            | ServerError::Encryption(_)
            | ServerError::Audit(_)
            | ServerError::File { .. }
    )
}

/// Returns the free bytes if no more than the store's reserve is left.
fn available_if_full(dir: &Path) -> Option<u64> {
    let space = Space::of(dir).ok()?;
    DiskBudget::default().check_create(Writer::Log, space).is_err().then_some(space.available)
}

async fn wait_for_space(dir: &Path, available_at_failure: u64) {
    let deadline = Instant::now() + RESTART_DELAY_MAX;
    while Instant::now() < deadline {
        sleep(SPACE_CHECK_INTERVAL).await;
        if available_if_full(dir).is_none_or(|available| available >= available_at_failure + RESTART_FREED_BYTES) {
            return;
        }
    }
}
