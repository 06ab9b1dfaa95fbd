//! `bench workers`: the cost of a further Wasm worker.
//!
//! Pods start one at a time, first in the running shared worker and then each in its own. The time runs from creating a Deployment to
//! its Pod's first response. The cost of a worker is the difference between the two series, so its memory includes that of having served.

use std::{net::SocketAddr, time::Instant};

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    error::BenchError,
    load,
    report::{Report, median},
};

/// The cost of one Pod.
struct Cost {
    milliseconds: f64,
    memory_bytes: f64,
}

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    cluster.import(&arguments.guest, &arguments.image).await?;
    start_pod(arguments, cluster, "first", "wasm").await?;

    let shared = measure_series(arguments, cluster, "wasm").await?;
    let isolated = measure_series(arguments, cluster, "wasm-isolated").await?;

    report.record("workers: first response in the shared worker", "ms", shared.milliseconds);
    report.record("workers: first response in a new worker", "ms", isolated.milliseconds);
    report.record("workers: start of a worker", "ms", isolated.milliseconds - shared.milliseconds);
    report.record("workers: memory per worker (PSS)", "MB", (isolated.memory_bytes - shared.memory_bytes) / 1e6);
    Ok(())
}

async fn measure_series(arguments: &Arguments, cluster: &Cluster, runtime_class: &str) -> Result<Cost, BenchError> {
    let before = cluster.processes.settled_usage(arguments).await;
    let mut times = Vec::new();
    for round in 0..arguments.rounds() {
        let started = Instant::now();
        start_pod(arguments, cluster, &format!("{runtime_class}-{round}"), runtime_class).await?;
        times.push(started.elapsed().as_secs_f64() * 1e3);
        cluster.processes.until_idle().await;
    }

    let after = cluster.processes.settled_usage(arguments).await;
    Ok(Cost { memory_bytes: (after.memory - before.memory) / times.len() as f64, milliseconds: median(times) })
}

/// Returns once the Pod has responded.
async fn start_pod(arguments: &Arguments, cluster: &Cluster, app: &str, runtime_class: &str) -> Result<(), BenchError> {
    let workload = Workload::new(app, &arguments.image, arguments.port).pod("runtimeClassName", runtime_class.into());
    cluster.deploy(&workload).await?;
    let ip = cluster.ready(app, 1).await?[0].ip()?;
    load::until_ok(SocketAddr::new(ip, arguments.port), "/").await?;
    Ok(())
}
