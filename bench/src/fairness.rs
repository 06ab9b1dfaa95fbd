//! `bench fairness`: a Pod's latency and restarts, on a quiet node and beside a greedy Pod. Both Pods are BestEffort.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use rustix::process::{Resource, getrlimit};
use serde_json::json;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    deadline::with_deadline,
    error::BenchError,
    load,
    report::{Report, p99, progress},
};

/// Each load's description, its path in `probe-http`, and its concurrent requests.
const LOADS: [(&str, &str, usize); 3] = [
    ("200 spinning requests", "/spin/20000", 200),
    ("3,000 sleeping requests", "/sleep/20000", 3000),
    ("12 requests that open files without end", "/leak-files", 12),
];
/// Enough for the client's connections in the largest load.
const OPEN_FILES_MIN: u64 = 4096;

const RAMP_UP: Duration = Duration::from_secs(2);
const SAMPLING: Duration = Duration::from_secs(10);
/// The runtime cancels a request 3 s after its client has disconnected.
const COOL_DOWN: Duration = Duration::from_secs(4);
/// The pause between the requests of one client.
const THINK_TIME: Duration = Duration::from_millis(5);

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    if getrlimit(Resource::Nofile).current.is_some_and(|limit| limit < OPEN_FILES_MIN) {
        let message = format!("failed to start the load: too few open files; run `ulimit -n {OPEN_FILES_MIN}`");
        return Err(BenchError::Other(message));
    }

    let image = &arguments.crashing_image;
    cluster.import(&arguments.guest_named("probe-http"), image).await?;
    let probe = json!({"httpGet": {"port": arguments.port}, "periodSeconds": 1});
    let workload = Workload::new("neighbour", image, arguments.port).container("livenessProbe", probe);
    let neighbour = cluster.deploy_with_cluster_ip(&workload).await?;
    let greedy = cluster.deploy_with_cluster_ip(&Workload::new("greedy", image, arguments.port)).await?;
    load::until_ok(neighbour, "/").await?;
    load::until_ok(greedy, "/").await?;

    let quiet_p99 = sample(cluster, neighbour, "neighbour, quiet", report).await?;
    for (description, path, requests) in LOADS {
        let mut clients: JoinSet<()> = (0..requests).map(|_| request_forever(greedy, path)).collect();
        sleep(RAMP_UP).await;

        let title = format!("neighbour of {description}");
        let loaded_p99 = sample(cluster, neighbour, &title, report).await?;
        report.record(format!("{title}, p99 / quiet p99"), "", loaded_p99 / quiet_p99);

        clients.shutdown().await;
        sleep(COOL_DOWN).await;
    }
    Ok(())
}

async fn request_forever(address: SocketAddr, path: &'static str) {
    loop {
        // The greedy Pod's own requests may fail.
        let _ = load::get(address, path).await;
        sleep(THINK_TIME).await;
    }
}

/// Records the neighbour's latency on new connections, its failures and its restarts. Returns the p99 in milliseconds.
async fn sample(cluster: &Cluster, address: SocketAddr, title: &str, report: &mut Report) -> Result<f64, BenchError> {
    progress(&format!("fairness: {title}"));
    let restarts_before = restarts(cluster).await?;
    let mut times = Vec::new();
    let mut failures = 0_u32;

    let started = Instant::now();
    while started.elapsed() < SAMPLING {
        let sent = Instant::now();
        let result = with_deadline("the neighbour's response", load::expect_ok(address, "/", "")).await;
        times.push(sent.elapsed());
        failures += u32::from(result.is_err());
        sleep(THINK_TIME).await;
    }

    let new_restarts = restarts(cluster).await? - restarts_before;
    report.record_latencies(title, &times);
    report.record(format!("{title}, failed requests"), "", failures.into());
    report.record(format!("{title}, restarts"), "", new_restarts.into());
    Ok(p99(&times))
}

async fn restarts(cluster: &Cluster) -> Result<i32, BenchError> {
    let pods = cluster.api::<Pod>().list(&ListParams::default().labels("app=neighbour")).await?;
    let containers = pods.into_iter().filter_map(|pod| pod.status?.container_statuses).flatten();
    Ok(containers.map(|container| container.restart_count).sum())
}
