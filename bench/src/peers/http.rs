//! The HTTP servers that run the same app as a Pod: `wasmtime serve`, workerd, gunicorn and uvicorn.

use std::{fs, net::SocketAddr, num::NonZero, path::Path, thread};

use tokio::process::Command;

use super::{Daemon, Link};
use crate::{Arguments, command, error::BenchError, load, processes::Processes, testbed::free_address};

/// A running server, killed on drop.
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
    /// Starts `command`, which is reachable at `address`, and waits for its first 200.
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

/// Serves `component`. Each instance serves `reuse` requests, or else one.
///
/// The guest gets `environment`, as `NAME=value`. The server listens behind `link`, or else on loopback.
pub async fn wasmtime_serve(
    arguments: &Arguments,
    dir: &Path,
    component: &Path,
    reuse: Option<u32>,
    environment: &[String],
    link: Option<&Link>,
) -> Result<HttpServer, BenchError> {
    let mut address = free_address()?;
    let mut listen = address;
    let mut serve = Command::new(arguments.wasmtime());
    if let Some(link) = link {
        address.set_ip(Link::SERVICE_IP.into());
        listen.set_ip(Link::PEER_IP.into());
        serve = link.network.command(arguments.wasmtime()).into();
    }

    serve.args(["serve", "-Scli", "--addr", &listen.to_string()]);
    serve.args(environment.iter().map(|variable| format!("--env={variable}")));
    serve.args(["--max-instance-reuse-count", &reuse.unwrap_or(1).to_string()]).arg(component);
    HttpServer::start(arguments, dir, "wasmtime", title(&arguments.wasmtime()).await?, address, &mut serve).await
}

/// Bundles the module `entry` into `dir`, and serves it. One V8 isolate on one thread serves all requests.
pub async fn workerd(arguments: &Arguments, dir: &Path, entry: &Path) -> Result<HttpServer, BenchError> {
    let mut bundle = Command::new(&arguments.esbuild);
    bundle.args(["--bundle", "--format=esm", "--conditions=workerd", r#"--define:process.env.NODE_ENV="production""#]);
    let script = command::output(bundle.arg(entry)).await?;
    let module = dir.join("worker.js");
    fs::write(&module, script).map_err(BenchError::file(&module))?;

    let address = free_address()?;
    let config = format!(
        r#"using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [(name = "app", worker = (
    modules = [(name = "worker.js", esModule = embed "worker.js")],
    compatibilityDate = "2026-01-01",
  ))],
  sockets = [(name = "http", address = "{address}", http = (), service = "app")],
);
"#
    );
    let file = dir.join("workerd.capnp");
    fs::write(&file, config).map_err(BenchError::file(&file))?;

    let mut serve = Command::new(&arguments.workerd);
    serve.arg("serve").arg(file);
    HttpServer::start(arguments, dir, "workerd", title(&arguments.workerd).await?, address, &mut serve).await
}

/// Serves the WSGI app `app:app` of `project`, with one sync worker per core.
pub async fn gunicorn(arguments: &Arguments, dir: &Path, project: &Path) -> Result<HttpServer, BenchError> {
    let address = free_address()?;
    let workers = thread::available_parallelism().map_or(1, NonZero::get);
    let mut serve = Command::new(&arguments.gunicorn);
    serve.args(["--bind", &address.to_string(), "--workers", &workers.to_string(), "--no-control-socket"]);
    serve.arg("--chdir").arg(project).arg("app:app").env("PYTHONDONTWRITEBYTECODE", "1");
    HttpServer::start(arguments, dir, "gunicorn", title(&arguments.gunicorn).await?, address, &mut serve).await
}

/// Serves the ASGI app `app:app` of `project`, with one worker per core, uvloop and httptools.
pub async fn uvicorn(arguments: &Arguments, dir: &Path, project: &Path) -> Result<HttpServer, BenchError> {
    let address = free_address()?;
    let workers = thread::available_parallelism().map_or(1, NonZero::get);
    let mut serve = Command::new(arguments.gunicorn.with_file_name("uvicorn"));
    serve.args(["--host", &address.ip().to_string(), "--port", &address.port().to_string()]);
    serve.args(["--workers", &workers.to_string(), "--loop", "uvloop", "--http", "httptools", "--no-access-log"]);
    serve.arg("--app-dir").arg(project).arg("app:app").env("PYTHONDONTWRITEBYTECODE", "1");

    // It prints `Running uvicorn VERSION with …`.
    let version = command::output(Command::new(serve.as_std().get_program()).arg("--version")).await?;
    let title = Vec::from_iter(version.split_whitespace().skip(1).take(2)).join(" ");
    HttpServer::start(arguments, dir, "uvicorn", title, address, &mut serve).await
}

/// Returns the name and version that `program` prints, as `NAME VERSION` or `NAME (version VERSION)`.
async fn title(program: &Path) -> Result<String, BenchError> {
    let version = command::output(Command::new(program).arg("--version")).await?;
    let version = version.replace("(version", "").replace(')', "");
    Ok(version.split_whitespace().take(2).collect::<Vec<_>>().join(" "))
}
