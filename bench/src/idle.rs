//! `bench idle`: memory, CPU and disk writes of an idle `coracle up`, and then of an agent that joins it.
//!
//! The cluster has no images or Pods, and the agent has its own copy of the binary. Disk writes are the kernel's `write_bytes`.

use std::time::{Duration, Instant};

use crate::{
    Arguments,
    agent::Agent,
    cluster::Cluster,
    error::BenchError,
    processes::Processes,
    report::Report,
    testbed::{Role, with_any_cluster, with_testbed},
};

/// Covers two rounds of probes and Lease renewals.
const SHORT_PERIOD_SECONDS: u64 = 20;

/// The period over which other benchmarks observe an idle cluster.
pub fn short_period(arguments: &Arguments) -> Duration {
    Duration::from_secs(arguments.idle_seconds.min(SHORT_PERIOD_SECONDS))
}

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    if arguments.use_existing_cluster {
        return with_any_cluster(arguments, async |cluster| {
            observe(arguments, "idle", &cluster.processes, report).await
        });
    }

    with_testbed(arguments, async |testbed| {
        let work = async |cluster: &Cluster| {
            observe(arguments, "idle", &cluster.processes, report).await?;
            let agent = Agent::join(arguments, testbed, cluster, "agent", &[]).await?;
            observe(arguments, "idle agent", &agent.processes, report).await
        };
        testbed.run(Role::Up, &[], work).await
    })
}

async fn observe(
    arguments: &Arguments,
    name: &str,
    processes: &Processes,
    report: &mut Report,
) -> Result<(), BenchError> {
    let before = processes.settled_usage(arguments).await;
    if before.processes == 0 {
        return Err(BenchError::Other(format!(
            "failed to find a process named {:?}; set --process",
            arguments.process
        )));
    }

    let started = Instant::now();
    tokio::time::sleep(Duration::from_secs(arguments.idle_seconds)).await;
    let after = processes.usage();
    let seconds = started.elapsed().as_secs_f64();

    let mut record = |what: &str, unit, value| report.record(format!("{name}: {what}"), unit, value);
    record("memory (PSS)", "MB", after.memory / 1e6);
    record("memory without the runtime", "MB", (after.memory - after.runtime_memory) / 1e6);
    record("memory, runtime", "MB", after.runtime_memory / 1e6);
    record("memory, anonymous", "MB", after.anonymous_memory / 1e6);
    record("CPU", "% of a core", 100.0 * (after.cpu - before.cpu) / seconds);
    record("disk writes", "kB/s", (after.written - before.written) / 1e3 / seconds);
    Ok(())
}
