//! Snapshots: backups of a whole cluster in one encrypted file.
//!
//! ```text
//!  format      the file: a readable header, encrypted chunks and a checksum
//!  save        takes a snapshot of the running server; `api` streams one to a client, and `on_site` keeps one before an upgrade
//!  schedule    saves snapshots into a directory at an interval, and deletes old ones; `default_schedule` does so unconfigured
//!  uploader    copies scheduled snapshots to S3; `bucket` lists and downloads them
//!  record      the ConfigMap that names the latest snapshot outside the cluster
//!  volumes     copies local volumes from their nodes into a snapshot, and back
//!  directory   names, lists and atomically creates snapshot files
//!  restore     unpacks a snapshot for a stopped server; `staging` replaces the server's state with the result
//!  contents    reads single objects, databases and key-value stores from a snapshot
//!  probe       checks that the servers of the previous cluster are stopped
//! ```
//!
//! Saving streams a pinned keyspace, the PKI and the registry's blobs through gzip, and blocks neither reads nor writes. A
//! restore stages a new single-member store next to the server's state, and commits it with one rename.
//!
//! A snapshot contains the CA keys, which give full access to the cluster. The whole file is therefore encrypted, with
//! the active key of encryption at rest.

#![forbid(unsafe_code)]

mod api;
mod bucket;
mod contents;
mod default_schedule;
mod directory;
mod format;
mod on_site;
mod probe;
mod record;
mod restore;
mod retention;
mod save;
mod schedule;
mod staging;
mod uploader;
pub mod volumes;

use std::{
    error::Error,
    io,
    path::{Path, PathBuf},
};

use cluster_pki::key_files::KeyFilesError;
use component_base::Panic;
use encryption::{KeyFileError, KeyId};
use secret_encryption::EncryptionError;
use storage::{DataDirError, StoreError, keyspace};

pub use self::{
    api::{PATH, routes},
    bucket::{Bucket, Download, S3Settings},
    contents::{GuestData, Objects, SnapshotFile},
    default_schedule::DEFAULT_INTERVAL,
    directory::{DEFAULT_DIR, Entry, PartialFile, list, manual_name, verify, volume_warnings},
    format::Header,
    on_site::{ON_SITE_PATH, on_site_routes},
    probe::find_reachable,
    record::BackupRecord,
    restore::{Restore, Restored},
    retention::Inventory,
    save::Source,
    schedule::Schedule,
    staging::{finish_interrupted_restore, remove_incomplete_restore},
};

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
    /// The settings for S3 are invalid.
    #[error("invalid S3 settings in {origin}: {source}")]
    S3Config {
        /// The file or the environment.
        origin: String,
        /// The invalid setting.
        source: Box<dyn Error + Send + Sync>,
    },
    /// A request to S3 failed.
    #[error(transparent)]
    S3(#[from] s3::Error),
    /// There is no snapshot at this URL.
    #[error("no snapshot found at {0}")]
    NotFound(String),
    /// The object is in a storage class such as Glacier.
    #[error("the snapshot is archived; restore the object in S3 to read it")]
    Archived,
    /// The snapshot at this URL cannot be read, and any readable one is older.
    #[error(
        "the newest snapshot, {0}, is archived; restore the object in S3 first, or pass the URL of an older snapshot"
    )]
    NewestArchived(String),
    /// A restore from the newest readable snapshot could lose the changes in an unreadable one.
    #[error(
        "failed to read {unreadable}, which may be the newest snapshot: {cause}; to restore the previous one, pass {readable}"
    )]
    NewestUnreadable {
        /// The path or URL of the unreadable snapshot.
        unreadable: String,
        /// The error of reading its header.
        cause: String,
        /// The path or URL of the newest readable snapshot.
        readable: String,
    },
    /// Two clusters have used one prefix, or a clock was wrong.
    #[error("{by_revision} has the highest revision, but {by_time} was saved later; pass the URL of one snapshot")]
    Ambiguous {
        /// The URL of the snapshot with the highest revision.
        by_revision: String,
        /// The URL of one with a later time.
        by_time: String,
    },
    /// The snapshot lacks the item that was to be restored.
    #[error(
        "the snapshot has no {wanted}, {}; `coracle snapshot list` shows other snapshots to pass",
        contents::summarize(found)
    )]
    NotInSnapshot {
        /// The item's kind and name.
        wanted: String,
        /// The names of the snapshot's items of that kind.
        found: Vec<String>,
    },
    /// The directory for unpacking a part of the snapshot is full or unusable.
    #[error("failed to unpack the snapshot to {}: {source}; set TMPDIR to use another disk", path.display())]
    Scratch {
        /// The file or directory that was written.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A PVC could not be restored.
    #[error("failed to restore PVC {name}: {source}")]
    Claim {
        /// The PVC as `NAMESPACE/NAME`.
        name: String,
        /// The reason.
        source: volumes::ClaimError,
    },
    /// A request to the API server failed.
    #[error("API request failed: {0}")]
    Api(#[from] kube::Error),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// This server's replica of the guest store has failed, or has no quorum.
    #[error("failed to read the key-value and SQLite data: {0}")]
    GuestStore(StoreError),
    /// This server lacks a key of the stored Secrets.
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
    /// The CAs could not be read or written.
    #[error(transparent)]
    Pki(#[from] KeyFilesError),
    /// The caller of [`Restore::run`] failed to write its files.
    #[error(transparent)]
    Server(Box<dyn Error + Send + Sync>),
    /// Saving or uploading a scheduled snapshot panicked.
    #[error(transparent)]
    Panic(#[from] Panic),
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

impl From<keyspace::SnapshotError> for SnapshotError {
    fn from(error: keyspace::SnapshotError) -> Self {
        match error {
            keyspace::SnapshotError::Corrupt(reason) => Self::Corrupt(reason.to_owned()),
            keyspace::SnapshotError::Transfer(error) => Self::Io(error),
            keyspace::SnapshotError::Store(error) => Self::Store(error),
        }
    }
}
