//! The client of one `probe-state` Pod and one of its databases.
//!
//! The guest checks every row that it reads. The client counts the writes that it requests, and a failed request ends the
//! benchmark. So the stored rows, their versions and the keys' values must match those counts exactly.

use std::{cell::Cell, net::SocketAddr, time::Duration};

use crate::{
    deadline::{DEADLINE, with_timeout},
    error::BenchError,
    load,
};

/// Four of the guest's rows fill a page of 4 KiB.
const ROWS_PER_MIB: u32 = 1024;
/// A database is loaded in transactions of 4 MiB.
const ROWS_PER_TRANSACTION: u32 = 4 * ROWS_PER_MIB;
/// Bounds a statement that reads the whole database.
const SCAN_TIMEOUT: Duration = Duration::from_secs(900);
/// Enough that HTTP and instantiation hardly count.
const READS_PER_REQUEST: u32 = 100;
/// Uncached reads cycle through this many keys, which is over three times what a worker's cache holds.
const UNCACHED_KEYS: u32 = 20_000;
const KEYS_PER_BATCH: u32 = 1000;

/// An operation of the guest. Each is one transaction.
#[derive(Clone, Copy)]
pub enum Operation {
    /// Selects a random row by its primary key.
    Read,
    /// Like [`Self::Read`], in another of the guest's forms of that query.
    ReadAs(&'static str),
    /// Updates a random row.
    Update,
    /// Appends a row.
    Insert,
    /// Updates all rows that were loaded.
    Rewrite,
    /// Sets a key to 100 bytes.
    Set,
    /// Gets the key that was set last. No `Set` may run at the same time.
    Get,
    /// Gets the keys of [`Target::fill_keys`] in turn. No `Set` may run after that.
    GetUncached,
}

/// Closed-loop clients that repeat one operation.
#[derive(Clone, Copy)]
pub struct Load {
    pub operation: Operation,
    per_request: u32,
    pub clients: usize,
}

/// A Pod's database and key-value store, with the counts of the writes to them.
pub struct Target {
    pub address: SocketAddr,
    database: &'static str,
    /// Reads and updates choose among these rows.
    loaded_rows: u32,
    rows: Cell<u32>,
    row_updates: Cell<u32>,
    sets: Cell<u32>,
    uncached_gets: Cell<u32>,
}

impl Load {
    /// Each request makes one write or 100 reads, whatever the number of clients.
    pub const fn new(operation: Operation, clients: usize) -> Self {
        let is_read =
            matches!(operation, Operation::Read | Operation::ReadAs(_) | Operation::Get | Operation::GetUncached);
        let per_request = if is_read { READS_PER_REQUEST } else { 1 };
        Self { operation, per_request, clients }
    }
}

impl Target {
    /// Creates `database` and loads it with `mib` MiB of rows.
    pub async fn create(address: SocketAddr, database: &'static str, mib: u32) -> Result<Self, BenchError> {
        let rows = mib * ROWS_PER_MIB;
        let target = Self {
            address,
            database,
            loaded_rows: rows,
            rows: rows.into(),
            row_updates: 0.into(),
            sets: 0.into(),
            uncached_gets: 0.into(),
        };

        target.get(DEADLINE, &format!("/create/{database}")).await?;
        for first in (0..rows).step_by(ROWS_PER_TRANSACTION as usize) {
            let count = ROWS_PER_TRANSACTION.min(rows - first);
            target.get(DEADLINE, &format!("/load/{database}/{first}/{count}")).await?;
        }
        Ok(target)
    }

    /// Adds `count` empty tables with an index each.
    pub async fn add_tables(&self, count: u32) -> Result<(), BenchError> {
        self.expect(&format!("/add-tables/{}/{count}", self.database), "").await
    }

    /// Writes the keys that uncached reads cycle through.
    pub async fn fill_keys(&self) -> Result<(), BenchError> {
        for _ in 0..UNCACHED_KEYS / KEYS_PER_BATCH {
            let first = self.sets.replace(self.sets.get() + KEYS_PER_BATCH);
            self.expect(&format!("/set-many/{first}/{KEYS_PER_BATCH}"), "").await?;
        }
        Ok(())
    }

    /// The URL of a request that reads one random row.
    pub fn single_read_url(&self) -> String {
        format!(
            "http://{}{}",
            self.address,
            self.next_path(Load { operation: Operation::Read, per_request: 1, clients: 1 })
        )
    }

    /// Applies `load` for `duration`, and returns the operations per second.
    pub async fn run(&self, load: Load, duration: Duration) -> Result<f64, BenchError> {
        let requests = load::run(self.address, || self.next_path(load), load.clients, duration).await?;
        Ok(requests * f64::from(load.per_request))
    }

    /// Checks that every write so far was applied exactly once. This scans the table.
    pub async fn verify_writes(&self) -> Result<(), BenchError> {
        let totals = format!("{} {}", self.rows.get(), self.row_updates.get());
        self.expect(&format!("/totals/{}", self.database), &totals).await?;
        self.expect(&format!("/check-sets/{}", self.sets.get()), "").await
    }

    /// Fails unless `PRAGMA name` returns `expected`.
    pub async fn expect_pragma(&self, name: &str, expected: &str) -> Result<(), BenchError> {
        self.expect(&format!("/pragma/{}/{name}", self.database), expected).await
    }

    /// Returns the size of the database, as SQLite reports it.
    pub async fn bytes(&self) -> Result<f64, BenchError> {
        let number = async |name: &str| -> Result<f64, BenchError> {
            Ok(serde_json::from_str(&self.get(DEADLINE, &format!("/pragma/{}/{name}", self.database)).await?)?)
        };
        Ok(number("page_count").await? * number("page_size").await?)
    }

    /// Returns the path of the next request, and counts its writes.
    fn next_path(&self, load: Load) -> String {
        let Self { database, loaded_rows, .. } = self;
        let count = load.per_request;
        let fetch_add = |counter: &Cell<u32>, amount: u32| counter.replace(counter.get() + amount);
        match load.operation {
            Operation::Read => format!("/read/{database}/{loaded_rows}/{count}/plain"),
            Operation::ReadAs(form) => format!("/read/{database}/{loaded_rows}/{count}/{form}"),
            Operation::Update => {
                fetch_add(&self.row_updates, count);
                format!("/update/{database}/{loaded_rows}/{count}")
            }
            Operation::Insert => format!("/insert/{database}/{}/{count}", fetch_add(&self.rows, count)),
            Operation::Rewrite => {
                fetch_add(&self.row_updates, count * loaded_rows);
                format!("/rewrite/{database}/{loaded_rows}/{count}")
            }
            Operation::Set => format!("/set/{}/{count}", fetch_add(&self.sets, count)),
            Operation::Get => format!("/get/{}/{count}", self.sets.get().saturating_sub(1)),
            Operation::GetUncached => {
                let offset = fetch_add(&self.uncached_gets, count) % UNCACHED_KEYS;
                format!("/get-each/{}/{count}", self.sets.get() - UNCACHED_KEYS + offset)
            }
        }
    }

    async fn expect(&self, path: &str, expected: &str) -> Result<(), BenchError> {
        let body = self.get(SCAN_TIMEOUT, path).await?;
        if body == expected {
            return Ok(());
        }
        Err(BenchError::Other(format!("failed to verify {}{path}: expected {expected:?}, got {body:?}", self.address)))
    }

    async fn get(&self, timeout: Duration, path: &str) -> Result<String, BenchError> {
        let url = format!("{}{path}", self.address);
        let response = async {
            let body = load::get(self.address, path).await.and_then(load::Response::into_ok_body);
            body.map_err(BenchError::file(&url))
        };
        let body = with_timeout(timeout, &format!("the response from {url}"), response).await?;
        Ok(String::from_utf8_lossy(&body).into_owned())
    }
}
