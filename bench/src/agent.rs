//! A further node: a `coracle agent` that joins a cluster that `bench` started.

use std::{fs, path::PathBuf, process::Stdio};

use rustix::process::Signal;
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::{
    Arguments,
    cluster::Cluster,
    command::{self, Log},
    error::BenchError,
    processes::Processes,
    testbed::Testbed,
};

/// A running agent. It is killed on drop, with its container runtime.
pub struct Agent {
    pub processes: Processes,
    pub log: Log,
    pub data_dir: PathBuf,
    _child: Child,
    _dir: TempDir,
}

impl Agent {
    /// Starts the node `name`, and waits until it is Ready. With the kernel datapath, it runs in the testbed's outside namespace.
    ///
    /// It runs a copy of the binary, because it would otherwise share the server's code pages, and halve their PSS.
    pub async fn join(
        arguments: &Arguments,
        testbed: &Testbed<'_>,
        cluster: &Cluster,
        name: &str,
        flags: &[&str],
    ) -> Result<Self, BenchError> {
        let installation = cluster.installation.as_ref().expect("the testbed has started the cluster");
        let dir = arguments.temp_dir()?;
        let token = dir.path().join("token");
        command::create_token(&arguments.coracle, &installation.data_dir, "agent", &token).await?;

        let binary = dir.path().join("coracle");
        fs::copy(&arguments.coracle, &binary).map_err(BenchError::file(&arguments.coracle))?;
        let mut command = match &testbed.outside {
            Some(network) => Command::from(network.command(&binary)),
            None => Command::new(&binary),
        };
        let server = cluster.config.cluster_url.to_string();
        command.args(["agent", "--node-name", name, "--image-gc-high-threshold", "100"]).args(flags);
        command.args(["--join", server.trim_end_matches('/'), "--token-file"]).arg(token);
        let data_dir = dir.path().join("data");
        command.arg("--data-dir").arg(&data_dir);
        if testbed.outside.is_none() {
            command.args(["--kubelet-listen", "127.0.0.1:0"]);
        }

        let (log, log_file) = Log::create(arguments, dir.path(), name)?;
        command::isolate_from_host(&mut command).stdout(Stdio::null()).stderr(log_file).kill_on_drop(true);
        let child = command.spawn().map_err(BenchError::spawn(&binary))?;
        let processes = Processes::Trees(child.id().into_iter().collect());
        let agent = Self { processes, log, data_dir, _child: child, _dir: dir };

        cluster.wait_for_node(name).await.map_err(|error| agent.log.explain(error))?;
        Ok(agent)
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        // The runtime outlives its agent by design, even after SIGTERM.
        for pid in self.processes.pids() {
            // This fails only if the process has already exited.
            let _ = command::signal(pid, Signal::KILL);
        }
    }
}
