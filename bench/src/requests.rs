//! `bench requests`: throughput through a Service, alternating with the same guest in `wasmtime serve`.

use tokio::process::Command;

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    command,
    error::BenchError,
    load,
    peers::{self, Daemon},
    report::{Report, progress},
    testbed::free_address,
    wrk::{self, Target},
};

/// Each comparison's name, and the number of requests that an instance serves if that is not the default.
pub const REUSE_SETTINGS: [(&str, Option<u32>); 2] = [("default settings", None), ("128 per instance", Some(128))];

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let version = command::output(Command::new(arguments.wasmtime()).arg("--version")).await?;
    let peer_name = version.split_whitespace().take(2).collect::<Vec<_>>().join(" ");
    cluster.import(&arguments.guest, &arguments.image).await?;
    let (dir, node) = (arguments.temp_dir()?, cluster.node_ip().await?);

    for (number, (setting, reuse)) in REUSE_SETTINGS.into_iter().enumerate() {
        progress(&format!("requests: {setting}"));
        let mut workload = Workload::new(&format!("load-{number}"), &arguments.image, arguments.port);
        let peer_address = free_address()?;
        let mut serve = Command::new(arguments.wasmtime());
        serve.args(["serve", "-Scli", "--addr", &peer_address.to_string()]);
        if let Some(requests) = reuse {
            workload = workload.reuse(requests);
            serve.args(["--max-instance-reuse-count", &requests.to_string()]);
        }

        let service = cluster.deploy_with_node_port(&workload, node).await?;
        load::until_ok(service, "/").await?;
        let mut peer = Daemon::spawn(arguments, dir.path(), "wasmtime", serve.arg(&arguments.guest))?;
        peer.wait_until(load::until_ok(peer_address, "/")).await?;

        let peer_processes = peers::processes([&peer]);
        let targets = [(service, &cluster.processes), (peer_address, &peer_processes)]
            .map(|(address, processes)| Target::new(format!("http://{address}/"), processes));
        let results = wrk::compare(&targets, wrk::ROUNDS, arguments.load_seconds).await?;
        results[0].record(report, &format!("requests, {setting}, Coracle"));
        results[1].record(report, &format!("requests, {setting}, {peer_name}"));
        report.record(
            format!("requests, {setting}, Coracle / wasmtime"),
            "",
            results[0].per_second / results[1].per_second,
        );
    }
    Ok(())
}
