//! `coracle network migrate`: prepares a stopped server or node for a new network configuration.

use std::path::{Path, PathBuf};

use agent::{AgentError, DataDir, Identity};
use clap::Args;
use cli_base::{CliError, cluster::LocateError, output::print_line, process::terminate};
use daemon::{NetworkOptions, network::host::Host};
use fs_utils::data_dir;

use crate::HostError;

/// Arguments of `coracle network migrate`.
#[derive(Debug, Args)]
pub struct Migrate {
    /// Data directory of the stopped `coracle up`, `coracle server` or `coracle agent`
    #[arg(long, env = "CORACLE_DATA_DIR", value_name = "DIR")]
    data_dir: PathBuf,
    #[command(flatten)]
    options: NetworkOptions,
}

impl Migrate {
    pub(super) async fn run(self) -> Result<(), HostError> {
        let is_server = data_dir::has_server_state(&self.data_dir);
        let node_dir = if is_server { self.data_dir.join(data_dir::AGENT) } else { self.data_dir.clone() };
        let node =
            Identity::exists(&node_dir).then(|| DataDir::open(&node_dir)).transpose().map_err(AgentError::from)?;
        if !is_server && node.is_none() {
            return Err(LocateError::NoServerOrNode(self.data_dir).into());
        }

        let options = server::NetworkOptions::from(&self.options);
        let host = Host { runs_node: node.is_some(), ..Host::default() };
        if is_server {
            let network = server::migrate_network(&self.data_dir, &options, &host)?;
            print_line(&format!("At its next start, the cluster uses the {} datapath.", network.cluster.datapath()));
            print_line("Before that, run this on every other server and node:");
            print_line(&format!("  coracle network migrate {} --data-dir DIR", network.flags()));
        } else {
            options.check_node(agent::cached_network(&node_dir).as_ref(), &host)?;
        }

        if let Some(node) = node {
            discard_pod_ips(&node.path().join(data_dir::RUNTIME)).await?;
            agent::clear_cached_network(&node).map_err(CliError::file(node.path()))?;
            print_line(
                "At its next start, this node takes the network configuration from the servers and restarts its Pods.",
            );
        }
        Ok(())
    }
}

/// Stops the runtime, which outlives `coracle agent`, and makes the next one replace all Pod IPs.
async fn discard_pod_ips(runtime_dir: &Path) -> Result<(), CliError> {
    // A node with an external runtime has no images here.
    if !runtime_dir.join("images").exists() {
        return Ok(());
    }

    let pid_file = runtime_dir.join(data_dir::RUNTIME_LOCK);
    terminate(&pid_file).await.map_err(CliError::file(&pid_file))?;
    runtime::discard_pod_ips(runtime_dir).map_err(CliError::file(runtime_dir))
}
