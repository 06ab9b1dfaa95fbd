//! The synchronous half of a connection.

use std::{
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rusqlite::{
    Connection, ErrorCode, Statement,
    backup::{Backup, StepResult},
    config::DbConfig,
    limits::Limit,
    params_from_iter,
    types::ValueRef,
};
use sqlite_client::{
    CommitMode, Counters, Receipt, SqliteFile, has_other_databases, splitter::tokens, without_blocking,
};

use super::{
    Error, authorizer,
    bindings::{RowResult, Value},
    handle::{Backend, Handle},
    heap::{Heap, with_overdraft},
    hooks::{self, Mode},
    inline, schema,
    statements::{self, Statements, prepare},
};
use crate::{Host, charge::Charge, database::Batch};

/// How long a statement waits for a lock.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection with more memory drops its page cache before it becomes idle.
const MAX_IDLE_CACHE_BYTES: usize = 1 << 20;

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
        let keyword = tokens(&self.sql).next().unwrap_or_default();
        ["BEGIN", "INSERT", "UPDATE", "DELETE", "REPLACE"].iter().any(|write| write.eq_ignore_ascii_case(keyword))
    }
}

pub(crate) struct Output {
    pub(super) columns: Vec<String>,
    pub(crate) batch: Batch<RowResult>,
}

impl Output {
    pub(super) fn empty(charge: Charge) -> Self {
        Self { columns: Vec::new(), batch: Batch { rows: Vec::new(), charge } }
    }
}

/// The result of an attempt to run a statement. Only `Done` has had an effect.
pub(super) enum Attempt {
    Done(Output),
    /// The statement has to run again under the write lock.
    NeedsLock,
    /// The schema has changed since an earlier request used the session, so the statement needs a new one.
    Stale,
}

/// An open database.
pub(super) struct Session {
    pub(super) handle: Handle,
    /// The condition for the result of the latest statement. The caller must take and await it.
    pub(super) receipt: Option<Receipt>,
    /// Whether the session may be pooled, and no statement has failed.
    is_reusable: bool,
    /// Whether a statement has left state that [`Self::reset`] cannot clear, or that a rollback would change.
    has_state: bool,
    /// Whether all statements of the open transaction have run inline. It has then only read, so it can begin again.
    is_inline_transaction: bool,
    counters: Counters,
    /// The schema cookie before the session's first statement.
    schema_version: Option<i64>,
    /// Whether the next statement is a request's first, and has to read the cookie.
    must_check_schema: bool,
    heap: Heap,
    pub(super) host: Arc<dyn Host>,
}

impl Session {
    /// Opens the database file `name` without reading it, so this never waits for a lock.
    pub(super) fn open_file(
        host: &Arc<dyn Host>,
        dir: OwnedFd,
        name: &str,
        mode: CommitMode,
        is_reusable: bool,
    ) -> Result<Self, Error> {
        Self::open(host, || Ok(Backend::File(SqliteFile::open(dir, name, host.disk_quota(), mode)?)), is_reusable)
    }

    /// Opens a connection for a replicated database. This does not block.
    pub(super) fn open_replicated(host: &Arc<dyn Host>, is_reusable: bool) -> Result<Self, Error> {
        sqlite_client::initialize();
        Self::open(host, || Ok(Backend::Replicated(sqlite_client::Connection::open()?)), is_reusable)
    }

    fn open(
        host: &Arc<dyn Host>,
        open: impl FnOnce() -> Result<Backend, Error>,
        is_reusable: bool,
    ) -> Result<Self, Error> {
        let mut heap = Heap::new(host);
        let mut backend = heap.enter(open)?;
        backend.set_limit(Limit::SQLITE_LIMIT_LENGTH, MAX_VALUE_BYTES)?;
        backend.set_limit(Limit::SQLITE_LIMIT_SQL_LENGTH, MAX_SQL_BYTES)?;
        authorizer::install(&backend);
        hooks::install(&mut backend)?;
        let counters = heap.enter(|| Ok(Counters::install(&backend)?))?;

        Ok(Self {
            handle: Handle::new(backend),
            receipt: None,
            is_reusable,
            has_state: false,
            is_inline_transaction: false,
            counters,
            schema_version: None,
            must_check_schema: is_reusable,
            heap,
            host: host.clone(),
        })
    }

    /// Prepares the session for another request, without blocking. Returns false if it would differ from a new one.
    pub(super) fn reset(&mut self) -> bool {
        // A read of `temp.sqlite_schema` opens that database, although the authorizer reports only a read.
        let has_temp_database = has_other_databases(&self.handle);
        let is_busy = self.handle.is_locked() || !self.handle.is_autocommit();
        if !self.is_reusable || self.has_state || has_temp_database || is_busy {
            return false;
        }

        // A call that was cancelled before it ran still has its snapshot.
        self.handle.finish_statement();
        self.receipt = None;
        self.counters.reset(&self.handle);
        self.must_check_schema = true;

        let is_large = self.memory() > MAX_IDLE_CACHE_BYTES;
        let reset = || {
            self.handle.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, true)?;
            if is_large {
                self.handle.release_memory()?;
            }
            Ok(())
        };
        self.heap.enter(reset).is_ok()
    }

    /// Returns the bytes that SQLite takes from the container's limit.
    pub(super) fn memory(&self) -> usize {
        self.heap.reserved()
    }

    /// Whether closing only frees a little memory. Otherwise it can roll back, wait for the disk or take long.
    pub(super) fn closes_quickly(&self) -> bool {
        self.handle.file().is_none() && !self.handle.is_locked() && self.memory() <= MAX_IDLE_CACHE_BYTES
    }

    pub(super) fn last_insert_rowid(&self) -> i64 {
        self.handle.last_insert_rowid()
    }

    pub(super) fn changes(&self) -> u64 {
        self.counters.changes(&self.handle)
    }

    /// Runs `query` on an async thread. Returns `None`, with no effect, if it needs [`Self::execute`].
    pub(super) fn execute_inline(&mut self, query: &Query) -> Option<Result<Output, Error>> {
        // A failure rolls the transaction back, so that must have nothing to lose.
        let is_own_transaction = self.handle.is_autocommit();
        let is_locked = self.handle.is_locked();
        if self.handle.has_file_lock()
            || (is_locked && self.has_state)
            || !(is_own_transaction || self.is_inline_transaction)
        {
            return None;
        }

        let may_write = is_locked && is_own_transaction;
        let charge = Charge::new(&self.host);
        let must_check_schema = self.must_check_schema;
        let schema_version = self.schema_version;
        let run = || {
            self.handle.cache.with(|file, cached| {
                let statement = statements::find_inline(cached, &query.sql).ok_or(Error::NotInline)?;
                if !(may_write || statement.readonly()) {
                    return Err(Error::NotInline);
                }
                if must_check_schema && schema_version != Some(statements::schema_version(file, cached)?) {
                    return Err(Error::NotInline);
                }

                let statement = statements::find_inline(cached, &query.sql).ok_or(Error::NotInline)?;
                inline::with_short_patterns(file, || read_rows(statement, &query.parameters, charge))
            })
        };
        let result = hooks::with_mode(Mode::inline(), || without_blocking(|| self.heap.enter(run)));

        // After an error the snapshot or the lock stays, and the next attempt reports the error if it is the statement's own. Only
        // `OR FAIL` commits despite one.
        if result.is_err() && !self.handle.receipt().is_some_and(|receipt| receipt.is_member()) {
            if is_own_transaction || !self.handle.is_autocommit() {
                return None;
            }
            let restarted = self.heap.enter(|| Ok(self.handle.execute_batch("BEGIN")?));
            return restarted.err().map(|error| self.finish_statement(Err(error)));
        }

        self.must_check_schema = false;
        self.is_inline_transaction = is_locked && !self.handle.is_autocommit();
        Some(self.finish_statement(result))
    }

    /// Runs `query`. This blocks.
    pub(super) fn execute(&mut self, query: &Query, cancelled: Arc<AtomicBool>) -> Result<Attempt, Error> {
        let locked = self.handle.is_locked();
        let charge = Charge::new(&self.host);
        let host = self.host.clone();
        let mut must_check_schema = self.must_check_schema;
        let mut schema_version = self.schema_version;
        let result = self.run(cancelled, |file, cached| {
            // Even a read in a transaction needs the lock. SQLite fails a later write instead of waiting.
            if !locked && !file.is_autocommit() {
                return Ok(Attempt::NeedsLock);
            }

            // SQLite notices a stale schema only when a statement runs, so it could reject one that a new connection compiles.
            if must_check_schema {
                let current = statements::schema_version(file, cached)?;
                if *schema_version.get_or_insert(current) != current {
                    return Ok(Attempt::Stale);
                }
                must_check_schema = false;
            }

            if let Some((mut statement, mut metadata)) = statements::take(cached, &query.sql) {
                if !locked && !statement.readonly() {
                    cached.push((statement, metadata));
                    return Ok(Attempt::NeedsLock);
                }

                statements::inspect(file, &mut metadata);
                let output = read_rows(&mut statement, &query.parameters, charge)?;
                statements::put_back(cached, statement, metadata);
                return Ok(Attempt::Done(output));
            }

            let (mut statement, has_more) = match prepare(file, &query.sql) {
                // While another connection commits, SQLite cannot check whether its cached schema is stale.
                Err(error) if !locked && error.to_string().starts_with("no such ") => return Ok(Attempt::NeedsLock),
                statement => statement?,
            };
            if !locked && !statement.readonly() {
                return Ok(Attempt::NeedsLock);
            }
            if has_more {
                host.log("sqlite: a call has several statements; as in Spin, only the first one runs");
            }

            let output = read_rows(&mut statement, &query.parameters, charge)?;
            if !has_more {
                statements::insert(cached, &query.sql, statement);
            }
            Ok(Attempt::Done(output))
        });
        self.must_check_schema = must_check_schema;
        self.schema_version = schema_version;
        self.is_reusable &= matches!(result, Ok(Attempt::Done(_) | Attempt::NeedsLock));

        match result {
            Err(error) if !locked && error.code() == Some(ErrorCode::DatabaseBusy) => Ok(Attempt::NeedsLock),
            // Under the lock, nothing overwrites the pages of a long read.
            Err(Error::Cluster(sqlite_client::Error::SnapshotTooOld)) if !locked => Ok(Attempt::NeedsLock),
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

            let result = self.run(cancelled.clone(), |file, _| {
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
        self.run(cancelled.clone(), |source, _| {
            let mut target = SqliteFile::open(dir, name, &quota, CommitMode::Journal)?;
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
        work: impl for<'c> FnOnce(&'c Connection, &mut Statements<'c>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mode =
            Mode::Blocking { cancelled, meter: self.host.meter_thread(), waits_for_locks: self.handle.has_file_lock() };
        let metered = || {
            let (result, has_state) = authorizer::detect_state(|| self.handle.cache.with(work));
            if has_state {
                self.has_state = true;
                // `PRAGMA busy_timeout` replaces the busy handler.
                hooks::install(self.handle.cache.clear())?;
            }
            result
        };
        let result = hooks::with_mode(mode, || self.heap.enter(metered));

        self.is_inline_transaction = false;
        let result = self.finish_statement(result);

        // The next writer has the lock by now, and so can share the sync.
        if let Some(file) = self.handle.file()
            && self.is_result_final(&result)
        {
            file.sync().map_err(Error::Sync)?;
        }
        result
    }

    /// Whether the app may act on `result`, which must therefore be durable. It may act on an error, such as a duplicate key,
    /// without ending its transaction.
    fn is_result_final<T>(&self, result: &Result<T, Error>) -> bool {
        result.is_err() || self.handle.is_autocommit()
    }

    /// Releases the snapshot or the lock unless a transaction is open, and replaces an I/O error with its cause.
    fn finish_statement<T>(&mut self, result: Result<T, Error>) -> Result<T, Error> {
        self.receipt = if self.is_result_final(&result) { self.handle.receipt() } else { None };

        let cause = self.handle.finish_statement();
        result.map_err(|error| cause.map_or(error, Error::Cluster))
    }
}

/// Runs the statement to completion, and leaves no parameter in it.
fn read_rows(statement: &mut Statement<'_>, parameters: &[Value], charge: Charge) -> Result<Output, Error> {
    let result = bind_and_read(statement, parameters, charge);
    statement.clear_bindings();
    result
}

fn bind_and_read(statement: &mut Statement<'_>, parameters: &[Value], mut charge: Charge) -> Result<Output, Error> {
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
