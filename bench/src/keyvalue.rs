//! `bench keyvalue`: API latency while a guest writes to the cluster's key-value store as fast as it can.
//!
//! Quiet and loaded phases alternate, so that a change in the host's speed affects both.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api,
    api::{ObjectMeta, PostParams},
};

use crate::{
    Arguments,
    cluster::{self, Cluster},
    error::BenchError,
    load,
    report::{Report, p99},
};

const PHASE: Duration = Duration::from_secs(3);
const ROUNDS: usize = 5;
/// The pause between API requests, so that they do not load the cluster themselves.
const PROBE_INTERVAL: Duration = Duration::from_millis(2);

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

/// Latency samples of API requests.
#[derive(Default)]
struct Samples {
    updates: Vec<Duration>,
    gets: Vec<Duration>,
}

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    cluster.import(&arguments.guest_named("probe-keyvalue"), &arguments.keyvalue_image).await?;
    let writer = cluster::Workload::new("writer", &arguments.keyvalue_image, arguments.port);
    let guest = cluster.deploy_with_node_port(&writer, cluster.node_ip().await?).await?;
    load::until_ok(guest, "/get/n").await?;

    let api = cluster.api::<ConfigMap>();
    let metadata = ObjectMeta { name: Some("probe".to_owned()), ..ObjectMeta::default() };
    api.create(&PostParams::default(), &ConfigMap { metadata, ..ConfigMap::default() }).await?;

    for Workload { name, path, writes_per_request, connections } in WORKLOADS {
        let (mut quiet, mut loaded, mut rate) = (Samples::default(), Samples::default(), 0.0);
        for _ in 0..ROUNDS {
            probe(&api, &mut quiet).await?;
            let (per_second, ()) =
                tokio::try_join!(load::run(guest, path, connections, PHASE), probe(&api, &mut loaded))?;
            rate += per_second * writes_per_request / ROUNDS as f64;
        }

        report.record(format!("{name}: guest writes"), "1/s", rate);
        for (verb, quiet, loaded) in [("update", &quiet.updates, &loaded.updates), ("get", &quiet.gets, &loaded.gets)] {
            report.record_latencies(format!("{name}: API {verb}, quiet"), quiet);
            report.record_latencies(format!("{name}: API {verb}, loaded"), loaded);
            report.record(format!("{name}: API {verb}, ratio of p99"), "", p99(loaded) / p99(quiet));
        }
    }
    Ok(())
}

/// Gets and updates a ConfigMap for one phase.
async fn probe(api: &Api<ConfigMap>, samples: &mut Samples) -> Result<(), BenchError> {
    let started = Instant::now();
    while started.elapsed() < PHASE {
        let before = Instant::now();
        let mut object = api.get("probe").await?;
        samples.gets.push(before.elapsed());
        tokio::time::sleep(PROBE_INTERVAL).await;

        object.data = object.metadata.resource_version.clone().map(|version| [("previous".to_owned(), version)].into());
        let before = Instant::now();
        api.replace("probe", &PostParams::default(), &object).await?;
        samples.updates.push(before.elapsed());
        tokio::time::sleep(PROBE_INTERVAL).await;
    }
    Ok(())
}
