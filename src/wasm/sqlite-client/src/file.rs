//! A file as one SQLite connection sees it: a snapshot, overlaid with the pages that its transaction has written.
//!
//! The rollback journal is the same without a snapshot. It never has to outlive the process, because nothing reaches the servers
//! before the commit.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use sqlite_proto::{PAGE_BYTES, Page, page_count};
use tokio::runtime::Handle;

use crate::{Access, Error, WriteLock, nonblocking, page_buffer::PageBuffer, readahead::Readahead, tenure::Stamp};

/// The offset of the schema cookie in SQLite's header.
pub(crate) const SCHEMA_COOKIE: usize = 40;

/// A failed file operation.
#[derive(Debug)]
pub(crate) enum FileError {
    OutOfMemory,
    /// The operation needs an [`Access`] that the file does not have.
    NoAccess,
    /// The operation needs the servers or would take long, and the thread must not block.
    WouldBlock,
    Remote(Error),
}

impl From<Error> for FileError {
    fn from(error: Error) -> Self {
        Self::Remote(error)
    }
}

#[derive(Default)]
pub(crate) struct File {
    /// The runtime on which the calls to the servers block.
    runtime: Option<Handle>,
    access: Option<Access>,
    written: BTreeMap<u32, PageBuffer>,
    size: u64,
    /// The number of the snapshot's pages that no truncation has removed.
    base_pages: u32,
    readahead: Readahead,
    /// The content of SQLite's own page cache, if that is known.
    sqlite_stamp: Option<Stamp>,
    /// Whether the connection has a temporary or attached database, which a failed group would not roll back.
    pub has_other_databases: bool,
    /// The cause of the latest I/O error, for which SQLite has only a code.
    pub error: Option<Error>,
}

impl File {
    pub fn access(&self) -> Option<&Access> {
        self.access.as_ref()
    }

    pub fn set_access(&mut self, access: Option<(Access, Handle)>) {
        (self.access, self.runtime) = access.unzip();
        self.readahead = Readahead::default();
        self.discard();
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns whether the snapshot differs from the one that SQLite last read, which it is about to do now.
    pub fn take_changed(&mut self) -> bool {
        let stamp = self.access.as_ref().map(Access::stamp);
        std::mem::replace(&mut self.sqlite_stamp, stamp) != stamp
    }

    /// Returns whether the file had enough bytes. The rest of `buffer` is zeroed.
    pub fn read(&mut self, offset: u64, buffer: &mut [u8]) -> Result<bool, FileError> {
        let length = buffer.len().min(usize::try_from(self.size.saturating_sub(offset)).unwrap_or(usize::MAX));
        let is_complete = length == buffer.len();
        buffer[length..].fill(0);

        for (number, in_page, in_buffer) in spans(offset, length) {
            let target = &mut buffer[in_buffer];
            if let Some(page) = self.written.get(&number) {
                target.copy_from_slice(&page[in_page]);
            } else if let Some(page) = self.base_page(number)? {
                target.copy_from_slice(&page[in_page]);
            } else {
                target.fill(0);
            }
        }
        Ok(is_complete)
    }

    pub fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), FileError> {
        for (number, in_page, in_data) in spans(offset, data.len()) {
            if let Some(page) = self.written.get_mut(&number) {
                page[in_page].copy_from_slice(&data[in_data]);
                continue;
            }

            let mut page = PageBuffer::zeroed().ok_or(FileError::OutOfMemory)?;
            if in_page.len() < PAGE_BYTES
                && let Some(base) = self.base_page(number)?
            {
                page.copy_from_slice(&base);
            }
            page[in_page].copy_from_slice(&data[in_data]);
            self.written.insert(number, page);
        }

        self.size = self.size.max(offset + data.len() as u64);
        Ok(())
    }

    pub fn truncate(&mut self, size: u64) {
        self.size = size;
        self.base_pages = self.base_pages.min(page_count(size));
        self.written.split_off(&page_count(size));
    }

    /// Drops all changes.
    pub fn discard(&mut self) {
        self.written.clear();
        self.size = self.access.as_ref().map_or(0, Access::size);
        self.base_pages = page_count(self.size);
    }

    /// Adds the changes to a group or replicates them, and continues with the content that they create.
    pub fn commit(&mut self) -> Result<(), FileError> {
        if self.written.is_empty() && Some(self.size) == self.access.as_ref().map(Access::size) {
            return Ok(());
        }

        self.sqlite_stamp = None;
        // SQLite discards a schema only if it sees the commit fail.
        let needs_outcome = self.has_other_databases || self.changes_schema()?;
        let (Some(Access::Write(lock)), Some(runtime)) = (&mut self.access, &self.runtime) else {
            return Err(FileError::NoAccess);
        };

        let mut written = std::mem::take(&mut self.written);
        let base = lock.snapshot().version;
        let is_recreated = base.size == 0 && base.id != 0;
        if is_recreated && let Some(header) = written.get_mut(&0) {
            header[SCHEMA_COOKIE..][..4].copy_from_slice(&fresh_schema_cookie(base.id).to_be_bytes());
        }

        let count = written.range(..self.base_pages).count() + (self.base_pages..page_count(self.size)).len();
        let pages = changed_pages(written, self.base_pages, self.size);
        if !needs_outcome && lock.may_defer(count) {
            lock.defer(pages, self.size)?;
        } else if nonblocking::is_enabled() {
            return Err(FileError::WouldBlock);
        } else {
            runtime.block_on(send(lock, pages, self.size))?;
        }

        self.sqlite_stamp = (!is_recreated).then_some(lock.view.stamp);
        self.readahead = Readahead::default();
        self.discard();
        Ok(())
    }

    fn changes_schema(&mut self) -> Result<bool, FileError> {
        let cookie = |header: &[u8]| header[SCHEMA_COOKIE..].first_chunk::<4>().copied();
        let Some(new) = self.written.get(&0).map(|header| cookie(header)) else { return Ok(false) };
        Ok(self.base_page(0)?.is_none_or(|old| cookie(&old) != new))
    }

    /// Returns a page as the transaction found it, or `None` beyond the end of the file.
    fn base_page(&mut self, number: u32) -> Result<Option<Bytes>, FileError> {
        let (Some(access), Some(runtime), true) = (&mut self.access, &self.runtime, number < self.base_pages) else {
            return Ok(None);
        };
        if nonblocking::is_enabled() && !nonblocking::charge_read(PAGE_BYTES) {
            return Err(FileError::WouldBlock);
        }
        if let Access::Write(lock) = access {
            if let Some(data) = lock.deferred_page(number) {
                return Ok(Some(data));
            }
            lock.refresh();
        }

        if let Some(data) = self.readahead.get(number).or_else(|| access.snapshot().cached_page(number)) {
            return Ok(Some(data));
        }
        if nonblocking::is_enabled() {
            return Err(FileError::WouldBlock);
        }

        Ok(runtime.block_on(self.readahead.fetch(access, number))?)
    }
}

/// Returns the schema cookie for a database that is created again after the deletion with this version.
///
/// SQLite would count from 1 again, and a connection with the old schema and the same count would write to the wrong pages.
pub(crate) fn fresh_schema_cookie(version: u64) -> u32 {
    // Fibonacci hashing spreads consecutive versions over 30 bits, far below the overflow of SQLite's signed counter.
    (version.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 34) as u32
}

/// Yields the pages to commit, in ascending order.
fn changed_pages(mut overwritten: BTreeMap<u32, PageBuffer>, base_pages: u32, size: u64) -> impl Iterator<Item = Page> {
    // SQLite does not write free pages and its lock-byte page, but the servers need every page of the file.
    let mut appended = overwritten.split_off(&base_pages);
    let appended = (base_pages..page_count(size)).map(move |number| (number, appended.remove(&number)));

    overwritten.into_iter().map(|(number, page)| (number, Some(page))).chain(appended).map(|(number, page)| {
        let data = page.map_or(Bytes::from_static(&[0; PAGE_BYTES]), |page| Bytes::copy_from_slice(&page));
        Page { number, data }
    })
}

/// Commits the transaction on its own, after those whose pages it has read.
async fn send(lock: &mut WriteLock, pages: impl Iterator<Item = Page>, size: u64) -> Result<(), Error> {
    lock.drain().await?;

    let mut commit = lock.begin_commit(size);
    for page in pages {
        commit.write(page).await?;
    }
    commit.finish().await
}

/// Splits `length` bytes at `offset` into pages. Yields each page's number, and the span within it and within the bytes.
fn spans(offset: u64, length: usize) -> impl Iterator<Item = (u32, Range<usize>, Range<usize>)> {
    let mut done = 0;
    std::iter::from_fn(move || {
        let position = offset + done as u64;
        let start = (position % PAGE_BYTES as u64) as usize;
        let count = (PAGE_BYTES - start).min(length - done);
        let number = u32::try_from(position / PAGE_BYTES as u64).unwrap_or(u32::MAX);

        done += count;
        (count > 0).then_some((number, start..start + count, done - count..done))
    })
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn unaligned_reads_and_writes_behave_like_a_vector() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut file = File::default();
            let mut model = Vec::new();
            for _ in 0..200 {
                let offset = random.random_range(0..5 * PAGE_BYTES);
                let mut data = vec![random.random(); random.random_range(1..2 * PAGE_BYTES)];
                let end = offset + data.len();
                match random.random_range(0..5) {
                    0 => {
                        let size = (offset - offset % PAGE_BYTES).min(model.len());
                        file.truncate(size as u64);
                        model.truncate(size);
                    }
                    1 | 2 => {
                        file.write(offset as u64, &data).unwrap();
                        model.resize(model.len().max(end), 0);
                        model[offset..end].copy_from_slice(&data);
                    }
                    _ => {
                        assert_eq!(file.read(offset as u64, &mut data).unwrap(), end <= model.len(), "seed {seed}");
                        let expected = (offset..end).map(|index| model.get(index).copied().unwrap_or(0));
                        assert!(data.into_iter().eq(expected), "seed {seed}");
                    }
                }
            }
        }
    }
}
