//! One life of a local SQLite file, on which several threads run bank transfers.
//!
//! The connections are in this process, and stop at their first error. After each cut, the database is recovered either by the
//! next connection or by plain SQLite.

use std::{fs::File, path::Path, thread, time::Duration};

use disk_quota::NodeDisks;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use rusqlite::Connection;
use sqlite_client::{CommitMode, SqliteFile};

use crate::{
    disk::{Disk, Loss},
    life::{Failure, Tally, random},
    mount::{Mount, SyncBehavior},
    power::{Cut, Power},
};

const NAME: &str = "bank.db";
const WRITERS: usize = 4;
const MAX_CALLS: u64 = 1000;
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// Each account has a page of its own, so a torn transfer changes the total.
const SCHEMA: &str = "
    CREATE TABLE accounts (id INTEGER PRIMARY KEY, balance, transfers, padding);
    WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n LIMIT 16)
    INSERT INTO accounts SELECT i, 0, 0, zeroblob(3000) FROM n";

/// The parameters of a life.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    /// Seed for all random choices.
    pub seed: u64,
    /// The index of the life, which is mixed into the seed.
    pub life: u64,
    /// The number of power cuts.
    pub cuts: u64,
    /// Makes fsync succeed without persisting anything once the database exists, to test the checker.
    pub ignore_fsync: bool,
}

/// The number of each writer's transfers that are known to be durable.
type Acknowledged = [i64; WRITERS];

/// Runs one life of the database. Must be called in a mount namespace.
///
/// # Errors
/// Returns the first violation or harness error.
pub fn run_life(plan: &Plan) -> Result<Tally, Box<Failure>> {
    sqlite_client::initialize();
    let mut random = random(plan.seed, plan.life);
    let mut disk = Disk::default();
    let mut acknowledged = Acknowledged::default();
    let mut tally = Tally::default();
    let mut losses = Vec::new();

    // The first start creates the database, and the last one only checks it.
    for start in 0..plan.cuts + 2 {
        let has_cut = (1..=plan.cuts).contains(&start);
        let cut = has_cut.then(|| Cut { process_only: false, ..Cut::random(MAX_CALLS, &mut random) });
        let sync_behavior = SyncBehavior {
            latency: Duration::from_micros([0, 200, 1000][random.random_range(0..3)]),
            ignore_fsync: plan.ignore_fsync && has_cut,
        };

        let run = |dir: &Path| match start {
            0 => open_plain(dir).and_then(|database| database.execute_batch(SCHEMA)).map_err(StartError::from),
            _ => run_start(dir, has_cut, &mut acknowledged, &mut random),
        };
        disk = on_disk(disk, cut, sync_behavior, run).map_err(|message| {
            let losses = losses.iter().rev().take(5).copied().collect();
            Failure { seed: plan.seed, life: plan.life, start, message, stderr: String::new(), disk: None, losses }
        })?;

        let loss = if has_cut { Loss::random(&mut random) } else { Loss::Nothing };
        let unsynced = disk.cut(loss, &mut random);
        losses.push(loss);
        tally.cuts += u64::from(has_cut);
        tally.losses += u64::from(unsynced != (0, 0) && loss != Loss::Nothing);
    }

    tally.acknowledged = acknowledged.iter().sum::<i64>().cast_unsigned();
    Ok(tally)
}

#[derive(Debug, thiserror::Error)]
enum StartError {
    /// This is expected once the power is off.
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("{0}")]
    Violation(String),
}

/// Mounts `disk` while `run` runs, and returns it with its unsynced changes.
fn on_disk(
    disk: Disk,
    cut: Option<Cut>,
    sync_behavior: SyncBehavior,
    run: impl FnOnce(&Path) -> Result<(), StartError>,
) -> Result<Disk, String> {
    let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
    let mount = Mount::new(disk, Power::until(cut), sync_behavior, dir.path(), || {});
    let mount = mount.map_err(|error| format!("failed to mount the disk: {error}"))?;

    let result = run(dir.path());
    let (disk, is_off) = mount.unmount().map_err(|error| format!("failed to unmount the disk: {error}"))?;
    match result {
        Err(error) if !is_off || matches!(error, StartError::Violation(_)) => Err(error.to_string()),
        _ => Ok(disk),
    }
}

fn run_start(
    dir: &Path,
    has_cut: bool,
    acknowledged: &mut Acknowledged,
    random: &mut StdRng,
) -> Result<(), StartError> {
    if random.random() {
        check(&open_plain(dir)?, acknowledged)?;
    } else {
        check(&*open(dir)?, acknowledged)?;
    }
    if !has_cut {
        return Ok(());
    }

    thread::scope(|scope| {
        let spawn = |(writer, count)| {
            let random = StdRng::seed_from_u64(random.random());
            scope.spawn(move || transfer_until_error(dir, writer, count, random))
        };
        let writers: Vec<_> = acknowledged.iter_mut().enumerate().map(spawn).collect();
        writers.into_iter().try_for_each(|writer| writer.join().expect("a writer does not panic"))
    })
}

/// Checks a recovered database, and counts the transfers that were recovered without an acknowledgement.
fn check(database: &Connection, acknowledged: &mut Acknowledged) -> Result<(), StartError> {
    let total: i64 = database.query_row("SELECT sum(balance) FROM accounts", [], |row| row.get(0))?;
    let integrity: String = database.query_row("PRAGMA integrity_check", [], |row| row.get(0))?;
    if total != 0 || integrity != "ok" {
        return Err(StartError::Violation(format!("the total is {total}, and the integrity check says {integrity:?}")));
    }

    for (writer, expected) in (0_i64..).zip(acknowledged) {
        let found = database.query_row("SELECT transfers FROM accounts WHERE id = ?", [writer], |row| row.get(0))?;
        if !(*expected..=*expected + 1).contains(&found) {
            return Err(StartError::Violation(format!("writer {writer} has {found} transfers instead of {expected}")));
        }
        *expected = found;
    }
    Ok(())
}

fn transfer_until_error(dir: &Path, writer: usize, count: &mut i64, mut random: StdRng) -> Result<(), StartError> {
    let database = open(dir)?;
    loop {
        let target = random.random_range(0..16);
        // Some transfers grow the file, and some are too large for the WAL.
        let padding = if random.random_bool(0.03) { 200_000 } else { random.random_range(3000..9000) };
        database.execute_batch(&format!(
            "BEGIN IMMEDIATE;
            UPDATE accounts SET balance = balance - 1, transfers = transfers + 1 WHERE id = {writer};
            UPDATE accounts SET balance = balance + 1, padding = randomblob({padding}) WHERE id = {target};
            COMMIT"
        ))?;
        database.sync()?;
        *count += 1;

        // This can end the burst, and so puts cuts into checkpoints.
        if random.random_bool(0.2) {
            thread::sleep(Duration::from_millis(20));
        }
    }
}

fn open(dir: &Path) -> Result<SqliteFile, StartError> {
    let quota = NodeDisks::new(Default::default(), Vec::new()).quota(Vec::new());
    let database = SqliteFile::open(File::open(dir)?.into(), NAME, &quota, CommitMode::Grouped)?;
    database.busy_timeout(LOCK_TIMEOUT)?;
    Ok(database)
}

fn open_plain(dir: &Path) -> rusqlite::Result<Connection> {
    Connection::open(dir.join(NAME))
}
