//! Raft snapshots of the keyspace.
//!
//! The keyspace is persistent, so a restart needs no snapshot. Snapshots only catch up peers and allow the log to be
//! purged. Pinning the keyspace is enough for both, and neither writes nor blocks. The byte stream, which ends in a
//! checksum, is produced when a peer reads it.

use std::{
    fs::File,
    io::{self, Read, Write},
    sync::Arc,
    thread,
};

use storage::keyspace::{PinnedSnapshot, SnapshotError};

/// The data of a Raft snapshot: the keyspace at a given log index.
#[derive(Debug)]
pub enum SnapshotData {
    /// A pinned view of the local keyspace.
    Pinned(Arc<PinnedSnapshot>),
    /// A file received from a peer.
    Received(File),
}

impl SnapshotData {
    /// Returns another reference to the pinned keyspace, if this is a local snapshot.
    pub(crate) fn pinned(&self) -> Option<Arc<PinnedSnapshot>> {
        match self {
            Self::Pinned(pinned) => Some(pinned.clone()),
            Self::Received(_) => None,
        }
    }

    /// Serializes the snapshot to `to`.
    ///
    /// # Errors
    /// Fails if the snapshot cannot be read or the writer fails.
    pub fn write_to(self, to: &mut impl Write) -> io::Result<()> {
        match self {
            Self::Received(mut file) => io::copy(&mut file, to).map(drop),
            Self::Pinned(pinned) => pinned.write_to(to).map_err(|error| match error {
                SnapshotError::Transfer(error) => error,
                other => io::Error::other(other.to_string()),
            }),
        }
    }

    /// Returns a reader of the serialized snapshot.
    ///
    /// # Errors
    /// Fails if a pipe or thread cannot be created.
    pub(crate) fn into_reader(self) -> io::Result<Box<dyn Read + Send>> {
        match self {
            Self::Received(file) => Ok(Box::new(io::BufReader::new(file))),
            pinned @ Self::Pinned(_) => {
                let (reader, writer) = io::pipe()?;
                thread::Builder::new().name("raft-image".to_owned()).spawn(move || {
                    // On failure, the reader sees a truncated stream, which fails verification.
                    if let Err(error) = pinned.write_to(&mut io::BufWriter::new(writer)) {
                        tracing::warn!(%error, "failed to serialize snapshot");
                    }
                })?;
                Ok(Box::new(io::BufReader::new(reader)))
            }
        }
    }
}
