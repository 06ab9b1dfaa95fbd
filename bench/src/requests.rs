//! `bench requests`: the throughput of one Pod, and the cost of Service variables.
//!
//! - **Against `wasmtime serve`**, which runs the same guest with the variables that a Pod without Service links gets. With the
//!   kernel datapath, both are behind a veth pair and DNAT: the Pod at its cluster IP, and the peer behind a [`Link`]. An existing
//!   cluster is reached at a node port, and its peer on loopback, without variables.
//! - **Service variables.** The guest reads two variables per request, in a new instance. One Pod starts in a namespace without
//!   Services, and two more after 100 were created, with and without `enableServiceLinks`. All are reached at their IPs.

use std::net::SocketAddr;

use serde_json::json;

use crate::{
    Arguments,
    cluster::{Cluster, Workload, core_path},
    error::{BenchError, try_all},
    load,
    peers::{self, Link, Placement, WasmtimeOptions},
    probe,
    report::{Better, Report, progress},
    testbed::{with_any_cluster, with_new_cluster},
    wrk::{self, Target},
};

/// Each comparison's name, and the number of requests that an instance serves if that is not the default.
pub const REUSE_SETTINGS: [(&str, Option<u32>); 2] = [("default settings", None), ("128 per instance", Some(128))];
const SERVICES: usize = 100;

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let peer = with_any_cluster(arguments, async |cluster| compare_with_wasmtime(arguments, cluster, report).await);
    // The Pod IPs of an existing cluster may be unreachable from this host.
    if arguments.use_existing_cluster {
        return peer;
    }

    let variables = with_new_cluster(arguments, async |cluster| measure_variables(arguments, cluster, report).await);
    try_all([peer, variables], std::convert::identity)
}

async fn compare_with_wasmtime(
    arguments: &Arguments,
    cluster: &Cluster,
    report: &mut Report,
) -> Result<(), BenchError> {
    cluster.import(&arguments.guest, &arguments.image).await?;
    let dir = arguments.temp_dir()?;
    let is_new = cluster.installation.is_some();
    let environment = if is_new { probe::environment(arguments, cluster, false).await? } else { Vec::new() };
    let link = if is_new { Link::if_kernel_datapath(arguments).await? } else { None };
    report.record("requests: variables given to wasmtime", "", environment.len() as f64);

    for (number, (setting, reuse)) in REUSE_SETTINGS.into_iter().enumerate() {
        progress(&format!("requests: {setting}"));
        let app = format!("load-{number}");
        let mut workload = Workload::new(&app, &arguments.image, arguments.port).service_links(false);
        if let Some(requests) = reuse {
            workload = workload.reuse(requests);
        }

        let (path, address) = if link.is_some() {
            ("cluster IP", cluster.deploy_with_cluster_ip(&workload).await?)
        } else if is_new {
            // The userspace datapath would relay a Service's connections.
            ("Pod IP", deploy_at_pod_ip(arguments, cluster, &app, &workload).await?)
        } else {
            ("node port", cluster.deploy_with_node_port(&workload, cluster.node_ip().await?).await?)
        };
        // Until the Pod is Ready, a connection might be held and relayed by the node.
        cluster.ready(&app, 1).await?;
        load::until_ok(address, "/").await?;
        let options = WasmtimeOptions { reuse, environment: &environment, mount: None };
        let placement = Placement::new(link.as_ref())?;
        let peer = peers::wasmtime_serve(arguments, dir.path(), &arguments.guest, options, placement).await?;

        let targets = [(address, &cluster.processes), (peer.address, &peer.processes)]
            .map(|(address, processes)| Target::new(format!("http://{address}/"), processes));
        let results = wrk::compare(&targets, wrk::ROUNDS, arguments.load_seconds).await?;

        let name = |system: &str| format!("requests to the {path}, {setting}, {system}");
        results[0].record(report, &name("Coracle"));
        results[1].record(report, &name(&peer.title));
        report.record_ratio(name("Coracle / wasmtime"), Better::Higher, results[0].per_second / results[1].per_second);
        let p99_ratio = results[0].p99.div_duration_f64(results[1].p99);
        report.record_ratio(name("Coracle / wasmtime: p99 latency"), Better::Lower, p99_ratio);
    }
    Ok(())
}

async fn measure_variables(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    progress(&format!("requests: beside {SERVICES} Services"));
    cluster.import(&arguments.guest, &arguments.image).await?;
    let deploy = async |app: &str, service_links: bool| {
        let workload = Workload::new(app, &arguments.image, arguments.port).service_links(service_links);
        deploy_at_pod_ip(arguments, cluster, app, &workload).await
    };
    let alone = deploy("alone", true).await?;

    for number in 0..SERVICES {
        let service = json!({"metadata": {"name": format!("app-{number}")}, "spec": {"ports": [{"port": 80}]}});
        cluster.create(&core_path("services"), &service).await?;
    }
    let environment = probe::environment(arguments, cluster, true).await?;
    let linked = environment.iter().filter(|line| line.starts_with("APP_") && line.contains("_SERVICE_HOST=")).count();
    if linked != SERVICES {
        return Err(BenchError::Other(format!("a Pod got the variables of {linked} Services instead of {SERVICES}")));
    }

    let addresses = [alone, deploy("links-on", true).await?, deploy("links-off", false).await?];
    let targets = addresses.map(|address| Target::new(format!("http://{address}/"), &cluster.processes));
    let results = wrk::compare(&targets, wrk::ROUNDS, arguments.load_seconds).await?;

    results[0].record(report, "requests that read a variable, no Services");
    for (links, result) in ["on", "off"].into_iter().zip(&results[1..]) {
        let name = format!("requests that read a variable, {SERVICES} Services, links {links}");
        result.record(report, &name);
        let ratio = result.cpu_per_request / results[0].cpu_per_request;
        report.record_ratio(format!("{name}: CPU / no Services"), Better::Lower, ratio);
    }
    Ok(())
}

/// Deploys `workload`, whose label is `app`, and returns its Pod's address once it responds.
async fn deploy_at_pod_ip(
    arguments: &Arguments,
    cluster: &Cluster,
    app: &str,
    workload: &Workload,
) -> Result<SocketAddr, BenchError> {
    cluster.deploy(workload).await?;
    let address = SocketAddr::new(cluster.ready(app, 1).await?[0].ip()?, arguments.port);
    load::until_ok(address, "/").await?;
    Ok(address)
}
