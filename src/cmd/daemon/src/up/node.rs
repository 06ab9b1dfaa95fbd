//! The node of `coracle up`, which follows the state of its server.

use std::{
    path::Path,
    sync::{Arc, OnceLock},
};

use agent::{Agent, AgentError, Identity, LocalServer};
use cli_base::{local_cluster::READY_MESSAGE, output::print_line, shutdown::Shutdown};
use fs_utils::disk_budget::DiskBudget;
use futures::FutureExt;
use tokio::sync::{oneshot, watch};

use super::{
    Progress, Up,
    server::{Serving, State},
};
use crate::{
    DaemonError,
    agent::{in_process_config, wait_for_pod_statuses},
    lifecycle::{self, Exit, Role, systemd},
    network::{address_tracker::AddressTracker, cidr_claim::CidrClaim},
    node_name,
    upgrade::server_identity,
};

/// A node that has not started yet.
pub struct Node<'a> {
    pub up: &'a Up,
    pub states: watch::Receiver<State>,
    /// The server stops when this is dropped.
    pub keep_server: oneshot::Sender<()>,
    pub addresses: AddressTracker,
    pub disk_budget: DiskBudget,
    pub progress: &'a Progress,
}

pub struct RunningNode<'a> {
    node: Node<'a>,
    agent: Agent,
    name: String,
    _cidrs: CidrClaim,
}

impl<'a> Node<'a> {
    /// Starts the agent. `shutdown` cancels that, and so does the end of the server.
    pub async fn start(self, shutdown: Shutdown) -> Result<RunningNode<'a>, DaemonError> {
        let server_stopped = server_stopped(self.states.clone());
        let cancelled = futures::future::select(shutdown, server_stopped.boxed()).map(drop).shared();

        let config = tokio::select! {
            () = cancelled.clone() => return Err(AgentError::Cancelled.into()),
            config = self.config() => config?,
        };
        let name = config.identity.node_name().to_owned();
        let cidrs = CidrClaim::acquire(&config)?;
        let agent = Agent::start(config, cancelled.boxed()).await?;
        Ok(RunningNode { node: self, agent, name, _cidrs: cidrs })
    }

    async fn stop_server(self) {
        drop(self.keep_server);
        server_stopped(self.states).await;
    }

    /// Waits until the server's state lets the node start.
    async fn config(&self) -> Result<::agent::Config, DaemonError> {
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
                (State::Down, Some(name)) if has_run => break (name, None),
                _ => {}
            }
            if states.changed().await.is_err() {
                return Err(AgentError::Cancelled.into());
            }
        };

        self.progress.step("Starting the node");
        let mut config = in_process_config(&self.up.agent, &agent_dir, &name, setup.as_ref(), &self.addresses).await?;
        config.end_runtime = true;
        config.server_virtual_ip = self.up.server.failover.virtual_ip;
        config.local_server = Some(local_server(states, name));
        Ok(config)
    }
}

impl Role for RunningNode<'_> {
    async fn announce(&self) -> (upgrade::Identity, DiskBudget) {
        let Some(serving) = wait_until_serving(self.node.states.clone()).await else {
            return std::future::pending().await;
        };
        serving.api.set_local_node(&self.name);
        wait_for_pod_statuses(&self.agent).await;
        self.agent.set_ready();
        serving.api.wait_for_virtual_ip().await;

        self.node.progress.done();
        print_line(&summary(&serving.url, &serving.kubeconfig));
        systemd::ready();
        (server_identity(&serving.api, &serving.kubeconfig, Some(&self.name)), self.node.disk_budget)
    }

    async fn ended(&self) -> Exit {
        tokio::select! {
            biased;
            // The node shuts down in the ordinary way, and the process then reports the server's error.
            () = server_stopped(self.node.states.clone()) => Exit::Shutdown,
            error = self.agent.failed() => error.into(),
        }
    }

    async fn resign(&self) {
        let state = self.node.states.borrow().clone();
        if let State::Serving(serving) = state {
            serving.api.resign().await;
        }
    }

    async fn drain(&self) {
        self.node.progress.done();
        lifecycle::unless_repeated(async {
            self.resign().await;
            // The Pods of an external runtime outlive this process.
            if self.node.up.agent.container_runtime_endpoint.is_none() || systemd::is_host_stopping().await {
                self.agent.shut_down_pods().await;
            }
        })
        .await;
    }

    async fn stop(self) {
        self.agent.stop().await;
        self.node.stop_server().await;
    }

    async fn detach(self) {
        self.agent.detach().await;
        self.node.stop_server().await;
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

/// Returns the message that ends start-up. Scripts wait for its first line or for the `export` line, so neither is
/// indented.
fn summary(url: &str, kubeconfig: &Path) -> String {
    let kubeconfig = std::path::absolute(kubeconfig).unwrap_or_else(|_| kubeconfig.to_owned());
    let kubeconfig = kubeconfig.to_string_lossy();
    format!(
        "{READY_MESSAGE} at {url}\n\n\
         To use it, run in another terminal:\n\
         export KUBECONFIG={}\n\
         coracle dashboard                         # opens the dashboard in a browser\n\
         coracle new hello && coracle run hello    # deploys a first app",
        shlex::try_quote(&kubeconfig).unwrap_or_default()
    )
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
