//! Unpacked layers of Linux images.
//!
//! ```text
//!   stream ─► entries ─► unpack ─► finalize ─► LAYERS/CHAIN/      an overlayfs lower directory
//!   (verify)  (tar)      (tree)    (lower)
//! ```
//!
//! **Guarantees.** Every directory in `LAYERS` is complete and durable: it is built elsewhere, synced, and renamed into
//! place. Deletions are stored as overlayfs whiteouts. Whiteouts that hide nothing are dropped, because overlayfs would
//! show them. No archive can write outside its layer's directory ([`tree`]).
//!
//! [`crate::Store`] decides which layers are needed, and [`crate::root`] mounts them.

mod finalize;
#[cfg(test)]
mod fuzz;
mod lower;
pub mod metadata;
pub mod stream;
pub mod tree;
pub mod unpack;

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

pub use stream::LayerDigests;
pub use unpack::{UnpackedLayer, unpack};

use oci::{Algorithm, Digest};

use crate::{
    ImageError,
    blobs::{Scratch, sync_dir},
};

/// A failure to unpack a layer.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// The layer is malformed.
    #[error("{0}")]
    Invalid(String),
    /// The layer does not match its digest or diff ID.
    #[error("{what} has the digest {actual}, expected {expected}")]
    WrongDigest {
        /// Whether the compressed layer or its content was hashed.
        what: &'static str,
        /// The expected digest.
        expected: Digest,
        /// The computed digest.
        actual: Box<Digest>,
    },
    /// A syscall failed.
    #[error("failed to unpack {}: {source}", path.display())]
    System {
        /// The path being created.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

impl LayerError {
    /// Returns a `map_err` closure for an error at `path`. Unless the disk budget is spent, an error without an errno
    /// means that the layer is malformed.
    fn at(path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| {
            if source.raw_os_error().is_some() || source.kind() == io::ErrorKind::StorageFull {
                return Self::System { path, source };
            }
            Self::Invalid(format!("{:?}: {source}", path.display().to_string()))
        }
    }
}

/// Treats a read error as a malformed layer.
impl From<io::Error> for LayerError {
    fn from(error: io::Error) -> Self {
        Self::Invalid(error.to_string())
    }
}

/// The directory of unpacked layers, named by chain ID.
#[derive(Debug, Clone)]
pub struct Layers {
    dir: PathBuf,
}

impl Layers {
    /// Opens the layer directory, creating it if needed.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn open(dir: PathBuf) -> Result<Self, ImageError> {
        fs::create_dir_all(&dir).map_err(ImageError::io("create", &dir))?;
        Ok(Self { dir })
    }

    /// Returns the path of a layer, whether or not it exists.
    pub fn path(&self, chain: &Digest) -> PathBuf {
        self.dir.join(chain.hex())
    }

    /// Returns whether the layer is unpacked.
    pub fn has(&self, chain: &Digest) -> bool {
        self.path(chain).is_dir()
    }

    /// Returns an image's lower directories, lowest first. Layers below one with an opaque root are omitted, because
    /// overlayfs ignores the opaque flag on a layer's root.
    pub fn stack<'d>(&self, chains: impl DoubleEndedIterator<Item = &'d Digest>) -> Vec<PathBuf> {
        let mut stack = Vec::new();
        for path in chains.rev().map(|chain| self.path(chain)) {
            let hides_all = lower::is_opaque(&path);
            stack.push(path);
            if hides_all {
                break;
            }
        }
        stack.reverse();
        stack
    }

    /// Finalizes an image's newly unpacked layers and renames them into place. `chains` lists the image's layers,
    /// lowest first, and `fresh` those that are not stored yet.
    ///
    /// # Errors
    /// Fails on an I/O error, in which case none of the layers is committed.
    pub fn commit(&self, chains: &[Digest], fresh: Vec<(Digest, UnpackedLayer)>) -> Result<(), ImageError> {
        if fresh.is_empty() {
            return Ok(());
        }

        let mut below: Vec<PathBuf> = Vec::new();
        for chain in chains {
            let unpacked = fresh.iter().find(|(fresh_chain, _)| fresh_chain == chain).map(|(_, unpacked)| unpacked);
            let dir = unpacked.map_or_else(|| self.path(chain), |unpacked| unpacked.dir.path().to_owned());
            if let Some(unpacked) = unpacked {
                unpacked.finalize(&below).map_err(ImageError::io("finalize layer", &dir))?;
            }
            below.push(dir);
        }

        // One syncfs covers every file of every layer.
        File::open(&self.dir)
            .and_then(|dir| rustix::fs::syncfs(dir).map_err(io::Error::from))
            .map_err(ImageError::io("sync", &self.dir))?;

        let mut committed: Vec<PathBuf> = Vec::new();
        for (chain, unpacked) in &fresh {
            let destination = self.path(chain);
            if let Err(error) = fs::rename(unpacked.dir.path(), &destination) {
                for destination in committed {
                    // Anything left behind is removed at the next startup.
                    let _ = fs::remove_dir_all(destination);
                }
                return Err(ImageError::io("rename to", destination)(error));
            }
            committed.push(destination);
        }

        sync_dir(&self.dir)
    }

    /// Moves the unneeded and unmounted layers to temporary paths. They are deleted when the result is dropped. A layer
    /// that was set aside as damaged stays only while `is_mounted`.
    ///
    /// # Errors
    /// Fails if the directory cannot be read or a layer cannot be moved.
    pub fn remove_unused(
        &self,
        is_needed: impl Fn(&Digest) -> bool,
        is_mounted: impl Fn(&Digest) -> bool,
        scratch: impl Fn() -> Scratch,
    ) -> io::Result<Vec<Scratch>> {
        let mut removed = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let path = entry.path();
            let chain = path.file_stem().and_then(|hex| Algorithm::Sha256.parse_hex(hex.to_str()?).ok());
            let is_damaged = path.extension().is_some();
            if !chain.is_some_and(|chain| is_mounted(&chain) || (!is_damaged && is_needed(&chain))) {
                let trash = scratch();
                fs::rename(&path, trash.path())?;
                removed.push(trash);
            }
        }
        Ok(removed)
    }
}
