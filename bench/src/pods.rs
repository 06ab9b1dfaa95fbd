//! `bench pods`: time for the replicas of one Deployment to become Ready, and the cost of each.

use std::{fs, os::unix::fs::MetadataExt, path::Path, time::Instant};

use crate::{
    Arguments,
    cluster::{Cluster, Workload, core_path},
    error::BenchError,
    report::{Report, progress},
    testbed::with_any_cluster,
};

/// The names of the figures that `plot` reads. They follow "COUNT Pods: ".
pub const TIME: &str = "time to Ready";
pub const MEMORY: &str = "memory of all Pods (PSS)";

/// Measures each count on a cluster of its own.
pub fn measure(arguments: &Arguments, report: &mut Report) -> Result<(), BenchError> {
    arguments.pods.iter().try_for_each(|&count| {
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
    let disk_before = Disk::of(cluster);
    let throttled_before = cluster.throttled_requests().await?;

    progress(&format!("pods: starting {count} Pods"));
    let (cpu_before, started) = (cluster.processes.cpu(), Instant::now());
    cluster.deploy(&Workload::new("many", &arguments.image, arguments.port).replicas(count)).await?;
    cluster.ready("many", count).await?;
    let (elapsed, cpu_to_ready) = (started.elapsed(), cluster.processes.cpu() - cpu_before);
    let after = cluster.processes.settled_usage(arguments).await;

    let mut record = |what: &str, unit, value| report.record(format!("{count} Pods: {what}"), unit, value);
    let pods = count as f64;
    let (memory, runtime_memory) = (after.memory - before.memory, after.runtime_memory - before.runtime_memory);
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
    if let Some((before, after)) = disk_before.zip(Disk::of(cluster)) {
        record("files and directories per Pod", "", (after.entries - before.entries) / pods);
        record("disk per Pod, without the store", "kB", (after.bytes - before.bytes) / 1e3 / pods);
    }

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
    Ok(())
}

/// The directory entries and allocated bytes under a directory.
#[derive(Default)]
struct Disk {
    entries: f64,
    bytes: f64,
}

impl Disk {
    /// Measures the node's part of the data directory, if it is known.
    fn of(cluster: &Cluster) -> Option<Self> {
        let mut disk = Self::default();
        disk.add(&cluster.installation.as_ref()?.data_dir.join("agent"));
        Some(disk)
    }

    fn add(&mut self, dir: &Path) {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            self.entries += 1.0;
            if metadata.is_dir() {
                self.bytes += metadata.blocks() as f64 * 512.0;
                self.add(&entry.path());
            } else {
                // Hard links share their blocks.
                self.bytes += metadata.blocks() as f64 * 512.0 / metadata.nlink().max(1) as f64;
            }
        }
    }
}
