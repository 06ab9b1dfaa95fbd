//! A SQLite connection to a replicated database.

use std::ops::{Deref, DerefMut};

use rusqlite::{OpenFlags, config::DbConfig};
use tokio::runtime::Handle;

use crate::{
    Error, Snapshot, WriteLock, math,
    vfs::{self, SharedFile},
};

/// The version of a database that a transaction runs on.
pub enum Access {
    /// A statement that writes fails with `SQLITE_BUSY`, and has no effect.
    Read(Snapshot),
    /// Any statement can run.
    Write(WriteLock),
}

impl Access {
    /// Returns the version that is read.
    pub fn snapshot(&self) -> &Snapshot {
        match self {
            Self::Read(snapshot) => snapshot,
            Self::Write(lock) => lock.snapshot(),
        }
    }
}

/// A connection whose caller obtains an [`Access`] before each transaction, so that no thread blocks on a lock.
///
/// Without one, statements fail with `SQLITE_BUSY`. Statements block on the servers for missing pages and for the commit, so they
/// must not run on an async thread, except in [`without_blocking`](crate::without_blocking).
pub struct Connection {
    connection: rusqlite::Connection,
    file: SharedFile,
}

impl Connection {
    /// Opens a connection. This does not block.
    pub fn open() -> rusqlite::Result<Self> {
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let mut connection = rusqlite::Connection::open_with_flags_and_vfs("cluster", flags, vfs::register())?;
        configure(&connection)?;
        // Nothing would change during a wait.
        connection.busy_handler(None::<fn(i32) -> bool>)?;
        // SAFETY: The connection uses that VFS.
        let file = unsafe { vfs::database_file(&connection) };
        Ok(Self { connection, file })
    }

    /// Sets the version for the next transaction. All versions of a connection must be of the same database. The calls to the
    /// servers run on `runtime`. No transaction may have read the database yet.
    pub fn begin(&self, access: Access, runtime: Handle) {
        self.file.lock().set_access(Some((access, runtime)));
    }

    /// Releases the snapshot or the write lock, unless a transaction is open. Call it after each statement.
    pub fn release(&self) {
        if self.connection.is_autocommit() {
            self.file.lock().set_access(None);
        }
    }

    /// Whether the connection holds the write lock.
    pub fn is_locked(&self) -> bool {
        matches!(self.file.lock().access(), Some(Access::Write(_)))
    }

    /// Returns the cause of a statement's `SQLITE_IOERR` or `SQLITE_FULL`, and clears it.
    pub fn take_error(&self) -> Option<Error> {
        self.file.lock().error.take()
    }
}

/// Prepares a connection to an app's database: adds the math functions, applies SQLite's recommendations for a database that
/// someone else may have crafted, and keeps temporary data in memory.
pub fn configure(connection: &rusqlite::Connection) -> rusqlite::Result<()> {
    math::register(connection)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    connection.set_db_config(DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false)?;
    connection.pragma_update(None, "cell_size_check", true)?;
    connection.pragma_update(None, "temp_store", "memory")
}

impl Deref for Connection {
    type Target = rusqlite::Connection;

    fn deref(&self) -> &rusqlite::Connection {
        &self.connection
    }
}

impl DerefMut for Connection {
    fn deref_mut(&mut self) -> &mut rusqlite::Connection {
        &mut self.connection
    }
}
