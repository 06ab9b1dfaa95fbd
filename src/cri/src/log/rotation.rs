//! The naming and retention of rotated log files, such as `0.log.20261124-023000`.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use component_base::SharedClock;

/// The minimum time between two rotations of a log, so that a follower can keep up.
pub const INTERVAL: Duration = Duration::from_secs(10);

/// The limits of one container's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// A larger file is rotated.
    pub bytes_max: u64,
    /// The number of files to keep, including the current one.
    pub files_max: usize,
}

/// Renames the log at `path` and returns its new path.
///
/// # Errors
/// Fails if the file cannot be renamed.
pub fn rename(path: &Path, clock: &SharedClock) -> io::Result<PathBuf> {
    let rotated = PathBuf::from(format!("{}.{}", path.display(), clock.now().strftime("%Y%m%d-%H%M%S")));
    fs::rename(path, &rotated).map(|()| rotated)
}

/// Removes the oldest rotated files of the log at `path` until it has at most `files_max` files.
///
/// # Errors
/// Fails if a file cannot be removed.
pub fn remove_excess(path: &Path, files_max: usize) -> io::Result<()> {
    let rotated = rotated_files(path)?;
    let excess = (rotated.len() + 1).saturating_sub(files_max);
    rotated.iter().take(excess).try_for_each(fs::remove_file)
}

/// Lists the rotated files of the log at `path`, oldest first. The log's directory need not exist.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn rotated_files(path: &Path) -> io::Result<Vec<PathBuf>> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else { return Ok(Vec::new()) };
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let prefix = format!("{}.", name.to_string_lossy());
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}
