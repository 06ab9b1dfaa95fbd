//! A SQLite connection to a replicated database.

use std::ops::{Deref, DerefMut};

use rusqlite::{OpenFlags, config::DbConfig};
use tokio::runtime::Handle;

use crate::{
    Error, Receipt, Snapshot, WriteLock, math,
    tenure::Stamp,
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

    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::Read(snapshot) => snapshot.size(),
            Self::Write(lock) => lock.view.size,
        }
    }

    pub(crate) fn stamp(&self) -> Stamp {
        match self {
            Self::Read(snapshot) => Stamp::Version(snapshot.version.id),
            Self::Write(lock) => lock.view.stamp,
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
        let mut file = self.file.lock();
        file.has_other_databases = matches!(access, Access::Write(_)) && has_other_databases(&self.connection);
        file.set_access(Some((access, runtime)));
    }

    /// Releases the snapshot or the write lock, unless a transaction is open. Call it after each statement.
    pub fn release(&self) {
        let mut file = self.file.lock();
        if self.connection.is_autocommit() {
            file.set_access(None);
        } else {
            file.has_other_databases = has_other_databases(&self.connection);
        }
    }

    /// Returns the condition for the results of the current transaction, if it has joined or read a group. Call it before
    /// [`Self::release`].
    pub fn receipt(&self) -> Option<Receipt> {
        match self.file.lock().access()? {
            Access::Read(_) => None,
            Access::Write(lock) => lock.view.receipt.clone(),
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

/// Whether the connection has opened its temporary database, or has attached one.
pub fn has_other_databases(connection: &rusqlite::Connection) -> bool {
    // The first two are `main` and `temp`.
    connection.is_readonly(c"temp").is_ok() || connection.db_name(2).is_ok()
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
