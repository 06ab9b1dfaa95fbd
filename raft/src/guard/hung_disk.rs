//! Takes a member out of service while a write or sync of its log does not return.
//!
//! A leader stops sending heartbeats, so the others replace it like a failed one. It stays the leader if they could not
//! elect a successor. Nothing here waits for the disk or for openraft, whose core blocks while it saves a vote.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use openraft::{Instant as _, async_runtime::watch::WatchReceiver};
use tokio::{sync::Notify, time::sleep};

use super::service::HungDisk;
use crate::{RaftStore, leader::QUORUM_ACK_TIMEOUT, types::LogId};

/// How often the log writer is checked while it is active.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A disk is hung once one batch has taken this long. A batch that starts a new WAL file needs several syncs.
const HUNG_AFTER: Duration = Duration::from_millis(4500);
/// The same for a leader without a successor, whose clients have no other server to use.
const HUNG_AFTER_WITHOUT_SUCCESSOR: Duration = Duration::from_secs(10);

/// The progress of the log writer.
#[derive(Debug, Default)]
pub(crate) struct WriterActivity {
    /// Counts the starts and ends of batches, so it is odd during one.
    transitions: AtomicU64,
    started: Notify,
}

impl WriterActivity {
    pub(crate) fn begin_batch(&self) {
        self.transitions.fetch_add(1, Ordering::Relaxed);
        self.started.notify_one();
    }

    pub(crate) fn end_batch(&self) {
        self.transitions.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns an ID of the batch in progress.
    fn batch(&self) -> Option<u64> {
        Some(self.transitions.load(Ordering::Relaxed)).filter(|transitions| transitions % 2 == 1)
    }
}

/// Runs until the store closes.
pub(super) async fn run(store: RaftStore) {
    let writer = &store.local.writer;
    let service = &store.local.service;
    loop {
        writer.started.notified().await;
        let batch = writer.batch();
        let mut last_log = None;

        // Checks are counted, because elapsed time would include a pause of the whole process.
        let mut waited = Duration::ZERO;
        loop {
            sleep(CHECK_INTERVAL).await;
            waited += CHECK_INTERVAL;
            if batch.is_none() || writer.batch() != batch {
                break;
            }
            // By the first check, Raft has published the entries of this batch.
            last_log = last_log.or_else(|| store.raft.data_metrics().borrow_watched().last_log);
            if waited < HUNG_AFTER || service.hung_disk() == Some(HungDisk::Silent) {
                continue;
            }

            let state = if !store.is_leader() || has_successor(&store, last_log) {
                HungDisk::Silent
            } else if waited >= HUNG_AFTER_WITHOUT_SUCCESSOR {
                HungDisk::Leading
            } else {
                continue;
            };
            if service.set_hung_disk(Some(state)).is_none() {
                tracing::error!(?waited, "the store's disk is not responding: this server is out of service");
            }
        }

        if service.set_hung_disk(None).is_some() {
            tracing::info!("the store's disk is responding again");
        }
    }
}

/// Whether the other voters have a quorum that is reachable and has synced `entry`.
fn has_successor(store: &RaftStore, entry: Option<LogId>) -> bool {
    let data = store.raft.data_metrics().borrow_watched().clone();
    let (Some(heartbeats), Some(replication)) = (data.heartbeat, data.replication) else { return false };
    let is_healthy = |id: &&u64| {
        let acked = heartbeats.get(*id).copied().flatten();
        **id != store.id()
            && acked.is_some_and(|at| at.into_inner().elapsed() < QUORUM_ACK_TIMEOUT)
            && replication.get(*id).copied().flatten() >= entry
    };

    let membership = store.raft.server_metrics().borrow_watched().membership_config.clone();
    let has_majority = |voters: &BTreeSet<u64>| 2 * voters.iter().filter(is_healthy).count() > voters.len();
    membership.membership().get_joint_config().iter().all(has_majority)
}
