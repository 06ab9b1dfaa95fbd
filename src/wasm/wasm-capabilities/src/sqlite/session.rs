//! The blocking half of a connection.

use std::{
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use rusqlite::{
    Connection, ErrorCode, Statement,
    backup::{Backup, StepResult},
    config::DbConfig,
    fallible_iterator::FallibleIterator,
    limits::Limit,
    params_from_iter,
    types::ValueRef,
};
use sqlite_client::{SqliteFile, with_quota};
use tokio::sync::OwnedSemaphorePermit;

use super::{
    Error, authorizer,
    bindings::{RowResult, Value},
    handle::Handle,
    heap::{Heap, with_overdraft},
    schema,
};
use crate::{Host, charge::Charge, database::Batch};

/// How long a statement waits for a lock.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// SQLite cannot block on a file lock, so it retries at this interval. Writers in this process queue without polling.
const BUSY_INTERVAL: Duration = Duration::from_millis(2);

/// Virtual machine instructions between two checks for cancellation and CPU throttling.
const PROGRESS_INTERVAL: i32 = 1000;

/// Pages that are copied between two checks for cancellation.
const COPY_STEP_PAGES: i32 = 1024;

/// Maximum size of a string, blob or table row.
const MAX_VALUE_BYTES: i32 = 32 << 20;

pub(super) const MAX_SQL_BYTES: i32 = 4 << 20;

/// A statement and its parameters.
pub(super) struct Query {
    pub(super) sql: String,
    pub(super) parameters: Vec<Value>,
    _charge: Charge,
}

impl Query {
    pub(super) fn new(host: &Arc<dyn Host>, sql: String, parameters: Vec<Value>) -> Result<Self, Error> {
        let sizes = parameters.iter().map(|value| size_of_value(value.as_sqlite()));
        Ok(Self { _charge: Charge::of(host, sql.len() + sizes.sum::<usize>())?, sql, parameters })
    }

    /// Whether the statement's first keyword shows that it will need the write lock.
    pub(super) fn is_obviously_write(&self) -> bool {
        let keyword = self.sql.split_ascii_whitespace().next().unwrap_or_default();
        ["BEGIN", "INSERT", "UPDATE", "DELETE", "REPLACE"].iter().any(|write| write.eq_ignore_ascii_case(keyword))
    }
}

pub(super) struct Output {
    pub(super) columns: Vec<String>,
    pub(super) batch: Batch<RowResult>,
}

impl Output {
    pub(super) fn empty(charge: Charge) -> Self {
        Self { columns: Vec::new(), batch: Batch { rows: Vec::new(), charge } }
    }
}

/// An open database.
pub(super) struct Session {
    pub(super) handle: Handle,
    /// Whether the last statement of the guest was a write.
    pub(super) has_written: bool,
    heap: Heap,
    host: Arc<dyn Host>,
    _permit: OwnedSemaphorePermit,
}

impl Session {
    /// Opens the database file `name` without reading it, so this never waits for a lock.
    pub(super) fn open_file(
        host: &Arc<dyn Host>,
        dir: OwnedFd,
        name: &str,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self, Error> {
        let open = || Ok(Handle::File { file: SqliteFile::open(dir, name, host.disk_quota())?, write_lock: None });
        Self::open(host, open, permit)
    }

    /// Opens a connection for a replicated database. This makes no call to the servers.
    pub(super) fn open_replicated(host: &Arc<dyn Host>, permit: OwnedSemaphorePermit) -> Result<Self, Error> {
        sqlite_client::initialize();
        Self::open(host, || Ok(Handle::Replicated(sqlite_client::Connection::open()?)), permit)
    }

    fn open(
        host: &Arc<dyn Host>,
        open: impl FnOnce() -> Result<Handle, Error>,
        permit: OwnedSemaphorePermit,
    ) -> Result<Self, Error> {
        let mut heap = Heap::new(host);
        let handle = heap.enter(open)?;
        handle.set_limit(Limit::SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES)?;
        handle.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, MAX_SQL_BYTES)?;
        authorizer::install(&handle);
        Ok(Self { handle, has_written: false, heap, host: host.clone(), _permit: permit })
    }

    pub(super) fn last_insert_rowid(&self) -> i64 {
        self.handle.last_insert_rowid()
    }

    pub(super) fn changes(&self) -> u64 {
        self.handle.changes()
    }

    /// Runs `query`. Returns `None`, with no effect, if it has to run again under the write lock.
    pub(super) fn execute(&mut self, query: &Query, cancelled: Arc<AtomicBool>) -> Result<Option<Output>, Error> {
        let locked = self.handle.is_locked();
        let is_own_transaction = self.handle.is_autocommit();
        let charge = Charge::new(&self.host);
        let host = self.host.clone();
        let mut is_write = false;
        let result = self.run(cancelled, |file| {
            // Even a read in a transaction needs the lock. SQLite fails a later write instead of waiting.
            if !locked && !file.is_autocommit() {
                return Ok(None);
            }

            let (mut statement, has_more) = match prepare(file, &query.sql) {
                // While another connection commits, SQLite cannot check whether its cached schema is stale.
                Err(error) if !locked && error.to_string().starts_with("no such ") => return Ok(None),
                statement => statement?,
            };
            is_write = !statement.readonly();
            if !locked && is_write {
                return Ok(None);
            }
            if has_more {
                host.log("sqlite: a call has several statements; as in Spin, only the first one runs");
            }
            read_rows(&mut statement, &query.parameters, charge).map(Some)
        });
        self.has_written = is_write;

        match result {
            Err(error) if !locked && error.code() == Some(ErrorCode::DatabaseBusy) => Ok(None),
            // Under the lock, nothing overwrites the pages of a long read.
            Err(Error::Cluster(sqlite_client::Error::SnapshotTooOld)) if !locked => Ok(None),
            Err(Error::Cluster(sqlite_client::Error::Conflict)) if is_own_transaction => Ok(None),
            result => result,
        }
    }

    /// Runs the statements of a schema file in the open transaction.
    pub(super) fn run_script(
        &mut self,
        statements: &[schema::Statement],
        cancelled: &Arc<AtomicBool>,
    ) -> Result<(), Error> {
        for statement in statements {
            // A short statement ends before the progress handler is called.
            if cancelled.load(Ordering::Relaxed) {
                return Err(Error::Closed);
            }

            let result = self.run(cancelled.clone(), |file| {
                // Unlike the pragma, this works inside a transaction.
                file.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, statement.enforces_foreign_keys)?;
                let mut prepared = prepare(file, &statement.sql)?.0;
                let mut rows = prepared.raw_query();
                while rows.next()?.is_some() {}
                Ok(())
            });
            result.map_err(|source| Error::Statement { line: statement.line, source: Box::new(source) })?;
        }
        Ok(())
    }

    /// Copies the database, as the open read transaction sees it, to the new file `name`.
    pub(super) fn copy_to(&mut self, dir: OwnedFd, name: &str, cancelled: &Arc<AtomicBool>) -> Result<(), Error> {
        let quota = self.host.disk_quota().clone();
        self.run(cancelled.clone(), |source| {
            let mut target = SqliteFile::open(dir, name, &quota)?;
            target.pragma_update(None, "synchronous", "off")?;

            let backup = Backup::new(source, &mut target)?;
            while !cancelled.load(Ordering::Relaxed) {
                match backup.step(COPY_STEP_PAGES)? {
                    StepResult::Done => return Ok(()),
                    StepResult::More => {}
                    _ => return Err(Error::Locked),
                }
            }
            Err(Error::Closed)
        })
    }

    /// Runs `work` within the limits, and then releases the write lock unless a transaction is open.
    fn run<T>(
        &mut self,
        cancelled: Arc<AtomicBool>,
        work: impl FnOnce(&Connection) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let is_cancelled = move || cancelled.load(Ordering::Relaxed);
        let on_progress = {
            let is_cancelled = is_cancelled.clone();
            let mut meter = self.host.meter_thread();
            move || {
                meter.checkpoint(&is_cancelled);
                is_cancelled()
            }
        };

        // The lock holder waits for running readers and for other processes. Everyone else queues for the lock.
        let locked = matches!(self.handle, Handle::File { write_lock: Some(_), .. });
        self.handle.busy_handler(Some(move |retries: i32| {
            let retry = locked && !is_cancelled() && BUSY_INTERVAL * retries.unsigned_abs() < LOCK_TIMEOUT;
            if retry {
                thread::sleep(BUSY_INTERVAL);
            }
            retry
        }))?;

        self.handle.progress_handler(PROGRESS_INTERVAL, Some(on_progress))?;
        let result = with_quota(self.host.disk_quota(), || self.heap.enter(|| work(&self.handle)));
        let cause = self.handle.finish_statement();
        // The interface's error for a full database has no message.
        if let Some(sqlite_client::Error::Full(message)) = &cause {
            self.host.log(&format!("sqlite: {message}"));
        }

        // This drops the meter on the thread that it measures.
        self.handle.progress_handler(0, None::<fn() -> bool>)?;
        result.map_err(|error| cause.map_or(error, Error::Cluster))
    }
}

/// Prepares the first statement, and returns whether another follows. rusqlite's own check recurses once for each further statement.
fn prepare<'a>(file: &'a Connection, sql: &str) -> Result<(Statement<'a>, bool), Error> {
    let mut statements = rusqlite::Batch::new(file, sql);
    let first = statements.next()?.ok_or(Error::NoStatement)?;
    Ok((first, !matches!(statements.next(), Ok(None))))
}

fn read_rows(statement: &mut Statement<'_>, parameters: &[Value], mut charge: Charge) -> Result<Output, Error> {
    let mut rows = Vec::new();
    let mut cursor = statement.query(params_from_iter(parameters.iter().map(Value::as_sqlite)))?;
    while let Some(row) = cursor.next()? {
        charge.grow(size_of::<RowResult>())?;
        let count = row.as_ref().column_count();
        let mut values = Vec::with_capacity(count);
        for index in 0..count {
            let value = with_overdraft(|| row.get_ref(index))??;
            charge.grow(size_of_value(value))?;
            values.push(Value::from_sqlite(value));
        }
        rows.push(RowResult { values });
    }
    drop(cursor);

    // Read last, because the first step prepares the statement again if the schema has changed.
    charge.grow(statement.column_names().map(|name| size_of::<String>() + name.len()).sum())?;
    let columns = statement.column_names().map(str::to_owned).collect();
    Ok(Output { columns, batch: Batch { rows, charge } })
}

fn size_of_value(value: ValueRef<'_>) -> usize {
    match value {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => size_of::<Value>() + bytes.len(),
        _ => size_of::<Value>(),
    }
}

impl Value {
    /// SQLite does not validate text. Text that is not UTF-8 becomes a blob, so that no byte is lost.
    fn from_sqlite(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(integer) => Self::Integer(integer),
            ValueRef::Real(real) => Self::Real(real),
            ValueRef::Text(text) => {
                String::from_utf8(text.to_vec()).map_or_else(|error| Self::Blob(error.into_bytes()), Self::Text)
            }
            ValueRef::Blob(blob) => Self::Blob(blob.to_vec()),
        }
    }

    fn as_sqlite(&self) -> ValueRef<'_> {
        match self {
            Self::Null => ValueRef::Null,
            Self::Integer(integer) => ValueRef::Integer(*integer),
            Self::Real(real) => ValueRef::Real(*real),
            Self::Text(text) => ValueRef::Text(text.as_bytes()),
            Self::Blob(blob) => ValueRef::Blob(blob),
        }
    }
}
