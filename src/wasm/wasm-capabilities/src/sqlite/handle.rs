//! A SQLite connection to a file or to a replicated database, with the lock that it holds.

use std::ops::{Deref, DerefMut};

use sqlite_client::{Access, SqliteFile};
use tokio::{runtime::Handle as Runtime, sync::OwnedMutexGuard};

pub(super) enum Handle {
    /// The file is declared first, so that it rolls back and closes before the lock is released.
    File {
        file: SqliteFile,
        write_lock: Option<OwnedMutexGuard<()>>,
    },
    Replicated(sqlite_client::Connection),
}

/// The right to run the next transaction.
pub(super) enum Grant {
    FileLock(OwnedMutexGuard<()>),
    Replicated(Access),
}

impl Handle {
    /// Whether the connection holds the write lock, as it does during a write and until the end of a transaction.
    pub(super) fn is_locked(&self) -> bool {
        match self {
            Self::File { write_lock, .. } => write_lock.is_some(),
            Self::Replicated(connection) => connection.is_locked(),
        }
    }

    /// Takes a grant for its own kind of database. This must run on the async runtime.
    pub(super) fn begin(&mut self, grant: Grant) {
        match (self, grant) {
            (Self::File { write_lock, .. }, Grant::FileLock(guard)) => *write_lock = Some(guard),
            (Self::Replicated(connection), Grant::Replicated(access)) => connection.begin(access, Runtime::current()),
            _ => unreachable!("a connection gets its handle and its grants from the same location"),
        }
    }

    /// Releases the grant unless a transaction is open. Returns the cause of the statement's failure, if the cluster was.
    pub(super) fn finish_statement(&mut self) -> Option<sqlite_client::Error> {
        match self {
            Self::File { file, write_lock } => {
                write_lock.take_if(|_| file.is_autocommit());
                None
            }
            Self::Replicated(connection) => {
                connection.release();
                connection.take_error()
            }
        }
    }
}

impl Deref for Handle {
    type Target = rusqlite::Connection;

    fn deref(&self) -> &rusqlite::Connection {
        match self {
            Self::File { file, .. } => file,
            Self::Replicated(connection) => connection,
        }
    }
}

impl DerefMut for Handle {
    fn deref_mut(&mut self) -> &mut rusqlite::Connection {
        match self {
            Self::File { file, .. } => file,
            Self::Replicated(connection) => connection,
        }
    }
}
