//! `bench sql-import`: the bytes that one server writes for `coracle sql import`, and a table scan with `coracle sql`.
//!
//! The database has `--database-mib` of random rows, which do not compress. The writes include the compactions until the server is
//! idle. The peer of the scan is the SQLite library on the imported file, which the kernel has cached.

use std::{path::Path, time::Instant};

use rusqlite::Connection;
use tokio::process::Command;

use crate::{
    Arguments,
    cluster::{Cluster, NAMESPACE},
    command,
    deadline::STEP_TIMEOUT,
    error::BenchError,
    report::{Better, Report, progress},
};

const DATABASE: &str = "cluster:imported";
/// Four rows of 1,000 bytes fill a page of 4 KiB.
const ROWS_PER_MIB: u32 = 1024;
const SCAN: &str = "SELECT sum(id + length(payload)) FROM items";

pub async fn measure(arguments: &Arguments, cluster: &Cluster, report: &mut Report) -> Result<(), BenchError> {
    let dir = arguments.temp_dir()?;
    let file = dir.path().join("import.db");
    let name = format!("{} MiB database", arguments.database_mib);
    let plain = create(&file, arguments.database_mib * ROWS_PER_MIB)?;
    let size = file.metadata().map_err(BenchError::file(&file))?.len() as f64;
    let sql = || {
        let mut sql = Command::new(&arguments.coracle);
        sql.arg("sql").env("TMPDIR", dir.path()).envs(cluster.kubeconfig.iter().map(|file| ("KUBECONFIG", file)));
        sql
    };

    progress(&format!("sql-import: importing a {name}"));
    cluster.processes.until_idle().await;
    let written_before = cluster.processes.usage().written;
    let mut import = sql();
    import.args(["import", "--namespace", NAMESPACE, DATABASE]).arg(&file);
    let (_, cost) = cluster.processes.cost_of("the import", command::output_within(STEP_TIMEOUT, &mut import)).await?;
    let written = cluster.processes.usage().written - written_before;
    cost.record(report, &format!("{name}, import"));
    report.record(format!("{name}, import: written"), "MB", written / 1e6);
    report.record_ratio(format!("{name}, import: written / size"), Better::Lower, written / size);

    let started = Instant::now();
    let sum: i64 = plain.query_row(SCAN, [], |row| row.get(0))?;
    let plain_time = started.elapsed().as_secs_f64();

    let started = Instant::now();
    let output = command::output_within(STEP_TIMEOUT, sql().args(["--namespace", NAMESPACE, DATABASE, SCAN])).await?;
    let time = started.elapsed().as_secs_f64();
    if !output.contains(&sum.to_string()) {
        return Err(BenchError::Other(format!("failed to verify the scan: expected {sum}, got {output:?}")));
    }

    report.record(format!("{name}, scan, coracle sql"), "s", time);
    report.record(format!("{name}, scan, plain SQLite"), "s", plain_time);
    report.record_ratio(format!("{name}, scan, coracle sql / plain SQLite"), Better::Lower, time / plain_time);
    Ok(())
}

fn create(file: &Path, rows: u32) -> rusqlite::Result<Connection> {
    let connection = Connection::open(file)?;
    connection.execute("CREATE TABLE items (id INTEGER PRIMARY KEY, payload BLOB NOT NULL)", [])?;
    let insert = "WITH RECURSIVE ids (id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id < ?)
        INSERT INTO items SELECT id, randomblob(1000) FROM ids";
    connection.execute(insert, [rows])?;
    Ok(connection)
}
