//! The parts `sqlite` and `keyvalue`: operations per second on the cluster's backend and on the baseline.
//!
//! After a warm-up, the two alternate for `--rounds` phases each. A rate is the median of its phases. The readers and the writer
//! of a database are in the same Pod, so they share a page cache.
//!
//! Key-value reads repeat one key, so a cache can serve them. Their context switches show which processes take part.
//!
//! A request makes 100 reads, whether there is one client or 32. It makes 50 writes with one client, and one with 32. The CPU time of a request
//! with a single read includes opening the database.
//!
//! The peer of a local file's point reads is Python's `sqlite3` module on the same file, with one transaction per read. Its rate includes the
//! interpreter's overhead, and the guest's includes a check of each payload.

use std::time::{Duration, Instant};

use tokio::process::Command;

use super::{
    Setup,
    target::{Load, Operation, Target},
};
use crate::{
    Arguments, command,
    deadline::DEADLINE,
    error::BenchError,
    report::{Better, Report, median},
    wrk,
};

/// The number of clients of a concurrent load.
pub const CLIENTS: usize = 32;
/// The baseline's name in SQLite figures.
pub const LOCAL_FILE: &str = "local file";
/// The number of further tables in the database of a single read.
const TABLES: u32 = 20;

pub async fn measure_sqlite(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    compare(setup, report, "SQLite point reads", Operation::Read, LOCAL_FILE).await?;
    compare_with_plain_sqlite(setup, report).await?;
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
    measure_single_read(setup, report).await
}

/// Compares the baseline's sequential reads with those of Python's `sqlite3` module on the same file.
async fn compare_with_plain_sqlite(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    let phase = setup.arguments.phase();
    let mut local = Vec::new();
    let mut plain = Vec::new();
    for _ in 0..setup.arguments.load_rounds() {
        local.push(setup.baseline.run(Load::sequential(Operation::Read), phase).await?);

        let mut python = Command::new("python3");
        python.args(["-c", include_str!("plain_reads.py")]);
        python.arg(&setup.baseline_file).arg(phase.as_secs_f64().to_string());
        let output = command::output_within(phase + DEADLINE, &mut python).await?;
        plain.push(serde_json::from_str::<f64>(&output)?);
    }

    let name = format!("{}: unreplicated SQLite point reads", setup.name);
    record(report, &name, (LOCAL_FILE, median(local)), ("plain SQLite", median(plain)));
    Ok(())
}

/// Compares the CPU time of a request that opens a database and reads one row with that of an empty request.
async fn measure_single_read(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    let processes = &setup.cluster.processes;
    let mut targets = vec![wrk::Target::new(format!("http://{}/", setup.replicated.address), processes)];
    for pod in [&setup.replicated, &setup.baseline] {
        let database = Target::create(pod.address, "tables", 1).await?;
        database.add_tables(TABLES).await?;
        targets.push(wrk::Target::new(database.single_read_url(), processes));
    }
    processes.until_idle().await;
    let results = wrk::compare(&targets, setup.arguments.load_rounds(), setup.arguments.load_seconds).await?;

    results[0].record(report, &format!("{}: empty requests", setup.name));
    for (side, result) in ["cluster", LOCAL_FILE].into_iter().zip(&results[1..]) {
        let name = format!("{}: requests with one SQLite read and {TABLES} tables, {side}", setup.name);
        result.record(report, &name);
        let ratio = result.cpu_per_request / results[0].cpu_per_request;
        report.record_ratio(format!("{name}: CPU / empty request"), Better::Lower, ratio);
    }
    Ok(())
}

pub async fn measure_keyvalue(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    compare(setup, report, "key-value writes", Operation::Set, &setup.valkey.name).await?;
    compare(setup, report, "repeated key-value reads", Operation::Get, &setup.valkey.name).await?;
    measure_read_switches(setup, report).await
}

/// Counts each process's context switches during sequential reads. They include the switches of its background work.
async fn measure_read_switches(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    setup.cluster.processes.until_idle().await;
    let roles = setup.cluster.processes.by_role();
    let before = roles.each_ref().map(|(_, processes)| processes.context_switches());

    let started = Instant::now();
    let rate = setup.replicated.run(Load::sequential(Operation::Get), setup.arguments.phase()).await?;
    let reads = rate * started.elapsed().as_secs_f64();

    for ((role, processes), before) in roles.iter().zip(&before) {
        let switches = processes.context_switches().since(before);
        report.record(
            format!("{}: context switches per repeated key-value read, {role}", setup.name),
            "",
            switches / reads,
        );
    }
    Ok(())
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
