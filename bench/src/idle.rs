//! `bench idle`: memory, CPU and disk writes of an idle cluster.

use std::time::{Duration, Instant};

use crate::{Arguments, cluster::Cluster, error::BenchError, report::Report};

/// Covers two rounds of probes and Lease renewals.
const SHORT_PERIOD_SECONDS: u64 = 20;

/// The period over which other benchmarks observe an idle cluster.
pub fn short_period(arguments: &Arguments) -> Duration {
    Duration::from_secs(arguments.idle_seconds.min(SHORT_PERIOD_SECONDS))
}

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let before = cluster.processes.settled_usage(arguments).await;
    if before.processes == 0 {
        return Err(BenchError::Other(format!(
            "failed to find a process named {:?}; set --process",
            arguments.process
        )));
    }

    let started = Instant::now();
    tokio::time::sleep(Duration::from_secs(arguments.idle_seconds)).await;
    let (after, seconds) = (cluster.processes.usage(), started.elapsed().as_secs_f64());

    report.record("idle: memory (PSS)", "MB", after.memory / 1e6);
    report.record("idle: memory, server and agent", "MB", (after.memory - after.runtime_memory) / 1e6);
    report.record("idle: memory, runtime", "MB", after.runtime_memory / 1e6);
    report.record("idle: memory, anonymous", "MB", after.anonymous_memory / 1e6);
    report.record("idle: CPU", "% of a core", 100.0 * (after.cpu - before.cpu) / seconds);
    report.record("idle: disk writes", "kB/s", (after.written - before.written) / 1e3 / seconds);
    Ok(())
}
