//! Schema files, the equivalent of `spin up --sqlite @FILE`.

use std::{
    io,
    path::{Path, PathBuf},
};

use fs_utils::confined_dir::{ConfinedDir, Symlinks, proc_fd_path, read_regular_file};
use rusqlite::{Batch, Connection, fallible_iterator::FallibleIterator};
use rustix::{fs::OFlags, io::Errno};
use sha2::{Digest, Sha256};

use super::{
    Error,
    authorizer::{self, Transactions},
    session::MAX_SQL_BYTES,
};
use crate::Host;

/// Begins the transaction of a schema file. Dumps turn foreign keys off while they load, which has no effect inside a transaction.
pub(super) const BEGIN: &str = "BEGIN IMMEDIATE;
    PRAGMA defer_foreign_keys = ON;
    CREATE TABLE IF NOT EXISTS _coracle_schema (sha256 BLOB PRIMARY KEY) WITHOUT ROWID";
/// Takes a file's checksum, and changes a row unless the file has run before.
pub(super) const RECORD: &str = "INSERT OR IGNORE INTO _coracle_schema VALUES (?)";

/// The statements that initialize one database.
pub(super) struct Schema {
    /// The path in the container.
    pub(super) path: PathBuf,
    pub(super) sql: String,
}

impl Schema {
    /// Reads `NAME.sql` in `dir`, if it exists. This blocks.
    pub(super) fn read(host: &dyn Host, dir: &Path, name: &str) -> Result<Option<Self>, Error> {
        let file_name = PathBuf::from(format!("{name}.sql"));
        let path = dir.join(&file_name);
        match read_sql(host, dir, &file_name) {
            Ok(sql) => Ok(sql.map(|sql| Self { path, sql })),
            Err(source) => Err(Error::ReadSchema { path, source }),
        }
    }

    pub(super) fn digest(&self) -> Vec<u8> {
        Sha256::digest(&self.sql).to_vec()
    }

    /// Runs the statements in one transaction, unless the database records that it ran the same ones before. After an
    /// error, close the connection to roll back.
    pub(super) fn apply(&self, connection: &Connection) -> Result<(), Error> {
        connection.execute_batch(BEGIN)?;
        if connection.execute(RECORD, [self.digest()])? == 1 {
            authorizer::install(connection, Transactions::Skip);
            let mut statements = Batch::new(connection, &self.sql);
            while let Some(mut statement) = statements.next()? {
                let mut rows = statement.query([])?;
                while rows.next()?.is_some() {}
            }
            authorizer::install(connection, Transactions::Allow);
        }
        Ok(connection.execute_batch("COMMIT")?)
    }
}

fn read_sql(host: &dyn Host, dir: &Path, file_name: &Path) -> io::Result<Option<String>> {
    // The files of a ConfigMap are symlinks within the volume.
    let dir = host.open_dir(dir)?;
    let file = match ConfinedDir::open(&proc_fd_path(&dir), Symlinks::Beneath)?.open_at(file_name, OFlags::PATH) {
        Err(Errno::NOENT) => return Ok(None),
        file => file?,
    };

    let limit = u64::from(MAX_SQL_BYTES.unsigned_abs());
    let sql = read_regular_file(&proc_fd_path(&file), limit + 1)?;
    if sql.len() as u64 > limit {
        return Err(io::Error::other(format!("the file is larger than {} MiB", limit >> 20)));
    }
    String::from_utf8(sql).map(Some).map_err(io::Error::other)
}
