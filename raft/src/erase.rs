//! Removes every copy of compacted values from this member's disk.
//!
//! An overwritten value outlives MVCC compaction: in the Raft log, in the WAL, and in SST files that RocksDB has no
//! reason to rewrite.

use std::time::Duration;

use futures::{FutureExt, future::BoxFuture};
use storage::StoreError;
use tokio::time::{sleep, timeout};

use crate::{
    RaftStore,
    records::{self, APPLIED, PURGED},
    store::RECLAIM_BATCH,
    types::LogId,
};

/// Time limit for each wait: for the purge of the log, and for the release of older snapshots.
const WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// Neither the log writer nor RocksDB sends a notification for these conditions.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl RaftStore {
    /// Deletes all files that contain a compacted version or an applied log entry. This rewrites the whole database.
    ///
    /// # Errors
    /// Fails on an I/O error, or while a snapshot transfer or a lagging follower needs the data. It can be repeated.
    pub fn erase_compacted(&self) -> BoxFuture<'_, Result<(), StoreError>> {
        self.erase().boxed()
    }

    async fn erase(&self) -> Result<(), StoreError> {
        let database = self.keyspace.database();
        // Raft's metrics lag behind these records.
        let index = |record| Ok::<_, StoreError>(records::read::<LogId>(database, record)?.map_or(0, |id| id.index));
        let applied = index(APPLIED)?;
        wait_until("the Raft log is still needed by a peer", || async {
            self.purge_log(applied).await;
            Ok(index(PURGED)? >= applied)
        })
        .await?;

        let keyspace = self.keyspace.clone();
        self.blocking(move || {
            while keyspace.reclaim(RECLAIM_BATCH)? {}
            Ok(())
        })
        .await?;

        let deleted = database.raw().latest_sequence_number();
        wait_until("an older snapshot is still being read", || async { Ok(!database.has_snapshot_before(deleted)?) })
            .await?;

        let database = database.clone();
        self.blocking(move || database.rewrite_files()).await
    }
}

async fn wait_until<F>(obstacle: &str, condition: impl Fn() -> F) -> Result<(), StoreError>
where
    F: Future<Output = Result<bool, StoreError>>,
{
    let poll = async {
        while !condition().await? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout(WAIT_TIMEOUT, poll).await.unwrap_or_else(|_| Err(StoreError::Unavailable(obstacle.to_owned())))
}
