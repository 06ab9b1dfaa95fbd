//! `bench first-answer`: time from applying a Deployment and a Service to the first successful response.
//!
//! The Service is a `NodePort`, and a round ends with the first 200. The peer is a Kubernetes node, with fewer rounds.

use std::time::{Duration, Instant};

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    error::{BenchError, try_all},
    load,
    peers::with_kubernetes_node,
    report::Report,
    testbed::with_any_cluster,
};

/// The pause after a round, in which its status updates and Events are written.
const PAUSE: Duration = Duration::from_millis(50);

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let coracle = with_any_cluster(arguments, async |cluster| {
        cluster.import(&arguments.guest, &arguments.image).await?;
        let workload = |name: &str| Workload::new(name, &arguments.image, arguments.port);
        report.record_latencies("apply to first response", &sample(cluster, arguments.tail_rounds(), workload).await?);
        Ok(())
    });
    let peer = with_kubernetes_node(arguments, async |node| {
        let workload = |name: &str| Workload::new(name, &node.image, arguments.port);
        let times = sample(&node.control_plane.cluster, arguments.rounds(), workload).await?;
        report.record_latencies(format!("apply to first response, {}", node.name), &times);
        Ok(())
    });
    try_all([coracle, peer], std::convert::identity)
}

/// Creates a new Deployment and Service in each round. The image is already cached, as in any redeployment.
pub async fn sample(
    cluster: &Cluster,
    rounds: usize,
    workload_named: impl Fn(&str) -> Workload,
) -> Result<Vec<Duration>, BenchError> {
    let node = cluster.node_ip().await?;
    let mut times = Vec::new();
    // The first round warms up the connection and the image cache, and is not counted.
    for round in 0..=rounds {
        let workload = workload_named(&format!("first-{round}"));
        let started = Instant::now();
        load::until_ok(cluster.deploy_with_node_port(&workload, node).await?, "/").await?;
        if round > 0 {
            times.push(started.elapsed());
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(times)
}
