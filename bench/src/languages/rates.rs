//! Request rates of an app and its peer, in alternating rounds.
//!
//! The app is reached at its URL, a node port. The peer runs the same source. With the kernel datapath, both are behind a veth pair
//! and DNAT; see [`Link`].

use std::{fs, net::SocketAddr};

use tokio::process::Command;

use super::{
    BUILD_TIMEOUT, Language, Part, REQUESTS, Setup, figure,
    pause::{self, Server},
    project::{GREETING, Project, with_go},
};
use crate::{
    Arguments, command,
    error::BenchError,
    load,
    peers::{self, HttpServer, Link, Placement, WasmtimeOptions},
    report::{Better, Report, progress},
    wrk::{self, Target},
};

const GUESTBOOK_SCRIPT: &str = include_str!("guestbook.lua");
/// The output of the Rust template's build, relative to the project.
const RUST_COMPONENT: &str = "target/wasm32-wasip2/release/app.wasm";
/// `requests_per_instance` in the templates' `coracle.toml`.
const REQUESTS_PER_INSTANCE: u32 = 10_000;

/// Loads the unedited app at `address`.
pub async fn measure(setup: &Setup<'_>, address: SocketAddr, report: &mut Report) -> Result<(), BenchError> {
    let Setup { arguments, cluster, project, .. } = *setup;
    let language = project.language;
    progress(&format!("languages: requests to {language}"));

    let link = Link::if_kernel_datapath(arguments).await?;
    let peer = start_peer(arguments, project, Placement::new(link.as_ref())?).await?;
    let mut targets = vec![Target::new(format!("http://{address}/"), &cluster.processes)];
    if language == Language::Guestbook {
        let script = project.scratch_dir().join("load.lua");
        fs::write(&script, GUESTBOOK_SCRIPT).map_err(BenchError::file(&script))?;
        targets[0].script = Some(script);
    }
    if let Some(peer) = &peer {
        load::expect_ok(peer.address, "/", GREETING).await?;
        targets.push(Target::new(format!("http://{}/", peer.address), &peer.processes));
    }

    cluster.processes.until_idle().await;
    let results = wrk::compare(&targets, arguments.load_rounds(), arguments.load_seconds).await?;
    let name = |system: &str| figure(language, &format!("{REQUESTS}, {system}"));
    results[0].record(report, &name("Coracle"));
    if let Some(peer) = &peer {
        results[1].record(report, &name(&peer.title));
        let ratio = results[0].per_second / results[1].per_second;
        report.record_ratio(name(&format!("Coracle / {}", peer.name)), Better::Higher, ratio);

        if matches!(language, Language::ReactRouter | Language::Fastapi)
            && arguments.language_parts.contains(&Part::Pause)
        {
            let servers = [
                Server { name: "Coracle", address, processes: &cluster.processes },
                Server { name: peer.name, address: peer.address, processes: &peer.processes },
            ];
            pause::measure(language, &servers, report).await?;
        }
    }
    Ok(())
}

async fn start_peer(
    arguments: &Arguments,
    project: &Project,
    placement: Placement<'_>,
) -> Result<Option<HttpServer>, BenchError> {
    let dir = project.scratch_dir();
    let peer = match project.language {
        Language::Rust => {
            let component = project.dir().join(RUST_COMPONENT);
            let options = WasmtimeOptions { reuse: Some(REQUESTS_PER_INSTANCE), ..WasmtimeOptions::default() };
            peers::wasmtime_serve(arguments, dir, &component, options, placement).await?
        }
        Language::Javascript => peers::workerd(arguments, dir, &project.source(), placement).await?,
        Language::Python => peers::gunicorn(arguments, dir, &project.dir(), placement).await?,
        Language::ReactRouter => peers::workerd(arguments, dir, &project.dir().join("worker.js"), placement).await?,
        Language::Fastapi => peers::uvicorn(arguments, dir, &project.dir(), placement).await?,
        Language::Go => native_go(arguments, project, placement).await?,
        // `wasmtime serve` lacks the Spin interfaces that it imports.
        Language::Guestbook => return Ok(None),
        // The server is the one that the peer would run.
        Language::JavascriptLinux | Language::PythonLinux => return Ok(None),
    };
    Ok(Some(peer))
}

/// Builds the unchanged template for the host, and runs it.
async fn native_go(
    arguments: &Arguments,
    project: &Project,
    placement: Placement<'_>,
) -> Result<HttpServer, BenchError> {
    let binary = project.scratch_dir().join("native");
    let binary = std::path::absolute(&binary).map_err(BenchError::file(&binary))?;
    let mut build = with_go(Command::new("go"))?;
    build.args(["build", "-o"]).arg(&binary).current_dir(project.dir()).env("CGO_ENABLED", "0");
    command::output_within(BUILD_TIMEOUT, &mut build).await?;

    let address = placement.address;
    let mut server = placement.command(binary);
    server.env("PORT", address.port().to_string());
    let name = "native Go";
    HttpServer::start(arguments, project.scratch_dir(), name, name.to_owned(), address, &mut server).await
}
