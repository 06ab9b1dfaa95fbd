//! Storage of the Raft log and vote, in the same database as the keyspace.
//!
//! openraft appends to memory and gets a callback once the entries are durable. A writer thread writes all pending
//! changes in one batch and syncs once, so many proposals share a sync, and neither openraft nor the executor blocks on
//! the disk. The newest entries stay cached, because they are applied and replicated next.
//!
//! | column family | key | value |
//! |---|---|---|
//! | `raft-log` | index, 8 bytes big-endian | the entry, see [`crate::entry`] |
//! | `raft` | `vote`, `purged`, `lazy` | see [`crate::records`] |

mod cache;
mod disk;
mod reader;
mod writer;

use std::{io, sync::Arc};

use openraft::{
    LogState, OptionalSend,
    storage::{IOFlushed, RaftLogStorage},
};
use parking_lot::Mutex;
use storage::{Database, StoreError};
use tokio::{sync::watch, time::Instant};
use tokio_util::task::task_tracker::TaskTrackerToken;

use self::{
    cache::EntryCache,
    writer::{Write, Writer},
};
pub(crate) use self::{
    disk::{LOG, file_bytes, key, scan},
    reader::LogReader,
};
use crate::{
    TypeConfig,
    disk::Disk,
    election::Elections,
    entry,
    error::Failure,
    guard::WriterActivity,
    lazy::LazyWrites,
    network::LogEnd,
    records::{self, PURGED, VOTE},
    state_machine::SharedState,
    types::{Entry, LogId, Vote},
};

/// This member's Raft log. openraft owns it, and readers share its state.
pub(crate) struct LogStore {
    writer: Writer,
    shared: Arc<LogInner>,
    lazy: LazyWrites,
    elections: Arc<Elections>,
}

/// State shared by the log store, its readers and the writer.
#[derive(Debug)]
struct LogInner {
    database: Database,
    disk: Disk,
    failure: Failure,
    state: Mutex<State>,
    /// The sequence number of the last append that was deferred or written, though not necessarily synced.
    written: watch::Sender<u64>,
    activity: Arc<WriterActivity>,
    // Must be dropped last: releasing it signals that the database handle is gone.
    _open: TaskTrackerToken,
}

/// The logical state of the log. It is ahead of the disk by the writer's pending changes.
#[derive(Debug)]
struct State {
    vote: Option<Vote>,
    purged: Option<LogId>,
    /// The last entry, or the last purged one if the log is empty.
    last: Option<LogId>,
    /// The index of the first entry, if any.
    first: Option<u64>,
    cache: EntryCache,
    /// Publishes the end of the log for handshakes.
    log_end: LogEnd,
}

impl State {
    fn publish_end(&self) {
        self.log_end.set(self.last.map(|last| last.index));
    }
}

impl LogStore {
    /// Opens the log and verifies all entries.
    ///
    /// # Errors
    /// Fails if an entry is corrupt or missing, or on an I/O error.
    pub(crate) fn open(
        database: Database,
        disk: Disk,
        failure: Failure,
        published: &SharedState,
        open: TaskTrackerToken,
    ) -> Result<Self, StoreError> {
        let purged: Option<LogId> = records::read(&database, PURGED)?;
        let span = disk::verify(&database, purged.as_ref())?;
        if let Some(index) = span.as_ref().and_then(|span| span.membership) {
            published.lazy.membership_found(index);
        }

        let state = State {
            vote: records::read(&database, VOTE)?,
            last: span.as_ref().map(|span| span.last).or(purged),
            first: span.map(|span| span.first),
            purged,
            cache: EntryCache::default(),
            log_end: published.log_end.clone(),
        };
        state.publish_end();
        if let Some(vote) = state.vote {
            published.elections.record_vote(vote);
        }

        #[cfg(test)]
        crate::simulation::opened(
            database.path(),
            state.vote,
            state.purged,
            disk::ids(&database, state.first, state.last)?,
        );

        let state = Mutex::new(state);
        let written = watch::Sender::new(0);
        let activity = published.writer.clone();
        let shared = Arc::new(LogInner { database, disk, failure, state, written, activity, _open: open });
        let writer = Writer::start(shared.clone())?;
        Ok(Self { writer, shared, lazy: published.lazy.clone(), elections: published.elections.clone() })
    }

    /// Returns the last entry, or the last purged one if the log is empty.
    pub(crate) fn last(&self) -> Option<LogId> {
        self.shared.state.lock().last
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let state = self.shared.state.lock();
        Ok(LogState { last_purged_log_id: state.purged, last_log_id: state.last })
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader::new(self.shared.clone())
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.elections.record_vote(*vote);
        let _step = self.elections.begin_step();
        let started = Instant::now();
        self.writer.vote(*vote).await?;
        self.elections.record_sync(started.elapsed());

        #[cfg(test)]
        crate::simulation::voted(self.shared.database.path(), *vote);
        self.shared.state.lock().vote = Some(*vote);
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        let durability = self.lazy.classify(&entries);

        let mut records = Vec::with_capacity(entries.len());
        let sequence = {
            let mut state = self.shared.state.lock();
            let sequence = state.cache.begin_append();
            for entry in entries {
                #[cfg(test)]
                crate::simulation::appended(self.shared.database.path(), &entry);
                let index = entry.log_id.index;
                let bytes = entry::encode(&entry);
                state.last = Some(entry.log_id);
                state.first.get_or_insert(index);
                state.cache.push(entry, bytes.len());
                records.push((index, bytes));
            }
            state.publish_end();
            sequence
        };
        self.writer.send(Write::Append { records, sequence, durability, flushed })
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let from = {
            let mut state = self.shared.state.lock();
            if last >= state.last {
                return Ok(());
            }
            let from = last.map_or(0, |last| last.index + 1);
            state.last = last.max(state.purged);
            state.first = state.first.filter(|first| *first < from);
            state.cache.truncate(from);
            state.publish_end();
            from
        };
        #[cfg(test)]
        crate::simulation::truncated(self.shared.database.path(), from);
        self.writer.send(Write::Truncate { from })
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        {
            let mut state = self.shared.state.lock();
            if state.purged.as_ref() >= Some(&upto) {
                return Ok(());
            }
            state.purged = Some(upto);
            if state.last.is_none_or(|last| last.index <= upto.index) {
                state.last = Some(upto);
                state.first = None;
            } else {
                state.first = state.first.map(|first| first.max(upto.index + 1));
            }
            state.cache.purge(upto.index);
            state.publish_end();
        }

        #[cfg(test)]
        crate::simulation::purged(self.shared.database.path(), upto);
        self.writer.send(Write::Purge { upto })
    }
}
