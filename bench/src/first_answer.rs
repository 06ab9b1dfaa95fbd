//! `bench first-answer`: time from applying a Deployment and a Service to the first successful response.
//!
//! The Service is a `NodePort`, and a round ends with the first 200.

use std::time::{Duration, Instant};

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    error::BenchError,
    load,
    report::Report,
};

/// The pause after a round, in which its status updates and Events are written.
const PAUSE: Duration = Duration::from_millis(50);

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    cluster.import(&arguments.guest, &arguments.image).await?;
    report.record_latencies("apply to first response", &sample(arguments, cluster, true).await?);
    Ok(())
}

/// Creates a new Deployment and Service in each round. The image is already cached, as in any redeployment.
pub async fn sample(
    arguments: &Arguments,
    cluster: &Cluster,
    service_links: bool,
) -> Result<Vec<Duration>, BenchError> {
    let node = cluster.node_ip().await?;
    let mut times = Vec::new();
    // The first round warms up the connection and the image cache, and is not counted.
    for round in 0..=arguments.tail_rounds() {
        let workload =
            Workload::new(&format!("first-{round}"), &arguments.image, arguments.port).service_links(service_links);
        let started = Instant::now();
        load::until_ok(cluster.deploy_with_node_port(&workload, node).await?, "/").await?;
        if round > 0 {
            times.push(started.elapsed());
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(times)
}
