//! `coracle up`: a server and a node in one process.
//!
//! The two run side by side. The node normally starts once the API is ready, but it does not wait for a quorum or for a
//! store on a full disk, and then runs its Pods from the offline cache.

mod server;

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use ::agent::{Agent, AgentError, Identity, LocalServer};
use api_client::pool::DEFAULT_PORT;
use clap::Args;
use client::{
    CliError,
    host_cluster::HostCluster,
    local_cluster::{LocalCluster, READY_MESSAGE},
    output::print_line,
    process,
    shutdown::{self, Shutdown},
};
use component_base::errors::causes;
use fs_utils::{data_dir, disk_budget::DiskBudget, pid_file::PidFile};
use futures::FutureExt;
use tokio::sync::{oneshot, watch};

use self::server::{Serving, State};
use crate::{
    DaemonError,
    agent::{AgentOptions, default_join_config, in_process_config, wait_for_pod_statuses},
    config::ConfigFile,
    lifecycle::{self, reload, restart, systemd},
    network::{address_tracker::AddressTracker, host::Host},
    node_name,
    options::capacity,
    server::ServerOptions,
    upgrade::{UpgradeOptions, Upgrades, server_identity},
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
    /// Runs the subcommand.
    pub async fn run(self) -> Result<(), DaemonError> {
        let shutdown = shutdown::listen()?;
        self.check_default_ports()?;
        self.run_roles(shutdown.clone()).await.map_err(|error| self.explain_conflict(error))?;
        if shutdown.now_or_never().is_some() {
            self.stop_detached_runtime().await?;
        }
        Ok(())
    }

    /// Rejects a new cluster before it leaves a data directory, which later subcommands would select instead of the running cluster.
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

    /// Replaces an error whose cause is the cluster of another user, because it would advise stopping that cluster.
    fn explain_conflict(&self, error: CliError) -> CliError {
        let is_conflict = causes(&error)
            .filter_map(|cause| cause.downcast_ref::<io::Error>())
            .any(|cause| matches!(cause.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::PermissionDenied));
        is_conflict.then(|| conflict(self.server.listen, self.agent.kubelet_listen)).flatten().unwrap_or(error)
    }

    /// Stops the Pods if the shutdown has interrupted a reload, during which no agent owns the runtime.
    async fn stop_detached_runtime(&self) -> Result<(), DaemonError> {
        let [agent_lock, runtime_lock] = data_dir::node_locks(&self.agent_dir());
        if self.agent.container_runtime_endpoint.is_none() && !PidFile::is_locked(&agent_lock) {
            let terminated = process::terminate(&runtime_lock).await;
            terminated.map_err(|source| CliError::System { action: "stop the runtime", source })?;
        }
        Ok(())
    }

    async fn run_roles(&self, shutdown: Shutdown) -> Result<(), DaemonError> {
        let reloads = reload::Requests::listen()?;
        // Validate before anything is started.
        let upgrades = self.upgrades.open(&self.server.data_dir)?;
        let (eviction, _) = self.agent.eviction.read()?;
        self.agent.wasm_pool(&capacity::host_limits())?;
        let external_ips = self.agent.registration()?.external_ips;
        let addresses = AddressTracker::open(&self.server.data_dir);
        let host = Host { addresses: addresses.clone(), ..self.agent.host()? };
        let agent_dir = self.agent_dir();
        let disk_budget = eviction.disk_budget();
        let compile_service = Some(crate::compile_service::new(&self.server.data_dir, Some(&agent_dir), disk_budget));
        let mut config = ::server::Config { disk_budget, compile_service, ..self.server.config(host)? };
        config.tls_sans.extend(external_ips.iter().map(ToString::to_string));
        if let Some(join) = &mut config.join {
            join.node_name = Some(self.known_node_name()?.unwrap_or_else(node_name::host_name));
        }

        tokio::select! {
            () = shutdown.clone() => return Ok(()),
            checked = ::agent::check_copied_data_dir(&agent_dir, default_join_config()) => checked?,
        }

        let progress = Progress::new();
        progress.step("Starting the server");
        let (state, states) = watch::channel(State::Starting);
        // The server stops when the node drops this sender.
        let (keep_server, server_released) = oneshot::channel::<()>();
        let stop_server = server_released.map(drop).boxed().shared();

        let node = Node { up: self, states, addresses, disk_budget, shutdown, progress };
        let (server, node) = tokio::join!(
            server::run(config, self.server.merge_kubeconfig, state, stop_server),
            node.run(keep_server, reloads, upgrades)
        );
        server.and(node)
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

/// Returns the error for a cluster that has one of these addresses, unless it is the user's own local cluster.
fn conflict(api: Option<SocketAddr>, kubelet: Option<SocketAddr>) -> Option<CliError> {
    let cluster = HostCluster::find(api, kubelet)?;
    let is_own = LocalCluster::locate().is_ok_and(|local| local.is_running());
    (!is_own).then_some(DaemonError::HostClusterRunning(cluster.address))
}

/// The node's half of the process.
struct Node<'a> {
    up: &'a Up,
    states: watch::Receiver<State>,
    addresses: AddressTracker,
    disk_budget: DiskBudget,
    shutdown: Shutdown,
    progress: Progress,
}

impl Node<'_> {
    /// Runs until shutdown, or until the server has stopped.
    async fn run(
        self,
        keep_server: oneshot::Sender<()>,
        mut reloads: reload::Requests,
        upgrades: Upgrades,
    ) -> Result<(), DaemonError> {
        let started = self.addresses.restart_if_changed_during(self.start()).await;
        let Ok(Ok(Some((agent, name)))) = started else {
            self.progress.done();
            return started?.map(drop);
        };
        self.addresses.save();

        let announce_and_upgrade = async {
            let Some(serving) = wait_until_serving(self.states.clone()).await else {
                return std::future::pending().await;
            };
            self.announce(&serving, &agent, &name).await;
            upgrades.run(server_identity(&serving.api, &serving.kubeconfig, Some(&name)), self.disk_budget).await
        };
        let failed = tokio::select! {
            biased;
            () = self.stopping() => None,
            error = agent.failed() => Some(error.into()),
            () = self.addresses.changed() => {
                // Stopping the agent would stop the Pods, so it runs until the process is replaced.
                drop(keep_server);
                let result = restart::after(server_stopped(self.states.clone()), self.shutdown.clone()).await;
                agent.stop().await;
                return result;
            }
            reason = reloads.next(announce_and_upgrade) => {
                self.resign().await;
                let stop = async {
                    agent.detach().await;
                    drop(keep_server);
                    server_stopped(self.states.clone()).await;
                };
                return reload::after(reason, stop, self.shutdown.clone()).await;
            }
        };

        self.progress.done();
        systemd::stopping();
        if failed.is_none() {
            lifecycle::unless_repeated(self.drain(&agent)).await;
        }
        agent.stop().await;
        failed.map_or(Ok(()), Err)
    }

    /// Moves the leadership and the virtual IP to another server.
    async fn resign(&self) {
        let state = self.states.borrow().clone();
        if let State::Serving(serving) = state {
            serving.api.resign().await;
        }
    }

    /// Moves the traffic to other nodes, and stops the Pods.
    async fn drain(&self, agent: &Agent) {
        self.resign().await;
        // The Pods of an external runtime outlive this process.
        if self.up.agent.container_runtime_endpoint.is_none() || systemd::is_host_stopping().await {
            agent.shut_down_pods().await;
        }
    }

    /// Resolves on shutdown, or when the server has stopped.
    fn stopping(&self) -> impl Future<Output = ()> + Send + use<> {
        let shutdown = self.shutdown.clone();
        let server_stopped = server_stopped(self.states.clone());
        async move {
            tokio::select! {
                () = shutdown => {}
                () = server_stopped => {}
            }
        }
    }

    /// Returns the agent and the node's name, or `None` if the process is stopping.
    async fn start(&self) -> Result<Option<(Agent, String)>, DaemonError> {
        let config = tokio::select! {
            () = self.stopping() => None,
            config = self.config() => config?,
        };
        let Some(config) = config else { return Ok(None) };

        let name = config.identity.node_name().to_owned();
        match Agent::start(config, self.stopping().boxed()).await {
            Err(AgentError::Cancelled) => Ok(None),
            started => Ok(Some((started?, name))),
        }
    }

    /// Waits until the server's state lets the node start. Returns `None` if the server stops first.
    async fn config(&self) -> Result<Option<::agent::Config>, DaemonError> {
        let agent_dir = self.up.agent_dir();
        let mut states = self.states.clone();
        let (name, setup) = loop {
            let state = states.borrow_and_update().clone();
            // A node that has never run has nothing to start without a server.
            let has_run = Identity::exists(&agent_dir);
            match (state, self.up.known_node_name()?) {
                (State::Serving(serving), Some(name)) => break (name, Some(serving.setup)),
                (State::Serving(serving), None) => {
                    let recovered = node_name::recover(&agent_dir, serving.api.admin_client()).await?;
                    break (recovered.unwrap_or_else(node_name::host_name), Some(serving.setup));
                }
                (State::WaitingForQuorum(setup), Some(name)) if has_run => break (name, Some(setup)),
                (State::DiskFull, Some(name)) if has_run => break (name, None),
                _ => {}
            }
            if states.changed().await.is_err() {
                return Ok(None);
            }
        };

        self.progress.step("Starting the node");
        let mut config = in_process_config(&self.up.agent, &agent_dir, &name, setup.as_ref(), &self.addresses).await?;
        config.end_runtime = true;
        config.local_server = Some(local_server(states, name));
        Ok(Some(config))
    }

    /// Reports that start-up is complete.
    async fn announce(&self, serving: &Serving, agent: &Agent, name: &str) {
        serving.api.set_local_node(name);
        wait_for_pod_statuses(agent).await;

        self.progress.done();
        print_line(&summary(&serving.url, &serving.kubeconfig));
        systemd::ready();
    }
}

/// Returns `None` if the server stops first.
async fn wait_until_serving(mut states: watch::Receiver<State>) -> Option<Serving> {
    loop {
        if let State::Serving(serving) = &*states.borrow_and_update() {
            return Some(Serving::clone(serving));
        }
        states.changed().await.ok()?;
    }
}

async fn server_stopped(mut states: watch::Receiver<State>) {
    while states.changed().await.is_ok() {}
}

/// Gives the node `name` in-process access to the API while the server is serving.
fn local_server(states: watch::Receiver<State>, name: String) -> LocalServer {
    let node_client = OnceLock::new();
    Arc::new(move || match &*states.borrow() {
        State::Serving(serving) => node_client.get_or_init(|| serving.api.node_client(&name))(),
        _ => None,
    })
}

/// Returns the message that ends start-up. Scripts wait for its first line or for the `export` line, so neither is indented.
fn summary(url: &str, kubeconfig: &Path) -> String {
    let kubeconfig = std::path::absolute(kubeconfig).unwrap_or_else(|_| kubeconfig.to_owned());
    format!(
        "{READY_MESSAGE} at {url}\n\n\
         To use it, run in another terminal:\n\
         export KUBECONFIG={}\n\
         coracle dashboard                         # opens the dashboard in a browser\n\
         coracle new hello && coracle run hello    # deploys a first app",
        shell_quote(&kubeconfig.to_string_lossy())
    )
}

fn shell_quote(word: &str) -> String {
    let is_plain = word.chars().all(|character| character.is_alphanumeric() || "/._-+:@".contains(character));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn export_line_gives_a_shell_the_absolute_path() {
        let path = Path::new("it's $HOME/admin.kubeconfig");
        let summary = summary("https://127.0.0.1:6443", path);
        let export = summary.lines().find(|line| line.starts_with("export KUBECONFIG=")).expect("the line");

        let output = std::process::Command::new("sh").args(["-c", &format!("{export}; printenv KUBECONFIG")]).output();

        let expected = std::path::absolute(path).expect("a working directory");
        assert_eq!(output.expect("run sh").stdout, format!("{}\n", expected.display()).as_bytes());
    }
}
