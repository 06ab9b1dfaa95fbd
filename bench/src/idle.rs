//! `bench idle`: memory, CPU and disk writes of an idle `coracle up`, of an agent that then joins it, and of a Kubernetes node.
//!
//! Each node runs one app, which has served a request through its Service. The agent has its own copy of the binary. Disk writes
//! are the kernel's `write_bytes`.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::{
    Arguments,
    agent::Agent,
    cluster::{Cluster, Workload},
    command,
    error::{BenchError, try_all},
    peers::with_kubernetes_node,
    processes::Processes,
    report::Report,
    testbed::{Role, with_any_cluster, with_testbed},
};

const AGENT: &str = "agent";
/// Covers two rounds of probes and Lease renewals.
const SHORT_PERIOD_SECONDS: u64 = 20;

/// The period over which other benchmarks observe an idle cluster.
pub fn short_period(arguments: &Arguments) -> Duration {
    Duration::from_secs(arguments.idle_seconds.min(SHORT_PERIOD_SECONDS))
}

pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let coracle = measure_coracle(arguments, report);
    let peer = with_kubernetes_node(arguments, async |node| {
        let cluster = &node.control_plane.cluster;
        cluster.serve(&Workload::new("app", &node.image, arguments.port)).await?;
        let whole = format!("idle {}", node.name);
        let node_only = format!("{whole}, node only");
        observe(arguments, &[(&whole, &cluster.processes), (&node_only, &node.node_processes)], report).await
    });
    try_all([coracle, peer], std::convert::identity)
}

fn measure_coracle(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    let observe_cluster = async |cluster: &Cluster, report: &mut Report| {
        cluster.import(&arguments.guest, &arguments.image).await?;
        cluster.serve(&Workload::new("app", &arguments.image, arguments.port)).await?;
        observe(arguments, &[("idle", &cluster.processes)], report).await
    };
    if arguments.use_existing_cluster {
        return with_any_cluster(arguments, async |cluster| observe_cluster(cluster, report).await);
    }

    with_testbed(arguments, async |testbed| {
        let work = async |cluster: &Cluster| {
            observe_cluster(cluster, report).await?;

            let agent = Agent::join(arguments, testbed, cluster, AGENT, &[]).await?;
            command::import(&arguments.coracle, &agent.data_dir, &arguments.guest, &arguments.image).await?;
            let app = Workload::new("agent-app", &arguments.image, arguments.port).pod("nodeName", json!(AGENT));
            cluster.serve(&app).await?;
            observe(arguments, &[("idle agent", &agent.processes)], report).await
        };
        testbed.run(Role::Up, &[], work).await
    })
}

/// Observes named sets of processes over the same period. The first must include the others.
async fn observe(arguments: &Arguments, sets: &[(&str, &Processes)], report: &mut Report) -> Result<(), BenchError> {
    if sets[0].1.settled_usage(arguments).await.processes == 0 {
        return Err(BenchError::Other(format!(
            "failed to find a process named {:?}; set --process",
            arguments.process
        )));
    }

    let read = || sets.iter().map(|(_, processes)| processes.usage()).collect::<Vec<_>>();
    let before = read();
    let started = Instant::now();
    tokio::time::sleep(Duration::from_secs(arguments.idle_seconds)).await;
    let after = read();
    let seconds = started.elapsed().as_secs_f64();

    for ((name, _), (before, after)) in sets.iter().zip(before.iter().zip(after)) {
        let mut record = |what: &str, unit, value| report.record(format!("{name}: {what}"), unit, value);
        record("memory (PSS)", "MB", after.memory / 1e6);
        record("memory, anonymous", "MB", after.anonymous_memory / 1e6);
        if after.runtime_memory > 0.0 {
            record("memory, runtime", "MB", after.runtime_memory / 1e6);
        }
        record("CPU", "% of a core", 100.0 * (after.cpu - before.cpu) / seconds);
        record("disk writes", "kB/s", (after.written - before.written) / 1e3 / seconds);
    }
    Ok(())
}
