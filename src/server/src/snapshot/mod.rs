//! Snapshots: backups of a whole cluster in one encrypted file.
//!
//! ```text
//!  format      the file: a readable header, encrypted chunks and a checksum
//!  save        takes a snapshot of the running server; `api` streams one to a client
//!  schedule    saves snapshots into a directory at an interval, and deletes old ones
//!  directory   names, lists and atomically creates snapshot files
//!  restore     unpacks a snapshot for a stopped server; `staging` replaces the server's state with the result
//! ```
//!
//! A snapshot contains the CA keys, which give full access to the cluster. The whole file is therefore encrypted, with
//! the active key of encryption at rest.

mod api;
mod directory;
mod format;
mod restore;
mod save;
mod schedule;
mod staging;
#[cfg(test)]
mod tests;

use std::{
    io,
    path::{Path, PathBuf},
};

use encryption::{KeyFileError, KeyId};
use storage::{DataDirError, StoreError, keyspace};

pub use self::{
    api::PATH,
    directory::{DEFAULT_DIR, Entry, PartialFile, list, manual_name, verify},
    format::Header,
    restore::{Restore, Restored},
    schedule::Schedule,
};
pub(crate) use self::{
    api::routes,
    save::Source,
    staging::{finish_interrupted_restore, remove_incomplete_restore},
};
use crate::ServerError;

/// The reason that a snapshot could not be saved, read or restored.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The file is no snapshot.
    #[error("the file is not a Coracle snapshot")]
    NotASnapshot,
    /// A newer version wrote the file.
    #[error("the snapshot was saved by a newer version of Coracle; restore it with that version")]
    TooNew,
    /// The file is damaged.
    #[error("the snapshot is truncated or corrupt: {0}")]
    Corrupt(String),
    /// No key file has the snapshot's key.
    #[error(
        "failed to find the snapshot's encryption key {id} in {}; pass --key-file with a copy of a server's \
        server/encryption/keys from the time of the snapshot",
        path.display()
    )]
    MissingKey {
        /// The key's ID.
        id: KeyId,
        /// The key file that was searched.
        path: PathBuf,
    },
    /// A key file is unreadable or corrupt.
    #[error(transparent)]
    KeyFile(#[from] KeyFileError),
    /// The cluster cannot be backed up in its current state.
    #[error("{0}")]
    Unavailable(&'static str),
    /// A member of the snapshot's cluster accepts connections.
    #[error(
        "{0} of the snapshot's cluster is reachable. Stop all its servers first, or pass --force if you are testing a \
        restore or something else listens at that address"
    )]
    PeerReachable(String),
    /// A part of the server's state cannot be renamed.
    #[error(
        "failed to replace {}: it is a mount point or a symlink; restore into another --data-dir, and move the files",
        .0.display()
    )]
    NotReplaceable(PathBuf),
    /// The server could not read files that this user creates.
    #[error("{} belongs to another user; run the restore as that user", .0.display())]
    ForeignOwner(PathBuf),
    /// The server is running, or its store cannot be locked.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// One of the server's own files could not be read or written.
    #[error(transparent)]
    Server(Box<ServerError>),
    /// A file system operation failed.
    #[error("failed to {action} {}: {source}", path.display())]
    File {
        /// The operation, as a verb.
        action: &'static str,
        /// The file or directory operated on.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Reading or writing the snapshot's content failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl SnapshotError {
    fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { action, path: path.to_owned(), source }
    }
}

impl From<ServerError> for SnapshotError {
    fn from(error: ServerError) -> Self {
        Self::Server(Box::new(error))
    }
}

impl From<keyspace::SnapshotError> for SnapshotError {
    fn from(error: keyspace::SnapshotError) -> Self {
        match error {
            keyspace::SnapshotError::Corrupt(reason) => Self::Corrupt(reason.to_owned()),
            keyspace::SnapshotError::Transfer(error) => Self::Io(error),
            keyspace::SnapshotError::Store(error) => Self::Store(error),
        }
    }
}
