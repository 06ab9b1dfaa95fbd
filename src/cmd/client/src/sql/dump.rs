//! Loads the virtual tables of a `sqlite3` dump, which inserts their definitions into `sqlite_schema`.
//!
//! SQLite's defensive mode forbids that. It is lifted only inside a transaction, which is rolled back unless the schema
//! is valid.

use rusqlite::{Connection, config::DbConfig::SQLITE_DBCONFIG_DEFENSIVE};
use sqlite_client::statement::{Pragma, is_commit, starts_with};

use super::SqlError;

/// Leaves or restores defensive mode for the statement `sql`, which runs next.
pub fn follow_writable_schema(connection: &Connection, sql: &str) -> Result<(), SqlError> {
    let pragma = Pragma::parse(sql).filter(|pragma| pragma.name == "writable_schema" && pragma.value.is_some());
    if pragma.as_ref().is_some_and(Pragma::is_on) {
        if connection.is_autocommit() {
            return Err(SqlError::WritableSchema);
        }
        connection.set_db_config(SQLITE_DBCONFIG_DEFENSIVE, false)?;
        return Ok(());
    }

    let may_commit = || is_commit(sql) || starts_with(sql, &["RELEASE"]) || connection.is_autocommit();
    if connection.db_config(SQLITE_DBCONFIG_DEFENSIVE)? || !(pragma.is_some() || may_commit()) {
        return Ok(());
    }

    connection.execute_batch("PRAGMA writable_schema = RESET")?;
    connection.set_db_config(SQLITE_DBCONFIG_DEFENSIVE, true)?;
    // This parses the schema again.
    let validated = connection.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()));
    if validated.is_err() && !connection.is_autocommit() {
        connection.execute_batch("ROLLBACK")?;
    }
    Ok(validated?)
}
