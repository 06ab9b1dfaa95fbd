//! `bench pods`: time for many Pods to become Ready, and memory per Pod.

use std::time::Instant;

use crate::{Arguments, cluster::Cluster, error::BenchError, processes::usage, report::Report};

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    // Start one Pod first, to exclude the one-time cost of compiling and mapping the image.
    cluster.deploy("first", &arguments.image, arguments.port, 1).await?;
    cluster.ready("first", 1).await?;
    let before = usage(&arguments.process);
    let started = Instant::now();
    cluster.deploy("many", &arguments.image, arguments.port, arguments.pods).await?;
    cluster.ready("many", arguments.pods).await?;
    let elapsed = started.elapsed();
    let after = usage(&arguments.process);
    let count = arguments.pods as f64;
    report.record(format!("{} pods to Ready", arguments.pods), "s", elapsed.as_secs_f64());

    report.record(
        "memory a pod, all processes (PSS)",
        "kB",
        after.memory.saturating_sub(before.memory) as f64 / 1e3 / count,
    );
    Ok(())
}
