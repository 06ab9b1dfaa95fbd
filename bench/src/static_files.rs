//! `bench static-files`: the throughput of a site that `coracle run` deployed, alternating with nginx on the same directory.
//!
//! The client accepts no compression, so both send the same bytes. nginx has `sendfile`, `tcp_nopush` and `open_file_cache`.
//!
//! The client reaches the Pod at its IP, and nginx on loopback.

use std::{fs, net::SocketAddr, path::Path};

use tokio::process::Command;

use crate::{
    Arguments,
    cluster::{Cluster, NAMESPACE, PodSummary, PodWatch, core_path},
    command,
    error::BenchError,
    load, peers,
    processes::Processes,
    report::{Better, Report, progress},
    testbed::free_address,
    wrk::{self, Target},
};

const APP: &str = "site";
/// Each file's name and size in KiB.
const FILES: [(&str, usize); 3] = [("style.css", 2), ("app.js", 100), ("video.mp4", 4096)];

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let dir = arguments.temp_dir()?;
    let site = dir.path().join(APP);
    write_site(&site).map_err(BenchError::file(&site))?;
    let pod = deploy(arguments, cluster, &site).await?;

    let address = free_address()?;
    let config = format!(
        "sendfile on; tcp_nopush on; open_file_cache max=1000;
        server {{ listen {address} reuseport; root {APP}; }}"
    );
    let mut nginx = peers::nginx::start(&arguments.nginx, dir.path(), &config)?;
    let processes = Processes::Trees(nginx.id().into_iter().collect());
    let result = compare(arguments, [(pod, &cluster.processes), (address, &processes)], report).await;
    result.and(command::terminate(&mut nginx).await)
}

fn write_site(site: &Path) -> std::io::Result<()> {
    fs::create_dir(site)?;
    fs::write(site.join("index.html"), "<!doctype html><title>Site</title>")?;
    FILES.into_iter().try_for_each(|(name, kibibytes)| fs::write(site.join(name), content(kibibytes)))
}

fn content(kibibytes: usize) -> Vec<u8> {
    (0_u32..).flat_map(|line| format!("/* {line} */\n").into_bytes()).take(kibibytes << 10).collect()
}

/// Returns the address of the site's Pod.
async fn deploy(arguments: &Arguments, cluster: &Cluster, site: &Path) -> Result<SocketAddr, BenchError> {
    let mut run = Command::new(&arguments.coracle);
    run.arg("run").arg(site).args(["--detach", "--name", APP, "--namespace", NAMESPACE]);
    run.args(["--port", &arguments.port.to_string()]);
    if let Some(kubeconfig) = &cluster.kubeconfig {
        run.arg("--kubeconfig").arg(kubeconfig);
    }
    command::output(&mut run).await?;

    let selector = format!("labelSelector=coracle.dev%2Fapp%3D{APP}");
    let watch = PodWatch::open(&cluster.client, &core_path("pods"), &selector).await?;
    let pods = watch.collect("the site's Pod", 1, PodSummary::is_ready).await?;
    Ok(SocketAddr::new(pods[0].ip()?, arguments.port))
}

/// `servers` are Coracle and nginx.
async fn compare(
    arguments: &Arguments,
    servers: [(SocketAddr, &Processes); 2],
    report: &mut Report,
) -> Result<(), BenchError> {
    for (file, kibibytes) in FILES {
        progress(&format!("static-files: {file}"));
        let path = format!("/{file}");
        for (address, _) in servers {
            load::until_ok(address, &path).await?;
            let response = load::get(address, &path).await.map_err(BenchError::file(&path))?;
            if response.body != content(kibibytes) {
                return Err(BenchError::Other(format!("unexpected content at {address}{path}")));
            }
        }

        let targets = servers.map(|(address, processes)| Target::new(format!("http://{address}{path}"), processes));
        let results = wrk::compare(&targets, wrk::ROUNDS, arguments.load_seconds).await?;

        let name = |system: &str| format!("static file of {kibibytes} KiB, {system}");
        results[0].record(report, &name("Coracle"));
        results[1].record(report, &name("nginx"));
        report.record_ratio(name("Coracle / nginx"), Better::Higher, results[0].per_second / results[1].per_second);
    }
    Ok(())
}
