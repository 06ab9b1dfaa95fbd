//! The thread that writes and syncs the log.

use std::{
    io,
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
};

use openraft::storage::IOFlushed;
use rocksdb::WriteBatch;
use storage::{Database, StoreError};
use tokio::sync::oneshot;

use super::{LogInner, disk};
use crate::{
    TypeConfig,
    lazy::Durability,
    records::{self, LAZY, PURGED, RAFT, VOTE},
    types::{LogId, Vote},
};

/// Size at which a write batch is closed. This bounds its memory.
const MAX_BATCH_BYTES: usize = 8 << 20;

/// A change to the log. Changes are written in the order in which they were sent.
pub(super) enum Write {
    Append { records: Vec<(u64, Vec<u8>)>, sequence: u64, durability: Durability, flushed: IOFlushed<TypeConfig> },
    Vote { vote: Vote, saved: oneshot::Sender<io::Result<()>> },
    Truncate { from: u64 },
    Purge { upto: LogId },
}

/// A handle to the writer thread. Dropping it waits until all pending changes are written.
pub(super) struct Writer {
    sender: Option<Sender>,
    thread: Option<JoinHandle<()>>,
    shared: Arc<LogInner>,
}

/// The channel to the writer: a thread, or a task in a simulation.
enum Sender {
    Thread(mpsc::Sender<Write>),
    #[cfg(test)]
    Task(tokio::sync::mpsc::UnboundedSender<Write>),
}

impl Writer {
    pub(super) fn start(shared: Arc<LogInner>) -> Result<Self, StoreError> {
        #[cfg(test)]
        if let crate::disk::Disk::Simulated(disk) = &shared.disk {
            let (sender, receiver) = tokio::sync::mpsc::unbounded_channel();
            tokio::spawn(run_simulated(shared.clone(), receiver, disk.clone()));
            return Ok(Self { sender: Some(Sender::Task(sender)), thread: None, shared });
        }

        let (sender, receiver) = mpsc::channel();
        let thread_shared = shared.clone();
        let thread = thread::Builder::new()
            .name("raft-log".to_owned())
            .spawn(move || run(&thread_shared, &receiver))
            .map_err(|error| StoreError::Io(format!("failed to spawn the log writer thread: {error}")))?;
        Ok(Self { sender: Some(Sender::Thread(sender)), thread: Some(thread), shared })
    }

    /// Queues a change.
    pub(super) fn send(&self, write: Write) -> io::Result<()> {
        self.shared.failure.check()?;
        let sender = self.sender.as_ref().expect("the sender is only taken when the writer is dropped");
        let sent = match sender {
            Sender::Thread(sender) => sender.send(write).is_ok(),
            #[cfg(test)]
            Sender::Task(sender) => sender.send(write).is_ok(),
        };
        if sent { Ok(()) } else { Err(io::Error::other("the log writer thread has exited")) }
    }

    /// Saves a vote and waits until it is durable.
    pub(super) async fn vote(&self, vote: Vote) -> io::Result<()> {
        let (saved, on_disk) = oneshot::channel();
        self.send(Write::Vote { vote, saved })?;
        on_disk.await.map_err(|_| io::Error::other("the log writer thread has exited"))?
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.sender = None;
        if let Some(thread) = self.thread.take() {
            // The thread does not panic: it reports failures to the waiting callers.
            let _ = thread.join();
        }
    }
}

/// Writes all queued changes in one batch, syncs once and notifies the callers. Repeats until the channel closes.
fn run(shared: &LogInner, receiver: &mpsc::Receiver<Write>) {
    let mut deferred = Deferred::default();
    while let Ok(first) = receiver.recv() {
        let mut group = WriteGroup::new(shared, &mut deferred);
        group.add(first);
        while group.batch.size_in_bytes() < MAX_BATCH_BYTES
            && let Ok(next) = receiver.try_recv()
        {
            group.add(next);
        }
        let written = group.write();
        group.finish(written);
    }
    deferred.close(shared);
}

/// Like [`run`], but as a task with simulated disk latency, so that faults can occur between a write and its sync.
#[cfg(test)]
async fn run_simulated(
    shared: Arc<LogInner>,
    mut receiver: tokio::sync::mpsc::UnboundedReceiver<Write>,
    disk: Arc<crate::simulation::SlowDisk>,
) {
    let mut deferred = Deferred::default();
    while let Some(first) = receiver.recv().await {
        let mut group = WriteGroup::new(&shared, &mut deferred);
        group.add(first);
        while let Ok(next) = receiver.try_recv() {
            group.add(next);
        }
        disk.wait().await;
        let written = group.write();
        disk.wait().await;
        if group.needs_sync() {
            disk.wait_for_sync().await;
        }
        group.finish(written);
    }
    deferred.close(&shared);
}

/// The acknowledged entries that are not written yet; see [`crate::lazy`].
#[derive(Default)]
struct Deferred {
    records: Vec<(u64, Vec<u8>)>,
    /// Whether this writer has set the [`LAZY`] record.
    is_recorded: bool,
}

impl Deferred {
    /// Moves the entries into `batch`.
    fn write_to(&mut self, database: &Database, batch: &mut WriteBatch) {
        put_entries(database, batch, std::mem::take(&mut self.records));
    }

    /// Syncs the entries and deletes the [`LAZY`] record, which marks the shutdown as clean.
    fn close(mut self, shared: &LogInner) {
        if !self.is_recorded {
            return;
        }

        let mut batch = WriteBatch::default();
        self.write_to(&shared.database, &mut batch);
        batch.delete_cf(shared.database.family(RAFT), LAZY);
        if let Err(error) = unless_failed(shared, || shared.database.write_synced(batch)) {
            tracing::warn!(%error, "failed to sync lazy writes on shutdown");
        }
    }
}

fn put_entries(database: &Database, batch: &mut WriteBatch, records: Vec<(u64, Vec<u8>)>) {
    let log = database.family(disk::LOG);
    for (index, bytes) in records {
        batch.put_cf(log, disk::key(index), bytes);
    }
}

/// Changes that are written and synced together.
struct WriteGroup<'a> {
    shared: &'a LogInner,
    deferred: &'a mut Deferred,
    batch: WriteBatch,
    /// The sequence number of the last append.
    appended: Option<u64>,
    /// The sequence number of the last append in the batch.
    batched: Option<u64>,
    flushed: Vec<IOFlushed<TypeConfig>>,
    saved: Vec<oneshot::Sender<io::Result<()>>>,
}

impl<'a> WriteGroup<'a> {
    fn new(shared: &'a LogInner, deferred: &'a mut Deferred) -> Self {
        shared.activity.begin_batch();
        let batch = WriteBatch::default();
        Self { shared, deferred, batch, appended: None, batched: None, flushed: Vec::new(), saved: Vec::new() }
    }

    fn add(&mut self, write: Write) {
        let database = &self.shared.database;
        let log = database.family(disk::LOG);
        match write {
            Write::Append { records, sequence, durability, flushed } => {
                self.append(records, sequence, durability);
                self.flushed.push(flushed);
            }
            Write::Vote { vote, saved } => {
                records::put(database, &mut self.batch, VOTE, &vote);
                self.saved.push(saved);
            }
            Write::Truncate { from } => {
                self.deferred.records.retain(|(index, _)| *index < from);
                self.batch.delete_range_cf(log, disk::key(from), disk::key(u64::MAX));
            }
            Write::Purge { upto } => {
                self.deferred.records.retain(|(index, _)| *index > upto.index);
                self.batch.delete_range_cf(log, disk::key(0), disk::key(upto.index + 1));
                records::put(database, &mut self.batch, PURGED, &upto);
            }
        }
    }

    fn append(&mut self, records: Vec<(u64, Vec<u8>)>, sequence: u64, durability: Durability) {
        let database = &self.shared.database;
        self.appended = Some(sequence);
        match durability {
            Durability::Deferred => return self.deferred.records.extend(records),
            Durability::BeginDeferring => {
                records::put(database, &mut self.batch, LAZY, &true);
                self.deferred.is_recorded = true;
            }
            Durability::EndDeferring => {
                self.batch.delete_cf(database.family(RAFT), LAZY);
                self.deferred.is_recorded = false;
            }
            Durability::Synced => {}
        }

        self.deferred.write_to(database, &mut self.batch);
        put_entries(database, &mut self.batch, records);
        self.batched = Some(sequence);
    }

    /// Writes the batch without syncing it.
    fn write(&mut self) -> Result<(), StoreError> {
        let shared = self.shared;
        let batch = std::mem::take(&mut self.batch);
        unless_failed(shared, || if batch.is_empty() { Ok(()) } else { shared.database.write(batch) })?;
        if let Some(sequence) = self.batched {
            shared.state.lock().cache.evict(sequence);
        }
        if let Some(sequence) = self.appended {
            shared.written.send_replace(sequence);
        }
        Ok(())
    }

    fn needs_sync(&self) -> bool {
        self.batched.is_some() || !self.saved.is_empty()
    }

    /// Syncs if any caller is waiting for durability, then notifies the callers.
    fn finish(self, written: Result<(), StoreError>) {
        let shared = self.shared;
        // The sync is separate from the write, because a synced write would also block the state machine's concurrent
        // writes.
        let sync = || if self.needs_sync() { unless_failed(shared, || shared.database.sync()) } else { Ok(()) };
        let result = written.and_then(|()| sync());
        shared.activity.end_batch();

        let io_result = || match &result {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::other(error.clone())),
        };
        for flushed in self.flushed {
            flushed.io_completed(io_result());
        }

        for saved in self.saved {
            // The caller may have been cancelled.
            let _ = saved.send(io_result());
        }
    }
}

/// Skips `work` after a failure, because further writes would leave a gap in the log.
fn unless_failed(shared: &LogInner, work: impl FnOnce() -> Result<(), StoreError>) -> Result<(), StoreError> {
    if let Some(error) = shared.failure.get() {
        return Err(error);
    }
    work().inspect_err(|error| drop(shared.failure.record(error.clone())))
}
