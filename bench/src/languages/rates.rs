//! Request rates of a Pod and its peers, in alternating rounds. Every system writes the guest's output to a file.

use std::fs;

use tokio::process::Command;

use super::{
    COMPILE_TIMEOUT, Language, REQUESTS, Setup,
    app::App,
    figure,
    project::{edit, with_go},
};
use crate::{
    command,
    error::BenchError,
    load,
    peers::{self, HttpServer},
    report::{Better, Report, progress},
    requests::REUSE_SETTINGS,
    testbed::free_address,
    wrk::{self, Target},
};

const GUESTBOOK_SCRIPT: &str = include_str!("guestbook.lua");

pub async fn measure(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    let Setup { arguments, cluster, project, .. } = *setup;
    let language = project.language;
    // `bench requests` covers the reuse of Rust instances.
    let settings = if language == Language::Python { &REUSE_SETTINGS[..] } else { &REUSE_SETTINGS[..1] };

    for (number, &(setting, reuse)) in settings.iter().enumerate() {
        progress(&format!("languages: requests to {language}, {setting}"));
        let pod = App::new(arguments, cluster, &format!("load-{number}")).run(project, reuse).await?.address;
        let mut targets = vec![Target::new(format!("http://{pod}/"), &cluster.processes)];
        if language == Language::Guestbook {
            let script = project.dir().join("load.lua");
            fs::write(&script, GUESTBOOK_SCRIPT).map_err(BenchError::file(&script))?;
            targets[0].script = Some(script);
        }

        let peers = start_peers(setup, reuse).await?;
        for peer in &peers {
            load::expect_ok(peer.address, "/", project.greeting).await?;
            targets.push(Target::new(format!("http://{}/", peer.address), &peer.processes));
        }

        cluster.processes.until_idle().await;
        let results = wrk::compare(&targets, arguments.load_rounds(), arguments.load_seconds).await?;
        let suffix = reuse.map_or_else(String::new, |_| format!(", {setting}"));
        let name = |system: &str| figure(language, &format!("{REQUESTS}, {system}{suffix}"));
        results[0].record(report, &name("Coracle"));
        for (peer, result) in peers.iter().zip(&results[1..]) {
            result.record(report, &name(&peer.title));
            let ratio = results[0].per_second / result.per_second;
            report.record_ratio(name(&format!("Coracle / {}", peer.name)), Better::Higher, ratio);
        }
    }
    Ok(())
}

async fn start_peers(setup: &Setup<'_>, reuse: Option<u32>) -> Result<Vec<HttpServer>, BenchError> {
    let Setup { arguments, project, .. } = *setup;
    let wasmtime = async || {
        if !project.precompiled().exists() {
            setup.compile_with_wasmtime().await?;
        }
        peers::wasmtime_serve(arguments, &project.dir(), &project.precompiled(), reuse).await
    };

    Ok(match project.language {
        Language::Rust => vec![wasmtime().await?],
        Language::Javascript => {
            vec![wasmtime().await?, peers::workerd(arguments, &project.dir(), &project.source()).await?]
        }
        Language::Go => vec![native_go(setup).await?],
        // `wasmtime serve` lacks the Spin interfaces that both import, and the WASI 0.3 release candidate of the Python SDK.
        Language::Python | Language::Guestbook => Vec::new(),
    })
}

/// Serves the template's handler from a native `net/http` server. This is an upper bound, since it isolates no request.
async fn native_go(setup: &Setup<'_>) -> Result<HttpServer, BenchError> {
    let dir = setup.project.dir();
    let replacements = [(r#""net/http/cgi""#, r#""os""#), ("cgi.Serve(nil)", "http.ListenAndServe(os.Args[1], nil)")];
    edit(&setup.project.source(), &dir.join("native.go"), &replacements)?;

    let mut build = with_go(Command::new("go"))?;
    build.args(["build", "-o", "native", "native.go"]).current_dir(&dir).env("CGO_ENABLED", "0");
    command::output_within(COMPILE_TIMEOUT, &mut build).await?;

    let address = free_address()?;
    let mut server = Command::new(dir.join("native"));
    let name = "native Go";
    HttpServer::start(setup.arguments, &dir, name, name.to_owned(), address, server.arg(address.to_string())).await
}
