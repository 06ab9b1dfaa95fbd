//! Carries the record of schema files over to an imported database.
//!
//! Without it, the app's unchanged schema file would run on the imported data whenever a Pod next starts.

use std::{collections::BTreeSet, path::Path};

use cli_base::output::print_hint;
use rollout::database::on_snapshot;
use rusqlite::OpenFlags;
use sqlite_client::{Snapshot, schema_record};

use super::{SqlError, import::open};

type Checksums = BTreeSet<Vec<u8>>;

/// Adds the record of `replaced` to the database file `copy`.
pub fn carry_over(replaced: &Snapshot, copy: &Path) -> Result<(), SqlError> {
    let checksums = match read_replicated(replaced) {
        // A corrupt database must stay replaceable.
        Err(SqlError::Sqlite(_)) => {
            print_hint("warning: the replaced database is unreadable, so the app's schema file may run again");
            return Ok(());
        }
        checksums => checksums?,
    };
    if checksums.is_empty() {
        return Ok(());
    }

    let copy = open(copy, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    let missing = &checksums - &read(&copy)?;
    if missing.is_empty() {
        return Ok(());
    }

    copy.execute_batch("PRAGMA journal_mode = MEMORY; PRAGMA synchronous = OFF")?;
    copy.execute(schema_record::CREATE, [])?;
    for checksum in missing {
        copy.execute(schema_record::INSERT, [checksum])?;
    }
    print_hint(
        "warning: the app's schema file has not run on this data, and will not; if the data needs it, run `coracle sql APP < FILE`",
    );
    Ok(())
}

/// Whether a schema file has run on the database, as far as it can be read.
pub fn exists(snapshot: &Snapshot) -> bool {
    read_replicated(snapshot).is_ok_and(|checksums| !checksums.is_empty())
}

fn read_replicated(snapshot: &Snapshot) -> Result<Checksums, SqlError> {
    Ok(on_snapshot(snapshot, read)?)
}

fn read(connection: &rusqlite::Connection) -> rusqlite::Result<Checksums> {
    if !connection.prepare(schema_record::EXISTS)?.exists([])? {
        return Ok(Checksums::new());
    }
    connection.prepare(schema_record::LIST)?.query_map([], |row| row.get(0))?.collect()
}
