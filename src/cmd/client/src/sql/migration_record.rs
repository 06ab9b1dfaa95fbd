//! Prepares the record of migrations of an imported database.

use std::path::Path;

use rollout::{database::DatabaseError, migrations::record};
use rusqlite::OpenFlags;
use sqlite_client::{
    Snapshot,
    migrations::{self, Source},
};

use super::{SqlError, import::open};

/// The value of `--migrated-to` for data on which no migration has run.
pub const NO_MIGRATION: &str = "none";

/// Prepares the database file `path` for replacing `replaced`.
///
/// A file with a record keeps it. Any other gets that of `replaced` up to `migrated_to`, which only the user knows: a migration that
/// runs again can delete data, and one that is skipped can leave it wrong.
pub(super) fn carry_over(replaced: &Snapshot, path: &Path, migrated_to: Option<&str>) -> Result<(), SqlError> {
    let mut applied = match record::read(replaced) {
        // A corrupt database must stay replaceable.
        Err(DatabaseError::Sqlite(_)) => Vec::new(),
        records => records?,
    };
    applied.retain(|record| record.source == Source::Coracle);

    let file = open(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    // So must a file in which another table has one of these names.
    let Ok(mut imported) = record::query(&file) else { return Ok(()) };
    imported.retain(|record| record.source != Source::SchemaFile);
    file.execute_batch("PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF")?;

    // The app's copy is not an earlier state of this data.
    if imported.iter().any(|record| !record.copy.is_empty()) {
        file.execute(migrations::CLEAR_COPY, [])?;
    }
    if !imported.is_empty() || migrated_to == Some(NO_MIGRATION) || (applied.is_empty() && migrated_to.is_none()) {
        return Ok(());
    }

    let Some(last) = applied.iter().position(|record| Some(record.name.as_str()) == migrated_to) else {
        return Err(SqlError::UnknownMigrations(applied.into_iter().map(|record| record.name).collect()));
    };
    file.execute(migrations::CREATE, [])?;
    for record in &applied[..=last] {
        file.execute(migrations::INSERT, [record.name.as_str(), record.checksum.as_str(), "", ""])?;
    }
    Ok(())
}
