//! The parts `sqlite` and `keyvalue`: operations per second on Coracle's backends and on their peers.
//!
//! After a warm-up, they alternate for `--rounds` phases each. A rate is the median of its phases. The readers and the writer
//! of a database are in the same Pod, so they share a page cache.
//!
//! Repeated key-value reads get one key, so a cache can serve them. Their context switches show which processes take part. Uncached
//! reads cycle through more keys than that cache holds.
//!
//! A request makes 100 reads or one write, whether there is one client or 32. The CPU time of a request with a single read includes
//! opening the database.

use std::time::{Duration, Instant};

use super::{
    Setup,
    plain_sqlite::PlainSqlite,
    target::{Load, Operation, Target},
};
use crate::{
    Arguments,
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

/// A system whose rates are compared.
#[derive(Clone, Copy)]
pub enum Side<'a> {
    Guest(&'a Target),
    Plain(&'a PlainSqlite),
}

impl Side<'_> {
    async fn run(self, load: Load, duration: Duration) -> Result<f64, BenchError> {
        match self {
            Self::Guest(target) => target.run(load, duration).await,
            Self::Plain(database) => database.run(load, duration).await,
        }
    }
}

pub async fn measure_sqlite(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    let plain = PlainSqlite::copy_of(&setup.baseline_file)?;
    let sides = [Side::Guest(&setup.replicated), Side::Guest(&setup.baseline), Side::Plain(&plain)];
    let names = ["cluster", LOCAL_FILE, "plain SQLite"];
    compare(setup, report, "SQLite point reads", Operation::Read, sides, names).await?;
    compare(setup, report, "SQLite commits", Operation::Update, sides, names).await?;

    let mixed = async |side: Side<'_>, duration| {
        let reads = side.run(Load::new(Operation::Read, CLIENTS), duration);
        let commits = side.run(Load::new(Operation::Update, 1), duration);
        tokio::try_join!(reads, commits).map(<[f64; 2]>::from)
    };
    let results = alternate(setup.arguments, sides, mixed).await?;
    for (index, what) in ["point reads", "commits"].into_iter().enumerate() {
        let name = format!("{}: SQLite {what}, {CLIENTS} readers and 1 writer", setup.name);
        record(report, &name, names, results.map(|rates| rates[index]));
    }
    measure_query_forms(setup, report).await?;
    measure_single_read(setup, report).await
}

/// Compares the time of a point read in each form with that of a plain one.
async fn measure_query_forms(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    let sides = [Side::Guest(&setup.replicated)];
    let [plain] = median_rates(setup.arguments, sides, Load::new(Operation::Read, 1)).await?;
    for (form, description) in [("like", "with LIKE"), ("limit", "with LIMIT ?"), ("transaction", "inside BEGIN")] {
        let [rate] = median_rates(setup.arguments, sides, Load::new(Operation::ReadAs(form), 1)).await?;
        report.record_ratio(
            format!("{}: time of a point read {description} / plain", setup.name),
            Better::Lower,
            plain / rate,
        );
    }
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
    let targets = [&setup.replicated, &setup.baseline];
    let sides = targets.map(Side::Guest);
    let names = ["cluster", &setup.valkey.name];
    compare(setup, report, "key-value writes", Operation::Set, sides, names).await?;
    compare(setup, report, "repeated key-value reads", Operation::Get, sides, names).await?;
    measure_read_switches(setup, report).await?;

    for target in targets {
        target.fill_keys().await?;
    }
    compare(setup, report, "uncached key-value reads", Operation::GetUncached, sides, names).await
}

/// Counts each process's context switches during sequential reads. They include the switches of its background work.
async fn measure_read_switches(setup: &Setup<'_>, report: &mut Report) -> Result<(), BenchError> {
    setup.cluster.processes.until_idle().await;
    let roles = setup.cluster.processes.by_role();
    let before = roles.each_ref().map(|(_, processes)| processes.context_switches());

    let started = Instant::now();
    let rate = setup.replicated.run(Load::new(Operation::Get, 1), setup.arguments.phase()).await?;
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

/// Applies `load` to the sides in turn, and returns the median rate of each.
pub async fn median_rates<const SIDES: usize>(
    arguments: &Arguments,
    sides: [Side<'_>; SIDES],
    load: Load,
) -> Result<[f64; SIDES], BenchError> {
    let phase = async |side: Side<'_>, duration| Ok([side.run(load, duration).await?]);
    Ok(alternate(arguments, sides, phase).await?.map(|[rate]| rate))
}

/// Records the sides' rates, and their ratios to that of the last side, which is the peer.
fn record<const SIDES: usize>(report: &mut Report, what: &str, names: [&str; SIDES], rates: [f64; SIDES]) {
    for (name, rate) in names.into_iter().zip(rates) {
        report.record(format!("{what}, {name}"), "1/s", rate);
    }

    let peer = SIDES - 1;
    for (name, rate) in names.into_iter().zip(rates).take(peer) {
        report.record_ratio(format!("{what}, {name} / {}", names[peer]), Better::Higher, rate / rates[peer]);
    }
}

/// Measures `operation` sequentially and concurrently.
pub async fn compare<const SIDES: usize>(
    setup: &Setup<'_>,
    report: &mut Report,
    what: &str,
    operation: Operation,
    sides: [Side<'_>; SIDES],
    names: [&str; SIDES],
) -> Result<(), BenchError> {
    for (mode, clients) in [("sequential".to_owned(), 1), (format!("{CLIENTS} clients"), CLIENTS)] {
        let rates = median_rates(setup.arguments, sides, Load::new(operation, clients)).await?;
        record(report, &format!("{}: {what}, {mode}", setup.name), names, rates);
    }
    Ok(())
}

/// Runs `phase` on the sides in turn. Returns, for each side, the median of each rate that a phase measures.
async fn alternate<const SIDES: usize, const RATES: usize>(
    arguments: &Arguments,
    sides: [Side<'_>; SIDES],
    phase: impl AsyncFn(Side<'_>, Duration) -> Result<[f64; RATES], BenchError>,
) -> Result<[[f64; RATES]; SIDES], BenchError> {
    for side in sides {
        phase(side, arguments.phase() / 4).await?;
    }

    let mut results = sides.map(|_| Vec::new());
    for _ in 0..arguments.load_rounds() {
        for (side, phases) in sides.into_iter().zip(&mut results) {
            phases.push(phase(side, arguments.phase()).await?);
        }
    }
    Ok(results.map(|phases| std::array::from_fn(|index| median(phases.iter().map(|rates| rates[index])))))
}
