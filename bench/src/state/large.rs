//! The part `large`: a replicated database that is much larger than the node's page cache.
//!
//! The guest loads it in transactions of 4 MiB. Sequential operations then alternate between it, the small replicated database
//! and a local file of the same size, which the kernel can cache entirely. An insert touches the same few pages at any size, so it
//! shows the cost of a commit alone. An update of a random row must first fetch its page.

use std::time::Instant;

use super::{
    SMALL_MIB, Setup,
    rates::{LOCAL_FILE, Side, median_rates},
    target::{Load, Operation, Target},
};
use crate::{
    disk::DiskUsage,
    error::BenchError,
    report::{Better, Report, progress},
};

const MIB: f64 = (1 << 20) as f64;
const OPERATIONS: [(&str, Operation); 3] =
    [("inserts", Operation::Insert), ("random updates", Operation::Update), ("point reads", Operation::Read)];

pub async fn measure(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    let mib = setup.arguments.database_mib;
    let name = format!("{}: {mib} MiB database", setup.name);
    record_usage(setup, report, &format!("{name}, before loading"));

    let load = Target::create(setup.baseline.address, "large", mib);
    let file = timed(report, format!("{name}, load, {LOCAL_FILE}"), load).await?;
    let load = Target::create(setup.replicated.address, "large", mib);
    let large = timed(report, format!("{name}, load, cluster"), load).await?;
    report.record(format!("{name}, size"), "MiB", large.bytes().await? / MIB);
    record_usage(setup, report, &format!("{name}, after loading"));
    setup.cluster.processes.until_idle().await;

    for (what, operation) in OPERATIONS {
        let targets = [&large, &setup.replicated, &file].map(Side::Guest);
        let [large, small, file] = median_rates(setup.arguments, targets, Load::new(operation, 1)).await?;
        report.record(format!("{name}, {what}, cluster"), "1/s", large);
        for (other, rate) in [(format!("cluster at {SMALL_MIB} MiB").as_str(), small), (LOCAL_FILE, file)] {
            report.record(format!("{name}, {what}, {other}"), "1/s", rate);
            report.record_ratio(format!("{name}, {what}, cluster / {other}"), Better::Higher, large / rate);
        }
    }

    for (side, target) in [("cluster", &large), (LOCAL_FILE, &file)] {
        timed(report, format!("{name}, table scan, {side}"), target.verify_writes()).await?;
        timed(report, format!("{name}, quick_check, {side}"), target.expect_pragma("quick_check", "ok")).await?;
    }
    record_usage(setup, report, &format!("{name}, at the end"));
    Ok(())
}

/// Runs `step`, and records how long it takes.
async fn timed<T>(
    report: &mut Report,
    name: String,
    step: impl Future<Output = Result<T, BenchError>>,
) -> Result<T, BenchError> {
    progress(&format!("state: {name}"));
    let started = Instant::now();
    let output = step.await?;
    report.record(name, "s", started.elapsed().as_secs_f64());
    Ok(output)
}

/// Records the memory without waiting for it to settle, and the disk usage of the first server's stores.
fn record_usage(setup: &Setup<'_>, report: &mut Report, name: &str) {
    let usage = setup.cluster.processes.usage();
    report.record(format!("{name}, memory of all servers"), "MB", (usage.memory - usage.runtime_memory) / 1e6);
    report.record(format!("{name}, memory of the runtime"), "MB", usage.runtime_memory / 1e6);

    if let Some(installation) = &setup.cluster.installation {
        let disk = DiskUsage::of(&installation.data_dir.join("server/store"));
        report.record(format!("{name}, disk usage of one server"), "MB", disk.bytes / 1e6);
    }
}
