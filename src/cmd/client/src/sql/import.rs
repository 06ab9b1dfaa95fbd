//! Replaces a database with the content of an SQLite file, in one commit.
//!
//! SQLite's backup API first copies the file to a temporary one. That includes its write-ahead log, and is consistent
//! even if the file is in use. The copy is then checked, and streamed to the servers.

use std::{
    fs::{self, File},
    io,
    path::Path,
    sync::Arc,
};

use cli_base::{CliError, output::print_hint, platform::FileExt};
use component_base::{Clock, Entropy, OsEntropy, SystemClock, errors::printable};
use rollout::database::{Catalog, LOCK_TIMEOUT};
use rusqlite::{
    Connection, ErrorCode, OpenFlags,
    backup::{Backup, StepResult},
    ffi,
};
use sqlite_client::{Database, Snapshot, WriteLock, configure};
use sqlite_proto::{DATABASE_BYTES_MAX, PAGE_BYTES, Page, page_count};
use tempfile::NamedTempFile;
use tokio::task::spawn_blocking;

use super::{SqlError, database_size, migration_record, progress_bar, replaced, schema_record};
use crate::{ClientError, export_file::journals};

/// The offset of the header's write and read versions, and their values for a database that is not in WAL mode.
const FORMAT_VERSIONS: (u64, [u8; 2]) = (18, [1, 1]);
/// The offset of the header's schema cookie.
const SCHEMA_COOKIE: usize = 40;

/// Like `coracle sql import`, but keeps a copy of an existing database. Returns the new size.
pub async fn restore_file(catalog: &Catalog, name: &str, path: &Path, may_replace: bool) -> Result<u64, ClientError> {
    let copy = replaced::name(name, &format!("{:.3}", SystemClock.now()));
    let saved = match database_size(catalog, name).await {
        Ok(_) if may_replace => Some(catalog.open(&copy)),
        Ok(_) | Err(SqlError::NotFound { .. }) => None,
        Err(error) => return Err(error.into()),
    };

    // A snapshot's database lacks a record only if no migration had run on it.
    let migrated_to = Some(migration_record::NO_MIGRATION);
    let size = import_file(&catalog.open(name), name, path, may_replace, migrated_to, saved.as_ref()).await?;
    if saved.is_some() {
        replaced::print_location(catalog, &copy);
    }
    Ok(size)
}

/// Replaces a database with the SQLite file at `path`, and returns its size. Without `may_replace`, it must not exist. Its content
/// moves to `saved`.
pub(super) async fn import_file(
    database: &Arc<Database>,
    name: &str,
    path: &Path,
    may_replace: bool,
    migrated_to: Option<&str>,
    saved: Option<&Arc<Database>>,
) -> Result<u64, ClientError> {
    let dir = crate::export_file::temp_dir();
    let copy = NamedTempFile::with_prefix_in("coracle-import-", &dir).map_err(CliError::file(&dir))?;

    let importing = async {
        let source = path.to_owned();
        let target = copy.path().to_owned();
        spawn_blocking(move || prepare(&source, &target)).await.map_err(io::Error::other)??;

        let mut lock = match saved {
            Some(saved) => save(database, saved).await.map_err(|error| SqlError::NotSaved(error.into()))?,
            None => database.lock(LOCK_TIMEOUT).await?,
        };
        if lock.snapshot().size() > 0 && !may_replace {
            return Err(SqlError::NotConfirmed { action: "replace", name: name.to_owned() });
        }
        schema_record::carry_over(lock.snapshot(), copy.path())?;
        migration_record::carry_over(lock.snapshot(), copy.path(), migrated_to)?;

        // This unlinks the file, so that not even SIGKILL leaves it behind.
        let copy = copy.into_file();
        copy.write_all_at(&new_schema_cookie(lock.snapshot()).await?, SCHEMA_COOKIE as u64)?;
        upload(&mut lock, &copy).await
    };
    Ok(importing.await.map_err(|error| SqlError::Import { path: path.to_owned(), source: error.into() })?)
}

/// Copies `database`, and returns its lock.
async fn save(database: &Arc<Database>, copy: &Arc<Database>) -> Result<WriteLock, SqlError> {
    let mut saved = replaced::prefill(database, copy).await?;
    let lock = database.lock(LOCK_TIMEOUT).await?;
    saved.replace(lock.snapshot()).await?;
    Ok(lock)
}

/// Copies the database at `source` into the empty file `target`, and validates it.
fn prepare(source: &Path, target: &Path) -> Result<(), SqlError> {
    copy(&open_source(source)?, target)?;
    let (offset, versions) = FORMAT_VERSIONS;
    File::options().write(true).open(target)?.write_all_at(&versions, offset)?;

    let copy = open(target, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    match check(&copy, None) {
        Err(SqlError::Sqlite(error)) if is_statement_error(&error) => check_each_table(&copy),
        result => result,
    }
}

/// Checks the tables of a database that uses a collation or function of its application, except for those that need it.
fn check_each_table(copy: &Connection) -> Result<(), SqlError> {
    let mut tables = copy.prepare("SELECT name FROM sqlite_schema WHERE type = 'table'")?;
    for table in tables.query_map([], |row| row.get::<_, String>(0))? {
        let table = table?;
        match check(copy, Some(&table)) {
            Err(SqlError::Sqlite(error)) if is_statement_error(&error) => {
                let cause = SqlError::Sqlite(error);
                print_hint(&format!("warning: statements on table {} can fail: {cause}", printable(&table)));
            }
            result => result?,
        }
    }
    Ok(())
}

/// Whether the error is `SQLITE_ERROR`, as for an unknown name, and not one of the file.
fn is_statement_error(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::Unknown)
}

/// Checks one table, or the whole database up to its first fault.
fn check(copy: &Connection, table: Option<&str>) -> Result<(), SqlError> {
    let verdict = copy.query_row("SELECT * FROM pragma_quick_check(?)", [table.unwrap_or("1")], |row| {
        Ok(String::from_utf8_lossy(row.get_ref(0)?.as_bytes()?).into_owned())
    })?;
    if verdict == "ok" { Ok(()) } else { Err(SqlError::Corrupt(verdict)) }
}

/// Opens a database in a read transaction, and checks its size.
fn open_source(path: &Path) -> Result<Connection, SqlError> {
    // An absolute path is never taken for a URI.
    let path = dunce::canonicalize(path)?;
    if !fs::metadata(&path)?.is_file() {
        return Err(io::Error::other("not a regular file").into());
    }
    // SQLite does not report why it cannot open a file.
    drop(File::open(&path)?);

    let is_read_only = |error: &rusqlite::Error| {
        matches!(error.sqlite_error_code(), Some(ErrorCode::CannotOpen | ErrorCode::ReadOnly))
    };
    let (source, size) = match begin_read(&path) {
        // WAL mode needs a writable directory. Without a log, no other process has the database open.
        Err(error) if is_read_only(&error) && !journals(&path).iter().any(|journal| journal.exists()) => {
            let escaped: String =
                path.as_os_str().as_encoded_bytes().iter().map(|byte| format!("%{byte:02x}")).collect();
            begin_read(format!("file:{escaped}?immutable=1").as_ref())?
        }
        result => result?,
    };

    match size {
        0 => Err(SqlError::EmptyFile),
        1..=DATABASE_BYTES_MAX => Ok(source),
        _ => Err(SqlError::TooLarge(size)),
    }
}

/// Returns a connection with an open transaction, and the size of its database.
fn begin_read(path: &Path) -> rusqlite::Result<(Connection, u64)> {
    let source = open(path, OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI)?;
    source.execute_batch("BEGIN")?;

    let pragma = |name: &str| source.query_row(&format!("PRAGMA {name}"), [], |row| row.get::<_, u32>(0));
    let size = u64::from(pragma("page_count")?) * u64::from(pragma("page_size")?);
    Ok((source, size))
}

fn copy(source: &Connection, target: &Path) -> rusqlite::Result<()> {
    let mut target = Connection::open_with_flags(target, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    target.execute_batch("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")?;

    // The source is already locked, and nothing else uses the target.
    match Backup::new(source, &mut target)?.step(-1)? {
        StepResult::Done => Ok(()),
        _ => Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_BUSY), None)),
    }
}

pub(super) fn open(path: &Path, flags: OpenFlags) -> rusqlite::Result<Connection> {
    let connection = Connection::open_with_flags(path, flags)?;
    configure(&connection)?;
    Ok(connection)
}

/// Returns a schema cookie that makes open connections reload the schema.
///
/// It is random, because an idle connection can have the cookie of any earlier version, even of a deleted database.
async fn new_schema_cookie(replaced: &Snapshot) -> Result<[u8; 4], SqlError> {
    let header = if replaced.size() > 0 { replaced.read(0, 1).await?.pop() } else { None };
    loop {
        let mut cookie = [0; 4];
        OsEntropy.fill(&mut cookie);
        // Above the cookies that count from 0, and far below the overflow of a signed integer.
        cookie[0] = cookie[0] % 64 + 1;
        if header.as_ref().is_none_or(|page| !page.data[SCHEMA_COOKIE..].starts_with(&cookie)) {
            return Ok(cookie);
        }
    }
}

async fn upload(lock: &mut WriteLock, file: &File) -> Result<u64, SqlError> {
    let size = file.metadata()?.len();
    let progress = progress_bar(size);

    let mut commit = lock.begin_commit(size);
    for number in 0..page_count(size) {
        // If SQLite's pages are smaller than those of the servers, the last one is padded.
        let offset = u64::from(number) * PAGE_BYTES as u64;
        let length = (size - offset).min(PAGE_BYTES as u64);
        let mut data = vec![0; PAGE_BYTES];
        file.read_exact_at(&mut data[..length as usize], offset)?;

        commit.write(Page { number, data: data.into() }).await?;
        progress.inc(length);
    }
    commit.finish().await?;
    Ok(size)
}
