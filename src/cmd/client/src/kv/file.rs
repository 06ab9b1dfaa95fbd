//! Exports and imports, as SQLite files that the file backend can also open.

use std::{path::Path, pin::pin};

use bytes::Bytes;
use futures::{TryStreamExt, future::try_join_all};
use keyvalue_proto::{Action, BATCH_OPERATIONS_MAX, Operation, VALUE_BYTES_MAX};
use rusqlite::{Connection, OpenFlags, Row};

use super::{KvError, store::Store};
use crate::{ClientError, export_file::ExportFile};

const SCHEMA: &str = "
    CREATE TABLE entries (store TEXT NOT NULL, key TEXT NOT NULL, value BLOB NOT NULL, PRIMARY KEY (store, key));
    PRAGMA user_version = 1;";
/// Even the largest values arrive before the client's timeout, at the default read rate.
const CONCURRENT_READS: usize = 32;

/// Returns the number of entries. The file appears only when it is complete.
pub async fn export(store: &Store, path: &Path) -> Result<usize, ClientError> {
    let out = ExportFile::create(path)?;
    let count = write_entries(store, out.path()).await?;
    out.persist()?;
    Ok(count)
}

async fn write_entries(store: &Store, path: &Path) -> Result<usize, KvError> {
    let file = Connection::open(path)?;
    file.execute_batch(&format!("BEGIN; {SCHEMA}"))?;
    let mut insert = file.prepare("INSERT INTO entries VALUES (?, ?, ?)")?;

    let mut count = 0;
    let reads = store.keys().map_ok(|key| async move { Ok((store.get(&key).await?, key)) });
    let mut entries = pin!(reads.try_buffered(CONCURRENT_READS));
    while let Some((value, key)) = entries.try_next().await? {
        // A guest may have deleted the key since it was listed.
        if let Some(value) = value {
            insert.execute((store.label(), key, &value[..]))?;
            count += 1;
        }
    }

    file.execute_batch("COMMIT")?;
    Ok(count)
}

/// Returns the number of entries. All are validated before the first is written.
pub async fn import(store: &Store, path: &Path) -> Result<usize, KvError> {
    let file = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_ONLY)?;
    let mut stores = file.prepare("SELECT DISTINCT store FROM entries")?;
    let found: Vec<String> = stores.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
    let wanted = if found.contains(&store.name) { store.name.as_str() } else { store.label() };
    if !found.is_empty() && !found.iter().any(|name| name == wanted) {
        return Err(KvError::NoSuchStore { wanted: wanted.to_owned(), found });
    }

    let mut select = file.prepare("SELECT key, CAST(value AS BLOB) FROM entries WHERE store = ?")?;
    for entry in select.query_map([wanted], read_entry)? {
        let (key, value) = entry?;
        Operation::new(&store.name, &key, Action::Set(value)).validate()?;
    }

    let entries = select.query_map([wanted], read_entry)?;
    write_batches(store, entries).await
}

/// Sets the entries, and returns their number.
pub async fn write_batches<E>(
    store: &Store,
    mut entries: impl Iterator<Item = Result<(String, Bytes), E>>,
) -> Result<usize, KvError>
where
    KvError: From<E>,
{
    let mut imported = 0;
    loop {
        let batch = next_batch(&mut entries)?;
        if batch.is_empty() {
            return Ok(imported);
        }

        let writes = batch.iter().map(|(key, value)| store.write(key, Action::Set(value.clone())));
        if let Err(error) = try_join_all(writes).await {
            return Err(KvError::PartialImport { imported, source: error.into() });
        }
        imported += batch.len();
    }
}

fn read_entry(row: &Row<'_>) -> rusqlite::Result<(String, Bytes)> {
    Ok((row.get(0)?, row.get::<_, Vec<u8>>(1)?.into()))
}

/// With more in flight, writes would time out while they wait for the rate limit.
fn next_batch<E>(entries: impl Iterator<Item = Result<(String, Bytes), E>>) -> Result<Vec<(String, Bytes)>, E> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    for entry in entries.take(BATCH_OPERATIONS_MAX) {
        let (key, value) = entry?;
        bytes += value.len();
        batch.push((key, value));
        if bytes >= VALUE_BYTES_MAX / 2 {
            break;
        }
    }
    Ok(batch)
}
