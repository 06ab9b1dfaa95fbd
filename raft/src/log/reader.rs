//! Reads the log: recent entries from the cache, older ones from disk.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, Range, RangeBounds},
    sync::Arc,
};

use futures::{Stream, StreamExt, TryStreamExt, stream};
use openraft::{OptionalSend, RaftLogReader};
use storage::StoreError;

use super::{LogInner, disk};
use crate::{
    TypeConfig, entry,
    types::{Entry, Vote},
};

/// Target size of a replication batch. It may be exceeded by up to one chunk.
const BYTES_PER_BATCH: usize = 1 << 20;
/// Entries read per chunk. This bounds memory even if all have the maximum size.
const ENTRIES_PER_CHUNK: u64 = 16;

/// A cloneable reader of the log.
#[derive(Debug, Clone)]
pub(crate) struct LogReader {
    shared: Arc<LogInner>,
}

/// The result of looking up a range in the cache.
struct CacheLookup {
    /// The indices that precede the cached entries and must be read from disk.
    older: Range<u64>,
    entries: Vec<Entry>,
}

impl LogReader {
    pub(super) fn new(shared: Arc<LogInner>) -> Self {
        Self { shared }
    }

    /// Clamps `range` to the log and returns its cached part.
    fn lookup(&self, range: &Range<u64>) -> Option<CacheLookup> {
        let state = self.shared.state.lock();
        let start = range.start.max(state.first?);
        let end = range.end.min(state.last?.index + 1);
        if start >= end {
            return None;
        }
        let cache = state.cache.first().unwrap_or(end).clamp(start, end);
        Some(CacheLookup { older: start..cache, entries: state.cache.range(cache, end).cloned().collect() })
    }

    async fn entries(&self, range: Range<u64>) -> Result<Vec<Entry>, StoreError> {
        let Some(CacheLookup { older, entries }) = self.lookup(&range) else { return Ok(Vec::new()) };
        if older.is_empty() {
            return Ok(entries);
        }

        let shared = self.shared.clone();
        let wanted = older.clone();
        let read = self.shared.disk.run(move || disk::read(&shared.database, wanted)).await;
        match read.map_err(|error| StoreError::Unavailable(format!("log read task failed: {error}")))? {
            Ok(mut all) => {
                all.extend(entries);
                Ok(all)
            }
            // Entries that were purged or truncated during the read are not corruption. Retry in that case.
            Err(error) => match self.lookup(&older) {
                Some(now) if now.older == older => Err(error),
                _ => Box::pin(self.entries(range)).await,
            },
        }
    }

    /// Waits until the entry at `index` is deferred or written, though not necessarily synced.
    async fn wait_until_written(&self, index: u64) -> io::Result<()> {
        // An entry is evicted from the cache only after it was written.
        let Some(append) = self.shared.state.lock().cache.append_of(index) else { return Ok(()) };
        let mut written = self.shared.written.subscribe();
        let reached = async { written.wait_for(|written| *written >= append).await.is_ok() };
        tokio::select! {
            biased;
            _ = reached => Ok(()),
            failed = self.shared.failure.wait() => Err(io::Error::other(failed)),
        }
    }
}

fn indices(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogReader<TypeConfig> for LogReader {
    async fn try_get_log_entries<R>(&mut self, range: R) -> io::Result<Vec<Entry>>
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        self.entries(indices(&range)).await.map_err(|error| self.shared.failure.record(error))
    }

    /// Returns one replication batch. It is empty if `start` was purged in the meantime; openraft then sends nothing
    /// and re-evaluates.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let (mut entries, mut bytes, mut next) = (Vec::new(), 0, start);
        while next < end && bytes < BYTES_PER_BATCH {
            let chunk = self.try_get_log_entries(next..end.min(next + ENTRIES_PER_CHUNK)).await?;
            if chunk.first().is_none_or(|first| first.log_id.index != next) {
                break;
            }
            bytes += chunk.iter().map(entry::size).sum::<usize>();
            next += chunk.len() as u64;
            entries.extend(chunk);
        }
        Ok(entries)
    }

    /// Streams the entries to apply. A quorum can commit an entry before it is written locally, so this waits for the
    /// write. Otherwise a crash could leave the keyspace ahead of the log.
    async fn entries_stream<R>(&mut self, range: R) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        R: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let reader = self.clone();
        let chunks = stream::try_unfold((reader, indices(&range)), |(mut reader, rest)| async move {
            let end = rest.end.min(rest.start.saturating_add(ENTRIES_PER_CHUNK));
            let chunk = reader.try_get_log_entries(rest.start..end).await?;
            if let Some(last) = chunk.last() {
                reader.wait_until_written(last.log_id.index).await?;
            }
            let next = chunk.last().map(|last| last.log_id.index + 1);
            Ok::<_, io::Error>(next.map(|next| (stream::iter(chunk).map(Ok), (reader, next..rest.end))))
        });
        Box::pin(chunks.try_flatten())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.state.lock().vote)
    }
}
