//! `bench keyvalue`: API latency while a guest writes to the cluster's key-value store as fast as it can.
//!
//! Quiet and loaded phases alternate, so that a change in the host's speed affects both.

use std::time::Duration;

use crate::{
    Arguments,
    api_probe::{ApiProbe, Samples},
    cluster::{self, Cluster},
    error::BenchError,
    load,
    report::Report,
};

const PHASE: Duration = Duration::from_secs(3);
const ROUNDS: usize = 5;

struct Workload {
    name: &'static str,
    path: &'static str,
    writes_per_request: f64,
    connections: usize,
}

const WORKLOADS: [Workload; 4] = [
    Workload { name: "sets of 100 B, 1 at once", path: "/flood/100/20", writes_per_request: 20.0, connections: 1 },
    Workload { name: "sets of 100 B, 32 at once", path: "/flood/100/5", writes_per_request: 5.0, connections: 32 },
    Workload { name: "sets of 64 KiB, 4 at once", path: "/flood/65536/1", writes_per_request: 1.0, connections: 4 },
    Workload { name: "increments, 32 at once", path: "/increment/n/20", writes_per_request: 20.0, connections: 32 },
];

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    cluster.import(&arguments.guest_named("probe-keyvalue"), &arguments.keyvalue_image).await?;
    let writer = cluster::Workload::new("writer", &arguments.keyvalue_image, arguments.port);
    let guest = cluster.deploy_with_node_port(&writer, cluster.node_ip().await?).await?;
    load::until_ok(guest, "/get/n").await?;
    let probe = ApiProbe::create(cluster).await?;

    for Workload { name, path, writes_per_request, connections } in WORKLOADS {
        let mut quiet = Samples::default();
        let mut loaded = Samples::default();
        let mut rate = 0.0;
        for _ in 0..ROUNDS {
            probe.sample(PHASE, &mut quiet).await?;
            let writes = load::run(guest, || path.to_owned(), connections, PHASE);
            let (per_second, ()) = tokio::try_join!(writes, probe.sample(PHASE, &mut loaded))?;
            rate += per_second * writes_per_request / ROUNDS as f64;
        }

        report.record(format!("{name}: guest writes"), "1/s", rate);
        quiet.record_quiet(report, name);
        loaded.record_loaded(report, name, &quiet);
    }
    Ok(())
}
