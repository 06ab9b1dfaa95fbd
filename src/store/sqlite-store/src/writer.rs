//! The only writer of a database's keys.
//!
//! A small transaction is one Raft entry with its pages and the new head. A large one goes through a redo journal:
//!
//! ```text
//! 1  Each part is stored under a key of its own, except for the pages beyond the end of the file. No reader requests
//!    those, so they are written in place. A failure discards both.
//! 2  The last part marks the journal as committed. From here on, a failure is followed by another attempt.
//! 3  One entry per part moves its pages into place.
//! 4  The head replaces the journal.
//! ```
//!
//! Readers see the transaction from step 4. Until then they have the old version, whose pages they read from the store's history.
//!
//! Every part is admitted together with the space for step 3, so a transaction that does not fit is rejected before step 2. If
//! something else takes that space, step 3 is suspended. The old version then stays readable, and the database can be deleted.
//!
//! The entries need no comparisons: the store is [fenced](guest_data::Fence), and the writer starts, or continues after a failure, only once the
//! outcome of all earlier entries is in the local replica.

use std::sync::Arc;

use bytes::Bytes;
use guest_data::{AdmissionError, Purpose, Replica, Reservation, blocking, decode};
use prost::Message;
use read_lease::Client;
use sqlite_proto::{PAGE_BYTES, PART_PAGES_MAX, Page, Pages, Reply, TransactionId, Write, page_count};
use storage::{KeyRange, Op, StoreError};
use tokio::sync::OwnedMutexGuard;

use crate::{
    layout::{Journal, Keys, StoredHead},
    leader::{Database, Leader},
    read,
};

/// The size of a full part.
const PART_BYTES: u64 = PART_PAGES_MAX as u64 * PAGE_BYTES as u64;
/// An upper bound of the size of a page's tombstone, for a database name of usual length.
const TOMBSTONE_BYTES: u64 = 256;

/// The records of a database, as its writer last stored or read them.
#[derive(Default)]
pub(crate) struct WriterState {
    freshness: Freshness,
    head: StoredHead,
    journal: Option<Journal>,
    /// The disk space for rolling the journal forward.
    promise: Option<Reservation>,
    /// The latest transaction whose parts were discarded for lack of space, and the message for its client's retry.
    rejected: Option<(TransactionId, String)>,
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

/// How far an attempt to finish a commit got.
pub(crate) enum Progress {
    Done,
    /// The disks have no space for the rest. Contains the message for the user.
    Suspended(String),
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
    pub async fn recover(&mut self) -> Result<Progress, StoreError> {
        self.load().await?;
        let Some(journal) = self.state.journal.clone() else { return Ok(Progress::Done) };
        if journal.is_committed {
            return self.roll_forward(journal).await;
        }

        // Its client must not commit what an interrupted discard has left.
        let replica = self.replica().clone();
        let first_part = KeyRange::key(self.keys().part(0));
        if blocking(move || replica.count(first_part)).await? == 0 {
            self.discard_journal().await?;
        }
        Ok(Progress::Done)
    }

    pub async fn stage(&mut self, namespace: String, write: Write) -> Result<Reply, StoreError> {
        if let Some(reply) = self.prepare(&write).await? {
            return Ok(reply);
        }
        if write.size == 0 {
            return Ok(Reply::Rejected("a deletion has only one part".to_owned()));
        }
        // This is a retry.
        if write.part < self.staged_parts() {
            return Ok(Reply::Done(()));
        }

        let _reservation = match self.reserve(&write, true).await? {
            Ok(reservation) => reservation,
            Err(message) => return Ok(Reply::Full(message)),
        };
        self.append(namespace, write, false).await?;
        Ok(Reply::Done(()))
    }

    /// Returns the latest version, as of the last call.
    pub fn version(&self) -> u64 {
        self.state.head.version
    }

    /// Returns [`Reply::Busy`] while another transaction has the write lock.
    pub async fn commit(&mut self, namespace: String, write: Write) -> Result<Reply, StoreError> {
        if let Some(reply) = self.prepare(&write).await? {
            return Ok(reply);
        }
        if !self.database.lock.pass_to(write.transaction) {
            return Ok(Reply::Busy(()));
        }
        if let Some(suspended) = self.state.journal.clone().filter(|journal| journal.is_committed) {
            // The deletion takes the place of that transaction, which no reader has seen.
            let journal = Journal { namespace, transaction: write.transaction, size: 0, ..suspended };
            self.apply(vec![self.put_record(self.keys().journal(), &journal)]).await?;
            self.state.journal = Some(journal.clone());
            return self.finish(journal).await;
        }
        if write.part != self.staged_parts() {
            return Ok(Reply::Rejected("the commit is not the last part of its transaction".to_owned()));
        }

        let truncated = page_count(write.size)..page_count(self.state.head.record.size);
        let is_large = write.part > 0 || truncated.len() > PART_PAGES_MAX as usize;
        let reservation = match self.reserve(&write, is_large).await? {
            Ok(reservation) => reservation,
            Err(message) => return Ok(Reply::Full(message)),
        };
        if is_large {
            let journal = self.append(namespace, write, true).await?;
            drop(reservation);
            return self.finish(journal).await;
        }

        let numbers = write.pages.iter().map(|page| page.number).collect();
        self.database.changes.lock().push(&self.state.head, write.transaction, numbers);
        let mut operations = self.put_pages(write.pages);
        operations.extend((!truncated.is_empty()).then(|| Op::DeleteRange { range: self.keys().pages(truncated) }));
        self.publish(operations, namespace, write.size, write.transaction).await?;
        Ok(Reply::Committed(self.state.head.version))
    }

    /// Discards a journal that has not grown since the previous call. Returns whether a journal remains.
    pub async fn discard_abandoned(&mut self) -> Result<bool, StoreError> {
        if let Progress::Suspended(_) = self.recover().await? {
            return Ok(true);
        }
        if std::mem::replace(&mut self.state.is_journal_idle, true) {
            self.discard_journal().await?;
        }
        Ok(self.state.journal.is_some())
    }

    /// Deletes all keys of the database. It needs no puts, so it also works in a full store.
    pub async fn purge(&mut self) -> Result<(), StoreError> {
        self.load().await?;
        self.truncate(0).await?;
        self.discard_journal().await?;

        self.apply(vec![delete(self.keys().head())]).await?;
        self.state.head = StoredHead::default();
        self.update_usage().await
    }

    /// Prepares for storing `write`, or returns the reply that makes that unnecessary or impossible.
    async fn prepare(&mut self, write: &Write) -> Result<Option<Reply>, StoreError> {
        let progress = self.recover().await?;
        let head = &self.state.head;
        if let Some(version) = head.version_of(write.transaction) {
            return Ok(Some(Reply::Committed(version)));
        }
        if head.version != write.base_version {
            let may_have_committed = head.record.evicted_version > write.base_version;
            return Ok(Some(if may_have_committed { Reply::Expired(()) } else { Reply::Conflict(()) }));
        }

        let is_own_journal =
            self.state.journal.as_ref().is_some_and(|journal| journal.transaction == write.transaction);
        if let Progress::Suspended(message) = progress {
            return Ok(match write.size {
                _ if is_own_journal => Some(suspended(&message)),
                0 => None,
                _ => Some(Reply::Full(message)),
            });
        }

        // This transaction's earlier parts were discarded, usually by another one.
        if write.part > if is_own_journal { self.staged_parts() } else { 0 } {
            let rejected = self.state.rejected.clone().filter(|(transaction, _)| *transaction == write.transaction);
            return Ok(Some(rejected.map_or(Reply::Conflict(()), |(_, message)| Reply::Full(message))));
        }
        if !is_own_journal {
            self.discard_journal().await?;
        }
        Ok(None)
    }

    /// Checks the quotas and the disks. If one is exhausted, discards the transaction and returns the message for the user.
    async fn reserve(
        &mut self,
        write: &Write,
        is_large: bool,
    ) -> Result<Result<Option<Reservation>, String>, StoreError> {
        // Deleting a database always works.
        if write.size == 0 {
            return Ok(Ok(None));
        }

        let reserved = self.leader.usage().await?.lock().reserve(self.keys(), write.size, self.leader.parts.limits);
        let rejection = match reserved {
            Err(error) => Ok(error.to_string()),
            Ok(()) => match self.admit(write, is_large).await {
                Ok(reservation) => return Ok(Ok(Some(reservation))),
                Err(error @ AdmissionError::NoSpace(_)) => Ok(error.to_string()),
                Err(AdmissionError::Store(error)) => Err(error),
            },
        };

        // After any other error, the client repeats this part.
        if let Ok(message) = &rejection {
            self.state.rejected = Some((write.transaction, message.clone()));
            self.discard_journal().await?;
        }
        self.update_usage().await?;
        rejection.map(Err)
    }

    async fn admit(&mut self, write: &Write, is_large: bool) -> Result<Reservation, AdmissionError> {
        let disks = &self.leader.parts.disks;
        let old_size = self.state.head.record.size;
        let bytes = write.encoded_len() as u64;
        if !is_large {
            // The server cannot tell a `DELETE` from an `UPDATE`.
            let purpose = if write.size <= old_size { Purpose::Essential } else { Purpose::Grow };
            return disks.admit(bytes, purpose).await;
        }

        // All pages by which the file grows are still to come, so a large import fails at its first part.
        let staged = (u64::from(write.part) * PART_BYTES + bytes).max(write.size.saturating_sub(old_size));
        self.state.promise = Some(disks.promise(staged));
        let purpose = if write.size + staged <= old_size { Purpose::Shrink } else { Purpose::Grow };
        disks.admit(bytes, purpose).await
    }

    async fn load(&mut self) -> Result<(), StoreError> {
        if self.state.freshness == Freshness::Current {
            return Ok(());
        }
        self.leader.store.settle().await?;

        let replica = self.replica().clone();
        let keys = self.keys().clone();
        let (head, journal) =
            blocking(move || Ok((read::head(&replica, &keys)?, read::journal(&replica, &keys)?))).await?;
        *self.state = WriterState { freshness: Freshness::Current, head, journal, ..WriterState::default() };
        self.update_usage().await
    }

    /// Adds a part to the journal, and returns the journal.
    async fn append(&mut self, namespace: String, write: Write, is_committed: bool) -> Result<Journal, StoreError> {
        let Write { transaction, size, part, mut pages, .. } = write;
        let journal = Journal { namespace, transaction, size, parts: part + 1, is_committed };
        if part == 0 {
            self.leader.journal_created.notify_one();
        }

        let end = page_count(self.state.head.record.size);
        let appended = pages.split_off(pages.partition_point(|page| page.number < end));
        let mut operations = self.put_pages(appended);
        operations.push(self.put_record(self.keys().part(part), &Pages { pages }));
        operations.push(self.put_record(self.keys().journal(), &journal));

        // After a failure, there may be no journal whose end would release the promise.
        let promise = self.state.promise.take();
        self.apply(operations).await?;
        self.state.promise = promise;
        self.state.journal = Some(journal.clone());
        self.state.is_journal_idle = false;
        Ok(journal)
    }

    /// Rolls a journal forward that has just been committed, and returns the reply to its client.
    async fn finish(&mut self, journal: Journal) -> Result<Reply, StoreError> {
        Ok(match self.roll_forward(journal).await? {
            Progress::Done => Reply::Committed(self.state.head.version),
            Progress::Suspended(message) => suspended(&message),
        })
    }

    async fn roll_forward(&mut self, journal: Journal) -> Result<Progress, StoreError> {
        let disks = self.leader.parts.disks.clone();
        for part in 0..journal.parts {
            let replica = self.replica().clone();
            let key = self.keys().part(part);
            let part_key = key.clone();
            // An earlier attempt may have moved the part.
            let Some(value) = blocking(move || replica.get(&part_key)).await? else { continue };
            if journal.size == 0 {
                self.apply(vec![delete(key)]).await?;
                continue;
            }

            self.state.promise = Some(disks.promise(u64::from(journal.parts - part) * PART_BYTES));
            let _reservation = match disks.admit(value.len() as u64, Purpose::Essential).await {
                Ok(reservation) => reservation,
                Err(error @ AdmissionError::NoSpace(_)) => return Ok(Progress::Suspended(error.to_string())),
                Err(AdmissionError::Store(error)) => return Err(error),
            };
            let mut operations = self.put_pages(decode::<Pages>(&key, value)?.pages);
            operations.push(delete(key));
            self.apply(operations).await?;
        }
        self.state.promise = None;
        self.truncate(page_count(journal.size)).await?;

        self.publish(vec![delete(self.keys().journal())], journal.namespace, journal.size, journal.transaction).await?;
        Ok(Progress::Done)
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

        let client = Client { id: transaction.client, sequence: transaction.sequence };
        let permit = self.leader.store.leases.begin_write(&self.keys().resource(), Some(client)).await;
        let version = self.apply(operations).await?;
        drop(permit);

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
        self.truncate(page_count(self.state.head.record.size)).await?;
        self.apply(vec![delete(self.keys().journal())]).await?;
        self.state.journal = None;
        self.update_usage().await
    }

    /// Deletes the pages from `start` on, in small entries, because the store holds the old values of an entry in memory.
    async fn truncate(&mut self, start: u32) -> Result<(), StoreError> {
        let mut rest = self.keys().pages(start..u32::MAX);
        loop {
            let replica = self.replica().clone();
            let range = rest.clone();
            let listed = blocking(move || replica.keys(range, PART_PAGES_MAX as usize)).await?;
            let Some(last) = listed.kvs.last() else { return Ok(()) };
            let end = Bytes::from([&last.key[..], b"\0"].concat());

            // Tombstones are written even without space. The attempt frees that of the earlier ones in the WAL.
            let disks = &self.leader.parts.disks;
            let _reservation = disks.admit(u64::from(PART_PAGES_MAX) * TOMBSTONE_BYTES, Purpose::Essential).await;
            let range = KeyRange { start: std::mem::replace(&mut rest.start, end.clone()), end: Some(end) };
            self.apply(vec![Op::DeleteRange { range }]).await?;
        }
    }

    /// Commits one entry, and returns its revision.
    async fn apply(&mut self, operations: Vec<Op>) -> Result<u64, StoreError> {
        self.state.freshness = Freshness::InDoubt;
        let revision = self.leader.store.commit(operations).await?;
        self.state.freshness = Freshness::Current;
        Ok(revision)
    }

    /// Updates the share of the quotas and of the disks that the database takes.
    async fn update_usage(&mut self) -> Result<(), StoreError> {
        if self.state.journal.is_none() {
            self.state.promise = None;
        }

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

/// Returns the reply to a transaction that has passed the point of no return, and has no space to finish.
fn suspended(message: &str) -> Reply {
    Reply::Unavailable(format!("the commit will finish once there is space: {message}"))
}

fn delete(key: Bytes) -> Op {
    Op::DeleteRange { range: KeyRange::key(key) }
}
