//! Frees space during a `NOSPACE` alarm and while the local disk is low: compacts the history, purges the Raft log and
//! rewrites RocksDB's files.
//!
//! Most of what a cluster writes overwrites earlier values. So a small store can run on its ballast indefinitely,
//! provided that it is cleaned up after every few MiB.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use storage::{AlarmKind, Command, DiskLevel, StoreError};
use tokio::time::{Instant, sleep_until};

use super::{GuardOptions, budget::COMPACTION_BYTES_MAX};
use crate::{
    RaftStore,
    log::{self, LOG},
    store::RECLAIM_BATCH,
};

/// Interval between cleanups during an alarm, and the longest wait after one that found no space to work in.
const INTERVAL: Duration = Duration::from_secs(5);
/// On a low disk, a cleanup is due once the ballast's size divided by this has been written.
const BALLAST_DIVISOR: u64 = 16;
/// The upper limit of that amount. A cleanup must flush before RocksDB does, which would find no space.
const MAX_WRITTEN_BYTES: u64 = 2 << 20;
/// During an alarm, files are rewritten again only after the keyspace has shrunk by `size / SHRINK_DIVISOR`. Otherwise a
/// store that stays over its quota would wear out the disk.
const SHRINK_DIVISOR: u64 = 16;
/// Log entries retained for briefly disconnected peers, which may have no space for a full snapshot either.
const RETAINED_ENTRIES: u64 = 1000;
/// How long a cleanup waits for the purge of the log. Raft postpones it while it replicates those entries.
const PURGE_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs until the store closes.
pub(super) async fn run(store: RaftStore, guard: GuardOptions) {
    let keyspace = &store.keyspace;
    let mut writes = keyspace.size_changes();
    let mut level = keyspace.database().ballast().level_changes();
    let mut alarms = keyspace.alarm_changes();
    let mut disk_alarms = keyspace.disk_alarm_changes();
    let mut term = store.leadership();

    let max_written = (guard.ballast_bytes / BALLAST_DIVISOR).min(MAX_WRITTEN_BYTES);
    let mut progress = Progress::default();
    let mut next_attempt = Instant::now();
    let mut written_at_attempt = 0;
    loop {
        let is_low = *level.borrow_and_update() >= DiskLevel::Low;
        let is_alarmed = keyspace.alarms().iter().any(|alarm| alarm.kind == AlarmKind::NoSpace);
        if !is_low && !is_alarmed {
            progress = Progress::default();
        }
        if !is_low && keyspace.database().are_compactions_paused() {
            let database = keyspace.database().clone();
            let resume = move || {
                database.resume_compactions();
                Ok(())
            };
            if let Err(error) = store.blocking(resume).await {
                tracing::error!(%error, "failed to resume compactions");
            }
        }

        let written = keyspace.database().written_bytes();
        let must_rewrite = is_low && progress.rewrite.is_none_or(|last| written - last.written >= max_written);
        let is_due = must_rewrite || (is_alarmed && progress.has_garbage(&store));
        // Writes could spend the ballast before the interval ends.
        if !is_alarmed && written.saturating_sub(written_at_attempt) > max_written {
            next_attempt = next_attempt.min(Instant::now());
        }
        tokio::select! {
            biased;
            () = sleep_until(next_attempt), if is_due => {
                written_at_attempt = written;
                let has_succeeded = progress.clean_up(&store, is_alarmed, must_rewrite).await;
                if is_alarmed || !has_succeeded {
                    next_attempt = Instant::now() + INTERVAL;
                }
            }
            changed = writes.changed(), if is_low || is_alarmed => if changed.is_err() { return },
            changed = level.changed() => if changed.is_err() { return },
            changed = alarms.changed() => if changed.is_err() { return },
            changed = disk_alarms.changed() => if changed.is_err() { return },
            changed = term.changed() => if changed.is_err() { return },
        }
    }
}

/// Purges the log and rewrites the files once, without compacting the history.
pub(super) async fn rewrite_files(store: &RaftStore) {
    Progress::default().clean_up(store, false, true).await;
}

/// Compacts the history up to `revision`, if this member is the leader.
pub(super) async fn compact_history(store: &RaftStore, revision: u64) {
    let revision = store.compactable(revision).await;
    if store.is_leader()
        && revision > store.keyspace.compacted_revision()
        && let Err(error) = store.propose(Command::Compact { revision }).await
        && !matches!(error, StoreError::Compacted { .. })
    {
        tracing::warn!(%error, "failed to compact history to free space");
    }
}

/// Purges the log up to the entry `applied`, except for what peers may need.
async fn purge_log(store: &RaftStore, applied: u64) {
    let members = store.members();
    let mut retained = if members.len() > 1 { RETAINED_ENTRIES } else { 0 };
    let Some(budget) = &store.local.budget else {
        if let Some(index) = applied.checked_sub(retained) {
            store.purge_log(index).await;
        }
        return;
    };

    // A thousand entries of Pods' data can take a gigabyte.
    let database = store.keyspace.database();
    while retained > 0 && log::file_bytes(database, applied.saturating_sub(retained) + 1) > budget.step() {
        retained /= 2;
    }

    // Only the leader knows how far the peers are. One that lags would otherwise need a snapshot.
    let progress = store.raft.data_metrics().borrow_watched().replication.clone().unwrap_or_default();
    let peers = members.iter().filter(|member| member.id != store.id() && !member.silent && !member.disk_full);
    let replicated = peers.filter_map(|member| progress.get(&member.id).copied().flatten()).map(|last| last.index);
    let index = replicated.fold(applied.saturating_sub(retained), u64::min);
    if index == 0 {
        return;
    }

    store.purge_log(index).await;
    // After a timeout, the next cleanup frees the entries.
    let wait = store.raft.wait(Some(PURGE_TIMEOUT));
    let _ = wait.metrics(|now| now.purged.is_some_and(|purged| purged.index >= index), "to purge").await;
}

/// The state after the last cleanup of the current shortage.
#[derive(Default)]
struct Progress {
    revision: u64,
    compacted: u64,
    index: u64,
    rewrite: Option<Rewrite>,
}

/// The state after RocksDB's files were rewritten.
#[derive(Clone, Copy)]
struct Rewrite {
    /// The size of the keyspace.
    size: u64,
    /// See [`storage::Database::written_bytes`].
    written: u64,
}

impl Progress {
    /// Whether there may be more to free: history, newly compacted versions or log entries.
    fn has_garbage(&self, store: &RaftStore) -> bool {
        let compacted = store.keyspace.compacted_revision();
        (store.is_leader() && store.keyspace.revision() > compacted)
            || compacted > self.compacted
            || store.progress().applied > self.index
    }

    /// Returns `false` if the files could not be rewritten.
    async fn clean_up(&mut self, store: &RaftStore, is_alarmed: bool, must_rewrite: bool) -> bool {
        let keyspace = store.keyspace.clone();
        // While writes continue, watches need the history since the previous cleanup.
        let previous = std::mem::replace(&mut self.revision, keyspace.revision());
        let revision = if is_alarmed { self.revision } else { previous };
        compact_history(store, revision).await;

        let _cleaning = store.local.cleaning.lock().await;
        self.index = store.progress().applied;
        purge_log(store, self.index).await;

        self.compacted = keyspace.compacted_revision();
        let previous = self.rewrite.filter(|_| !must_rewrite);
        let metrics = store.raft.data_metrics();
        let rewritten = store.blocking(move || {
            while keyspace.reclaim(RECLAIM_BATCH)? {}
            let size = *keyspace.size_changes().borrow();
            if previous.is_some_and(|previous| size > previous.size - previous.size / SHRINK_DIVISOR) {
                return Ok(previous);
            }

            let database = keyspace.database();
            let first_entry = metrics.borrow_watched().purged.map_or(0, |purged| purged.index + 1);
            let live_bytes = |family: &str| {
                if family == LOG { log::file_bytes(database, first_entry) } else { size.min(COMPACTION_BYTES_MAX) }
            };
            // Concurrent writes miss the flush, so they count towards the next cleanup.
            let written = database.written_bytes();
            let has_shrunk = database.shrink(live_bytes)?;
            Ok::<_, StoreError>(has_shrunk.then_some(Rewrite { size, written }))
        });

        let rewrite = rewritten.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to free space");
            None
        });
        self.rewrite = rewrite.or(self.rewrite);
        rewrite.is_some()
    }
}
