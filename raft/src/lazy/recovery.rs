//! The sole voter's recovery from a crash that may have lost lazy writes.
//!
//! Clients may have seen the revisions of lost writes. So the voter skips more revisions than it can have lost and
//! compacts its history, before it serves anything. No revision is reused, and every watch has to list again.
//!
//! Learners may have applied the lost entries, which Raft cannot undo. So before it replicates, the voter appends more
//! empty entries than it can have lost, and purges them. Every learner is then behind the log, and gets a snapshot.

use std::iter::repeat_n;

use futures::TryStreamExt;
use openraft::raft::WriteOption;
use storage::{Command, StoreError, Txn};

use super::MAX_DEFERRED_ENTRIES;
use crate::{
    RaftStore,
    records::{self, LAZY, RAFT},
};

/// Revisions skipped after a crash. An entry creates at most one, and no release may defer as many entries.
const SKIPPED_REVISIONS: u32 = 10_000;

impl RaftStore {
    /// Makes up for the lazy writes that the previous process may have lost. This member must be the leader, have
    /// applied its whole log, and neither accept requests nor replicate yet.
    pub(crate) async fn recover_from_lost_writes(&self) -> Result<(), StoreError> {
        let database = self.keyspace.database().clone();
        if records::read::<bool>(&database, LAZY)?.is_none() {
            return Ok(());
        }

        if self.members().len() > 1 {
            self.outrun_learners().await?;
        }
        // This also syncs the purge.
        let skipped = self.raft.client_write(Command::SkipRevisions { count: SKIPPED_REVISIONS }).await;
        skipped.map_err(|error| self.failure.or(&error))?;
        tracing::info!(revision = self.keyspace.revision(), "skipped revisions after an unclean shutdown");

        self.blocking(move || {
            let mut batch = rocksdb::WriteBatch::default();
            batch.delete_cf(database.family(RAFT), LAZY);
            database.write_synced(batch)
        })
        .await
    }

    /// Moves the start of the log past every entry that a learner can have applied.
    async fn outrun_learners(&self) -> Result<(), StoreError> {
        let stopped = |error: &dyn std::error::Error| self.failure.or(error);
        let padding = repeat_n(Command::Txn(Txn::default()), MAX_DEFERRED_ENTRIES + 1);
        let responses = self.raft.client_write_many(padding, WriteOption::default()).await;
        let mut responses = responses.map_err(|error| stopped(&error))?;
        let mut index = 0;
        while let Some(response) = responses.try_next().await.map_err(|error| stopped(&error))? {
            index = response.map_err(|error| stopped(&error))?.log_id.index;
        }

        // A learner's digest of a lost entry would count as corruption.
        self.local.digests.reset(index, self.keyspace.digest());

        // A request is ignored while an earlier snapshot is being built. The other call fails once Raft has stopped.
        while !self.purge_log(index).await {
            self.raft.is_initialized().await.map_err(|error| stopped(&error))?;
        }
        let wait = self.raft.wait(None);
        let purged = wait.metrics(|metrics| metrics.purged.is_some_and(|last| last.index >= index), "the purge");
        purged.await.map(drop).map_err(|error| stopped(&error))
    }
}
