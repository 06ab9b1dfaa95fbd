//! An in-memory cache of the newest log entries.

use std::collections::VecDeque;

use crate::types::Entry;

/// Maximum size of the cache. Entries that are not yet written are never evicted.
const MAX_BYTES: usize = 1 << 20;
/// Maximum number of cached entries, with the same exception.
const MAX_ENTRIES: usize = 1024;

/// A contiguous suffix of the log.
#[derive(Debug, Default)]
pub(super) struct EntryCache {
    entries: VecDeque<CachedEntry>,
    bytes: usize,
    /// The sequence number of the last append. An index can be appended again after a truncation, so it cannot identify
    /// a write.
    sequence: u64,
}

#[derive(Debug)]
struct CachedEntry {
    entry: Entry,
    bytes: usize,
    sequence: u64,
}

impl EntryCache {
    /// Starts an append and returns its sequence number.
    pub(super) fn begin_append(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }

    pub(super) fn push(&mut self, entry: Entry, bytes: usize) {
        self.bytes += bytes;
        self.entries.push_back(CachedEntry { entry, bytes, sequence: self.sequence });
    }

    /// Returns the first cached index.
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.front().map(|cached| cached.entry.log_id.index)
    }

    /// Returns the entries in `start..end`. `start` must be cached.
    pub(super) fn range(&self, start: u64, end: u64) -> impl Iterator<Item = &Entry> {
        let skipped = self.first().map_or(0, |first| start.saturating_sub(first));
        let skipped = usize::try_from(skipped).unwrap_or(usize::MAX);
        let all = self.entries.iter().skip(skipped).map(|cached| &cached.entry);
        all.take_while(move |entry| entry.log_id.index < end)
    }

    /// Returns the sequence number of the append that added the entry at `index`, if it is cached.
    pub(super) fn append_of(&self, index: u64) -> Option<u64> {
        let at = usize::try_from(index.checked_sub(self.first()?)?).ok()?;
        self.entries.get(at).map(|cached| cached.sequence)
    }

    /// Evicts entries beyond the limits, now that appends up to `written` are readable from disk.
    pub(super) fn evict(&mut self, written: u64) {
        while (self.bytes > MAX_BYTES || self.entries.len() > MAX_ENTRIES)
            && self.entries.front().is_some_and(|cached| cached.sequence <= written)
        {
            self.pop_front();
        }
    }

    /// Drops the entries from `from` on.
    pub(super) fn truncate(&mut self, from: u64) {
        while let Some(cached) = self.entries.pop_back_if(|cached| cached.entry.log_id.index >= from) {
            self.bytes -= cached.bytes;
        }
    }

    /// Drops the entries up to and including `upto`.
    pub(super) fn purge(&mut self, upto: u64) {
        while self.first().is_some_and(|first| first <= upto) {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(cached) = self.entries.pop_front() {
            self.bytes -= cached.bytes;
        }
    }
}
