//! The parts `sqlite` and `keyvalue`: operations per second on the cluster's backend and on the baseline.
//!
//! After a warm-up, the two alternate for `--rounds` phases each. A rate is the median of its phases. The readers and the writer
//! of a database are in the same Pod, so they share a page cache.

use std::time::Duration;

use super::{
    Setup,
    target::{Load, Operation, Target},
};
use crate::{
    Arguments,
    error::BenchError,
    report::{Better, Report, median},
};

/// The number of clients of a concurrent load.
pub const CLIENTS: usize = 32;
/// The baseline's name in SQLite figures.
pub const LOCAL_FILE: &str = "local file";

pub async fn measure_sqlite(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    compare(setup, report, "SQLite point reads", Operation::Read, LOCAL_FILE).await?;
    compare(setup, report, "SQLite commits", Operation::Update, LOCAL_FILE).await?;

    let mixed = async |target: &Target, duration| {
        let reads = target.run(Load::concurrent(Operation::Read, CLIENTS), duration);
        let commits = target.run(Load::concurrent(Operation::Update, 1), duration);
        tokio::try_join!(reads, commits).map(<[f64; 2]>::from)
    };
    let [replicated, baseline] = alternate(setup.arguments, [&setup.replicated, &setup.baseline], mixed).await?;
    for (index, what) in ["point reads", "commits"].into_iter().enumerate() {
        let name = format!("{}: SQLite {what}, {CLIENTS} readers and 1 writer", setup.name);
        record(report, &name, ("cluster", replicated[index]), (LOCAL_FILE, baseline[index]));
    }
    Ok(())
}

pub async fn measure_keyvalue(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    compare(setup, report, "key-value writes", Operation::Set, &setup.valkey.name).await
}

/// Applies `load` to the targets in turn, and returns the median rate of each.
pub async fn median_rates<const TARGETS: usize>(
    arguments: &Arguments,
    targets: [&Target; TARGETS],
    load: Load,
) -> Result<[f64; TARGETS], BenchError> {
    let phase = async |target: &Target, duration| Ok([target.run(load, duration).await?]);
    Ok(alternate(arguments, targets, phase).await?.map(|[rate]| rate))
}

/// Records two named rates and their ratio.
fn record(report: &mut Report, name: &str, subject: (&str, f64), baseline: (&str, f64)) {
    for (side, rate) in [subject, baseline] {
        report.record(format!("{name}, {side}"), "1/s", rate);
    }
    report.record_ratio(format!("{name}, {} / {}", subject.0, baseline.0), Better::Higher, subject.1 / baseline.1);
}

/// Measures `operation` sequentially and concurrently.
async fn compare(
    setup: &Setup<'_>,
    report: &mut Report,
    what: &str,
    operation: Operation,
    baseline_name: &str,
) -> Result<(), BenchError> {
    let sequential = ("sequential".to_owned(), Load::sequential(operation));
    let concurrent = (format!("{CLIENTS} clients"), Load::concurrent(operation, CLIENTS));
    for (mode, load) in [sequential, concurrent] {
        let [replicated, baseline] = median_rates(setup.arguments, [&setup.replicated, &setup.baseline], load).await?;
        record(report, &format!("{}: {what}, {mode}", setup.name), ("cluster", replicated), (baseline_name, baseline));
    }
    Ok(())
}

/// Runs `phase` on the targets in turn. Returns, for each target, the median of each rate that a phase measures.
async fn alternate<const TARGETS: usize, const RATES: usize>(
    arguments: &Arguments,
    targets: [&Target; TARGETS],
    phase: impl AsyncFn(&Target, Duration) -> Result<[f64; RATES], BenchError>,
) -> Result<[[f64; RATES]; TARGETS], BenchError> {
    for target in targets {
        phase(target, arguments.phase() / 4).await?;
    }

    let mut results = targets.map(|_| Vec::new());
    for _ in 0..arguments.load_rounds() {
        for (target, phases) in targets.into_iter().zip(&mut results) {
            phases.push(phase(target, arguments.phase()).await?);
        }
    }
    Ok(results.map(|phases| std::array::from_fn(|index| median(phases.iter().map(|rates| rates[index])))))
}
