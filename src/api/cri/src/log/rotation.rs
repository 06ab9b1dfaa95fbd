//! The naming and retention of rotated log files, such as `0.log.20261124-023000`.
//!
//! Names sort in the order of rotation. If the time alone would not, because the log was rotated twice in a second or the clock was set
//! back, the latest name is continued with a counter: `0.log.20261124-023000-0000000001`.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use component_base::SharedClock;

const TIME_FORMAT: &str = "%Y%m%d-%H%M%S";
const TIME_LENGTH: usize = "20261124-023000".len();
/// The entries of a log's directory that are read. Only a compromised writer creates more.
pub const DIRECTORY_ENTRIES_MAX: usize = 10_000;

/// The limits of one container's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The size of a file. A file exceeds it only if its single entry does, and an entry has little more than 16 KiB.
    pub bytes_max: u64,
    /// The number of files to keep, including the current one.
    pub files_max: usize,
}

/// Renames the log at `path` and returns its new path.
///
/// # Errors
/// Fails if the file cannot be renamed.
pub fn rename(path: &Path, clock: &SharedClock) -> io::Result<PathBuf> {
    let latest = rotated_files(path)?.pop();
    let latest = latest.as_ref().and_then(|latest| latest.extension()?.to_str());
    let suffix = next_suffix(clock.now().strftime(TIME_FORMAT).to_string(), latest);

    let rotated = PathBuf::from(format!("{}.{suffix}", path.display()));
    fs::rename(path, &rotated).map(|()| rotated)
}

fn next_suffix(now: String, latest: Option<&str>) -> String {
    let Some((time, counter)) = latest.and_then(|latest| latest.split_at_checked(TIME_LENGTH)) else { return now };
    if time < now.as_str() {
        return now;
    }

    let counter = counter.trim_start_matches('-').parse::<u64>().unwrap_or(0);
    format!("{time}-{:010}", counter.saturating_add(1))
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
    for entry in entries.take(DIRECTORY_ENTRIES_MAX) {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(&prefix) {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

/// Returns whether the log at `path` has any file. During a rotation, it has only rotated ones.
pub fn exists(path: &Path) -> bool {
    path.exists() || rotated_files(path).is_ok_and(|files| !files.is_empty())
}
