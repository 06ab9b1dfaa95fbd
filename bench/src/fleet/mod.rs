//! `bench fleet`: the cost of a fleet, for its sites and for its hub.

mod real;
mod rollout;
mod simulated;

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::{
    Arguments,
    command::{self, Log},
    error::BenchError,
    languages::{Language, Project},
    processes::Processes,
    report::Report,
    testbed::{NODE_IP, on_new_thread, with_testbed},
};

const HUB_PORT: u16 = 6443;
const CHANNEL: &str = "app:stable";

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    if !arguments.has_kernel_datapath() {
        return Err(BenchError::Other("run `fleet` as root, with the kernel datapath".to_owned()));
    }
    if arguments.sites > 0 {
        // The testbed has no route to a package registry.
        let project = &on_new_thread(async || Project::create(arguments, Language::Javascript).await)?;
        on_new_thread(async || project.build(arguments).await)?;
        with_testbed(arguments, async |_| {
            real::measure(arguments, &mut Hub::start(arguments, &[]).await?, project, report).await
        })?;
    }
    if arguments.simulated_sites > 0 {
        with_testbed(arguments, async |_| {
            simulated::measure(arguments, &mut Hub::start(arguments, &["--channel", CHANNEL]).await?, report).await
        })?;
    }
    Ok(())
}

/// A server without a node. Dropping it kills it.
struct Hub<'a> {
    arguments: &'a Arguments,
    process: Child,
    dir: TempDir,
}

impl<'a> Hub<'a> {
    /// Also creates a site token with `token_flags`.
    async fn start(arguments: &'a Arguments, token_flags: &[&str]) -> Result<Self, BenchError> {
        let dir = arguments.temp_dir()?;
        let hub = Self { arguments, process: Self::spawn(arguments, &dir).await?, dir };

        let token = command::output(hub.command().args(["token", "create", "--role=site"]).args(token_flags)).await?;
        fs::write(hub.token_file(), token).map_err(BenchError::file(hub.token_file()))?;
        Ok(hub)
    }

    async fn spawn(arguments: &Arguments, dir: &TempDir) -> Result<Child, BenchError> {
        let (log, log_file) = Log::create(arguments, dir.path(), "hub")?;
        let mut server = Command::new(&arguments.coracle);
        server.args(["server", "--listen", &Self::address().to_string(), "--data-dir"]).arg(dir.path().join("hub"));
        command::spawn_server(server, log_file.into()).await.map_err(|error| log.explain(error))
    }

    /// Kills the server, and starts it again.
    async fn restart(&mut self) -> Result<(), BenchError> {
        self.process.kill().await.map_err(BenchError::file("the hub"))?;
        self.process = Self::spawn(self.arguments, &self.dir).await?;
        Ok(())
    }

    fn address() -> SocketAddr {
        (NODE_IP, HUB_PORT).into()
    }

    /// Returns the command line, with the hub as its cluster.
    fn command(&self) -> Command {
        self.client(&self.arguments.coracle)
    }

    fn kubectl(&self) -> Command {
        self.client(&self.arguments.kubectl)
    }

    fn client(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command::isolate_from_host(&mut command).env("KUBECONFIG", self.dir.path().join("hub/admin.kubeconfig"));
        command
    }

    fn token_file(&self) -> PathBuf {
        self.dir.path().join("token")
    }

    fn processes(&self) -> Processes {
        Processes::Trees(self.process.id().into_iter().collect())
    }
}
