//! Lazy durability: a cluster with one voter acknowledges some writes before they are on disk.
//!
//! The log writer holds such entries back until the next sync. It happens with any other write, after the delay of the
//! entry's key prefix, after [`MAX_DEFERRED_ENTRIES`], or on shutdown. A crash therefore loses a suffix of the log that
//! consists only of lazy writes. With several voters every entry is synced, because Raft's safety depends on it.
//!
//! The [`LAZY`](crate::records::LAZY) record is made durable before the first entry is deferred, and deleted only
//! together with a sync that ends deferral. A voter that finds it at startup runs the [`recovery`].
//!
//! Learners defer the same entries. No commit depends on them, so the leader simply replicates again what they lose. The
//! membership entry that promotes a learner syncs everything before it.
//!
//! The keyspace is written when an entry is applied, so it can reach the disk before the deferred entries. That is safe
//! because they are committed. It also makes them redundant: when the delay is over, they are purged instead of being
//! written, which halves the bytes.

mod recovery;

use std::{sync::Arc, time::Duration};

use openraft::EntryPayload;
use parking_lot::Mutex;
use storage::{Command, Op, Txn};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use crate::{
    RaftStore, entry,
    types::{Entry, StoredMembership},
};

/// Maximum number of entries between two syncs.
pub(crate) const MAX_DEFERRED_ENTRIES: usize = 1000;
/// Maximum size of the entries between two syncs.
const MAX_DEFERRED_BYTES: usize = 1 << 20;
/// The share of a delay after which a learner purges its deferred entries, before the leader's sync would write them.
const LEARNER_DELAY_SHARE: f32 = 0.9;
/// Delay before a failed sync is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Key prefixes whose puts may be lazy, each with the maximum time until they are synced.
pub type LazyPrefixes = &'static [(&'static str, Duration)];

/// How the log writer persists an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durability {
    /// Synced before it is acknowledged, along with all deferred entries.
    Synced,
    /// Like `Synced`, and sets the `LAZY` record.
    BeginDeferring,
    /// Like `Synced`, and deletes the `LAZY` record.
    EndDeferring,
    /// Acknowledged at once, and written with the next sync.
    Deferred,
}

/// A shared handle to the state that decides which appends are deferred. By default none is.
#[derive(Debug, Clone, Default)]
pub(crate) struct LazyWrites {
    id: u64,
    prefixes: LazyPrefixes,
    state: Arc<Mutex<State>>,
    /// The time by which the deferred entries must be synced, if there are any.
    deadline: watch::Sender<Option<Instant>>,
}

#[derive(Debug, Default)]
struct State {
    /// The index of the last applied membership, if it has one voter.
    sole_membership: Option<u64>,
    is_learner: bool,
    /// The index of the last membership in the log.
    last_membership: u64,
    /// Whether this process has set the `LAZY` record.
    is_deferring: bool,
    /// The number and size of the entries since the last sync.
    entries: usize,
    bytes: usize,
}

impl LazyWrites {
    pub(crate) fn new(id: u64, prefixes: LazyPrefixes) -> Self {
        Self { id, prefixes, ..Self::default() }
    }

    /// Records the last applied membership.
    pub(crate) fn membership_applied(&self, membership: &StoredMembership) {
        let is_sole = membership.voter_ids().count() == 1;
        let mut state = self.state.lock();
        state.sole_membership = membership.log_id().as_ref().filter(|_| is_sole).map(|id| id.index);
        state.is_learner = membership.voter_ids().all(|id| id != self.id);
    }

    /// Records a membership entry that was found in the log at startup.
    pub(crate) fn membership_found(&self, index: u64) {
        self.state.lock().last_membership = index;
    }

    /// Decides how an append is persisted. Appends must reach the writer in the order of these calls.
    pub(crate) fn classify(&self, entries: &[Entry]) -> Durability {
        let mut state = self.state.lock();
        let membership = entries.iter().rfind(|entry| matches!(entry.payload, EntryPayload::Membership(_)));
        state.last_membership = membership.map_or(state.last_membership, |entry| entry.log_id.index);
        state.entries += entries.len();
        state.bytes += entries.iter().map(entry::size).sum::<usize>();

        let is_sole = state.sole_membership.is_some_and(|index| index >= state.last_membership);
        let has_capacity = state.entries <= MAX_DEFERRED_ENTRIES && state.bytes <= MAX_DEFERRED_BYTES;
        let deadline = if is_sole && has_capacity { self.deadline_of(entries, state.is_learner) } else { None };
        let durability = match (deadline, state.is_deferring) {
            (Some(_), true) => Durability::Deferred,
            (Some(_), false) => Durability::BeginDeferring,
            // A learner can have the record from an earlier process.
            (None, _) if membership.is_some() => Durability::EndDeferring,
            (None, _) => Durability::Synced,
        };

        if durability != Durability::Deferred {
            state.entries = 0;
            state.bytes = 0;
        }
        if matches!(durability, Durability::BeginDeferring | Durability::EndDeferring) {
            state.is_deferring = durability == Durability::BeginDeferring;
        }
        let deadline = deadline.filter(|_| durability == Durability::Deferred);
        self.deadline.send_if_modified(|current| std::mem::replace(current, deadline) != deadline);
        durability
    }

    /// Returns the deadline of the next sync if `entries` are deferred, or `None` if they must not be.
    fn deadline_of(&self, entries: &[Entry], is_learner: bool) -> Option<Instant> {
        let share = if is_learner { LEARNER_DELAY_SHARE } else { 1.0 };
        let mut deadline = *self.deadline.borrow();
        for entry in entries {
            match &entry.payload {
                EntryPayload::Normal(Command::Txn(txn)) => {
                    let due = Instant::now() + self.max_delay(txn)?.mul_f32(share);
                    deadline = Some(deadline.map_or(due, |deadline| deadline.min(due)));
                }
                // A compaction cannot be lost, because the recovery from a crash compacts everything.
                EntryPayload::Normal(Command::Compact { .. }) => {}
                _ => return None,
            }
        }
        deadline
    }

    /// Returns how long a transaction may stay unsynced, or `None` unless it only puts lazy keys.
    fn max_delay(&self, txn: &Txn) -> Option<Duration> {
        let delay = |op: &Op| {
            let Op::Put { key, lease: 0, .. } = op else { return None };
            self.prefixes.iter().find(|(prefix, _)| key.starts_with(prefix.as_bytes())).map(|(_, delay)| *delay)
        };
        // `None` is the minimum.
        txn.success.iter().chain(&txn.failure).map(delay).min().flatten()
    }
}

/// Syncs the deferred entries whenever their deadline is reached.
pub(crate) async fn run(store: RaftStore, lazy: LazyWrites) {
    let mut deadlines = lazy.deadline.subscribe();
    loop {
        let deadline = *deadlines.borrow_and_update();
        tokio::select! {
            _ = deadlines.changed() => continue,
            () = component_base::timer::sleep_until_some(deadline) => {}
        }

        store.purge_log(store.progress().applied).await;
        if lazy.state.lock().is_learner {
            // The leader's next entry syncs the purge. Until then, the deadline remains in the past.
            let _ = deadlines.changed().await;
            continue;
        }

        // An empty transaction is not lazy, so it syncs everything before it.
        if let Err(error) = store.propose_local(Command::Txn(Txn::default()), None).await {
            tracing::warn!(?error, "failed to sync lazy writes");
            sleep(RETRY_DELAY).await;
        }
    }
}
