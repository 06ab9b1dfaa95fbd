//! Point-in-time dumps of the keyspace, disk usage and defragmentation.

use std::fs;

use super::{
    Keyspace,
    layout::{Change, Position},
    leases,
    view::View,
};
use crate::{KeyValue, Lease, StoreError, ballast};

/// A point-in-time view of the keyspace. Later writes are not visible in it.
pub struct Dump<'a> {
    view: View<'a>,
    /// The revision of the dump.
    pub revision: u64,
    /// The compacted revision.
    pub compacted: u64,
}

/// One change of a [`Dump`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DumpEntry {
    /// The index of the change within its revision (etcd's sub-revision).
    pub number: u32,
    /// Whether this is a tombstone. If so, only the key and `mod_revision` are set.
    pub deleted: bool,
    /// The version that the change wrote.
    pub kv: KeyValue,
}

/// The disk usage of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    /// Total size of the database files in bytes, excluding the ballast.
    pub files: u64,
    /// RocksDB's estimate of the live data, in bytes.
    pub in_use: u64,
}

impl Keyspace {
    /// Takes a point-in-time view of the keyspace.
    pub fn dump(&self) -> Dump<'_> {
        loop {
            let revision = self.revision();
            let view = View::new(self);
            // As in every read, check compaction after taking the view: compacted versions may be missing from it.
            let compacted = self.compacted_revision();
            if revision >= compacted {
                return Dump { view, revision, compacted };
            }
        }
    }

    /// Returns the disk usage of the store, including the Raft log.
    ///
    /// # Errors
    /// Fails if the database directory cannot be read.
    pub fn size(&self) -> Result<Size, StoreError> {
        let database = &self.inner.database;
        let io_error = |error: std::io::Error| StoreError::Io(format!("{}: {error}", database.path().display()));
        let mut files = 0;
        for file in fs::read_dir(database.path()).map_err(io_error)? {
            let file = file.map_err(io_error)?;
            if file.file_name() != ballast::NAME {
                // RocksDB may just have deleted it.
                files += file.metadata().map_or(0, |data| data.len());
            }
        }

        let mut in_use = 0;
        for name in self.families().all() {
            for property in ["rocksdb.estimate-live-data-size", "rocksdb.cur-size-all-mem-tables"] {
                let value = database.raw().property_int_value_cf(database.family(name), property);
                in_use += value.map_err(|error| database.map_error(&error))?.unwrap_or(0);
            }
        }
        Ok(Size { files, in_use })
    }

    /// Runs a manual RocksDB compaction, which frees the space of deleted data immediately. Does not block reads or
    /// writes.
    pub fn defragment(&self) {
        let database = &self.inner.database;
        for name in self.families().all() {
            database.raw().compact_range_cf(database.family(name), None::<&[u8]>, None::<&[u8]>);
        }
    }
}

impl Dump<'_> {
    /// Calls `visit` for each change up to revision `until`, in order. At or below the compacted revision, only
    /// versions that are visible at `visible_at` are included, because the others may already have been reclaimed.
    ///
    /// # Errors
    /// Fails on an I/O error, or if `visit` fails.
    pub fn changes<E: From<StoreError>>(
        &self,
        until: u64,
        visible_at: u64,
        mut visit: impl FnMut(DumpEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut cursor = self.view.changes(Position::first(0));
        while let Some((key, value)) = cursor.item() {
            let position = Position::read(key).map_err(StoreError::from)?;
            if position.revision > until {
                break;
            }

            let change = Change::decode(position.revision, value).map_err(StoreError::from)?;
            let visible = || {
                let newest = self.view.version(&change.kv.key, visible_at)?;
                Ok::<_, StoreError>(!change.deleted && newest.is_some_and(|newest| newest.position == position))
            };
            if position.revision > self.compacted || visible()? {
                visit(DumpEntry { number: position.number, deleted: change.deleted, kv: change.kv })?;
            }
            cursor.next();
        }

        Ok(self.view.check_status(&cursor)?)
    }

    /// Returns all leases, ordered by ID.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn leases(&self) -> Result<Vec<Lease>, StoreError> {
        leases::all(&self.view)
    }
}
