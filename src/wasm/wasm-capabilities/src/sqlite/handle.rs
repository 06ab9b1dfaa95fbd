//! A SQLite connection to a file or to a replicated database, with the lock that it holds.

use std::ops::{Deref, DerefMut};

use sqlite_client::{Access, Receipt, SqliteFile, StatementCache};
use tokio::{runtime::Handle as Runtime, sync::OwnedMutexGuard};

use super::statements::Metadata;

pub(super) struct Handle {
    /// Declared first, so that a file rolls back and closes before the lock is released.
    pub(super) cache: StatementCache<Backend, Metadata>,
    file_lock: Option<OwnedMutexGuard<()>>,
}

pub(super) enum Backend {
    File(SqliteFile),
    Replicated(sqlite_client::Connection),
}

/// The right to run the next transaction.
pub(super) enum Grant {
    FileLock(OwnedMutexGuard<()>),
    Replicated(Access),
}

impl Handle {
    pub(super) fn new(backend: Backend) -> Self {
        Self { cache: StatementCache::new(backend), file_lock: None }
    }

    /// Whether the connection holds the write lock, as it does during a write and until the end of a transaction.
    pub(super) fn is_locked(&self) -> bool {
        match self.cache.connection() {
            Backend::File(_) => self.has_file_lock(),
            Backend::Replicated(connection) => connection.is_locked(),
        }
    }

    pub(super) fn file(&self) -> Option<&SqliteFile> {
        match self.cache.connection() {
            Backend::File(file) => Some(file),
            Backend::Replicated(_) => None,
        }
    }

    pub(super) fn has_file_lock(&self) -> bool {
        self.file_lock.is_some()
    }

    /// See [`sqlite_client::Connection::receipt`].
    pub(super) fn receipt(&self) -> Option<Receipt> {
        match self.cache.connection() {
            Backend::File(_) => None,
            Backend::Replicated(connection) => connection.receipt(),
        }
    }

    /// Takes a grant for its own kind of database. This must run on the async runtime.
    pub(super) fn begin(&mut self, grant: Grant) {
        match (self.cache.connection(), grant) {
            (Backend::File(_), Grant::FileLock(guard)) => self.file_lock = Some(guard),
            (Backend::Replicated(connection), Grant::Replicated(access)) => {
                connection.begin(access, Runtime::current())
            }
            _ => unreachable!("a connection gets its handle and its grants from the same location"),
        }
    }

    /// Releases the grant unless a transaction is open. Returns the cause of the statement's failure, if the cluster was.
    pub(super) fn finish_statement(&mut self) -> Option<sqlite_client::Error> {
        match self.cache.connection() {
            Backend::File(file) => {
                self.file_lock.take_if(|_| file.is_autocommit());
                None
            }
            Backend::Replicated(connection) => {
                connection.release();
                connection.take_error()
            }
        }
    }
}

impl Deref for Handle {
    type Target = rusqlite::Connection;

    fn deref(&self) -> &rusqlite::Connection {
        self.cache.connection()
    }
}

impl Deref for Backend {
    type Target = rusqlite::Connection;

    fn deref(&self) -> &rusqlite::Connection {
        match self {
            Self::File(file) => file,
            Self::Replicated(connection) => connection,
        }
    }
}

impl DerefMut for Backend {
    fn deref_mut(&mut self) -> &mut rusqlite::Connection {
        match self {
            Self::File(file) => file,
            Self::Replicated(connection) => connection,
        }
    }
}
