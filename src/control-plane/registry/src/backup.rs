//! Exports the registry's files into a backup, and imports them into the directory of a stopped server.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read},
    os::unix::fs::OpenOptionsExt,
    path::Path,
    sync::Arc,
    time::Duration,
};

use axum::body::Body;
use oci::Algorithm;

use crate::{
    Registry,
    blobs::{BLOBS_DIR, BlobStore, Hold},
    repository::{Blob, Repository},
};

/// The files that the records of one revision refer to. Garbage collection spares them until this is dropped.
pub struct Export {
    /// The files that this server has.
    pub blobs: Vec<Blob>,
    /// The number of files that no reachable server has.
    pub missing: usize,
    store: Arc<BlobStore>,
    _holds: Vec<Hold>,
}

impl Registry {
    /// Collects the files that the records at `revision` refer to, and fetches those that this server lacks.
    ///
    /// # Errors
    /// Fails if the records cannot be read.
    pub async fn export(&self, revision: u64) -> io::Result<Export> {
        let repositories = self.metadata.list_at(revision).await.map_err(io::Error::other)?;
        let referenced: BTreeSet<Blob> = repositories.values().flat_map(Repository::files).collect();
        let holds = referenced.iter().map(|blob| self.blobs.hold(blob.digest, Duration::ZERO)).collect();

        let mut export = Export { blobs: Vec::new(), missing: 0, store: self.blobs.clone(), _holds: holds };
        for blob in referenced {
            match self.replicator.fetch(blob, None).await {
                Ok(()) => export.blobs.push(blob),
                Err(error) => {
                    tracing::warn!(%error, "leaving a file of the registry out of a snapshot");
                    export.missing += 1;
                }
            }
        }
        Ok(export)
    }
}

impl Export {
    /// Streams a file. The stream fails if the file does not match its digest.
    ///
    /// # Errors
    /// Fails if the file cannot be opened.
    pub async fn read(&self, blob: Blob) -> io::Result<Body> {
        self.store.read(blob, 0..blob.size).await.map_err(io::Error::other)
    }
}

/// Creates the new registry directory `dir`, durably. `content` is the concatenation of `blobs`.
///
/// # Errors
/// Fails if `content` is too short, or on an I/O error.
pub fn import(dir: &Path, blobs: &[Blob], mut content: impl Read) -> io::Result<()> {
    let dir_of = |algorithm: Algorithm| dir.join(BLOBS_DIR).join(algorithm.name());
    for algorithm in Algorithm::ALL {
        fs_utils::files::create_private_dir(&dir_of(algorithm))?;
    }

    for blob in blobs {
        let path = dir_of(blob.digest.algorithm()).join(blob.digest.hex());
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
        if io::copy(&mut content.by_ref().take(blob.size), &mut file)? < blob.size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        file.sync_all()?;
    }
    Algorithm::ALL.into_iter().try_for_each(|algorithm| File::open(dir_of(algorithm))?.sync_all())
}
