//! Stores log entries within the log's size limits and the node's disk budget.

use std::{
    fs::File,
    io::{self, ErrorKind, Write},
    sync::Arc,
};

use component_base::SharedClock;
use fs_utils::{
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
};

use super::{Create, Storage, rotation::Limits};

/// The bytes that a log may write before it measures the free space again. Each log can take at most this much of the reserve.
const ALLOWANCE_BYTES: u64 = 64 << 10;
/// After a failure, entries are dropped for this long without a syscall.
const BACKOFF_MILLISECONDS: u64 = 100;

/// The files of one log. They only ever contain whole entries.
#[derive(Debug)]
pub(super) struct LogFile {
    pub storage: Arc<dyn Storage>,
    /// The size at which a file is rotated.
    bytes_max: u64,
    current: Option<CurrentFile>,
    /// The bytes left of the last [`ALLOWANCE_BYTES`].
    allowance: u64,
    /// The time of the last failure, in Unix milliseconds.
    failed_at: Option<i64>,
}

#[derive(Debug)]
struct CurrentFile {
    file: Arc<File>,
    /// The length of the whole entries.
    size: u64,
    /// Whether a failed write has left part of an entry after `size`.
    is_torn: bool,
}

impl LogFile {
    pub fn new(storage: Arc<dyn Storage>, limits: Option<Limits>) -> Self {
        let bytes_max = limits.map_or(u64::MAX, |limits| limits.bytes_max);
        Self { storage, bytes_max, current: None, allowance: 0, failed_at: None }
    }

    pub fn is_open(&self) -> bool {
        self.current.is_some()
    }

    /// Opens the current file, replacing the open one.
    pub fn open(&mut self, create: Create) -> io::Result<()> {
        self.current = Some(CurrentFile::new(self.storage.open(create)?)?);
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
            if let Err(error) = self.append_to_one_file(entries) {
                self.allowance = 0;
                let is_full = matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
                if !(is_full && self.storage.remove_oldest().is_ok()) {
                    self.failed_at = Some(now());
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// Writes the entries that fit into the current file, or rotates it if none does.
    fn append_to_one_file(&mut self, entries: &mut &[u8]) -> io::Result<()> {
        let current = match &mut self.current {
            Some(current) => current,
            closed => closed.insert(CurrentFile::new(self.storage.open(Create::WithinBudget)?)?),
        };
        current.repair()?;

        let mut length = whole_entries(entries, self.bytes_max.saturating_sub(current.size));
        if length == 0 && current.size == 0 {
            // The limit is smaller than an entry.
            length = entries.iter().position(|byte| *byte == b'\n').map_or(entries.len(), |end| end + 1);
        }
        if length == 0 {
            // A log that cannot be rotated keeps the current file, and does not grow.
            self.storage.rotate()?;
            self.current = None;
            return Ok(());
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
}

impl CurrentFile {
    fn new(file: Arc<File>) -> io::Result<Self> {
        Ok(Self { size: file.metadata()?.len(), file, is_torn: false })
    }

    /// Writes `entries`, and returns how many bytes of whole entries are stored even if that fails.
    fn write(&mut self, entries: &[u8]) -> (usize, io::Result<()>) {
        let result = self.file.as_ref().write_all(entries);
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

/// Checks that the disk budget allows `bytes` more in `file`, and returns how many it allows in all.
fn check_write(file: &File, bytes: u64) -> io::Result<u64> {
    // A filesystem that cannot be measured is limited only by its own errors.
    let Ok(space) = Space::of_file(file) else { return Ok(u64::MAX) };
    // The reserve that logs leave does not depend on the node's configuration.
    let budget = DiskBudget::default();
    budget.check(Writer::Log, space, bytes)?;
    Ok(budget.spare(Writer::Log, space))
}

/// Returns the length of the longest prefix of `entries` that consists of whole entries and has at most `bytes_max` bytes.
fn whole_entries(entries: &[u8], bytes_max: u64) -> usize {
    let end = usize::try_from(bytes_max).unwrap_or(usize::MAX).min(entries.len());
    entries[..end].iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1)
}
