//! Snapshot files: their names, listing them, and creating them atomically.

use std::{
    fs::{self, File},
    io::{self, Write},
    iter,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use fs_utils::disk_budget::{BudgetedFile, DiskBudget, Writer};

use crate::{Header, SnapshotError, format::Reader};

/// The directory for snapshots under the data directory, unless another is configured.
pub const DEFAULT_DIR: &str = "snapshots";
pub(crate) const MANUAL_PREFIX: &str = "manual-";
const EXTENSION: &str = "snapshot";

/// A snapshot file.
#[derive(Debug)]
pub struct Entry {
    /// The file's path.
    pub path: PathBuf,
    /// Its size in bytes.
    pub size: u64,
    /// Its header, which has not been verified.
    pub header: Result<Header, SnapshotError>,
}

impl Entry {
    fn read(path: PathBuf) -> Self {
        let size = fs::metadata(&path).map_or(0, |metadata| metadata.len());
        Self { size, header: open(&path).map(|reader| reader.header), path }
    }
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
    format!("{prefix}{}-{}{suffix}.{EXTENSION}", header.created.strftime("%Y%m%dT%H%M%SZ"), header.revision)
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
    fn file_that_expires_during_a_listing_is_omitted_but_an_unreadable_one_is_not() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let [expired, corrupt, dangling] = ["expired", "corrupt", "dangling"].map(|name| dir.path().join(name));
        fs::write(&corrupt, "x").expect("write succeeds");
        std::os::unix::fs::symlink(&expired, &dangling).expect("a symlink");

        let entries = read_all(vec![expired, corrupt.clone(), dangling.clone()]);
        assert_eq!(entries.into_iter().map(|entry| entry.path).collect::<Vec<_>>(), [corrupt, dangling]);
    }
}
