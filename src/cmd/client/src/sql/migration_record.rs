//! Reads a database's record of migrations, and prepares that of an imported one.

use std::path::Path;

use rusqlite::{Connection, OpenFlags, Row};
use sqlite_client::{
    Snapshot,
    migrations::{self, Record, Source},
};

use super::{SqlError, import::open, schema_record::on_snapshot};
use crate::output::{print_hint, printable};

/// Returns the rows of all record tables. This needs the multi-threaded runtime.
pub fn read(snapshot: &Snapshot) -> Result<Vec<Record>, SqlError> {
    on_snapshot(snapshot, query)
}

/// Prepares the database file `path` for replacing `replaced`.
///
/// A file with a record keeps it. Any other gets that of `replaced`, or else every migration would run on its data.
pub(super) fn carry_over(replaced: &Snapshot, path: &Path) -> Result<(), SqlError> {
    let mut applied = match read(replaced) {
        // A corrupt database must stay replaceable.
        Err(SqlError::Sqlite(_)) => Vec::new(),
        records => records?,
    };
    applied.retain(|record| record.source == Source::Coracle);

    let file = open(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    // So must a file in which another table has one of these names.
    let Ok(mut imported) = query(&file) else { return Ok(()) };
    imported.retain(|record| record.source != Source::SchemaFile);
    file.execute_batch("PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF")?;

    // The app's copy is not an earlier state of this data.
    if imported.iter().any(|record| !record.copy.is_empty()) {
        file.execute(migrations::CLEAR_COPY, [])?;
    }
    let Some(last) = applied.last() else { return Ok(()) };

    if imported.is_empty() {
        file.execute(migrations::CREATE, [])?;
        for record in &applied {
            file.execute(migrations::INSERT, [record.name.as_str(), record.checksum.as_str(), "", ""])?;
        }
        let last = printable(&last.name);
        print_hint(&format!("warning: the file records no migrations, so those up to {last} count as applied to it"));
    }
    Ok(())
}

fn query(connection: &Connection) -> rusqlite::Result<Vec<Record>> {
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
