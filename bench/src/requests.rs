//! `bench requests`: throughput through a Service, alternating with the same guest in `wasmtime serve`.

use std::{
    process::{Child, Command, Stdio},
    time::Duration,
};

use crate::{
    Arguments,
    cluster::{Cluster, free_address},
    error::BenchError,
    load,
    report::Report,
};

const CONNECTIONS: usize = 32;
const DURATION: Duration = Duration::from_secs(5);
const ROUNDS: usize = 3;

/// The `wasmtime serve` process, killed on drop.
struct Baseline(Child);

impl Drop for Baseline {
    fn drop(&mut self) {
        // It may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    cluster.deploy("load", &arguments.image, arguments.port, 1).await?;
    let service = cluster.expose("load", arguments.port).await?;
    load::until_ok(service, "/").await?;

    let wasmtime = free_address()?;
    let baseline = Command::new(&arguments.wasmtime)
        .args(["serve", "-Scli", "--addr", &wasmtime.to_string()])
        .arg(&arguments.guest)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    let _baseline = Baseline(baseline.map_err(BenchError::file(&arguments.wasmtime))?);
    load::until_ok(wasmtime, "/").await?;

    let (mut service_rates, mut wasmtime_rates, mut times) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        let run = load::run(service, "/", CONNECTIONS, DURATION).await?;
        service_rates.push(run.per_second);
        times.extend(run.times);
        wasmtime_rates.push(load::run(wasmtime, "/", CONNECTIONS, DURATION).await?.per_second);
    }

    service_rates.sort_by(f64::total_cmp);
    wasmtime_rates.sort_by(f64::total_cmp);
    report.record("requests through a Service", "1/s", service_rates[ROUNDS / 2]);
    report.record("the same guest in wasmtime serve", "1/s", wasmtime_rates[ROUNDS / 2]);
    report.record("ratio", "", service_rates[ROUNDS / 2] / wasmtime_rates[ROUNDS / 2]);
    report.record_latencies("a request through a Service under load", &times);
    Ok(())
}
