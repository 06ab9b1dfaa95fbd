//! Test fixture: an agent that joins [`Servers`].

use std::path::{Path, PathBuf};

use test_support::Process;

use super::Servers;
use crate::{cluster::coracle, host_resources::kill_pods, ports::free_port, process::start_and_wait};

/// A running agent. Dropping it kills the agent and its Pods.
pub struct Agent {
    process: Option<Process>,
    /// The parent of its data directory, `agent`.
    pub dir: PathBuf,
}

impl Agent {
    /// Joins through the servers at `ports`.
    pub fn join(servers: &Servers, ports: &[u16], name: &str, token_file: &Path) -> Self {
        let dir = servers.dir.path().join(name);
        let urls: Vec<String> = ports.iter().map(|port| format!("https://127.0.0.1:{port}")).collect();

        let mut command = coracle();
        command.args(["agent", "--log", "info", "--node-name", name, "--data-dir"]).arg(dir.join("agent"));
        command.args(["--kubelet-listen", &format!("127.0.0.1:{}", free_port())]);
        command.args(["--join", &urls.join(","), "--token-file"]).arg(token_file);
        Self { process: Some(start_and_wait(command, &dir.with_extension("log"), "The agent runs")), dir }
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        drop(self.process.take());
        kill_pods(&self.dir, 0);
    }
}
