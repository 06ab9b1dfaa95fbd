//! Opens SQLite databases in a directory that an untrusted guest can write to.
//!
//! ```text
//!  SqliteFile        a connection, with a `vfs` of its own
//!     └─ transaction   buffers a small transaction, and spills any other to the rollback `journal`
//!  SharedFile        the state of a file that the process's connections share
//!     ├─ locks         SQLite's locks within the process; `file_lock` holds them against other processes
//!     ├─ group_commit  appends buffered transactions to the `wal`, syncs them together and applies them
//!     ├─ turns         pauses those commits for other processes
//!     └─ directory     opens the database and its logs
//! ```
//!
//! SQLite itself runs with a rollback journal, and the file always has that format. So other processes can open or copy it as
//! usual, and no `-shm` file is mapped, whose truncation by the guest would raise `SIGBUS`. The WAL exists only during a burst of
//! commits, under the exclusive lock. It has SQLite's format, so any SQLite recovers it after a crash.
//!
//! Unlike SQLite's `unix` VFS, this one does not trust the directory. It follows no symlink, opens only regular files, and
//! rejects the super-journal that a crafted journal names. Temporary data stays in memory.

mod directory;
mod file_lock;
mod group_commit;
mod journal;
mod locks;
mod shared;
#[cfg(test)]
mod tests;
mod transaction;
mod turns;
mod vfs;
mod wal;

use std::{
    io,
    ops::{Deref, DerefMut},
    os::fd::OwnedFd,
    sync::{Arc, Once},
};

use disk_quota::DiskQuota;
use rusqlite::{Connection, OpenFlags, ffi};
use rustix::fs::Stat;

use self::{directory::Directory, transaction::Transaction, vfs::Vfs};
use crate::io_methods::Code;

/// A connection to a database file.
pub struct SqliteFile {
    // Declared first, so that it is closed before its VFS.
    connection: Connection,
    vfs: Vfs,
    /// See [`shared::State::epoch`].
    epoch: u64,
}

/// The way in which a connection commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitMode {
    /// Each commit uses the rollback journal, and is durable when it returns.
    Journal,
    /// Small commits share a sync of the WAL. The result of a transaction, even of a read, holds only once
    /// [`SqliteFile::sync`] has succeeded. The file must be on a local filesystem.
    Grouped,
}

impl SqliteFile {
    /// Opens or creates the database `name`, a single path component, in `dir`. Writes beyond `quota` fail with `SQLITE_FULL`.
    /// This blocks.
    pub fn open(dir: OwnedFd, name: &str, quota: &Arc<DiskQuota>, mode: CommitMode) -> rusqlite::Result<Self> {
        if name.contains('/') {
            return Err(rusqlite::Error::InvalidPath(name.into()));
        }
        initialize();

        let transaction = Directory::new(&dir, name).and_then(|dir| Transaction::open(dir, quota.clone(), mode));
        let transaction = transaction.map_err(|error| failure(code_of(&error, ffi::SQLITE_CANTOPEN)))?;
        let epoch = transaction.shared.current_epoch();
        let vfs = Vfs::register(transaction);

        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags_and_vfs(vfs::DATABASE, flags, vfs.name())?;
        crate::configure(&connection)?;
        Ok(Self { connection, vfs, epoch })
    }

    /// Blocks until everything that the connection has committed or read is durable. Call it after releasing any lock for which
    /// other writers wait. After an error, a commit may or may not be recovered.
    pub fn sync(&self) -> io::Result<()> {
        self.vfs.transaction().wait_for_dependency()
    }

    /// Whether `stat` belongs to the open file, and only this process's connections have changed that since it was opened.
    /// SQLite's own counters do not show that a file was deleted, replaced or overwritten.
    pub fn is_current(&self, stat: &Stat) -> bool {
        let shared = &self.vfs.transaction().shared;
        shared.is_same_file(stat) && shared.current_epoch() == self.epoch
    }
}

/// Installs the hook of [`with_accounting`](crate::with_accounting).
///
/// # Panics
/// Panics if the process opened a connection before the first call.
pub fn initialize() {
    static INSTALLED: Once = Once::new();
    // SAFETY: Every connection in the process is opened after `initialize`, which waits for this initializer.
    INSTALLED.call_once(|| unsafe { crate::allocator::install() });
}

/// Returns the result code for `error`, which is `default` unless SQLite treats the cause specially.
fn code_of(error: &io::Error, default: Code) -> Code {
    match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ffi::SQLITE_FULL,
        io::ErrorKind::WouldBlock => ffi::SQLITE_BUSY,
        io::ErrorKind::OutOfMemory => ffi::SQLITE_IOERR_NOMEM,
        _ => default,
    }
}

fn failure(code: Code) -> rusqlite::Error {
    rusqlite::Error::SqliteFailure(ffi::Error::new(code), None)
}

impl Deref for SqliteFile {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl DerefMut for SqliteFile {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.connection
    }
}
