//! `bench pods`: time for the replicas of one Deployment to become Ready, and the cost of each.
//!
//! For each count (`--pods`, by default 100, 1,000 and 10,000), a fresh cluster starts one Pod, and then one Deployment
//! with that many replicas. The time runs from creating the Deployment until the watch has reported every Pod as Ready.
//! Costs per Pod are the increase over the cluster with one Pod.
//!
//! Files and disk space cover the node's part of the data directory, without the store. Dropped Events are counted
//! twice: as `Scheduled` and `Started` Events that the API lacks, and as log messages. The 429s come from
//! `apiserver_request_total`.
//!
//! Store writes are the increase of the resource version, and transactions that of `etcd_request_duration_seconds_count`.
//! Both include the Deployment's and the ReplicaSet's status updates. Raft commits concurrent transactions with one sync.
//!
//! After the largest count, the namespace is deleted, and the cluster gets 20 s more than usual to settle.

use std::time::Instant;

use crate::{
    Arguments,
    cluster::{Cluster, Workload, core_path},
    disk::DiskUsage,
    error::{BenchError, try_all},
    idle,
    report::{Report, progress},
    testbed::with_any_cluster,
};

/// The names of the figures that `plot` reads. They follow "COUNT Pods: ".
pub const TIME: &str = "time to Ready";
pub const MEMORY: &str = "memory of all Pods (PSS)";

/// Measures each count on a cluster of its own.
pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    try_all(arguments.pods.iter().copied(), |count| {
        with_any_cluster(arguments, async |cluster| measure_count(arguments, cluster, count, report).await)
    })
}

async fn measure_count(
    arguments: &Arguments,
    cluster: &Cluster,
    count: usize,
    report: &mut Report,
) -> Result<(), BenchError> {
    // Start one Pod first, to exclude the one-time cost of compiling and mapping the image.
    cluster.import(&arguments.guest, &arguments.image).await?;
    cluster.deploy(&Workload::new("first", &arguments.image, arguments.port)).await?;
    cluster.ready("first", 1).await?;
    let before = cluster.processes.settled_usage(arguments).await;
    let disk_before = node_disk(cluster);
    let throttled_before = cluster.throttled_requests().await?;
    let revision_before = cluster.revision().await?;
    let transactions_before = transactions(cluster).await?;

    progress(&format!("pods: starting {count} Pods"));
    let cpu_before = cluster.processes.cpu();
    let started = Instant::now();
    cluster.deploy(&Workload::new("many", &arguments.image, arguments.port).replicas(count)).await?;
    cluster.ready("many", count).await?;
    let elapsed = started.elapsed();
    let cpu_to_ready = cluster.processes.cpu() - cpu_before;
    let after = cluster.processes.settled_usage(arguments).await;

    let mut record = |what: &str, unit, value| report.record(format!("{count} Pods: {what}"), unit, value);
    let pods = count as f64;
    let memory = after.memory - before.memory;
    let runtime_memory = after.runtime_memory - before.runtime_memory;
    record(TIME, "s", elapsed.as_secs_f64());
    if after.processes > 0 {
        record("CPU per Pod until Ready", "ms", cpu_to_ready * 1e3 / pods);
        record("CPU per Pod until idle", "ms", (after.cpu - before.cpu) * 1e3 / pods);
        record("CPU per Pod until idle, runtime only", "ms", (after.runtime_cpu - before.runtime_cpu) * 1e3 / pods);
        record("memory of the cluster (PSS)", "MB", after.memory / 1e6);
        record(MEMORY, "MB", memory / 1e6);
        record("memory per Pod", "kB", memory / 1e3 / pods);
        record("memory per Pod, server and agent", "kB", (memory - runtime_memory) / 1e3 / pods);
        record("memory per Pod, runtime", "kB", runtime_memory / 1e3 / pods);
        record("file descriptors per Pod", "", (after.descriptors - before.descriptors) / pods);
    }
    if let Some((before, after)) = disk_before.zip(node_disk(cluster)) {
        record("files and directories per Pod", "", (after.entries - before.entries) / pods);
        record("disk per Pod, without the store", "kB", (after.bytes - before.bytes) / 1e3 / pods);
    }

    record("store writes per Pod", "", (cluster.revision().await? - revision_before) as f64 / pods);
    record("store transactions per Pod", "", (transactions(cluster).await? - transactions_before) / pods);
    record("429 responses", "", cluster.throttled_requests().await? - throttled_before);
    let mut missing = 0;
    for reason in ["Scheduled", "Started"] {
        let events = cluster.count(&core_path(&format!("events?fieldSelector=reason%3D{reason}"))).await?;
        missing += (count + 1).saturating_sub(events);
    }
    record("missing Scheduled and Started Events", "", missing as f64);
    if let Some(installation) = &cluster.installation {
        let log = installation.log.read().to_lowercase();
        let dropped = log.lines().filter(|line| line.contains("event") && line.contains("dropping"));
        record("log messages about dropped Events", "", dropped.count() as f64);
    }

    if after.processes > 0 && arguments.pods.iter().all(|&other| other <= count) {
        progress(&format!("pods: deleting {count} Pods"));
        cluster.delete_namespace().await?;
        tokio::time::sleep(idle::short_period(arguments)).await;
        let deleted = cluster.processes.settled_usage(arguments).await;
        let anonymous = deleted.anonymous_memory - before.anonymous_memory;
        record("memory kept after deletion", "MB", (deleted.memory - before.memory) / 1e6);
        record("memory kept after deletion, anonymous", "MB", anonymous / 1e6);
        record("memory kept after deletion, runtime", "MB", (deleted.runtime_memory - before.runtime_memory) / 1e6);
    }
    Ok(())
}

/// Counts the store transactions of API writes.
async fn transactions(cluster: &Cluster) -> Result<f64, BenchError> {
    cluster.sum_metric("etcd_request_duration_seconds_count", "").await
}

/// Measures the node's part of the data directory, if it is known.
fn node_disk(cluster: &Cluster) -> Option<DiskUsage> {
    Some(DiskUsage::of(&cluster.installation.as_ref()?.data_dir.join("agent")))
}
