//! Reads a database's record of migrations.

use rusqlite::{Connection, Row};
use sqlite_client::{
    Snapshot,
    migrations::{self, Record, Source},
};

use crate::database::{DatabaseError, on_snapshot};

/// Like [`query`], for a version of a replicated database.
pub fn read(snapshot: &Snapshot) -> Result<Vec<Record>, DatabaseError> {
    on_snapshot(snapshot, query)
}

/// Returns the rows of all record tables.
pub fn query(connection: &Connection) -> rusqlite::Result<Vec<Record>> {
    let mut records = Vec::new();
    for table in rows(connection, migrations::TABLES)? {
        let Some((source, sql)) = Source::of(&table) else { continue };
        records.extend(rows(connection, &sql)?.into_iter().map(|row| Record::new(source, row)));
    }
    Ok(records)
}

/// Returns rows with an empty string for each value that is not text.
fn rows(connection: &Connection, sql: &str) -> rusqlite::Result<Vec<Vec<String>>> {
    let mut statement = connection.prepare(sql)?;
    let columns = statement.column_count();
    let texts = |row: &Row<'_>| -> rusqlite::Result<Vec<String>> {
        Ok((0..columns).map(|index| row.get::<_, String>(index).unwrap_or_default()).collect())
    };
    statement.query_map([], texts)?.collect()
}
