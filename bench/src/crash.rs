//! Time from a guest's trap to its next successful response.

use std::time::Instant;

use crate::{Arguments, cluster::Cluster, error::BenchError, load, report::Report};

/// Measures an HTTP component, which loses one instance, and a command, whose container is restarted.
///
/// Every round uses a new Pod, because the kubelet backs off from the second restart on.
pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let guests = [
        ("trap", &arguments.crashing_image, "trap of an HTTP component to the next 200"),
        ("crash", &arguments.crashing_command_image, "crash of a guest to the next 200"),
    ];

    for (prefix, image, title) in guests {
        let mut times = Vec::new();
        for round in 0..arguments.rounds {
            let name = format!("{prefix}-{round}");
            cluster.deploy(&name, image, arguments.port, 1).await?;
            let address = cluster.expose(&name, arguments.port).await?;
            load::until_ok(address, "/").await?;
            cluster.ready(&name, 1).await?;

            let started = Instant::now();
            // This request gets a 500 or a reset; only the next one matters.
            let _ = load::get(address, "/trap").await;
            load::until_ok(address, "/").await?;
            times.push(started.elapsed());
        }

        report.record_latencies(title, &times);
    }

    Ok(())
}
