//! Prepares the record of migrations of an imported database.

use std::path::Path;

use cli_base::output::print_hint;
use component_base::errors::printable;
use rollout::{database::DatabaseError, migrations::record};
use rusqlite::OpenFlags;
use sqlite_client::{
    Snapshot,
    migrations::{self, Source},
};

use super::{SqlError, import::open};

/// Prepares the database file `path` for replacing `replaced`.
///
/// A file with a record keeps it. Any other gets that of `replaced`, or else every migration would run on its data.
pub(super) fn carry_over(replaced: &Snapshot, path: &Path) -> Result<(), SqlError> {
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
