//! MVCC compaction.
//!
//! The compaction command only advances the compacted revision, so every node rejects older revisions from the same log
//! index on. Each node then reclaims the obsolete versions from its own disk, in small batches.
//!
//! A version is obsolete once its key has a newer version at or below the compacted revision. A tombstone is obsolete
//! once it is below the compacted revision; changes at that revision stay, so that a watch can start there. Each change
//! since the previous compaction therefore identifies one version to delete, its predecessor. The cost is proportional
//! to the number of changes, not to the size of the keyspace.

use std::collections::HashSet;

use rocksdb::WriteBatch;

use super::{
    Keyspace,
    checksums::ReclaimTotals,
    layout::{self, Change, Families, Position, state},
    view::View,
};
use crate::{Database, StoreError};

impl Keyspace {
    /// Deletes roughly `at_most` obsolete versions and returns whether more remain. First clears the generation that an
    /// installed snapshot has replaced.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn reclaim(&self, at_most: usize) -> Result<bool, StoreError> {
        let _guard = self.inner.reclaim_lock.lock();
        self.clear_inactive_generation()?;
        let database = &self.inner.database;
        let compacted = self.compacted_revision();
        let view = View::new(self);
        let reclaimed = view.number(state::RECLAIMED)?.unwrap_or(0);
        if reclaimed >= compacted {
            return Ok(false);
        }

        let mut deletions = ReclaimBatch {
            database,
            families: view.families(),
            batch: WriteBatch::default(),
            reclaimed: *self.inner.reclaimed.lock(),
            positions: HashSet::new(),
        };
        let mut visited = 0;
        let mut upto = compacted;

        // The previous compaction retained the tombstones at its revision, so start there.
        let mut cursor = view.changes(Position::first(reclaimed));
        while let Some((key, value)) = cursor.item() {
            let position = Position::read(key)?;
            if position.revision > compacted {
                break;
            }

            // Stop only between revisions, so that a revision number can record the progress.
            if visited >= at_most && position.number == 0 {
                upto = position.revision - 1;
                break;
            }

            let change = Change::decode(position.revision, value)?;
            if let Some(previous) = view.version(&change.kv.key, position.revision - 1)? {
                deletions.delete(previous.position, || view.value(previous.position))?;
            }
            if change.deleted && position.revision < compacted {
                deletions.delete(position, || Ok(change))?;
            }

            // Changes retained by the previous batch do not count, so that every batch makes progress.
            visited += usize::from(position.revision > reclaimed);
            cursor.next();
        }

        view.check_status(&cursor)?;
        let family = database.family(deletions.families.state);
        deletions.batch.put_cf(family, state::RECLAIMED, upto.to_be_bytes());
        deletions.batch.put_cf(family, state::RECLAIM_TOTALS, deletions.reclaimed.encode());
        database.write(deletions.batch)?;
        *self.inner.reclaimed.lock() = deletions.reclaimed;
        self.publish_size();
        Ok(upto < compacted)
    }
}

/// Versions that are deleted in one write batch.
struct ReclaimBatch<'a> {
    database: &'a Database,
    families: &'static Families,
    batch: WriteBatch,
    reclaimed: ReclaimTotals,
    /// A tombstone is visited twice, by itself and as the predecessor of its key's next version, but must be subtracted
    /// from the checksum only once.
    positions: HashSet<Position>,
}

impl ReclaimBatch<'_> {
    fn delete(
        &mut self,
        position: Position,
        change: impl FnOnce() -> Result<Change, StoreError>,
    ) -> Result<(), StoreError> {
        if !self.positions.insert(position) {
            return Ok(());
        }
        let change = change()?;
        self.reclaimed.add(&change);
        let (database, families) = (self.database, self.families);
        self.batch.delete_cf(database.family(families.revisions), position.key());
        self.batch.delete_cf(database.family(families.index), layout::version_key(&change.kv.key, position.revision));
        Ok(())
    }
}
