//! Locking and layout of the runtime's root directory.
//!
//! ```text
//!   ROOT/format        the layout version
//!   ROOT/runtime.pid   the PID of the running runtime, which holds a lock on this file
//!   ROOT/pod-cidr      the node's blocks as last received from the kubelet, comma-separated
//!   ROOT/discard-ips   exists from a network migration until the next start, which takes the IPs from all sandboxes
//!   ROOT/sandboxes/    see `records`
//!   ROOT/guests/       see `records`
//!   ROOT/images/       see `images`
//!   ROOT/workers/      a file for each worker process; see `supervisor::process`
//! ```

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use fs_utils::{
    data_dir::RUNTIME_LOCK,
    mirror,
    pid_file::{Holder, PidFile, PidFileError},
};

/// The layout version that this code writes. `records` migrates version 1, which had no journal.
const FORMAT: u32 = 2;
/// The name of the image store's directory.
pub(crate) const IMAGES_DIR: &str = "images";
/// The name of the file with the node's blocks.
pub(crate) const POD_CIDR_FILE: &str = "pod-cidr";
/// The name of the file that [`discard_pod_ips`] creates.
pub(crate) const DISCARD_IPS_FILE: &str = "discard-ips";

/// Makes the next runtime that starts in `root` drop the node's blocks and stop all sandboxes, so that the kubelet
/// re-creates them with IPs from new blocks.
///
/// # Errors
/// Fails if `root` is not writable.
pub fn discard_pod_ips(root: &Path) -> io::Result<()> {
    fs_utils::files::write_private(&root.join(DISCARD_IPS_FILE), b"")
}

/// A failure to use the runtime's root directory.
#[derive(Debug, thiserror::Error)]
pub enum StateDirError {
    /// Another runtime holds the lock.
    #[error("runtime directory {path} is in use by {holder}: stop it first, or choose another with --root")]
    InUse {
        /// The root directory.
        path: PathBuf,
        /// The process that holds the lock.
        holder: Holder,
    },
    /// The directory has an unknown layout version.
    #[error(
        "runtime directory {path} has format {found:?}, but this version of coracle supports {FORMAT}: upgrade coracle"
    )]
    Newer {
        /// The root directory.
        path: PathBuf,
        /// The version in the `format` file.
        found: String,
    },
    /// A file system operation failed.
    #[error("failed to {action} {path}: {source}")]
    Io {
        /// The operation, as a verb.
        action: &'static str,
        /// The path that was operated on.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
}

/// Returns a `map_err` closure that wraps an I/O error on `path`.
pub fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> StateDirError {
    let path = path.to_owned();
    move |source| StateDirError::Io { action, path, source }
}

/// Locks the root directory for this process until the returned file is dropped.
///
/// # Errors
/// Fails if another process holds the lock or the layout version is unknown.
pub fn lock_root(root: &Path) -> Result<PidFile, StateDirError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(root).map_err(io_error("create", root))?;
    let path = root.join(RUNTIME_LOCK);
    let lock = PidFile::acquire(&path).map_err(|error| match error {
        PidFileError::Locked(holder) => StateDirError::InUse { path: root.to_owned(), holder },
        PidFileError::Io(source) => io_error("lock", &path)(source),
    })?;
    check_format(root)?;
    Ok(lock)
}

fn check_format(root: &Path) -> Result<(), StateDirError> {
    let path = root.join("format");
    mirror::repair(&path, |text| text.trim().parse::<u32>().is_ok());
    match fs::read_to_string(&path) {
        Ok(text) if text.trim().parse() == Ok(FORMAT) => Ok(()),
        // An empty file is left by a crash right after creating it, before any other state was written.
        Ok(text) if !text.is_empty() && text.trim() != "1" => {
            Err(StateDirError::Newer { path: root.to_owned(), found: text.trim().to_owned() })
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_error("read", &path)(error)),
        // The version changes before the migration, so that an older release never opens a journal.
        _new_or_older => mirror::write(&path, format!("{FORMAT}\n").as_bytes()).map_err(io_error("write", &path)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_is_exclusive_and_newer_format_is_rejected() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let lock = lock_root(dir.path()).expect("the first");
        let error = lock_root(dir.path()).expect_err("held").to_string();
        assert!(error.contains(&format!("process {}", std::process::id())), "{error}");
        drop(lock);
        drop(lock_root(dir.path()).expect("free again"));
        mirror::write(&dir.path().join("format"), b"3\n").expect("write succeeds");
        assert!(matches!(lock_root(dir.path()), Err(StateDirError::Newer { found, .. }) if found == "3"));
    }

    #[test]
    fn flipped_bit_is_not_a_newer_format() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        drop(lock_root(dir.path()).expect("a new directory"));
        fs::write(dir.path().join("format"), "3\n").expect("write succeeds");

        lock_root(dir.path()).expect("the format is restored");
    }
}
