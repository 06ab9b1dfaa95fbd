//! The systems that Coracle is compared with, as child processes.

mod http;
mod kubernetes;
mod kubernetes_node;
mod link;
pub mod nginx;
mod postgres;
pub mod pushpin;
mod valkey;

use std::{fs, net::SocketAddr, os::unix::fs::symlink, path::Path, process::Stdio, time::Duration};

use tokio::process::{Child, Command};

pub use self::{
    http::{HttpServer, Placement, WasmtimeOptions, gunicorn, uvicorn, wasmtime_serve, workerd},
    kubernetes::Kubernetes,
    kubernetes_node::with_kubernetes_node,
    link::Link,
    postgres::Postgres,
    valkey::Valkey,
};
use crate::{
    Arguments,
    command::{self, Log},
    deadline::{DEADLINE, with_timeout},
    error::BenchError,
    load,
    processes::Processes,
};

/// A peer's process, killed on drop.
pub struct Daemon {
    name: &'static str,
    child: Child,
    log: Log,
}

impl Daemon {
    /// Starts `command`, with its stdout and stderr in a log in `--log-dir` or else in `dir`.
    pub fn spawn(
        arguments: &Arguments,
        dir: &Path,
        name: &'static str,
        command: &mut Command,
    ) -> Result<Self, BenchError> {
        let (log, file) = Log::create(arguments, dir, name)?;
        let stdout = file.try_clone().map_err(BenchError::file(log.path()))?;
        command.stdin(Stdio::null()).stdout(stdout).stderr(file).kill_on_drop(true);
        let child = command.spawn().map_err(BenchError::spawn(command.as_std().get_program()))?;
        Ok(Self { name, child, log })
    }

    pub fn log(&self) -> &Log {
        &self.log
    }

    /// Terminates the process, which lets it stop its children.
    pub async fn stop(mut self) -> Result<(), BenchError> {
        command::terminate(&mut self.child).await
    }

    /// Awaits `ready`, and fails with the end of the log if the process exits or the deadline passes.
    pub async fn wait_until<T>(&mut self, ready: impl Future<Output = Result<T, BenchError>>) -> Result<T, BenchError> {
        let what = format!("{} to start", self.name);
        self.wait_within(DEADLINE, &what, ready).await
    }

    /// Like [`Self::wait_until`], for a step that is known to be slow. `what` names the awaited event.
    pub async fn wait_within<T>(
        &mut self,
        timeout: Duration,
        what: &str,
        event: impl Future<Output = Result<T, BenchError>>,
    ) -> Result<T, BenchError> {
        let result = tokio::select! {
            result = with_timeout(timeout, what, event) => result,
            _ = self.child.wait() => Err(BenchError::Other(format!("failed to wait for {what}: {} exited", self.name))),
        };
        result.map_err(|error| self.log.explain(error))
    }
}

/// Starts a WebSocket server on Node.js. Its library is a development dependency of the JavaScript adapter.
pub async fn ws_server(arguments: &Arguments, dir: &Path, address: SocketAddr) -> Result<Daemon, BenchError> {
    let script = dir.join("ws-server.mts");
    fs::write(&script, include_str!("../../projects/ws-server.ts")).map_err(BenchError::file(&script))?;
    let modules = Path::new("adapters/javascript/node_modules");
    modules.canonicalize().and_then(|it| symlink(it, dir.join("node_modules"))).map_err(BenchError::file(modules))?;

    let mut daemon = Daemon::spawn(arguments, dir, "ws", Command::new("node").arg(script).arg(address.to_string()))?;
    daemon.wait_until(load::until_ok(address, "/")).await?;
    Ok(daemon)
}

/// The processes of `daemons`.
pub fn processes<'a>(daemons: impl IntoIterator<Item = &'a Daemon>) -> Processes {
    Processes::Trees(daemons.into_iter().filter_map(|daemon| daemon.child.id()).collect())
}
