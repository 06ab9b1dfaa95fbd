//! The HTTP servers that run the same app as a Pod: `wasmtime serve` and workerd.

use std::{fs, net::SocketAddr, path::Path};

use tokio::process::Command;

use super::Daemon;
use crate::{Arguments, command, error::BenchError, load, processes::Processes, testbed::free_address};

/// A running server on loopback, killed on drop.
pub struct HttpServer {
    /// The name in ratios. It has no version, so that they stay comparable after an upgrade.
    pub name: &'static str,
    /// The name with the version.
    pub title: String,
    pub address: SocketAddr,
    pub processes: Processes,
    _daemon: Daemon,
}

impl HttpServer {
    /// Starts `command`, which listens on `address`, and waits for its first 200.
    pub async fn start(
        arguments: &Arguments,
        dir: &Path,
        name: &'static str,
        title: String,
        address: SocketAddr,
        command: &mut Command,
    ) -> Result<Self, BenchError> {
        let mut daemon = Daemon::spawn(arguments, dir, name, command)?;
        daemon.wait_until(load::until_ok(address, "/")).await?;
        Ok(Self { name, title, address, processes: super::processes([&daemon]), _daemon: daemon })
    }
}

/// Serves `component`, which may be precompiled. Each instance serves `reuse` requests, or else one.
pub async fn wasmtime_serve(
    arguments: &Arguments,
    dir: &Path,
    component: &Path,
    reuse: Option<u32>,
) -> Result<HttpServer, BenchError> {
    let address = free_address()?;
    let mut serve = Command::new(arguments.wasmtime());
    serve.args(["serve", "-Scli", "--allow-precompiled", "--addr", &address.to_string()]);
    serve.args(["--max-instance-reuse-count", &reuse.unwrap_or(1).to_string()]).arg(component);
    HttpServer::start(arguments, dir, "wasmtime", title(&arguments.wasmtime()).await?, address, &mut serve).await
}

/// Serves `script`, a file in `dir`, as a service worker. One V8 isolate on one thread serves all requests.
pub async fn workerd(arguments: &Arguments, dir: &Path, script: &Path) -> Result<HttpServer, BenchError> {
    let address = free_address()?;
    let script = script.strip_prefix(dir).unwrap_or(script).display();
    let config = format!(
        r#"using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [(name = "app", worker = (serviceWorkerScript = embed "{script}", compatibilityDate = "2026-01-01"))],
  sockets = [(name = "http", address = "{address}", http = (), service = "app")],
);
"#
    );
    let file = dir.join("workerd.capnp");
    fs::write(&file, config).map_err(BenchError::file(&file))?;

    let mut serve = Command::new(&arguments.workerd);
    // Without `--verbose`, workerd discards the output of `console.log`.
    serve.args(["serve", "--verbose"]).arg(file);
    HttpServer::start(arguments, dir, "workerd", title(&arguments.workerd).await?, address, &mut serve).await
}

/// Returns the name and version that `program` prints.
async fn title(program: &Path) -> Result<String, BenchError> {
    let version = command::output(Command::new(program).arg("--version")).await?;
    Ok(version.split_whitespace().take(2).collect::<Vec<_>>().join(" "))
}
