//! Retention by size: purges the log under large writes, and releases the store's memory after a burst.
//!
//! openraft limits the log only by its number of entries, and RocksDB holds on to its memtables and block cache however
//! long they are unused.

use std::{collections::VecDeque, time::Duration};

use openraft::async_runtime::watch::WatchReceiver;
use storage::{KeyRange, RangeRequest};
use tokio::time::sleep;

use crate::RaftStore;

/// The interval at which the written bytes are sampled while there are writes.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(3);
/// A burst is over once fewer bytes are written in one interval.
const QUIET_BYTES: u64 = 64 << 10;
/// Memory is released only after this many bytes, so that flushes do not produce tiny files.
const MIN_BURST_BYTES: u64 = 2 << 20;
/// How long a purge waits for its snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);

/// The applied index at the time when the database had written a number of bytes.
struct Sample {
    written: u64,
    applied: u64,
}

/// Runs until the store closes. An entry is purged once about `retained_bytes` of later entries exist.
pub(crate) async fn run(store: RaftStore, retained_bytes: u64) {
    let database = store.keyspace.database();
    let mut writes = store.keyspace.size_changes();
    let mut samples = VecDeque::new();
    let mut written = 0;
    let mut released = 0;
    while writes.changed().await.is_ok() {
        loop {
            sleep(SAMPLE_INTERVAL).await;
            let previous = std::mem::replace(&mut written, database.written_bytes());
            if written - previous < QUIET_BYTES {
                break;
            }

            // A value is written twice: to the log and to the keyspace.
            samples.push_back(Sample { written, applied: store.progress().applied });
            let obsolete = samples.partition_point(|sample| (written - sample.written) / 2 > retained_bytes);
            let newest_obsolete = samples.drain(..obsolete).next_back();
            if let Some(sample) = newest_obsolete {
                store.purge_log(sample.applied).await;
            }
        }

        if written - released >= MIN_BURST_BYTES && database.can_flush() {
            released = written;
            release_memory(&store).await;
        }
    }
}

async fn release_memory(store: &RaftStore) {
    // Without peers nothing reads applied entries, so they need not be cached or flushed.
    if store.members().len() == 1 {
        store.purge_log(store.progress().applied).await;
    }

    let database = store.keyspace.database().clone();
    if let Err(error) = store.blocking(move || database.release_memory()).await {
        tracing::warn!(%error, "failed to flush the store's memtables");
    }
}

impl RaftStore {
    /// Returns `revision`, or the earlier one that [`crate::Limits::history_holds`] allows a compaction to reach.
    pub(crate) async fn compactable(&self, revision: u64) -> u64 {
        let Some(prefix) = self.history_holds.filter(|_| revision > self.keyspace.compacted_revision()) else {
            return revision;
        };

        // A key that is written after this read has a later revision.
        let keyspace = self.keyspace.clone();
        let request = RangeRequest { keys_only: true, ..RangeRequest::new(KeyRange::prefix(prefix)) };
        match self.blocking(move || keyspace.range(&request)).await {
            Ok(holds) => holds.kvs.iter().map(|kv| kv.mod_revision).fold(revision, u64::min),
            Err(error) => {
                tracing::warn!(%error, "failed to read the keys that hold the history");
                0
            }
        }
    }

    /// Requests a purge of the log up to the applied entry `index`. It is skipped while a peer receives a snapshot,
    /// because that peer needs the entries after it. Returns `false` if it was skipped.
    pub(crate) async fn purge_log(&self, index: u64) -> bool {
        let snapshots = &self.local.snapshot_cache;
        let is_purged = self.raft.data_metrics().borrow_watched().purged.is_some_and(|purged| purged.index >= index);
        if is_purged || snapshots.has_transfer() || self.raft.trigger().snapshot().await.is_err() {
            return is_purged;
        }

        let wait = self.raft.wait(Some(SNAPSHOT_TIMEOUT));
        let covered = wait.metrics(|metrics| metrics.snapshot.is_some_and(|last| last.index >= index), "to purge");
        if covered.await.is_err() {
            return false;
        }

        // The log no longer continues from an older snapshot.
        snapshots.clear();
        // This only fails once Raft has stopped, which the store reports.
        self.raft.trigger().purge_log(index).await.is_ok()
    }
}
