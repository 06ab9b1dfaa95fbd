//! The HTTP servers that run the same app as a Pod: `wasmtime serve`, workerd, gunicorn and uvicorn.

use std::{ffi::OsStr, fs, net::SocketAddr, num::NonZero, path::Path, thread};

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

/// The network in which a server runs: behind a [`Link`], or else on loopback.
#[derive(Clone, Copy)]
pub struct Placement<'a> {
    link: Option<&'a Link>,
    pub listen: SocketAddr,
    /// The address that clients connect to.
    pub address: SocketAddr,
}

impl<'a> Placement<'a> {
    /// Selects a free port.
    pub fn new(link: Option<&'a Link>) -> Result<Self, BenchError> {
        let mut address = free_address()?;
        let mut listen = address;
        if link.is_some() {
            address.set_ip(Link::SERVICE_IP.into());
            listen.set_ip(Link::PEER_IP.into());
        }
        Ok(Self { link, listen, address })
    }

    pub fn command(&self, program: impl AsRef<OsStr>) -> Command {
        match self.link {
            Some(link) => link.network.command(program).into(),
            None => Command::new(program),
        }
    }
}

/// The settings of the guest in `wasmtime serve`.
#[derive(Default)]
pub struct WasmtimeOptions<'a> {
    /// The requests that an instance serves, if more than one.
    pub reuse: Option<u32>,
    /// Each variable as `NAME=value`.
    pub environment: &'a [String],
    /// A host directory, and its path in the guest.
    pub mount: Option<(&'a Path, &'a str)>,
}

/// Serves `component`.
pub async fn wasmtime_serve(
    arguments: &Arguments,
    dir: &Path,
    component: &Path,
    options: WasmtimeOptions<'_>,
    placement: Placement<'_>,
) -> Result<HttpServer, BenchError> {
    let mut serve = placement.command(arguments.wasmtime());
    serve.args(["serve", "-Scli", "--addr", &placement.listen.to_string()]);
    serve.args(options.environment.iter().map(|variable| format!("--env={variable}")));
    serve.args(options.mount.map(|(host, guest)| format!("--dir={}::{guest}", host.display())));
    serve.args(["--max-instance-reuse-count", &options.reuse.unwrap_or(1).to_string()]).arg(component);
    let title = title(&arguments.wasmtime()).await?;
    HttpServer::start(arguments, dir, "wasmtime", title, placement.address, &mut serve).await
}

/// Bundles the module `entry` into `dir`, and serves it. One V8 isolate on one thread serves all requests.
pub async fn workerd(
    arguments: &Arguments,
    dir: &Path,
    entry: &Path,
    placement: Placement<'_>,
) -> Result<HttpServer, BenchError> {
    let mut bundle = Command::new(&arguments.esbuild);
    bundle.args(["--bundle", "--format=esm", "--conditions=workerd", r#"--define:process.env.NODE_ENV="production""#]);
    let script = command::output(bundle.arg(entry)).await?;
    let module = dir.join("worker.js");
    fs::write(&module, script).map_err(BenchError::file(&module))?;

    let Placement { listen, address, .. } = placement;
    let config = format!(
        r#"using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (
  services = [(name = "app", worker = (
    modules = [(name = "worker.js", esModule = embed "worker.js")],
    compatibilityDate = "2026-01-01",
  ))],
  sockets = [(name = "http", address = "{listen}", http = (), service = "app")],
);
"#
    );
    let file = dir.join("workerd.capnp");
    fs::write(&file, config).map_err(BenchError::file(&file))?;

    let mut serve = placement.command(&arguments.workerd);
    serve.arg("serve").arg(file);
    HttpServer::start(arguments, dir, "workerd", title(&arguments.workerd).await?, address, &mut serve).await
}

/// Serves the WSGI app `app:app` of `project`, with one sync worker per core.
pub async fn gunicorn(
    arguments: &Arguments,
    dir: &Path,
    project: &Path,
    placement: Placement<'_>,
) -> Result<HttpServer, BenchError> {
    let Placement { listen, address, .. } = placement;
    let workers = thread::available_parallelism().map_or(1, NonZero::get);
    let mut serve = placement.command(&arguments.gunicorn);
    serve.args(["--bind", &listen.to_string(), "--workers", &workers.to_string(), "--no-control-socket"]);
    serve.arg("--chdir").arg(project).arg("app:app").env("PYTHONDONTWRITEBYTECODE", "1");
    HttpServer::start(arguments, dir, "gunicorn", title(&arguments.gunicorn).await?, address, &mut serve).await
}

/// Serves the ASGI app `app:app` of `project`, with one worker per core, uvloop and httptools.
pub async fn uvicorn(
    arguments: &Arguments,
    dir: &Path,
    project: &Path,
    placement: Placement<'_>,
) -> Result<HttpServer, BenchError> {
    let Placement { listen, address, .. } = placement;
    let workers = thread::available_parallelism().map_or(1, NonZero::get);
    let program = arguments.gunicorn.with_file_name("uvicorn");
    let mut serve = placement.command(&program);
    serve.args(["--host", &listen.ip().to_string(), "--port", &listen.port().to_string()]);
    serve.args(["--workers", &workers.to_string(), "--loop", "uvloop", "--http", "httptools", "--no-access-log"]);
    serve.arg("--app-dir").arg(project).arg("app:app").env("PYTHONDONTWRITEBYTECODE", "1");

    // It prints `Running uvicorn VERSION with …`.
    let version = command::output(Command::new(program).arg("--version")).await?;
    let title = Vec::from_iter(version.split_whitespace().skip(1).take(2)).join(" ");
    HttpServer::start(arguments, dir, "uvicorn", title, address, &mut serve).await
}

/// Returns the name and version that `program` prints, as `NAME VERSION` or `NAME (version VERSION)`.
async fn title(program: &Path) -> Result<String, BenchError> {
    let version = command::output(Command::new(program).arg("--version")).await?;
    let version = version.replace("(version", "").replace(')', "");
    Ok(version.split_whitespace().take(2).collect::<Vec<_>>().join(" "))
}
