//! `coracle up`: a single-node cluster, with server and agent in one process.

use clap::Args;

use crate::{
    CliError,
    agent::{AgentOptions, cluster_network, in_process_config},
    config::ConfigFile,
    context::{host_name, print_line, shutdown_signal},
    kubeconfig,
    server::{ServerOptions, dns_address},
    systemd,
};

/// The start of the line on stdout that reports a completed start-up.
pub const READY_MESSAGE: &str = "Coracle is up";

/// Arguments of `coracle up`.
#[derive(Debug, Args)]
pub struct Up {
    #[command(flatten)]
    server: ServerOptions,
    #[command(flatten)]
    agent: AgentOptions,
    #[command(flatten)]
    _config: ConfigFile,
}

impl Up {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        // Validate before anything is started.
        self.agent.eviction.read()?;
        let progress = Progress::new();
        progress.step("Starting the server");
        let server = ::server::Server::start(self.server.config()?).await?;
        if self.server.merge_kubeconfig {
            kubeconfig::merge(server.admin_kubeconfig())?;
        }

        progress.step("Starting the node");
        let name = self.agent.node_name.clone().unwrap_or_else(host_name);
        let credentials = server.node_credentials(&name)?;
        let mut config = in_process_config(&self.agent, &self.server.data_dir.join("agent"), &credentials).await?;
        config.network = cluster_network(Some(&self.server.cluster_cidr), Some(&self.server.service_cidr))?;
        config.dns_address = dns_address(&self.server.service_cidr)?;
        config.cluster_domain = self.server.cluster_domain.clone();
        config.pod_cidr = server.pod_cidr_of_first_node()?;
        config.end_runtime = true;

        let agent = match ::agent::Agent::start(config).await {
            Ok(agent) => agent,
            Err(error) => {
                server.stop().await;
                return Err(error.into());
            }
        };

        progress.done();
        print_line(&format!("{READY_MESSAGE} at {}", server.url()));
        print_line(&format!("export KUBECONFIG={}", server.admin_kubeconfig().display()));
        systemd::ready();
        let failed = tokio::select! {
            result = shutdown_signal() => result.err(),
            error = server.failed() => Some(error.into()),
        };

        systemd::stopping();
        agent.stop().await;
        server.stop().await;
        failed.map_or(Ok(()), Err)
    }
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
