//! `bench calls`: HTTP calls from one Wasm Pod to another through a Service, through memory and over TCP.
//!
//! A Wasm Pod calls `hello-http` on the same node through its cluster IP, 25 times in sequence for each of wrk's
//! requests, on 8 connections. Two callers alternate: one with local calls, and one with `coracle.dev/local-calls:
//! "false"`, which keeps its connections on TCP. The callee runs with default settings, and then with 128 requests per
//! instance.

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    error::BenchError,
    load,
    report::{Better, Report, progress},
    requests::REUSE_SETTINGS,
    wrk::{self, Target},
};

/// The calls that the caller makes for each of wrk's requests, so that these are a small part of the cost.
const CALLS_PER_REQUEST: u32 = 25;
/// Few, because the calls of requests that are unfinished at the end of a round are not counted.
const CONNECTIONS: u32 = 8;
/// Each path's name, and the value of the annotation that selects it.
const PATHS: [(&str, &str); 2] = [("through memory", "true"), ("over TCP", "false")];

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    cluster.import(&arguments.guest, &arguments.image).await?;
    cluster.import(&arguments.guest_named("probe-http"), &arguments.crashing_image).await?;
    let node = cluster.node_ip().await?;
    let mut callers = Vec::new();
    for (_, local_calls) in PATHS {
        let caller = Workload::new(&format!("caller-{local_calls}"), &arguments.crashing_image, arguments.port);
        callers.push(
            cluster.deploy_with_node_port(&caller.annotation("coracle.dev/local-calls", local_calls), node).await?,
        );
    }

    for (number, (setting, reuse)) in REUSE_SETTINGS.into_iter().enumerate() {
        progress(&format!("calls: {setting}"));
        let mut callee = Workload::new(&format!("callee-{number}"), &arguments.image, arguments.port);
        if let Some(requests) = reuse {
            callee = callee.reuse(requests);
        }
        let path = format!("/fetch-times/{CALLS_PER_REQUEST}/http/{}/", cluster.deploy_with_cluster_ip(&callee).await?);
        cluster.ready(&format!("callee-{number}"), 1).await?;

        let mut targets = Vec::new();
        for &caller in &callers {
            load::until_ok(caller, &path).await?;
            targets.push(Target {
                connections: CONNECTIONS,
                ..Target::new(format!("http://{caller}{path}"), &cluster.processes)
            });
        }
        let results = wrk::compare(&targets, wrk::ROUNDS, arguments.load_seconds).await?;

        let calls = f64::from(CALLS_PER_REQUEST);
        for ((path, _), throughput) in PATHS.iter().zip(&results) {
            report.record(format!("calls, {setting}, {path}"), "1/s", throughput.per_second * calls);
            report.record(
                format!("calls, {setting}, {path}: CPU per call"),
                "µs",
                throughput.cpu_per_request * 1e6 / calls,
            );
        }
        report.record_ratio(
            format!("calls, {setting}, memory / TCP"),
            Better::Higher,
            results[0].per_second / results[1].per_second,
        );
    }
    Ok(())
}
