//! `bench crash`: time from a guest's trap to its next successful response.
//!
//! Each round has a new Pod, which avoids the restart backoff.

use std::time::Instant;

use crate::{
    Arguments,
    cluster::{Cluster, Workload},
    deadline::with_deadline,
    error::BenchError,
    load,
    report::Report,
};

/// Measures an HTTP component, which loses one instance, and a command, whose container is restarted.
///
/// Every round uses a new Pod, because the kubelet backs off from the second restart on.
pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let guests = [
        ("probe-http", &arguments.crashing_image, "trap of an HTTP component to the next 200"),
        ("probe-server", &arguments.crashing_command_image, "crash of a guest to the next 200"),
    ];

    let node = cluster.node_ip().await?;
    for (guest, image, title) in guests {
        cluster.import(&arguments.guest_named(guest), image).await?;
        let mut times = Vec::new();
        for round in 0..arguments.rounds() {
            let name = format!("{guest}-{round}");
            let address = cluster.deploy_with_node_port(&Workload::new(&name, image, arguments.port), node).await?;
            load::until_ok(address, "/").await?;
            cluster.ready(&name, 1).await?;

            let started = Instant::now();
            // This request gets a 500 or a reset; only the next one matters.
            let trapped = async { Ok(load::get(address, "/trap").await) };
            with_deadline("the guest to trap", trapped).await.map(drop)?;
            load::until_ok(address, "/").await?;
            times.push(started.elapsed());
        }

        report.record_latencies(title, &times);
    }

    Ok(())
}
