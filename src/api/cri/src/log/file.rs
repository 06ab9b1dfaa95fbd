//! Stores log entries within the log's size limits and the node's disk budget.

use std::{
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind, Write},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use component_base::SharedClock;
use fs_utils::{
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
    untrusted,
};
use rustix::fs::OFlags;

use super::{
    Link,
    rotation::{self, Limits},
};

/// As with containerd, other users cannot read a log even if its directory is public.
const FILE_MODE: u32 = 0o640;
const DIRECTORY_MODE: u32 = 0o755;
const APPEND: OFlags = OFlags::WRONLY.union(OFlags::APPEND);
/// The bytes that a log may write before it measures the free space again. Each log can take at most this much of the reserve.
const ALLOWANCE_BYTES: u64 = 64 << 10;
/// After a failure, entries are dropped for this long without a syscall.
const BACKOFF_MILLISECONDS: u64 = 100;

/// The files of one log. They only ever contain whole entries.
#[derive(Debug)]
pub(super) struct LogFile {
    path: PathBuf,
    /// Set if the log rotates itself. Otherwise the rotated files belong to the kubelet.
    limits: Option<Limits>,
    current: Option<CurrentFile>,
    /// The bytes left of the last [`ALLOWANCE_BYTES`].
    allowance: u64,
    /// The time of the last failure, in Unix milliseconds.
    failed_at: Option<i64>,
    /// The symlink to create once the file exists.
    pub pending_link: Option<Box<Link>>,
}

#[derive(Debug)]
struct CurrentFile {
    file: File,
    /// The length of the whole entries.
    size: u64,
    /// Whether a failed write has left part of an entry after `size`.
    is_torn: bool,
}

impl LogFile {
    pub fn new(path: &Path, limits: Option<Limits>) -> Self {
        Self { path: path.to_owned(), limits, current: None, allowance: 0, failed_at: None, pending_link: None }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn is_open(&self) -> bool {
        self.current.is_some()
    }

    /// Opens or creates the file at the path, replacing the open one.
    pub fn open(&mut self) -> io::Result<()> {
        self.current = Some(CurrentFile::open(&self.path)?);
        Ok(())
    }

    /// Closes the file, unless it still has to be truncated.
    pub fn close(&mut self) {
        self.current.take_if(|current| !current.is_torn);
    }

    /// Stores whole entries from the front of `entries`, and leaves there those that it has to drop.
    pub fn append(&mut self, entries: &mut &[u8], clock: &SharedClock) -> io::Result<()> {
        let now = || clock.now().as_millisecond();
        if self.failed_at.is_some_and(|failed_at| now().abs_diff(failed_at) < BACKOFF_MILLISECONDS) {
            return Err(ErrorKind::WouldBlock.into());
        }

        self.failed_at = None;
        while !entries.is_empty() {
            if let Err(error) = self.append_to_one_file(entries, clock) {
                self.allowance = 0;
                let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
                if !(is_full && self.remove_oldest()) {
                    self.failed_at = Some(now());
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Writes the entries that fit into the current file, or rotates it if none does.
    fn append_to_one_file(&mut self, entries: &mut &[u8], clock: &SharedClock) -> io::Result<()> {
        let current = match &mut self.current {
            Some(current) => current,
            closed => {
                let opened = CurrentFile::open_within_budget(&self.path)?;
                // A failure is retried when the file is next opened.
                self.pending_link.take_if(|link| link.create(&self.path).is_ok());
                closed.insert(opened)
            }
        };
        current.repair()?;

        let bytes_max = self.limits.map_or(u64::MAX, |limits| limits.bytes_max);
        let mut length = whole_entries(entries, bytes_max.saturating_sub(current.size));
        if length == 0 && current.size == 0 {
            // The limit is smaller than an entry.
            length = entries.iter().position(|byte| *byte == b'\n').map_or(entries.len(), |end| end + 1);
        }
        if length == 0 {
            return self.rotate(clock);
        }

        let bytes = length as u64;
        if bytes > self.allowance {
            self.allowance = check_write(&current.file, bytes)?.min(ALLOWANCE_BYTES);
        }
        self.allowance = self.allowance.saturating_sub(bytes);

        let (written, result) = current.write(&entries[..length]);
        *entries = &entries[written..];
        result
    }

    fn rotate(&mut self, clock: &SharedClock) -> io::Result<()> {
        // A log that cannot remove its old files or create a new one keeps the current file, and does not grow.
        let files_max = self.limits.map_or(usize::MAX, |limits| limits.files_max);
        rotation::remove_excess(&self.path, files_max.saturating_sub(1))?;
        check_create(&self.path)?;

        let rotated =
            if files_max > 1 { rotation::rename(&self.path, clock).map(drop) } else { fs::remove_file(&self.path) };
        // The file is missing if an operator has removed it.
        if let Err(error) = rotated
            && error.kind() != ErrorKind::NotFound
        {
            return Err(error);
        }

        self.current = None;
        Ok(())
    }

    /// Returns whether a rotated file was removed.
    fn remove_oldest(&self) -> bool {
        let rotated = self.limits.and_then(|_| rotation::rotated_files(&self.path).ok()).unwrap_or_default();
        rotated.first().is_some_and(|oldest| fs::remove_file(oldest).is_ok())
    }
}

impl CurrentFile {
    fn open(path: &Path) -> io::Result<Self> {
        let open = || untrusted::open(path, APPEND | OFlags::CREATE, FILE_MODE);
        let file = match (open(), path.parent()) {
            (Err(error), Some(dir)) if error.kind() == ErrorKind::NotFound => {
                DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(dir)?;
                open()?
            }
            (opened, _) => opened?,
        };
        Self::new(file)
    }

    fn open_within_budget(path: &Path) -> io::Result<Self> {
        match untrusted::open(path, APPEND, 0) {
            Err(error) if error.kind() == ErrorKind::NotFound => check_create(path).and_then(|()| Self::open(path)),
            opened => Self::new(opened?),
        }
    }

    fn new(file: File) -> io::Result<Self> {
        Ok(Self { size: file.metadata()?.len(), file, is_torn: false })
    }

    /// Writes `entries`, and returns how many bytes of whole entries are stored even if that fails.
    fn write(&mut self, entries: &[u8]) -> (usize, io::Result<()>) {
        let result = self.file.write_all(entries);
        let mut written = entries.len();
        if result.is_err() {
            let size = self.file.metadata().map_or(0, |metadata| metadata.len());
            written = whole_entries(entries, size.saturating_sub(self.size));
            self.is_torn = size > self.size + written as u64;
        }
        self.size += written as u64;

        // If this fails, it is retried before the next write.
        let _ = self.repair();
        (written, result)
    }

    /// Removes an incomplete entry, with which the next one would merge.
    fn repair(&mut self) -> io::Result<()> {
        if self.is_torn {
            self.file.set_len(self.size)?;
            self.is_torn = false;
        }
        Ok(())
    }
}

/// Creates an empty log and its directory, unless the log exists.
///
/// # Errors
/// Fails if the file or its directory cannot be created, or is a symlink.
pub fn create(path: &Path) -> io::Result<()> {
    CurrentFile::open(path).map(drop)
}

/// Checks that the disk budget allows `bytes` more in `file`, and returns how many it allows in all.
fn check_write(file: &File, bytes: u64) -> io::Result<u64> {
    // A filesystem that cannot be measured is limited only by its own errors.
    let Ok(space) = Space::of_file(file) else { return Ok(u64::MAX) };
    // The reserve that logs leave does not depend on the node's configuration.
    let budget = DiskBudget::default();
    budget.check(Writer::Log, space, bytes)?;
    Ok(budget.spare(Writer::Log, space))
}

/// Checks that the disk budget allows a file at `path`, whose directory need not exist.
fn check_create(path: &Path) -> io::Result<()> {
    let space = path.ancestors().skip(1).find_map(|dir| Space::of(dir).ok());
    Ok(space.map_or(Ok(()), |space| DiskBudget::default().check_create(Writer::Log, space))?)
}

/// Returns the length of the longest prefix of `entries` that consists of whole entries and has at most `bytes_max` bytes.
fn whole_entries(entries: &[u8], bytes_max: u64) -> usize {
    let end = usize::try_from(bytes_max).unwrap_or(usize::MAX).min(entries.len());
    entries[..end].iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1)
}
