//! The Raft state machine, which applies the log to the keyspace.
//!
//! Each write batch contains the changes of several entries and the last applied index, so no entry is applied twice.
//! The batch is not synced: after a power loss the keyspace is slightly behind, and replaying the log catches it up.

use std::{collections::BTreeSet, io, sync::Arc};

use futures::{Stream, TryStreamExt};
use openraft::{
    EntryPayload, OptionalSend, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use serde::{Deserialize, Serialize};
use storage::{
    Command, Compare, KeyRange, Keyspace, Lease, Op, Outcome, StoreError,
    keyspace::{Digest, SnapshotError},
};
use tokio::{sync::mpsc, task::JoinError};
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::{
    SnapshotData, TypeConfig,
    disk::Disk,
    election::Elections,
    entry,
    error::Failure,
    guard::{Digests, ServiceState, WriterActivity},
    lazy::LazyWrites,
    member::{self, RemovedIds},
    network::{LogEnd, SnapshotCache},
    records::{self, APPLIED, CORRUPT_REASON, INSTALLED, MEMBERSHIP, RAFT, REMOVED},
    types::{Entry, LogId, Snapshot, SnapshotMeta, StoredMembership},
};

/// Maximum number of entries per write batch.
const MAX_BATCH_ENTRIES: usize = 256;
/// Size at which a write batch is closed. Several copies of it are in memory while it is written.
const MAX_BATCH_BYTES: usize = 4 << 20;
/// Size up to which a batch of single-key writes is applied like any other short computation.
const MAX_INLINE_BYTES: usize = 256 << 10;

/// An applied lease change, sent to the task that owns the lease timers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseChange {
    Granted(Lease),
    Revoked(i64),
}

/// This member's state machine. openraft owns it.
pub(crate) struct StateMachine {
    keyspace: Keyspace,
    applied: AppliedState,
    /// Bytes of entries applied since the last snapshot, which allowed a purge.
    bytes_since_snapshot: u64,
    leases: mpsc::UnboundedSender<LeaseChange>,
    disk: Disk,
    failure: Failure,
    /// State shared with the rest of the store.
    published: SharedState,
    // Must be dropped last: releasing it signals that the database handle is gone.
    open: TaskTrackerToken,
}

/// The applied state that Raft needs besides the keyspace.
#[derive(Debug, Clone, Default)]
struct AppliedState {
    last: Option<LogId>,
    membership: StoredMembership,
    /// The IDs of all members that were ever removed.
    removed: BTreeSet<u64>,
}

/// The metadata embedded in a snapshot stream.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotHeader {
    pub(crate) raft: SnapshotMeta,
    pub(crate) removed: BTreeSet<u64>,
}

/// Handles that the state machine shares with the rest of the store.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedState {
    pub(crate) removed: RemovedIds,
    pub(crate) log_end: LogEnd,
    pub(crate) service: ServiceState,
    pub(crate) digests: Digests,
    pub(crate) snapshot_cache: SnapshotCache,
    pub(crate) lazy: LazyWrites,
    pub(crate) elections: Arc<Elections>,
    pub(crate) writer: Arc<WriterActivity>,
}

impl SharedState {
    fn publish(&self, applied: &AppliedState) {
        self.log_end.raise(applied.last.map(|last| last.index));
        self.removed.set(applied.removed.clone());
        self.lazy.membership_applied(&applied.membership);
    }
}

impl StateMachine {
    /// Opens the state machine over the keyspace.
    ///
    /// # Errors
    /// Fails if its records cannot be read.
    pub(crate) fn open(
        keyspace: Keyspace,
        leases: mpsc::UnboundedSender<LeaseChange>,
        disk: Disk,
        failure: Failure,
        published: SharedState,
        open: TaskTrackerToken,
    ) -> Result<Self, StoreError> {
        let applied = AppliedState::read(&keyspace)?;
        #[cfg(test)]
        crate::simulation::started(keyspace.database().path(), applied.last);
        published.publish(&applied);
        published.digests.reset(applied.index(), keyspace.digest());
        Ok(Self { keyspace, applied, bytes_since_snapshot: 0, leases, disk, failure, published, open })
    }

    /// Returns the last applied entry.
    pub(crate) fn applied(&self) -> Option<LogId> {
        self.applied.last
    }

    /// Runs `work` on a blocking thread. `work` must record its own errors in the [`Failure`].
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Failure) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let failure = self.failure.clone();
        self.unwrap_join(self.disk.run(move || work(&failure)).await)
    }

    /// Unwraps the result of a blocking task, and records a panic or abort as a fatal failure.
    fn unwrap_join<T>(&self, joined: Result<io::Result<T>, JoinError>) -> io::Result<T> {
        joined.unwrap_or_else(|error| {
            Err(self.failure.record(StoreError::Unavailable(format!("state machine task failed: {error}"))))
        })
    }

    /// Pins the current keyspace. No apply is in progress, because openraft calls the state machine sequentially.
    fn snapshot(&self) -> Snapshot {
        let AppliedState { last, membership, removed } = self.applied.clone();
        let meta = SnapshotHeader { raft: SnapshotMeta { last_log_id: last, last_membership: membership }, removed };
        let bytes = serde_json::to_vec(&meta).expect("serializing to JSON cannot fail");
        Snapshot { meta: meta.raft, snapshot: SnapshotData::Pinned(Arc::new(self.keyspace.pin(bytes))) }
    }
}

impl AppliedState {
    /// Returns the last applied index, or 0.
    fn index(&self) -> u64 {
        self.last.map_or(0, |last| last.index)
    }

    fn read(keyspace: &Keyspace) -> Result<Self, StoreError> {
        let database = keyspace.database();
        let membership = records::read(database, MEMBERSHIP)?.unwrap_or_default();
        let removed = records::read(database, REMOVED)?.unwrap_or_default();
        Ok(Self { last: records::read(database, APPLIED)?, membership, removed })
    }

    /// Applies entries in one batch, publishes the result and responds to the proposers.
    fn apply(
        mut self,
        keyspace: &Keyspace,
        leases: &mpsc::UnboundedSender<LeaseChange>,
        published: &SharedState,
        failure: &Failure,
        entries: Vec<EntryResponder<TypeConfig>>,
    ) -> io::Result<Self> {
        let (entries, responders): (Vec<Entry>, Vec<_>) = entries.into_iter().unzip();
        // Record a failure before the responders are dropped, because the proposers then look it up.
        let batch_result = self.write_entries(keyspace, entries).map_err(|error| failure.record(error))?;
        published.digests.add(&batch_result.digests);

        // Publish a removal before its proposer gets the response.
        if batch_result.membership_changed {
            published.publish(&self);
        }

        for (responder, outcome) in responders.into_iter().zip(batch_result.outcomes) {
            if let Some(responder) = responder {
                responder.send(outcome);
            }
        }

        for change in batch_result.changes {
            // The receiver is gone while the store shuts down.
            let _ = leases.send(change);
        }
        Ok(self)
    }

    /// Applies entries in one session and commits it.
    fn write_entries(&mut self, keyspace: &Keyspace, entries: Vec<Entry>) -> Result<BatchResult, StoreError> {
        let database = keyspace.database();
        let mut session = keyspace.session();
        let mut batch_result = BatchResult::default();
        #[cfg(test)]
        let applied_entries = entries.clone();

        for entry in entries {
            let outcome = match entry.payload {
                EntryPayload::Blank => Outcome::Done { revision: session.revision() },
                EntryPayload::Normal(command) => {
                    let outcome = session.apply(&command)?;
                    batch_result.changes.extend(lease_change(&command, &outcome));
                    outcome
                }
                EntryPayload::Membership(membership) => {
                    let membership = StoredMembership::new(Some(entry.log_id), membership);
                    self.removed.extend(member::removed_members(&self.membership, &membership));
                    self.membership = membership;
                    batch_result.membership_changed = true;
                    records::put(database, session.batch(), MEMBERSHIP, &self.membership);
                    records::put(database, session.batch(), REMOVED, &self.removed);
                    Outcome::Done { revision: session.revision() }
                }
            };

            self.last = Some(entry.log_id);
            batch_result.digests.push((entry.log_id.index, session.digest()));
            batch_result.outcomes.push(outcome);
        }

        records::put(database, session.batch(), APPLIED, &self.last);
        session.commit()?;
        #[cfg(test)]
        for (entry, outcome) in applied_entries.iter().zip(&batch_result.outcomes) {
            crate::simulation::applied(database.path(), entry, outcome);
        }
        Ok(batch_result)
    }
}

/// The result of applying a batch of entries.
#[derive(Default)]
struct BatchResult {
    /// One outcome per entry.
    outcomes: Vec<Outcome>,
    changes: Vec<LeaseChange>,
    /// The keyspace digest after each entry.
    digests: Vec<(u64, Digest)>,
    membership_changed: bool,
}

/// Whether an entry is a transaction whose work is proportional to its size.
fn writes_single_keys(entry: &Entry) -> bool {
    let EntryPayload::Normal(Command::Txn(txn)) = &entry.payload else { return false };
    let is_single = |op: &Op| matches!(op, Op::Put { .. } | Op::DeleteRange { range: KeyRange { end: None, .. } });
    !txn.compare.iter().any(|compare| matches!(compare, Compare::Range { .. }))
        && txn.success.iter().chain(&txn.failure).all(is_single)
}

fn lease_change(command: &Command, outcome: &Outcome) -> Option<LeaseChange> {
    match (command, outcome) {
        (_, Outcome::Granted(lease)) => Some(LeaseChange::Granted(*lease)),
        (Command::LeaseRevoke { id }, Outcome::Done { .. }) => Some(LeaseChange::Revoked(*id)),
        _ => None,
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied.last, self.applied.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        loop {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while batch.len() < MAX_BATCH_ENTRIES
                && bytes < MAX_BATCH_BYTES
                && let Some((entry, responder)) = entries.try_next().await?
            {
                bytes += entry::size(&entry);
                batch.push((entry, responder));
            }

            if batch.is_empty() {
                return Ok(());
            }

            self.bytes_since_snapshot += bytes as u64;
            // Such a batch only fills memtables, which takes less time than moving the thread's other tasks elsewhere.
            // It can still block on a hung disk, and a member with peers needs its threads to hand over then.
            if bytes <= MAX_INLINE_BYTES
                && self.applied.membership.nodes().count() == 1
                && batch.iter().all(|(entry, _)| writes_single_keys(entry))
                && !self.keyspace.database().is_congested()
            {
                self.applied =
                    self.applied.clone().apply(&self.keyspace, &self.leases, &self.published, &self.failure, batch)?;
                continue;
            }

            let keyspace = self.keyspace.clone();
            let leases = self.leases.clone();
            let applied = self.applied.clone();
            let published = self.published.clone();
            let failure = self.failure.clone();
            let applied = move || applied.apply(&keyspace, &leases, &published, &failure, batch);
            self.applied = self.unwrap_join(self.disk.run_in_place(applied).await)?;
        }
    }

    /// Each snapshot purges the log, including entries that a follower needs after the snapshot that it is receiving.
    /// Under steady writes, that follower would need one snapshot after another forever. So snapshots are postponed
    /// during a transfer, until the retained entries are larger than another snapshot would be.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        if !force
            && self.published.snapshot_cache.has_transfer()
            && self.bytes_since_snapshot < *self.keyspace.size_changes().borrow()
        {
            return None;
        }
        self.bytes_since_snapshot = 0;
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { snapshot: Some(self.snapshot()), _open: self.open.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: SnapshotData) -> io::Result<()> {
        let keyspace = self.keyspace.clone();
        let meta = meta.clone();
        self.applied = self
            .blocking(move |failure| install(&keyspace, &meta, data).map_err(|error| failure.record(error)))
            .await?;
        self.published.publish(&self.applied);
        self.published.digests.reset(self.applied.index(), self.keyspace.digest());

        // The cached snapshot shows the replaced keyspace, which may have been corrupt.
        self.published.snapshot_cache.clear();
        if self.published.service.corruption().is_some() {
            // Watches may have received incorrect events from the corrupt replica.
            self.keyspace.expire_watches();
            self.published.service.set_corruption(None);
            tracing::warn!(index = self.applied.index(), "installed a snapshot from another server; back in service");
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        if self.applied.last.is_none() {
            return Ok(None);
        }
        // Reuse the snapshot of a running or interrupted transfer, if the log still continues from it.
        if let Some(cached) = self.published.snapshot_cache.get(self.applied.index()) {
            return Ok(Some(cached));
        }
        let snapshot = self.snapshot();
        self.published.snapshot_cache.insert(&snapshot);
        Ok(Some(snapshot))
    }
}

/// Replaces the keyspace with a snapshot, and records the new applied index in the same batch.
fn install(keyspace: &Keyspace, meta: &SnapshotMeta, data: SnapshotData) -> Result<AppliedState, StoreError> {
    let database = keyspace.database();
    let mut removed = BTreeSet::new();
    let reader = data.into_reader().map_err(|error| StoreError::Io(error.to_string()))?;
    let restored = keyspace.restore(reader, |header, batch| {
        let header: SnapshotHeader = serde_json::from_slice(header).map_err(|error| corrupt_snapshot(&error))?;
        if &header.raft != meta {
            return Err(corrupt_snapshot(&format!("snapshot was taken at {}, expected {meta}", header.raft)));
        }

        removed = header.removed;
        records::put(database, batch, APPLIED, &meta.last_log_id);
        records::put(database, batch, INSTALLED, &meta.last_log_id);
        records::put(database, batch, MEMBERSHIP, &meta.last_membership);
        records::put(database, batch, REMOVED, &removed);

        // The snapshot comes from a member that is in service, so this replica is no longer corrupt.
        batch.delete_cf(database.family(RAFT), CORRUPT_REASON);
        Ok(())
    });
    #[cfg(test)]
    if restored.is_ok() {
        crate::simulation::installed(database.path(), meta.last_log_id);
    }

    match restored {
        Ok(()) => Ok(AppliedState { last: meta.last_log_id, membership: meta.last_membership.clone(), removed }),
        Err(SnapshotError::Store(error)) => Err(error),
        Err(error @ SnapshotError::Transfer(_)) => Err(StoreError::Io(error.to_string())),
        Err(SnapshotError::Corrupt(reason)) => Err(corrupt_snapshot(&reason)),
    }
}

fn corrupt_snapshot(reason: &dyn std::fmt::Display) -> StoreError {
    StoreError::Corrupt { file: "the snapshot from the leader".to_owned(), message: reason.to_string() }
}

/// A snapshot builder whose snapshot was already pinned when openraft requested the builder.
pub(crate) struct SnapshotBuilder {
    snapshot: Option<Snapshot>,
    // Must be dropped last. openraft holds the builder in a task that it does not join.
    _open: TaskTrackerToken,
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        self.snapshot.take().ok_or_else(|| io::Error::other("the snapshot builder was already used"))
    }
}
