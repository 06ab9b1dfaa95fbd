//! `bench requests`: the throughput of one Pod, alternating with the same guest in `wasmtime serve`.

use std::net::SocketAddr;

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    error::BenchError,
    load, peers,
    report::{Better, Report, progress},
    wrk::{self, Target},
};

/// Each comparison's name, and the number of requests that an instance serves if that is not the default.
pub const REUSE_SETTINGS: [(&str, Option<u32>); 2] = [("default settings", None), ("128 per instance", Some(128))];

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    cluster.import(&arguments.guest, &arguments.image).await?;
    let dir = arguments.temp_dir()?;

    for (number, (setting, reuse)) in REUSE_SETTINGS.into_iter().enumerate() {
        progress(&format!("requests: {setting}"));
        let app = format!("load-{number}");
        let mut workload = Workload::new(&app, &arguments.image, arguments.port);
        if let Some(requests) = reuse {
            workload = workload.reuse(requests);
        }

        // The Pod IPs of an existing cluster may be unreachable from this host.
        let (path, address) = if cluster.installation.is_some() {
            cluster.deploy(&workload).await?;
            ("Pod IP", SocketAddr::new(cluster.ready(&app, 1).await?[0].ip()?, arguments.port))
        } else {
            ("node port", cluster.deploy_with_node_port(&workload, cluster.node_ip().await?).await?)
        };
        load::until_ok(address, "/").await?;
        let peer = peers::wasmtime_serve(arguments, dir.path(), &arguments.guest, reuse).await?;

        let targets = [(address, &cluster.processes), (peer.address, &peer.processes)]
            .map(|(address, processes)| Target::new(format!("http://{address}/"), processes));
        let results = wrk::compare(&targets, wrk::ROUNDS, arguments.load_seconds).await?;

        let name = |system: &str| format!("requests to the {path}, {setting}, {system}");
        results[0].record(report, &name("Coracle"));
        results[1].record(report, &name(&peer.title));
        report.record_ratio(name("Coracle / wasmtime"), Better::Higher, results[0].per_second / results[1].per_second);
    }
    Ok(())
}
