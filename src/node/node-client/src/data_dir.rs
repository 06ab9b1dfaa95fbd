//! The agent's data directory, locked by one process at a time.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use fs_utils::{
    data_dir::AGENT_LOCK,
    pid_file::{Holder, PidFile, PidFileError},
};

/// Errors from opening the data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another agent holds the lock.
    #[error("data directory {path} is in use by {holder}: stop it first, or choose another with --data-dir")]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The process that holds the lock.
        holder: Holder,
    },
    /// The path is too long for the Unix sockets in the directory.
    #[error(
        "data directory {path} is too long a path for the Unix sockets in it: choose a shorter one with --data-dir"
    )]
    PathTooLong {
        /// The directory.
        path: PathBuf,
    },
    /// An I/O error.
    #[error("failed to open {path}: {source}")]
    File {
        /// The lock file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// The maximum length of a Unix socket path on Linux, in bytes.
const SOCKET_PATH_MAX: usize = 107;
/// The longest socket path that any release creates in the directory. A rollback must find space for it.
const LONGEST_SOCKET: &str = "runtime/handoff.sock";

/// A locked data directory. The lock is released on drop or when the process exits.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: PidFile,
}

impl DataDir {
    /// Creates the directory if necessary, and locks it.
    ///
    /// # Errors
    /// If another process holds the lock, the path is too long, or I/O fails.
    pub fn open(dir: &Path) -> Result<Self, DataDirError> {
        let path = dir.join(AGENT_LOCK);
        let failed = |source| DataDirError::File { path: path.clone(), source };
        // Paths are passed to the runtime, its workers and the Pod shims, which have other working directories and mounts.
        let dir = fs_utils::files::absolute_without_parents(dir).map_err(failed)?;
        Self::check_path(&dir)?;

        fs::create_dir_all(&dir).map_err(failed)?;
        match PidFile::acquire(&path) {
            Ok(lock) => Ok(Self { path: dir, _lock: lock }),
            Err(PidFileError::Locked(holder)) => Err(DataDirError::InUse { path: dir, holder }),
            Err(PidFileError::Io(source)) => Err(failed(source)),
        }
    }

    /// Logs a warning if the directory is mounted `noexec`, which the volumes in it inherit.
    pub fn warn_if_noexec(&self) {
        if fs_utils::filesystem::is_noexec(&self.path) {
            tracing::warn!(
                path = %self.path.display(),
                "the data directory is mounted noexec, so Linux containers cannot execute files in their volumes"
            );
        }
    }

    /// Checks that `dir` can hold the node's Unix sockets.
    ///
    /// # Errors
    /// If the path is too long.
    pub fn check_path(dir: &Path) -> Result<(), DataDirError> {
        let path = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
        if path.join(LONGEST_SOCKET).as_os_str().len() > SOCKET_PATH_MAX {
            return Err(DataDirError::PathTooLong { path });
        }
        Ok(())
    }

    /// Whether an agent has locked `dir`.
    pub fn is_in_use(dir: &Path) -> bool {
        PidFile::is_locked(&dir.join(AGENT_LOCK))
    }

    /// The absolute path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_path_is_made_absolute() {
        let cwd = std::env::current_dir().expect("a temporary directory");
        let dir = tempfile::tempdir_in(&cwd).expect("a temporary directory");
        let relative = dir.path().strip_prefix(&cwd).expect("it is in here");
        assert_eq!(DataDir::open(relative).expect("it is free").path(), dir.path());
    }

    #[test]
    fn path_too_long_for_a_socket_is_rejected() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let long = dir.path().join("x".repeat(SOCKET_PATH_MAX));
        assert!(matches!(DataDir::open(&long), Err(DataDirError::PathTooLong { path }) if path == long));
    }
}
