//! Runs statements on a replicated database.
//!
//! A statement first runs on a snapshot. If it writes or is part of a transaction, it runs under the write lock.

use std::sync::Arc;

use rollout::database::LOCK_TIMEOUT;
use rusqlite::{
    Batch, ErrorCode, Statement,
    config::DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY,
    fallible_iterator::FallibleIterator,
    params_from_iter,
    types::{Value, ValueRef},
};
use sqlite_client::{Access, Connection, Database, Error, statement::starts_with};
use tokio::{runtime::Handle, task::block_in_place};

use super::{SqlError, authorizer, dump};

/// The result of a statement. It has no columns unless the statement is a query.
///
/// Rows are collected before they are printed, because a statement can still fail or run again after its last row.
#[derive(Default)]
pub struct ResultSet {
    pub columns: Vec<String>,
    pub rows: Vec<Vec<Value>>,
}

pub struct Session {
    connection: Connection,
    database: Arc<Database>,
}

impl Session {
    pub fn open(database: Arc<Database>) -> Result<Self, SqlError> {
        let connection = Connection::open()?;
        authorizer::install(&connection);
        Ok(Self { connection, database })
    }

    pub fn is_in_transaction(&self) -> bool {
        !self.connection.is_autocommit()
    }

    /// Turns the enforcement of foreign keys on or off, also in a transaction. Returns whether it was on.
    pub fn set_foreign_keys(&self, is_on: bool) -> Result<bool, SqlError> {
        let was_on = self.connection.db_config(SQLITE_DBCONFIG_ENABLE_FKEY)?;
        self.connection.set_db_config(SQLITE_DBCONFIG_ENABLE_FKEY, is_on)?;
        Ok(was_on)
    }

    /// Runs one statement to completion. This needs the multi-threaded runtime.
    pub async fn execute(&mut self, sql: &str, parameters: &[&str]) -> Result<ResultSet, SqlError> {
        if let Some(result) = self.read(sql, parameters).await? {
            return Ok(result);
        }

        let is_in_transaction = self.is_in_transaction();
        loop {
            if !is_in_transaction || !self.connection.is_locked() {
                self.lock().await?;
            }
            match block_in_place(|| self.attempt(sql, parameters)) {
                // The lock was lost in a failover, and the statement has had no effect.
                Err(SqlError::Cluster(Error::Conflict)) if !is_in_transaction => {}
                result => return result,
            }
        }
    }

    /// Runs a statement on a snapshot. Returns `None`, with no effect, if it needs the write lock.
    pub async fn read(&mut self, sql: &str, parameters: &[&str]) -> Result<Option<ResultSet>, SqlError> {
        // SQLite would run the part before it.
        if sql.contains('\0') {
            return Err(SqlError::Nul);
        }
        // Even a read in a transaction needs the lock: a later write could not wait for it.
        if self.is_in_transaction() {
            return Ok(None);
        }

        self.connection.begin(Access::Read(self.database.snapshot().await?), Handle::current());
        match block_in_place(|| self.attempt(sql, parameters)) {
            // The statement writes.
            Err(SqlError::Sqlite(error)) if error.sqlite_error_code() == Some(ErrorCode::DatabaseBusy) => Ok(None),
            // Under the lock, nothing overwrites the pages of a long read.
            Err(SqlError::Cluster(Error::SnapshotTooOld)) => Ok(None),
            result => result.map(Some),
        }
    }

    async fn lock(&mut self) -> Result<(), SqlError> {
        self.connection.begin(Access::Write(self.database.lock(LOCK_TIMEOUT).await?), Handle::current());
        Ok(())
    }

    fn attempt(&self, sql: &str, parameters: &[&str]) -> Result<ResultSet, SqlError> {
        let result = self.run(sql, parameters);
        self.connection.release();

        let cause = self.connection.take_error().map(SqlError::Cluster);
        let cause = cause.or(authorizer::take_denial().map(SqlError::Denied));
        result.map_err(|error| cause.unwrap_or(error))
    }

    fn run(&self, sql: &str, parameters: &[&str]) -> Result<ResultSet, SqlError> {
        dump::follow_writable_schema(&self.connection, sql)?;

        // Migrations rebuild a table by dropping it, and expect foreign keys to be off, as they are by default in
        // `sqlite3`.
        let suspends_foreign_keys = starts_with(sql, &["DROP", "TABLE"]) && self.set_foreign_keys(false)?;

        let result = Batch::new(&self.connection, sql).next().and_then(|statement| match statement {
            Some(statement) => read_rows(statement, parameters),
            None => Ok(ResultSet::default()),
        });
        if suspends_foreign_keys {
            self.set_foreign_keys(true)?;
        }
        Ok(result?)
    }
}

fn read_rows(mut statement: Statement<'_>, parameters: &[&str]) -> rusqlite::Result<ResultSet> {
    let mut rows = Vec::new();
    let mut cursor = statement.query(params_from_iter(parameters))?;
    while let Some(row) = cursor.next()? {
        let values = (0..row.as_ref().column_count()).map(|index| row.get_ref(index).map(to_owned));
        rows.push(values.collect::<Result<_, _>>()?);
    }
    drop(cursor);

    // Read last, because the first step prepares the statement again if the schema has changed.
    Ok(ResultSet { columns: statement.column_names().map(str::to_owned).collect(), rows })
}

/// SQLite does not validate text. Text that is not UTF-8 becomes a blob, so that no byte is lost.
fn to_owned(value: ValueRef<'_>) -> Value {
    match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(integer) => Value::Integer(integer),
        ValueRef::Real(real) => Value::Real(real),
        ValueRef::Text(text) => {
            String::from_utf8(text.to_vec()).map_or_else(|error| Value::Blob(error.into_bytes()), Value::Text)
        }
        ValueRef::Blob(blob) => Value::Blob(blob.to_vec()),
    }
}
