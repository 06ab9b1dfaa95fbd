//! The agent's state files, written atomically, readable only by their owner, and [mirrored](mirror).

use std::{
    error::Error,
    fs, io,
    path::{Path, PathBuf},
};

use serde::{Serialize, de::DeserializeOwned};

use crate::{files, mirror};

/// Errors from reading or writing a state file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// An I/O error.
    #[error("failed to access {}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The content is invalid.
    #[error("failed to parse {}: {source}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The parse error.
        source: Box<dyn Error + Send + Sync>,
    },
}

fn io_error(path: &Path) -> impl FnOnce(io::Error) -> FileError {
    move |source| FileError::Io { path: path.to_owned(), source }
}

/// Creates a directory with mode 0700.
///
/// # Errors
/// If I/O fails.
pub fn create_private_dir(path: &Path) -> Result<(), FileError> {
    files::create_private_dir(path).map_err(io_error(path))
}

/// Reads a file. Returns `None` if it does not exist.
///
/// # Errors
/// If I/O fails.
pub fn read(path: &Path) -> Result<Option<String>, FileError> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error(path)(error)),
    }
}

/// Writes a file and its copy with mode 0600, atomically even across a power loss.
///
/// # Errors
/// If I/O fails.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    mirror::write(path, bytes).map_err(io_error(path))
}

/// Removes a file and its copy, if they exist.
///
/// # Errors
/// If I/O fails.
pub fn remove(path: &Path) -> Result<(), FileError> {
    mirror::remove(path).map_err(io_error(path))
}

/// Reads a JSON file. Returns `None` if it does not exist.
///
/// # Errors
/// If I/O or parsing fails.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, FileError> {
    let parse = |text: String| {
        serde_json::from_str(&text).map_err(|error| FileError::Corrupt { path: path.to_owned(), source: error.into() })
    };
    read(path)?.map(parse).transpose()
}

/// Writes JSON as [`write()`] does.
///
/// # Errors
/// If I/O fails.
pub fn write_json(path: &Path, value: &impl Serialize) -> Result<(), FileError> {
    let bytes = serde_json::to_vec(value);
    write(path, &bytes.map_err(|error| FileError::Corrupt { path: path.to_owned(), source: error.into() })?)
}

/// Logs the failure of a write that the node can run without. It must start on a full disk, because the kubelet frees
/// space.
pub fn warn_if_failed(written: Result<(), FileError>) {
    if let Err(error) = written {
        tracing::warn!(%error, "failed to update the node's state on disk");
    }
}
