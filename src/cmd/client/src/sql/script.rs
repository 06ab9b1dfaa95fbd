//! Runs the statements of a script in one transaction, so that it loads whole or not at all.
//!
//! The transaction begins with the first write, so a script that only reads takes no lock. Inside it, SQLite would reject or ignore
//! `BEGIN`, `VACUUM` and several pragmas, so those are interpreted here.

use cli_base::output::print_hint;
use component_base::errors::printable;
use rusqlite::{ErrorCode, types::Value};
use sqlite_client::statement::{Pragma, is_commit, is_rollback, is_vacuum, starts_with};

use super::{
    SqlError,
    session::{ResultSet, Session},
};

/// The state of a script between its statements.
#[derive(Default)]
pub struct Script {
    /// Whether the script is inside its own `BEGIN`, which is a savepoint.
    has_savepoint: bool,
    has_vacuum: bool,
    defers_foreign_keys: bool,
    /// Whether a row was inserted without a check of its foreign keys.
    has_unchecked_rows: bool,
}

impl Script {
    /// Runs the next statement. After an error, drop the session to roll back.
    pub async fn execute(&mut self, session: &mut Session, sql: &str) -> Result<ResultSet, SqlError> {
        if let Some(pragma) =
            Pragma::parse(sql).filter(|pragma| pragma.value.is_some() || pragma.name == "wal_checkpoint")
        {
            return self.set_pragma(session, &pragma, sql).await;
        }

        if starts_with(sql, &["BEGIN"]) && !self.has_savepoint {
            self.has_savepoint = true;
            return write(session, "SAVEPOINT coracle_script").await;
        }
        if is_commit(sql) || is_rollback(sql) {
            return self.end_savepoint(session, is_rollback(sql)).await;
        }
        if is_vacuum(sql) {
            self.has_vacuum = true;
            return Ok(ResultSet::default());
        }
        if starts_with(sql, &["BEGIN"]) || starts_with(sql, &["SAVEPOINT"]) {
            return write(session, sql).await;
        }

        match read_or_write(session, sql).await {
            // An export of D1 fills each table before it creates the next. SQLite cannot defer a check whose parent table or
            // index is missing.
            Err(SqlError::Sqlite(error))
                if self.defers_foreign_keys
                    && starts_with(sql, &["INSERT", "INTO"])
                    && error.sqlite_error_code().is_none_or(|code| code == ErrorCode::Unknown) =>
            {
                self.has_unchecked_rows = true;
                let was_on = session.set_foreign_keys(false)?;
                let result = session.execute(sql, &[]).await;
                session.set_foreign_keys(was_on)?;
                result
            }
            result => result,
        }
    }

    /// Commits the script.
    pub async fn finish(self, session: &mut Session) -> Result<(), SqlError> {
        if self.has_savepoint {
            return Err(SqlError::OpenTransaction);
        }
        if self.has_unchecked_rows {
            let violations =
                session.execute("SELECT \"table\", parent FROM pragma_foreign_key_check LIMIT 1", &[]).await?;
            if let Some([Value::Text(table), Value::Text(parent)]) = violations.rows.first().map(Vec::as_slice) {
                return Err(SqlError::ForeignKey { table: printable(table), parent: printable(parent) });
            }
            // This resets SQLite's own count of violations, which has missed those rows.
            session.execute("PRAGMA defer_foreign_keys = OFF", &[]).await?;
        }

        if session.is_in_transaction() {
            session.execute("COMMIT", &[]).await.map_err(|error| SqlError::Commit(error.into()))?;
        }
        // The script has taken effect, so it must not be reported as failed.
        if self.has_vacuum
            && let Err(error) = session.execute("VACUUM", &[]).await
        {
            print_hint(&format!("warning: failed to run the script's VACUUM: {error}"));
        }
        Ok(())
    }

    async fn set_pragma(&mut self, session: &mut Session, pragma: &Pragma, sql: &str) -> Result<ResultSet, SqlError> {
        match pragma.name.as_str() {
            // `sqlite3` ignores it inside the script's own transaction.
            "foreign_keys" if !self.has_savepoint => {
                session.set_foreign_keys(pragma.is_on())?;
                Ok(ResultSet::default())
            }
            "defer_foreign_keys" if pragma.is_on() => {
                self.defers_foreign_keys = true;
                write(session, sql).await
            }
            // Turning it off would discard the violations so far.
            "defer_foreign_keys" => Ok(ResultSet::default()),
            _ if pragma.tunes_io() && session.is_in_transaction() => Ok(ResultSet::default()),
            _ if pragma.tunes_io() || pragma.sets_format() => session.execute(sql, &[]).await,
            _ => read_or_write(session, sql).await,
        }
    }

    async fn end_savepoint(&mut self, session: &mut Session, rolls_back: bool) -> Result<ResultSet, SqlError> {
        if !std::mem::take(&mut self.has_savepoint) {
            return Err(SqlError::NoTransaction);
        }
        if rolls_back {
            // `sqlite3` ends the dump of a corrupt file with it.
            print_hint("warning: the script's ROLLBACK has undone its statements since BEGIN");
            session.execute("ROLLBACK TO coracle_script", &[]).await?;
        }
        session.execute("RELEASE coracle_script", &[]).await
    }
}

async fn read_or_write(session: &mut Session, sql: &str) -> Result<ResultSet, SqlError> {
    match session.read(sql, &[]).await? {
        Some(result) => Ok(result),
        None => write(session, sql).await,
    }
}

/// Runs a statement in the script's transaction.
async fn write(session: &mut Session, sql: &str) -> Result<ResultSet, SqlError> {
    if !session.is_in_transaction() {
        session.execute("BEGIN", &[]).await?;
    }
    session.execute(sql, &[]).await
}
