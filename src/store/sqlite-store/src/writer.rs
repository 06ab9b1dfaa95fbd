//! The only writer of a database's keys.
//!
//! A small transaction is one Raft entry with its pages and the new head. A large one goes through a redo journal:
//!
//! ```text
//! 1  Each part is stored under a key of its own. A failure discards them.
//! 2  The last part marks the journal as committed. From here on, a failure is followed by another attempt.
//! 3  One entry per part moves its pages into place.
//! 4  The head replaces the journal.
//! ```
//!
//! Readers see the transaction from step 4. Until then they have the old version, whose pages they read from the store's history.
//!
//! The entries need no comparisons: the store is fenced by the term, and the writer continues after a failure only once the outcome
//! is in the local replica.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use fs_utils::{disk_budget, filesystem::Space};
use guest_data::{Replica, blocking, decode};
use prost::Message;
use sqlite_proto::{PART_PAGES_MAX, Page, Pages, Reply, TransactionId, Write, page_count};
use storage::{KeyRange, Op, StoreError, Txn};
use tokio::{
    sync::OwnedMutexGuard,
    time::{Instant, sleep_until},
};

use crate::{
    layout::{Journal, Keys, StoredHead},
    leader::{Database, Leader},
    read,
};

/// The records of a database, as its writer last stored or read them.
#[derive(Default)]
pub(crate) struct WriterState {
    freshness: Freshness,
    head: StoredHead,
    journal: Option<Journal>,
    /// Whether no part was added since the last check for an abandoned journal.
    is_journal_idle: bool,
}

#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Freshness {
    #[default]
    NotLoaded,
    /// An entry has failed, and may still commit.
    InDoubt,
    Current,
}

impl WriterState {
    /// Whether the state can be dropped, and loaded again later.
    pub fn is_at_rest(&self) -> bool {
        self.freshness != Freshness::InDoubt && self.journal.is_none()
    }
}

/// Exclusive write access to a database.
pub(crate) struct Writer {
    leader: Arc<Leader>,
    database: Arc<Database>,
    state: OwnedMutexGuard<WriterState>,
}

impl Writer {
    pub async fn acquire(leader: Arc<Leader>, database: Arc<Database>) -> Self {
        Self { state: database.writer.clone().lock_owned().await, leader, database }
    }

    /// Loads the records if necessary, and completes an interrupted commit or discard.
    pub async fn recover(&mut self) -> Result<(), StoreError> {
        self.load().await?;
        let Some(journal) = self.state.journal.clone() else { return Ok(()) };
        if journal.is_committed {
            return self.roll_forward(journal).await;
        }

        // Its client must not commit what an interrupted discard has left.
        let replica = self.replica().clone();
        let first_part = KeyRange::key(self.keys().part(0));
        if blocking(move || replica.keys(first_part, 1)).await?.count == 0 {
            self.discard_journal().await?;
        }
        Ok(())
    }

    pub async fn stage(&mut self, namespace: String, write: Write) -> Result<Reply, StoreError> {
        if let Some(reply) = self.admit(&write).await? {
            return Ok(reply);
        }

        // Otherwise this is a retry.
        if write.part == self.staged_parts() {
            self.append(namespace, write, false).await?;
        }
        Ok(Reply::Done(()))
    }

    pub async fn commit(&mut self, namespace: String, write: Write) -> Result<Reply, StoreError> {
        if let Some(reply) = self.admit(&write).await? {
            return Ok(reply);
        }
        if write.part != self.staged_parts() {
            return Ok(Reply::Rejected("the commit is not the last part of its transaction".to_owned()));
        }

        let truncated = page_count(write.size)..page_count(self.state.head.record.size);
        if write.part > 0 || truncated.len() > PART_PAGES_MAX as usize {
            let journal = self.append(namespace, write, true).await?;
            self.roll_forward(journal).await?;
            return Ok(Reply::Committed(self.state.head.version));
        }

        let numbers = write.pages.iter().map(|page| page.number).collect();
        self.database.changes.lock().push(self.state.head.version, numbers);
        let mut operations = self.put_pages(write.pages);
        operations.extend((!truncated.is_empty()).then(|| Op::DeleteRange { range: self.keys().pages(truncated) }));
        self.publish(operations, namespace, write.size, write.transaction).await?;
        Ok(Reply::Committed(self.state.head.version))
    }

    /// Discards a journal that has not grown since the previous call. Returns whether a journal remains.
    pub async fn discard_abandoned(&mut self) -> Result<bool, StoreError> {
        self.recover().await?;
        if std::mem::replace(&mut self.state.is_journal_idle, true) {
            self.discard_journal().await?;
        }
        Ok(self.state.journal.is_some())
    }

    /// Deletes all keys of the database. It needs no puts, so it also works in a full store.
    pub async fn purge(&mut self) -> Result<(), StoreError> {
        self.load().await?;
        self.database.changes.lock().clear();
        let size = self.state.journal.as_ref().map_or(0, |journal| journal.size).max(self.state.head.record.size);
        self.delete_pages(0..page_count(size)).await?;
        self.discard_journal().await?;

        self.apply(vec![delete(self.keys().head())]).await?;
        self.state.head = StoredHead::default();
        self.update_usage().await
    }

    /// Prepares for storing `write`, or returns the reply that makes that unnecessary or impossible.
    async fn admit(&mut self, write: &Write) -> Result<Option<Reply>, StoreError> {
        self.recover().await?;
        let head = &self.state.head;
        if let Some(version) = head.version_of(write.transaction) {
            return Ok(Some(Reply::Committed(version)));
        }
        if head.version != write.base_version {
            let may_have_committed = head.record.evicted_version > write.base_version;
            return Ok(Some(if may_have_committed { Reply::Expired(()) } else { Reply::Conflict(()) }));
        }

        // Another transaction has discarded this one's earlier parts.
        let is_own_journal =
            self.state.journal.as_ref().is_some_and(|journal| journal.transaction == write.transaction);
        if write.part > if is_own_journal { self.staged_parts() } else { 0 } {
            return Ok(Some(Reply::Conflict(())));
        }
        if !is_own_journal {
            self.discard_journal().await?;
        }

        Ok(self.reserve(write).await?.err().map(Reply::Full))
    }

    /// Checks the disk and the quotas, and returns the message for the user if one is exhausted.
    async fn reserve(&self, write: &Write) -> Result<Result<(), String>, StoreError> {
        let parts = &self.leader.parts;
        if parts.replica.is_full() {
            return Ok(Err("the disks of the cluster's servers are full".to_owned()));
        }

        // Deleting rows also changes pages, so only growth is limited.
        if write.size > self.state.head.record.size
            && let Ok(space) = Space::of(parts.replica.keyspace.database().path())
            && let Err(error) = parts.disk_budget.check(disk_budget::Writer::PodData, space, write.encoded_len() as u64)
        {
            return Ok(Err(format!("failed to extend the database on the server: {error}")));
        }

        let reserved = self.leader.usage().await?.lock().reserve(self.keys(), write.size, parts.limits);
        Ok(reserved.map_err(|error| error.to_string()))
    }

    async fn load(&mut self) -> Result<(), StoreError> {
        match self.state.freshness {
            Freshness::Current => return Ok(()),
            Freshness::NotLoaded => {}
            // Entries commit in order, so the failed one is settled once a later one has committed. This one deletes a key that
            // never exists, which also works in a full store.
            Freshness::InDoubt => {
                self.leader.term.store.txn(transaction(vec![delete(self.keys().page(u32::MAX))])).await?;
            }
        }

        let replica = self.replica().clone();
        let keys = self.keys().clone();
        let (head, journal) =
            blocking(move || Ok((read::head(&replica, &keys)?, read::journal(&replica, &keys)?))).await?;
        *self.state = WriterState { freshness: Freshness::Current, head, journal, is_journal_idle: false };
        self.database.leases.lock().end_commit();
        self.update_usage().await
    }

    /// Adds a part to the journal, and returns the journal.
    async fn append(&mut self, namespace: String, write: Write, is_committed: bool) -> Result<Journal, StoreError> {
        let Write { transaction, size, part, pages, .. } = write;
        let journal = Journal { namespace, transaction, size, parts: part + 1, is_committed };
        if part == 0 {
            self.leader.journal_created.notify_one();
        }

        let operations = vec![
            self.put_record(self.keys().part(part), &Pages { pages }),
            self.put_record(self.keys().journal(), &journal),
        ];
        self.apply(operations).await?;
        self.state.journal = Some(journal.clone());
        self.state.is_journal_idle = false;
        Ok(journal)
    }

    async fn roll_forward(&mut self, journal: Journal) -> Result<(), StoreError> {
        self.database.changes.lock().clear();
        for key in (0..journal.parts).map(|part| self.keys().part(part)).collect::<Vec<_>>() {
            let replica = self.replica().clone();
            let part_key = key.clone();
            // An earlier attempt may have moved the part.
            let Some(value) = blocking(move || replica.get(&part_key)).await? else { continue };

            let mut operations = self.put_pages(decode::<Pages>(&key, value)?.pages);
            operations.push(delete(key));
            self.apply(operations).await?;
        }
        self.delete_pages(page_count(journal.size)..page_count(self.state.head.record.size)).await?;

        self.publish(vec![delete(self.keys().journal())], journal.namespace, journal.size, journal.transaction).await
    }

    /// Writes the next head together with `operations`, once no read lease covers the current one.
    async fn publish(
        &mut self,
        mut operations: Vec<Op>,
        namespace: String,
        size: u64,
        transaction: TransactionId,
    ) -> Result<(), StoreError> {
        let record = self.state.head.successor(namespace, size, transaction);
        operations.push(self.put_record(self.keys().head(), &record));

        let now = Instant::now();
        let commit_at = self.database.leases.lock().begin_commit(transaction, now).max(self.leader.first_commit_at);
        if commit_at > now {
            sleep_until(commit_at).await;
        }

        let version = self.apply(operations).await?;
        self.database.leases.lock().end_commit();
        self.state.head = StoredHead { record, version };
        self.state.journal = None;
        self.update_usage().await
    }

    async fn discard_journal(&mut self) -> Result<(), StoreError> {
        if self.state.journal.is_none() {
            return Ok(());
        }

        // In ascending order, so that the absence of the first part marks a journal that is partly discarded.
        for part in 0..self.staged_parts() {
            self.apply(vec![delete(self.keys().part(part))]).await?;
        }
        self.apply(vec![delete(self.keys().journal())]).await?;
        self.state.journal = None;
        self.update_usage().await
    }

    /// Deletes pages in small entries, because the store holds the old values of an entry in memory.
    async fn delete_pages(&mut self, numbers: Range<u32>) -> Result<(), StoreError> {
        for first in numbers.clone().step_by(PART_PAGES_MAX as usize) {
            let range = self.keys().pages(first..numbers.end.min(first + PART_PAGES_MAX));
            self.apply(vec![Op::DeleteRange { range }]).await?;
        }
        Ok(())
    }

    /// Commits one entry, and returns its revision.
    async fn apply(&mut self, operations: Vec<Op>) -> Result<u64, StoreError> {
        self.state.freshness = Freshness::InDoubt;
        let response = self.leader.term.store.txn(transaction(operations)).await?;
        self.state.freshness = Freshness::Current;
        Ok(response.revision)
    }

    async fn update_usage(&self) -> Result<(), StoreError> {
        let staged = self.state.journal.as_ref().map_or(0, |journal| journal.size);
        let mut usage = self.leader.usage().await?.lock();
        usage.set(self.keys(), self.state.head.record.size.max(staged));
        self.leader.parts.metrics.set_stored_bytes(usage.total());
        Ok(())
    }

    fn staged_parts(&self) -> u32 {
        self.state.journal.as_ref().map_or(0, |journal| journal.parts)
    }

    fn put_pages(&self, pages: Vec<Page>) -> Vec<Op> {
        pages.into_iter().map(|page| self.replica().put(self.keys().page(page.number), page.data)).collect()
    }

    fn put_record(&self, key: Bytes, record: &impl Message) -> Op {
        self.replica().put(key, record.encode_to_vec().into())
    }

    fn keys(&self) -> &Keys {
        &self.database.keys
    }

    fn replica(&self) -> &Replica {
        &self.leader.parts.replica
    }
}

fn delete(key: Bytes) -> Op {
    Op::DeleteRange { range: KeyRange::key(key) }
}

fn transaction(operations: Vec<Op>) -> Txn {
    Txn { success: operations, ..Txn::default() }
}
