//! The peer of both SQLite backends: the SQLite library, called by threads of this process.
//!
//! It runs the guest's statements on a copy of the guest's database, in WAL mode with `synchronous=FULL`. Each reader has a
//! connection. The writers share one, because SQLite's busy handler would make them sleep. Unlike the guest, it serves no HTTP, and
//! checks only that a row exists.

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    thread,
    time::{Duration, Instant},
};

use rusqlite::Connection;

use super::target::{Load, Operation};
use crate::error::BenchError;

/// A prime step visits every row, in an order without locality.
const ROW_STEP: u32 = 1009;

/// A database file with the table `items`.
#[derive(Clone)]
pub struct PlainSqlite {
    path: PathBuf,
    rows: u32,
    writer: Arc<Mutex<Connection>>,
}

impl PlainSqlite {
    /// Copies the database at `source` to a file beside it.
    pub fn copy_of(source: &Path) -> Result<Self, BenchError> {
        let path = source.with_extension("plain");
        Connection::open(source)?.execute("VACUUM INTO ?", [path.to_string_lossy()])?;

        let writer = Connection::open(&path)?;
        writer.execute_batch("PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL")?;
        let rows = writer.query_row("SELECT count(*) FROM items", [], |row| row.get(0))?;
        Ok(Self { path, rows, writer: Arc::new(Mutex::new(writer)) })
    }

    /// Applies `load` for `duration`, with one thread per client, and returns the operations per second.
    pub async fn run(&self, load: Load, duration: Duration) -> Result<f64, BenchError> {
        let database = self.clone();
        let rate = tokio::task::spawn_blocking(move || database.run_threads(load, duration)).await;
        rate.map_err(|error| BenchError::Other(format!("failed to load plain SQLite: {error}")))?
    }

    fn run_threads(&self, load: Load, duration: Duration) -> Result<f64, BenchError> {
        let started = Instant::now();
        let client = || match load.operation {
            Operation::Read => self.read_until(started + duration),
            Operation::Update => self.update_until(started + duration),
            _ => unreachable!("only reads and updates are compared with plain SQLite"),
        };
        let operations = thread::scope(|scope| {
            let clients: Vec<_> = (0..load.clients).map(|_| scope.spawn(client)).collect();
            let counts = clients.into_iter().map(|client| client.join().expect("a client does not panic"));
            counts.sum::<rusqlite::Result<u32>>()
        })?;
        Ok(f64::from(operations) / started.elapsed().as_secs_f64())
    }

    fn read_until(&self, end: Instant) -> rusqlite::Result<u32> {
        let connection = Connection::open(&self.path)?;
        // The cache holds the whole database.
        connection.pragma_update(None, "cache_size", self.rows)?;
        let mut select = connection.prepare("SELECT payload FROM items WHERE id = ?")?;
        self.repeat_until(end, |id| select.query_row([id], |row| row.get::<_, Vec<u8>>(0)))
    }

    fn update_until(&self, end: Instant) -> rusqlite::Result<u32> {
        self.repeat_until(end, |id| {
            let writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
            writer.execute("UPDATE items SET version = version + 1 WHERE id = ?", [id])
        })
    }

    /// Calls `operation` with one row ID after another, and returns the number of calls.
    fn repeat_until<T>(
        &self,
        end: Instant,
        mut operation: impl FnMut(u32) -> rusqlite::Result<T>,
    ) -> rusqlite::Result<u32> {
        let mut count = 0;
        let mut id = 0;
        while Instant::now() < end {
            operation(id)?;
            id = (id + ROW_STEP) % self.rows;
            count += 1;
        }
        Ok(count)
    }
}
