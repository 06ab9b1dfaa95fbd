//! The agent's data directory, which one process uses at a time.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use component_base::pid_file::{Holder, PidFile, PidFileError};

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another agent uses it.
    #[error("data directory {path} is in use by {holder}: stop it first, or choose another with --data-dir")]
    InUse {
        /// The directory.
        path: PathBuf,
        /// Who uses it.
        holder: Holder,
    },
    /// Sockets have no room in it.
    #[error("data directory {path} has too long a name for the sockets in it: choose a shorter one with --data-dir")]
    Long {
        /// The directory.
        path: PathBuf,
    },
    /// The file system refused.
    #[error("{path}: {source}")]
    File {
        /// Which file.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
}

/// The longest path of a socket that Linux takes, in bytes.
const SOCKET_PATH_MAX: usize = 107;
/// The longest that the agent and its runtime have in the directory.
const LONGEST_SOCKET: &str = "runtime/handoff.sock";

/// A data directory that this process has for itself; that ends with the value, or with the process, however it ends.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    _lock: PidFile,
}

impl DataDir {
    /// Takes the directory, and makes it where there is none.
    ///
    /// # Errors
    /// When another process has it, its name is too long, or the disk refuses.
    pub fn open(folder: &Path) -> Result<Self, DataDirError> {
        let path = folder.join("agent.lock");
        let failed = |source| DataDirError::File { path: path.clone(), source };
        // Others are told of what is in it, and are elsewhere: the runtime, and the helpers of pods.
        let folder = std::path::absolute(folder).map_err(failed)?;
        if folder.join(LONGEST_SOCKET).as_os_str().len() > SOCKET_PATH_MAX {
            return Err(DataDirError::Long { path: folder });
        }
        fs::create_dir_all(&folder).map_err(failed)?;
        match PidFile::take(&path) {
            Ok(lock) => Ok(Self { path: folder, _lock: lock }),
            Err(PidFileError::Held(holder)) => Err(DataDirError::InUse { path: folder, holder }),
            Err(PidFileError::Io(source)) => Err(failed(source)),
        }
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn its_name_is_good_wherever_one_is() {
        let here = std::env::current_dir().expect("a folder");
        let folder = tempfile::tempdir_in(&here).expect("a temporary folder");
        let near = folder.path().strip_prefix(&here).expect("it is in here");
        assert_eq!(DataDir::open(near).expect("it is free").path(), folder.path());
    }

    #[test]
    fn a_name_in_which_no_socket_has_room_is_refused() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let long = folder.path().join("x".repeat(SOCKET_PATH_MAX));
        assert!(matches!(DataDir::open(&long), Err(DataDirError::Long { path }) if path == long));
    }
}
