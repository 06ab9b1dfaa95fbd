//! The directory of files that the agent writes and every worker may read: [`ingress_ips`](crate::ingress_ips), and the marker
//! of [`mesh`](crate::mesh).
//!
//! A worker reads them without a call, also while the agent is down. The agent replaces them by renaming, so a worker needs the
//! directory, and not the files.

use std::{
    io,
    path::{Path, PathBuf},
};

/// Returns the path of the directory.
pub fn dir(runtime_dir: &Path) -> PathBuf {
    runtime_dir.join("published")
}

/// Creates the directory unless it exists, and returns its path. The runtime calls this before it starts a worker.
///
/// # Errors
/// Fails if the directory cannot be created.
pub fn create(runtime_dir: &Path) -> io::Result<PathBuf> {
    let dir = dir(runtime_dir);
    fs_utils::files::create_private_dir(&dir)?;
    Ok(dir)
}
