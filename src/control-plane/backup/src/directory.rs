//! Snapshot files: their names, listing them, and creating them atomically.

use std::{
    fs::{self, File},
    io::{self, Write},
    iter,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use fs_utils::disk_budget::{BudgetedFile, DiskBudget, Writer};
use jiff::{Timestamp, civil::DateTime, tz::Offset};

use crate::{Header, Inventory, SnapshotError, format::Reader, retention};

/// The directory for snapshots under the data directory, unless another is configured.
pub const DEFAULT_DIR: &str = "snapshots";
pub(crate) const MANUAL_PREFIX: &str = "manual-";
pub(crate) const SCHEDULED_PREFIX: &str = "scheduled-";
const EXTENSION: &str = "snapshot";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";

/// A snapshot file.
#[derive(Debug)]
pub struct Entry {
    /// The file's path.
    pub path: PathBuf,
    /// Its size in bytes.
    pub size: u64,
    /// Its header, which has not been verified.
    pub header: Result<Header, SnapshotError>,
    /// Only a scheduled snapshot that is incomplete has one.
    pub inventory: Option<Inventory>,
}

impl Entry {
    fn read(path: PathBuf) -> Self {
        let size = fs::metadata(&path).map_or(0, |metadata| metadata.len());
        let name = path.file_name().and_then(|name| retention::inventory_name(name.to_str()?));
        let inventory = name.and_then(|name| Inventory::parse(&fs::read(path.with_file_name(name)).ok()?));
        Self { size, header: open(&path).map(|reader| reader.header), inventory, path }
    }

    /// Returns false if that is unknown, as for a manual snapshot.
    fn has_consistent_copy(&self, volume: &str) -> bool {
        if let Some(inventory) = &self.inventory {
            return inventory.has_consistent_copy(volume);
        }

        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(SCHEDULED_PREFIX)
            && !name.contains(retention::INCOMPLETE_SUFFIX)
            && self.header.as_ref().is_ok_and(|header| header.volumes > 0)
    }
}

/// Describes each volume of which the last of `entries` has no consistent copy, and names the newest snapshot that has one.
pub fn volume_warnings(entries: &[Entry]) -> Vec<String> {
    let Some((Entry { path, inventory: Some(inventory), .. }, older)) = entries.split_last() else { return Vec::new() };
    let describe = |volume: &String| {
        let copy = if inventory.missing.contains(volume) { "no copy" } else { "a possibly inconsistent copy" };
        let better = older.iter().rfind(|entry| entry.has_consistent_copy(volume));
        let advice = better.map(|entry| format!("; for a consistent one, try {}", entry.path.display()));
        format!("{} has {copy} of volume {volume}{}", path.display(), advice.unwrap_or_default())
    };
    inventory.missing.union(&inventory.changed).map(describe).collect()
}

/// Lists the snapshots in the directory `path` from oldest to newest, or the file `path` alone.
///
/// # Errors
/// Fails if the directory cannot be read.
pub fn list(path: &Path) -> Result<Vec<Entry>, SnapshotError> {
    if path.is_file() {
        return Ok(vec![Entry::read(path.to_owned())]);
    }

    let paths: io::Result<Vec<_>> = fs::read_dir(path).and_then(|dir| dir.map(|entry| Ok(entry?.path())).collect());
    let mut paths = paths.map_err(SnapshotError::file("list", path))?;
    paths.retain(|path| is_snapshot(path));

    Ok(read_all(paths))
}

fn read_all(paths: Vec<PathBuf>) -> Vec<Entry> {
    let mut entries: Vec<Entry> = paths.into_iter().map(Entry::read).collect();
    // The retention may have deleted a file since the directory was read, which does not make it corrupt.
    entries.retain(|entry| entry.header.is_ok() || entry.path.symlink_metadata().is_ok());
    entries.sort_by_key(|entry| entry.header.as_ref().ok().map(Header::order));
    entries
}

pub(crate) fn is_snapshot(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == EXTENSION)
}

/// Compares the checksum of a snapshot, which needs no key, and returns its header.
///
/// # Errors
/// Fails if the file is unreadable, truncated or corrupt.
pub fn verify(path: &Path) -> Result<Header, SnapshotError> {
    let mut reader = open(path)?;
    reader.verify()?;
    Ok(reader.header)
}

pub(crate) fn open(path: &Path) -> Result<Reader<File>, SnapshotError> {
    // Opening a FIFO would block, and a snapshot is read twice.
    if !fs::metadata(path).map_err(SnapshotError::file("open", path))?.is_file() {
        return Err(SnapshotError::file("open", path)(io::Error::other("not a regular file")));
    }
    Reader::open(File::open(path).map_err(SnapshotError::file("open", path))?)
}

/// Returns an unused file name for a snapshot that an operator saves. Two with the same time and revision can have different volumes.
pub fn manual_name(header: &Header, exists: impl Fn(&str) -> bool) -> String {
    let suffixes = iter::once(String::new()).chain((2_u64..).map(|number| format!("-{number}")));
    let mut names = suffixes.map(|suffix| file_name(MANUAL_PREFIX, header, &suffix));
    names.find(|name| !exists(name)).expect("a directory has finitely many entries")
}

pub(crate) fn file_name(prefix: &str, header: &Header, suffix: &str) -> String {
    format!("{prefix}{}-{}{suffix}.{EXTENSION}", header.created.strftime(TIME_FORMAT), header.revision)
}

/// Returns the revision and the time, in whole seconds, of a name that [`file_name`] has generated.
pub(crate) fn parse_file_name(name: &str) -> Option<(u64, Timestamp)> {
    let parts: Vec<&str> = name.split(['-', '.']).collect();
    parts.windows(2).rev().find_map(|pair| {
        let time = DateTime::strptime(TIME_FORMAT, pair[0]).ok()?;
        Some((pair[1].parse().ok()?, Offset::UTC.to_timestamp(time).ok()?))
    })
}

/// A snapshot file that is being written. Dropping it deletes the file, unless it was persisted.
pub struct PartialFile {
    path: PathBuf,
    out: BudgetedFile,
}

impl PartialFile {
    /// Creates a hidden file in `dir`, which is created if necessary. `name` must be unique among concurrent writers. A
    /// file that a crash has left under that name is replaced.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn create(dir: &Path, name: &str, budget: DiskBudget) -> Result<Self, SnapshotError> {
        fs_utils::files::create_private_dir(dir).map_err(SnapshotError::file("create", dir))?;
        let path = dir.join(format!(".{name}.partial"));
        // If the file exists and cannot be removed, creating it reports the error.
        let _ = fs::remove_file(&path);

        let file = File::options().write(true).create_new(true).mode(0o600).open(&path);
        let file = file.map_err(SnapshotError::file("create", &path))?;
        Ok(Self { out: BudgetedFile::new(file, budget, Writer::Snapshot), path })
    }

    /// The file's temporary path.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Syncs the file and renames it to `target`, which must be in the same directory.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn persist(self, target: &Path) -> Result<(), SnapshotError> {
        let dir = self.path.parent().unwrap_or(Path::new("."));
        let renamed = self.out.file.sync_all().and_then(|()| fs::rename(&self.path, target));
        renamed.and_then(|()| File::open(dir)?.sync_all()).map_err(SnapshotError::file("write", target))
    }
}

impl Write for PartialFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // The path no longer exists once the file is persisted.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_name_has_the_revision_and_the_time() {
        let created = "2026-01-02T03:04:05Z".parse().expect("a time");
        for name in ["manual-20260102T030405Z-7.snapshot", "scheduled-a-1-20260102T030405Z-7-incomplete.snapshot"] {
            assert_eq!(parse_file_name(name), Some((7, created)), "{name}");
        }
        for name in ["", "old.snapshot", "20260102T030405Z.snapshot", "99991231T235959Z-1.snapshot"] {
            assert_eq!(parse_file_name(name), None, "{name}");
        }
    }

    #[test]
    fn file_that_expires_during_a_listing_is_omitted_but_an_unreadable_one_is_not() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let [expired, corrupt, dangling] = ["expired", "corrupt", "dangling"].map(|name| dir.path().join(name));
        fs::write(&corrupt, "x").expect("write succeeds");
        std::os::unix::fs::symlink(&expired, &dangling).expect("a symlink");

        let entries = read_all(vec![expired, corrupt.clone(), dangling.clone()]);
        assert_eq!(entries.into_iter().map(|entry| entry.path).collect::<Vec<_>>(), [corrupt, dangling]);
    }
}
