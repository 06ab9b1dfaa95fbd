//! `bench first-answer`: time from applying a Deployment and a Service to the first successful response.

use std::time::Instant;

use crate::{Arguments, cluster::Cluster, error::BenchError, load, report::Report};

/// Creates a new Deployment and Service in each round. The image is already cached, as in any redeployment.
pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let mut times = Vec::new();
    // The first round warms up the connection and the image cache, and is not counted.
    for round in 0..=arguments.rounds {
        let name = format!("first-{round}");
        let started = Instant::now();
        cluster.deploy(&name, &arguments.image, arguments.port, 1).await?;
        let address = cluster.expose(&name, arguments.port).await?;
        load::until_ok(address, "/").await?;
        if round > 0 {
            times.push(started.elapsed());
        }
    }

    report.record_latencies("apply to first 200 through the Service", &times);
    Ok(())
}
