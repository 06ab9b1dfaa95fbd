//! Space management: raises the `NOSPACE` alarm, frees space, and disarms the alarm once enough is free.
//!
//! Each member raises and disarms its own alarm, when it exceeds its quota or its disk is full. The alarm is in the
//! log, so all members reject the same commands. Deletes and compaction still work, and the leader compacts immediately
//! instead of on schedule.

use std::time::Duration;

use storage::{Alarm, AlarmKind, Command, Store, StoreError};
use tokio::time::{Instant, sleep, sleep_until};

use super::GuardOptions;
use crate::store::RECLAIM_BATCH;
use crate::{RaftStore, log::LOG};

/// The alarm is disarmed once `quota / HEADROOM_DIVISOR` bytes are free.
const HEADROOM_DIVISOR: u64 = 8;
/// Poll interval while the disk is full, since there is no notification of free space.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between attempts to free space during an alarm.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(5);
/// Defragment again only after the keyspace has shrunk by `size / DEFRAG_DIVISOR`. Otherwise a store that stays over
/// its quota would wear out the disk.
const DEFRAG_DIVISOR: u64 = 16;
/// Log entries retained for briefly disconnected peers, which may have no space for a full snapshot either.
const RETAINED_ENTRIES: u64 = 1000;

/// Manages this member's space until the store closes.
pub(super) async fn run(store: RaftStore, guard: GuardOptions) {
    let keyspace = &store.keyspace;
    let ballast = keyspace.database().ballast().clone();
    let (mut bytes, mut full, mut alarms) = (keyspace.size_changes(), ballast.released(), keyspace.alarm_changes());
    let mut term = store.leadership();
    let own_alarm = Alarm { member: store.id(), kind: AlarmKind::NoSpace };
    let mut cleanup = Cleanup::default();

    // The next times to poll the disk and to free space.
    let (mut next_poll, mut next_cleanup) = (Instant::now(), Instant::now());
    loop {
        let (size, full_now) = (*bytes.borrow_and_update(), *full.borrow_and_update());
        let (raised, any_raised) = {
            let alarms = alarms.borrow_and_update();
            (alarms.contains(&own_alarm), alarms.iter().any(|alarm| alarm.kind == AlarmKind::NoSpace))
        };
        term.mark_unchanged();
        if !any_raised {
            cleanup = Cleanup::default();
        }

        let over_quota = guard.quota_bytes > 0 && size > guard.quota_bytes;
        let has_headroom = guard.quota_bytes == 0 || size <= guard.quota_bytes - guard.quota_bytes / HEADROOM_DIVISOR;
        let should_raise = over_quota || full_now || (raised && !has_headroom);
        if should_raise != raised {
            match store.set_alarm(own_alarm, should_raise).await {
                Ok(()) if should_raise => tracing::error!(
                    bytes = size,
                    quota = guard.quota_bytes,
                    full_disk = full_now,
                    "the store is out of space: puts are rejected until data is deleted"
                ),
                Ok(()) => tracing::info!(bytes = size, "the store has free space again"),
                Err(error) => {
                    tracing::warn!(%error, "failed to update the NOSPACE alarm");
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
            }
        }

        tokio::select! {
            changed = bytes.changed() => if changed.is_err() { return },
            changed = full.changed() => if changed.is_err() { return },
            changed = alarms.changed() => if changed.is_err() { return },
            changed = term.changed() => if changed.is_err() { return },
            () = sleep_until(next_poll), if full_now => {
                next_poll = Instant::now() + POLL_INTERVAL;
                let ballast = ballast.clone();
                if let Err(error) = store.blocking(move || ballast.try_restore()).await {
                    tracing::error!(%error, "failed to restore the ballast");
                }
            }
            () = sleep_until(next_cleanup), if any_raised && cleanup.is_due(&store) => {
                cleanup.free_space(&store).await;
                next_cleanup = Instant::now() + CLEANUP_INTERVAL;
            }
        }
    }
}

/// The progress of freeing space during the current alarm.
#[derive(Default)]
struct Cleanup {
    compacted: u64,
    index: u64,
    /// The keyspace size at the last defragmentation.
    size: Option<u64>,
}

impl Cleanup {
    /// Whether there may be more to free: history, newly compacted versions or log entries.
    fn is_due(&self, store: &RaftStore) -> bool {
        let compacted = store.keyspace.compacted_revision();
        (store.is_leader() && store.keyspace.revision() > compacted)
            || compacted > self.compacted
            || store.progress().applied > self.index
    }

    /// Compacts all history, purges the Raft log, and deletes the obsolete data from disk.
    async fn free_space(&mut self, store: &RaftStore) {
        let (keyspace, revision) = (&store.keyspace, store.keyspace.revision());
        if store.is_leader()
            && revision > keyspace.compacted_revision()
            && let Err(error) = store.propose(Command::Compact { revision }).await
        {
            tracing::warn!(%error, "failed to compact history to free space");
        }

        self.index = store.progress().applied;
        let retained = if store.members().len() > 1 { RETAINED_ENTRIES } else { 0 };
        let purge = async {
            store.raft.trigger().snapshot().await?;
            match self.index.checked_sub(retained) {
                Some(upto) => store.raft.trigger().purge_log(upto).await,
                None => Ok(()),
            }
        };
        if let Err(error) = purge.await {
            tracing::warn!(%error, "failed to purge the Raft log to free space");
        }

        self.compacted = keyspace.compacted_revision();
        let (keyspace, before) = (keyspace.clone(), self.size);
        let defragment = store.blocking(move || {
            while keyspace.reclaim(RECLAIM_BATCH)? {}
            let size = *keyspace.size_changes().borrow();
            if before.is_some_and(|before| size > before - before / DEFRAG_DIVISOR) {
                return Ok(before);
            }
            keyspace.defragment();
            let database = keyspace.database();
            database.raw().compact_range_cf(database.family(LOG), None::<&[u8]>, None::<&[u8]>);
            Ok::<_, StoreError>(Some(size))
        });
        match defragment.await {
            Ok(size) => self.size = size,
            Err(error) => tracing::warn!(%error, "failed to free space"),
        }
    }
}
