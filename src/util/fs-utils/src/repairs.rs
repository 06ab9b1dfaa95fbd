//! The repair log: the damaged files that a host has replaced by itself.
//!
//! A repair hides failing hardware, so each one is logged and stored for `coracle doctor`. Like the process's log, the
//! destination is global. A role stores its log in the data directory, and the runtime has its own.

use std::{
    fmt::Display,
    fs, io,
    path::{Path, PathBuf},
};

use component_base::{Clock, SystemClock};
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{files, ignore_not_found};

/// The file name of a repair log.
pub const FILE: &str = "repairs.json";
/// A log drops its oldest entries beyond this number.
const ENTRIES_MAX: usize = 100;
/// A cause may quote the damaged content.
const CAUSE_CHARS_MAX: usize = 300;

/// The directory of this process's log. The lock also serializes the writes.
static DIRECTORY: Mutex<Option<PathBuf>> = Mutex::new(None);

/// An entry of the repair log. The field names are part of the stored format.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Repair {
    /// When the host made the repair.
    pub time: Timestamp,
    /// The damaged file or directory.
    pub path: String,
    /// The damage.
    pub cause: String,
    /// The repair, as a past-tense phrase such as "fetched it again".
    pub action: String,
}

/// Stores this process's repairs in `dir` from now on. Until then they are only logged.
pub fn store_in(dir: &Path) {
    *DIRECTORY.lock() = Some(std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned()));
}

/// Returns the directory that was passed to [`store_in`].
pub fn directory() -> Option<PathBuf> {
    DIRECTORY.lock().clone()
}

/// Logs a repair and stores it durably, if the disk allows that.
pub fn record(path: &Path, cause: impl Display, action: &str) {
    let repair = Repair {
        time: SystemClock.now(),
        path: path.display().to_string(),
        cause: cause.to_string().chars().take(CAUSE_CHARS_MAX).collect(),
        action: action.to_owned(),
    };
    tracing::warn!("repaired {}: {}; {action}", repair.path, repair.cause);

    let directory = DIRECTORY.lock();
    if let Some(dir) = directory.as_deref()
        && let Err(error) = append(dir, repair)
    {
        tracing::warn!(%error, "failed to update the repair log");
    }
}

/// Durably renames a file or directory to its [`damaged_path`], replacing an earlier copy, and records the repair.
///
/// # Errors
/// Fails if `path` exists and cannot be renamed.
pub fn set_aside(path: &Path, cause: impl Display, action: &str) -> io::Result<()> {
    // Without this check, a repair that is resumed after a power loss would delete the copy that it has set aside.
    if ignore_not_found(fs::symlink_metadata(path).map(|_| true))? {
        let copy = damaged_path(path);
        ignore_not_found(if copy.is_dir() { fs::remove_dir_all(&copy) } else { fs::remove_file(&copy) })?;
        fs::rename(path, &copy)?;
        files::sync_parent(path)?;
    }

    record(path, cause, action);
    Ok(())
}

/// Returns `path` with the suffix `.damaged`.
pub fn damaged_path(path: &Path) -> PathBuf {
    path.with_added_extension("damaged")
}

/// Returns the repairs that are stored in `dirs`, oldest first. A log that is missing or damaged counts as empty.
pub fn read(dirs: &[impl AsRef<Path>]) -> Vec<Repair> {
    let mut repairs: Vec<_> = dirs.iter().flat_map(|dir| read_log(dir.as_ref())).collect();
    repairs.sort();
    repairs
}

fn read_log(dir: &Path) -> Vec<Repair> {
    fs::read(dir.join(FILE)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
}

fn append(dir: &Path, repair: Repair) -> io::Result<()> {
    let mut repairs = read_log(dir);
    repairs.push(repair);
    if repairs.len() > ENTRIES_MAX {
        // A file that fails again and again must not displace the others.
        let is_repeated = |index: &usize| repairs[index + 1..].iter().any(|later| later.path == repairs[*index].path);
        let oldest = (0..repairs.len()).find(is_repeated).unwrap_or(0);
        repairs.remove(oldest);
    }
    files::write_private(&dir.join(FILE), &serde_json::to_vec(&repairs)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn repair(path: &str, second: i64) -> Repair {
        let time = Timestamp::from_second(second).expect("a valid time");
        Repair { time, path: path.to_owned(), cause: "empty".to_owned(), action: "fetched it again".to_owned() }
    }

    #[test]
    fn format_1_is_read() {
        let dir = tempfile::tempdir().expect("create directory");
        fs::write(dir.path().join(FILE), include_str!("../testdata/repairs-1.json")).expect("write log");

        let path = "/var/lib/coracle/identity/servers.json";
        let expected = Repair { cause: "the file is empty".to_owned(), ..repair(path, 1_767_323_045) };
        assert_eq!(read(&[dir.path()]), [expected]);
    }

    #[test]
    fn damaged_log_starts_again_and_repeated_repairs_displace_no_other() {
        let dir = tempfile::tempdir().expect("create directory");
        fs::write(dir.path().join(FILE), "[{").expect("write log");

        append(dir.path(), repair("rare", 0)).expect("append");
        for second in 1..=150 {
            append(dir.path(), repair("frequent", second)).expect("append");
        }

        let repairs = read(&[dir.path()]);
        assert_eq!(repairs.len(), ENTRIES_MAX);
        assert_eq!(repairs.first(), Some(&repair("rare", 0)));
        assert_eq!(repairs.last(), Some(&repair("frequent", 150)));
    }

    #[test]
    fn set_aside_replaces_an_earlier_copy_only_with_a_newer_one() {
        let dir = tempfile::tempdir().expect("create directory");
        let store = dir.path().join("store");
        for content in ["first", "second"] {
            fs::create_dir(&store).expect("create directory");
            fs::write(store.join("data"), content).expect("write file");
            set_aside(&store, "corrupt", "rebuilt it").expect("set aside");
        }
        set_aside(&store, "missing", "rebuilt it").expect("set aside");

        assert!(!store.exists());
        assert_eq!(fs::read_to_string(dir.path().join("store.damaged/data")).expect("read copy"), "second");
    }
}
