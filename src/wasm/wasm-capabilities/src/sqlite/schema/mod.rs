//! Schema files, the equivalent of `spin up --sqlite @FILE`, and the [migrations](migrate) that follow them.
//!
//! Each content of `NAME.sql` runs once on the database `NAME`, in one transaction that also records its checksum. The runtime
//! applies the files before the container becomes ready. `open` checks too, for callers that do not wait for readiness.

mod copies;
mod migrate;
#[cfg(test)]
pub(super) mod migrate_tests;
mod reset;
mod script;
#[cfg(test)]
pub(super) mod tests;

use std::{
    fs, io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
};

use fs_utils::confined_dir::{ConfinedDir, Symlinks, proc_fd_path, read_regular_file};
use futures::FutureExt;
use rustix::{fs::OFlags, io::Errno};
use sha2::{Digest, Sha256};
use sqlite_client::{migrations::DATABASE, schema_record};

use self::script::Script;
pub(super) use self::{
    migrate::Migrations,
    script::{ScriptError, Statement},
};
use super::{
    Error, Sqlite,
    bindings::{RowResult, Value},
    connection::Connection,
    session::MAX_SQL_BYTES,
};
use crate::{ConfigError, ContainerContext, Host, error::PathError};

/// The schema files and migrations of one component's databases.
#[derive(Clone)]
pub struct SchemaFiles {
    sqlite: Arc<Sqlite>,
}

/// A schema file or migration was not applied, and its database is unchanged.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct SchemaError(Error);

impl SchemaError {
    /// Whether the database was unreachable or locked, so that the same file can succeed later.
    pub fn is_transient(&self) -> bool {
        self.0.is_transient()
    }
}

impl SchemaFiles {
    /// Returns `None` unless the Pod has schema files or migrations.
    pub(crate) fn of(sqlite: &Arc<Sqlite>) -> Option<Self> {
        (sqlite.schema_dir.is_some() || sqlite.migrations.is_some()).then(|| Self { sqlite: sqlite.clone() })
    }

    /// Applies the file of each database that the component may open, and then the migrations. Dropping the future
    /// rolls back the current transaction.
    ///
    /// # Errors
    /// Fails at the first file that cannot be read or applied.
    pub async fn apply_all(&self) -> Result<(), SchemaError> {
        if let Some(dir) = self.sqlite.schema_dir.clone() {
            let list = move |host: &dyn Host| {
                let names = host.open_dir(&dir).and_then(|opened| file_stems(&opened, ".sql"));
                names.map_err(|source| Error::ReadSchema { path: dir, source })
            };
            for name in self.sqlite.run_blocking(list).await.map_err(SchemaError)? {
                if self.sqlite.check_name(&name).is_ok() {
                    self.apply_file(&name).await.map_err(SchemaError)?;
                }
            }
        }
        self.migrate().await.map_err(SchemaError)
    }

    /// Applies the file and the migrations of the database `name`, unless the container has done so.
    pub(super) async fn apply(&self, name: &str) -> Result<(), Error> {
        self.apply_file(name).await?;
        if name == DATABASE { self.migrate().await } else { Ok(()) }
    }

    async fn migrate(&self) -> Result<(), Error> {
        let is_migrated = &self.sqlite.shared.is_migrated;
        if let Some(migrations) = &self.sqlite.migrations
            && !is_migrated.load(Ordering::Relaxed)
        {
            // Another component may be the one that opens the database, and its schema file comes first.
            self.apply_file(DATABASE).await?;
            // Boxed, because every `open` allocates the enclosing future.
            migrations.apply(&self.sqlite).boxed().await?;
            is_migrated.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    async fn apply_file(&self, name: &str) -> Result<(), Error> {
        let Some(dir) = &self.sqlite.schema_dir else { return Ok(()) };
        if self.sqlite.shared.initialized.lock().contains(name) {
            return Ok(());
        }

        let path = dir.join(format!("{name}.sql"));
        let read = {
            let path = path.clone();
            move |host: &dyn Host| SchemaFile::read(host, &path).map_err(|source| Error::ReadSchema { path, source })
        };
        let Some(file) = self.sqlite.run_blocking(read).await? else { return Ok(()) };

        // The file's pragmas must not reach a connection of the guest.
        let connection = Connection::open_for_schema(self.sqlite.clone(), name).await?;
        let result = file.apply(&self.sqlite, &connection).await;
        result.map_err(|source| Error::ApplySchema { path, source: Box::new(source) })?;

        self.sqlite.shared.initialized.lock().insert(name.to_owned());
        Ok(())
    }
}

struct SchemaFile {
    sql: String,
    /// Of the bytes before they are decoded.
    checksum: Vec<u8>,
}

impl SchemaFile {
    /// Returns `None` if the file does not exist. This blocks.
    fn read(host: &dyn Host, path: &Path) -> io::Result<Option<Self>> {
        let (dir, name) = path.parent().zip(path.file_name()).ok_or(io::ErrorKind::InvalidFilename)?;
        let Some(bytes) = read_file(host, dir, Path::new(name))? else { return Ok(None) };
        Ok(Some(Self { sql: fs_utils::text::decode(&bytes)?, checksum: Sha256::digest(&bytes).to_vec() }))
    }

    /// Runs the file unless the database records it. After an error, drop the connection to roll back.
    async fn apply(self, sqlite: &Sqlite, connection: &Connection) -> Result<(), Error> {
        let Self { sql, checksum } = self;
        // A restart needs neither the write lock nor free space.
        if recorded(connection).await?.contains(&checksum) {
            return Ok(());
        }

        let script = sqlite.run_blocking(move |_| Ok(Script::parse(&sql)?)).await?;
        for pragma in &script.format_pragmas {
            execute(connection, pragma).await?;
        }

        connection.begin_script(&script.statements).await?;
        let earlier = recorded(connection).await?;
        // Another replica had the lock first.
        if earlier.contains(&checksum) {
            return Ok(());
        }

        reset::check(connection, &script.statements).await?;
        match connection.run_script(script.statements).await {
            Err(error) if !earlier.is_empty() && !error.is_transient() => return Err(Error::Rerun(Box::new(error))),
            result => result?,
        }
        execute(connection, schema_record::CREATE).await?;
        connection.execute(schema_record::INSERT.to_owned(), vec![Value::Blob(checksum)]).await?;
        execute(connection, "COMMIT").await?;

        if script.has_vacuum {
            vacuum(sqlite, connection).await;
        }
        Ok(())
    }
}

/// Returns the directory that a Pod annotation names, which must be on a volume.
pub(super) fn mounted_dir(
    context: &ContainerContext<'_>,
    annotation: &'static str,
) -> Result<Option<PathBuf>, ConfigError> {
    match context.annotations.get(annotation).map(PathBuf::from) {
        Some(dir) if context.volume_of(&dir).is_none() => {
            Err(ConfigError::annotation(annotation, PathError::NotOnVolume(dir)))
        }
        dir => Ok(dir),
    }
}

/// Reads the file at `path` in `dir`. Returns `None` if it does not exist. This blocks.
fn read_file(host: &dyn Host, dir: &Path, path: &Path) -> io::Result<Option<Vec<u8>>> {
    // The files of a ConfigMap are symlinks within the volume.
    let dir = host.open_dir(dir)?;
    let dir = ConfinedDir::open(&proc_fd_path(&dir), Symlinks::Beneath)?;
    let file = match dir.open_at(path, OFlags::PATH) {
        Err(Errno::NOENT | Errno::NOTDIR) => return Ok(None),
        file => file?,
    };

    let limit = u64::from(MAX_SQL_BYTES.unsigned_abs());
    let bytes = read_regular_file(&proc_fd_path(&file), limit + 1)?;
    if bytes.len() as u64 > limit {
        return Err(io::Error::other(format!("the file is larger than {} MiB", limit >> 20)));
    }
    Ok(Some(bytes))
}

/// Only logs an error, because the file has been applied and must not be reported as failed.
async fn vacuum(sqlite: &Sqlite, connection: &Connection) {
    if let Err(error) = execute(connection, "VACUUM").await {
        sqlite.host.log(&format!("sqlite: failed to run the VACUUM of a schema file or migration: {error}"));
    }
}

/// Returns the checksums of the files that have run on the database.
async fn recorded(connection: &Connection) -> Result<Vec<Vec<u8>>, Error> {
    if execute(connection, schema_record::EXISTS).await?.is_empty() {
        return Ok(Vec::new());
    }

    let values = execute(connection, schema_record::LIST).await?.into_iter().flat_map(|row| row.values);
    Ok(values.filter_map(|value| if let Value::Blob(checksum) = value { Some(checksum) } else { None }).collect())
}

async fn execute(connection: &Connection, sql: &str) -> Result<Vec<RowResult>, Error> {
    Ok(connection.execute(sql.to_owned(), Vec::new()).await?.batch.rows)
}

/// Returns the stems of the files in `dir` that end with `suffix`, in order. This blocks.
fn file_stems(dir: &OwnedFd, suffix: &str) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(proc_fd_path(dir))? {
        let file_name = entry?.file_name();
        names.extend(file_name.to_str().and_then(|name| name.strip_suffix(suffix)).map(str::to_owned));
    }

    names.sort();
    Ok(names)
}
