//! `coracle up`: a server and a node in one process.
//!
//! The two run side by side. The node normally starts once the API is ready, but it does not wait for a quorum, for free
//! space or for a damaged server, and then runs its Pods from the offline cache.

mod node;
mod server;

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use api_client::pool::DEFAULT_PORT;
use clap::Args;
use cli_base::{
    CliError, host_cluster::HostCluster, local_cluster::LocalCluster, output::print_line, process, shutdown::Shutdown,
};
use component_base::errors::causes;
use fs_utils::{data_dir, pid_file::PidFile};
use futures::{
    FutureExt, TryFutureExt,
    future::{Either, LocalBoxFuture, select},
};
use tokio::sync::{oneshot, watch};

use self::{node::Node, server::State};
use crate::{
    DaemonError,
    agent::{AgentOptions, default_join_config},
    config::ConfigFile,
    lifecycle::{self, Exit, Lifecycle},
    network::{cidr_claim, host::Host},
    node_name,
    options::capacity,
    server::ServerOptions,
    upgrade::UpgradeOptions,
};

/// Arguments of `coracle up`.
#[derive(Debug, Args)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub struct Up {
    #[command(flatten)]
    pub server: ServerOptions,
    #[command(flatten)]
    pub agent: AgentOptions,
    #[command(flatten)]
    upgrades: UpgradeOptions,
    #[command(flatten)]
    _config: ConfigFile,
}

impl Up {
    /// Runs the role, and returns the exit code.
    ///
    /// # Errors
    /// Fails if an option is invalid or the role fails.
    pub fn run(self) -> Result<u8, DaemonError> {
        if self.agent.metered {
            api_client::metered::enable();
        }
        let result = lifecycle::run(
            &self.server.data_dir,
            &self.upgrades,
            self.server.hub.check(),
            async |lifecycle| match self.run_roles(lifecycle).await.unwrap_or_else(Exit::from) {
                Exit::Shutdown => self.stop_detached_runtime().await.map_or_else(Exit::from, |()| Exit::Shutdown),
                exit => exit,
            },
        );
        result.map_err(|error| self.explain_conflict(error))
    }

    /// Rejects a new cluster before it leaves a data directory, which later subcommands would select instead of the
    /// running cluster.
    fn check_default_ports(&self) -> Result<(), DaemonError> {
        let has_addresses = self.server.listen.is_some()
            || !self.server.join.is_empty()
            || self.agent.kubelet_listen.is_some()
            || !self.agent.node_ip.is_empty();
        if has_addresses || data_dir::has_server_state(&self.server.data_dir) {
            return Ok(());
        }

        let loopback = |port| Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
        conflict(loopback(DEFAULT_PORT), loopback(kubelet::config::PORT)).map_or(Ok(()), Err)
    }

    /// Rejects a new cluster before it stores CIDRs that its node cannot claim, which only a migration could change.
    fn check_new_cidrs(&self, host: &Host) -> Result<(), DaemonError> {
        let others = cidr_claim::published();
        if others.is_empty() || !self.server.join.is_empty() || data_dir::has_server_state(&self.server.data_dir) {
            return Ok(());
        }

        // The server reports invalid options.
        let network = ::server::NetworkOptions::from(&self.server.network).preview(&self.server.data_dir, host);
        network.map_or(Ok(()), |network| cidr_claim::check(&network.cluster, &others))
    }

    /// Replaces an error whose cause is the cluster of another user, because it would advise stopping that cluster.
    fn explain_conflict(&self, error: DaemonError) -> DaemonError {
        let is_conflict = causes(&error)
            .filter_map(|cause| cause.downcast_ref::<io::Error>())
            .any(|cause| matches!(cause.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied));
        let is_conflict = is_conflict || matches!(error, DaemonError::CidrsInUse { .. });
        is_conflict.then(|| conflict(self.server.listen, self.agent.kubelet_listen)).flatten().unwrap_or(error)
    }

    /// Stops the Pods if the shutdown has interrupted a reload or restart, during which no agent owns the runtime.
    async fn stop_detached_runtime(&self) -> Result<(), DaemonError> {
        let [agent_lock, runtime_lock] = data_dir::node_locks(&self.agent_dir());
        if self.agent.container_runtime_endpoint.is_none() && !PidFile::is_locked(&agent_lock) {
            let terminated = process::terminate(&runtime_lock).await;
            terminated.map_err(|source| CliError::System { action: "stop the runtime", source })?;
        }
        Ok(())
    }

    async fn run_roles(&self, lifecycle: Lifecycle) -> Result<Exit, DaemonError> {
        let shutdown = lifecycle.shutdown.clone();
        let addresses = lifecycle.addresses.clone();

        // Validate before anything is started.
        crate::version_skew::check_runtime(&self.server.data_dir, &self.agent).await?;
        self.check_default_ports()?;
        let (eviction, _) = self.agent.eviction.read()?;
        self.agent.wasm_pool(&capacity::host_limits())?;
        let external_ips = self.agent.registration()?.external_ips;
        let host = Host { addresses: addresses.clone(), ..self.agent.host()? };
        self.check_new_cidrs(&host)?;

        let agent_dir = self.agent_dir();
        // The node's name and claim are read before the node starts. A directory that is in use is reported then.
        if ::agent::Identity::exists(&agent_dir)
            && let Ok(locked) = ::agent::DataDir::open(&agent_dir)
        {
            ::agent::Identity::repair(&locked);
        }

        let disk_budget = eviction.disk_budget();
        let compile_service = Some(crate::compile_service::new(&self.server.data_dir, Some(&agent_dir), disk_budget));
        let mut config = ::server::Config { disk_budget, compile_service, ..self.server.config(host)? };
        config.tls_sans.extend(external_ips.iter().map(ToString::to_string));
        if let Some(join) = &mut config.join {
            join.node_name = Some(self.known_node_name()?.unwrap_or_else(node_name::host_name));
        }

        tokio::select! {
            () = shutdown.clone() => return Ok(Exit::Shutdown),
            checked = ::agent::check_copied_data_dir(&agent_dir, default_join_config()) => checked?,
        }

        if config.api_only {
            let start = ::server::Server::start(config, shutdown.boxed()).err_into();
            return Ok(lifecycle.supervise(start).await);
        }

        let progress = Progress::new();
        progress.step("Starting the server");
        let (state, states) = watch::channel(State::Starting);
        let (keep_server, server_released) = oneshot::channel::<()>();
        let stop_server = server_released.map(drop).boxed().shared();

        let server = server::run(config, self.server.merge_kubeconfig, state, stop_server);
        let node = Node { up: self, states, keep_server, addresses, disk_budget, progress: &progress };
        let node = lifecycle.supervise(node.start(shutdown.clone()));
        let exit = join(Box::pin(server), Box::pin(node), &shutdown).await;
        progress.done();
        Ok(exit)
    }

    fn agent_dir(&self) -> PathBuf {
        self.server.data_dir.join(data_dir::AGENT)
    }

    /// The node's name from the flag or from an earlier start.
    fn known_node_name(&self) -> Result<Option<String>, DaemonError> {
        match &self.agent.node_name {
            Some(name) => Ok(Some(name.clone())),
            None => node_name::stored(&self.agent_dir()),
        }
    }
}

/// Runs the server and the node, and returns the exit of the process. A failure of the server takes precedence.
async fn join(server: LocalBoxFuture<'_, Exit>, node: LocalBoxFuture<'_, Exit>, shutdown: &Shutdown) -> Exit {
    let (server, node) = match select(server, node).await {
        Either::Left((server, node)) => match server.unless_shut_down(shutdown) {
            server if server.is_final() => (server, node.await),
            // The node would stop its Pods if it saw that the server has ended.
            restart => return restart,
        },
        // The node has released the server.
        Either::Right((node, server)) if node.is_final() => (server.await, node),
        // The server has not stopped in time.
        Either::Right((node, _)) => return node,
    };
    if matches!(server, Exit::Failed(_)) { server } else { node }
}

/// Returns the error for a cluster that has one of these addresses, unless it is the user's own local cluster.
fn conflict(api: Option<SocketAddr>, kubelet: Option<SocketAddr>) -> Option<DaemonError> {
    let cluster = HostCluster::find(api, kubelet)?;
    let is_own = LocalCluster::locate().is_ok_and(|local| local.is_running());
    (!is_own).then_some(DaemonError::HostClusterRunning(cluster.address))
}

/// Start-up progress: a spinner on a terminal, plain lines otherwise.
struct Progress(Option<indicatif::ProgressBar>);

impl Progress {
    fn new() -> Self {
        let terminal = std::io::IsTerminal::is_terminal(&std::io::stderr());
        Self(terminal.then(indicatif::ProgressBar::new_spinner))
    }

    fn step(&self, message: &str) {
        match &self.0 {
            Some(bar) => {
                bar.set_message(message.to_owned());
                bar.tick();
            }
            None => print_line(message),
        }
    }

    fn done(&self) {
        if let Some(bar) = &self.0 {
            bar.finish_and_clear();
        }
    }
}
