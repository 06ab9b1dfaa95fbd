//! Reads from a consistent RocksDB snapshot.

use bytes::Bytes;
use rocksdb::{DB, DBRawIteratorWithThreadMode, ReadOptions, SnapshotWithThreadMode};

use super::{
    Keyspace,
    layout::{self, Change, Families, Position, Version},
};
use crate::{Database, KeyRange, KeyValue, RangeRequest, RangeResponse, StoreError};

/// Number of old versions of a key to iterate over before seeking to the next key instead.
const STEPS_BEFORE_SEEK: usize = 8;

/// A point-in-time view of one generation of the keyspace.
pub(super) struct View<'a> {
    database: &'a Database,
    families: &'static Families,
    snapshot: SnapshotWithThreadMode<'a, DB>,
}

impl<'a> View<'a> {
    pub(super) fn new(keyspace: &'a Keyspace) -> Self {
        loop {
            let families = keyspace.families();
            let view = Self::with_families(&keyspace.inner.database, families);
            // Retry if the generation was switched: the old one may have been cleared before the snapshot was taken.
            if keyspace.families() == families {
                return view;
            }
        }
    }

    /// Takes a view of a specific generation.
    pub(super) fn with_families(database: &'a Database, families: &'static Families) -> Self {
        Self { database, families, snapshot: database.raw().snapshot() }
    }

    /// Returns the column families of the view's generation.
    pub(super) fn families(&self) -> &'static Families {
        self.families
    }

    /// Reads one record.
    pub(super) fn record(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.snapshot.get_cf(self.database.family(family), key).map_err(|error| self.database.map_error(&error))
    }

    /// Reads a record of the `state` column family.
    pub(super) fn state(&self, name: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.record(self.families.state, name)
    }

    /// Reads a `state` record that holds a `u64`.
    pub(super) fn number(&self, name: &[u8]) -> Result<Option<u64>, StoreError> {
        let Some(bytes) = self.state(name)? else { return Ok(None) };
        let number = <[u8; 8]>::try_from(&bytes[..])
            .map_err(|_| self.corrupt_state(name, &format!("expected 8 bytes, found {}", bytes.len())))?;
        Ok(Some(u64::from_be_bytes(number)))
    }

    /// Builds the error for a corrupt `state` record.
    pub(super) fn corrupt_state(&self, name: &[u8], cause: &dyn std::fmt::Display) -> StoreError {
        let path = self.database.path().display();
        StoreError::Corrupt {
            file: format!("the state record {:?} in {path}", String::from_utf8_lossy(name)),
            message: cause.to_string(),
        }
    }

    /// Returns the error that ended an iteration early, if any.
    pub(super) fn check_status(&self, cursor: &DBRawIteratorWithThreadMode<'_, DB>) -> Result<(), StoreError> {
        cursor.status().map_err(|error| self.database.map_error(&error))
    }

    /// Returns the version of `key` that is visible at `revision`.
    pub(super) fn get(&self, key: &[u8], revision: u64) -> Result<Option<KeyValue>, StoreError> {
        match self.version(key, revision)? {
            Some(version) if !version.deleted => self.value(version.position).map(|change| Some(change.kv)),
            _ => Ok(None),
        }
    }

    /// Returns the newest version of `key` at or below `revision`, including tombstones.
    pub(super) fn version(&self, key: &[u8], revision: u64) -> Result<Option<Version>, StoreError> {
        let mut cursor = self.index(layout::version_key(key, revision), Some(layout::versions_end(key)));
        self.current(&mut cursor).map(|found| found.map(|(_, version)| version))
    }

    /// Reads the change at `position`.
    pub(super) fn value(&self, position: Position) -> Result<Change, StoreError> {
        let family = self.database.family(self.families.revisions);
        let found = self
            .snapshot
            .get_pinned_cf(family, position.key())
            .map_err(|error| self.database.map_error(&error))?
            .ok_or_else(|| StoreError::Corrupt {
                file: self.database.path().display().to_string(),
                message: format!(
                    "revision {}.{} is indexed but its record is missing",
                    position.revision, position.number
                ),
            })?;
        Ok(Change::decode(position.revision, &found)?)
    }

    /// Reads a range at `revision`.
    pub(super) fn range(&self, request: &RangeRequest, revision: u64) -> Result<RangeResponse, StoreError> {
        self.range_up_to(request, revision, u64::MAX)
    }

    /// Like [`Self::range`], but stops once it has counted `count_max` keys.
    pub(super) fn range_up_to(
        &self,
        request: &RangeRequest,
        revision: u64,
        count_max: u64,
    ) -> Result<RangeResponse, StoreError> {
        let mut kvs = Vec::new();
        let mut count = 0;
        self.visit(&request.range, revision, |key, version| {
            count += 1;
            let wanted = !request.count_only && (request.limit == 0 || kvs.len() < request.limit);
            if wanted {
                kvs.push(if request.keys_only {
                    version.key_value(layout::unescape(key))
                } else {
                    self.value(version.position)?.kv
                });
            }
            Ok(count < count_max)
        })?;

        let more = !request.count_only && count > kvs.len() as u64;
        Ok(RangeResponse { revision, kvs, more, count })
    }

    /// Calls `visit`, in order, with the escaped form of each key in `range` that exists at `revision`, until it returns `false`.
    fn visit(
        &self,
        range: &KeyRange,
        revision: u64,
        mut visit: impl FnMut(&[u8], Version) -> Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let (from, to) = bounds(range);
        let mut cursor = self.index(from, to);
        let mut last_key: Vec<u8> = Vec::new();
        let mut steps = 0;
        while let Some((index_key, value)) = cursor.item() {
            let (key, at) = layout::split_version_key(index_key)?;
            if at > revision {
                // Too new: its older versions come next.
                cursor.next();
                continue;
            }

            if key == last_key {
                steps += 1;
                if steps < STEPS_BEFORE_SEEK {
                    cursor.next();
                } else {
                    // Seek past the oldest possible version of this key.
                    let mut target = last_key.clone();
                    target.extend_from_slice(&[0xff; 9]);
                    cursor.seek(target);
                    steps = 0;
                }
                continue;
            }

            let version = Version::decode(at, value)?;
            if !version.deleted && !visit(key, version)? {
                break;
            }

            last_key.clear();
            last_key.extend_from_slice(key);
            steps = 0;
            cursor.next();
        }

        cursor.status().map_err(|error| self.database.map_error(&error))
    }

    /// Returns an iterator over `index`, positioned at `from`.
    fn index(&self, from: Vec<u8>, to: Option<Vec<u8>>) -> DBRawIteratorWithThreadMode<'_, DB> {
        self.cursor(self.families.index, from, to)
    }

    /// Returns an iterator over `revisions`, positioned at `from`.
    pub(super) fn changes(&self, from: Position) -> DBRawIteratorWithThreadMode<'_, DB> {
        self.cursor(self.families.revisions, from.key().to_vec(), None)
    }

    /// Returns an iterator for a one-off scan of `family`. It does not fill the block cache.
    pub(super) fn scan(&self, family: &str) -> DBRawIteratorWithThreadMode<'_, DB> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let mut cursor = self.snapshot.raw_iterator_cf_opt(self.database.family(family), options);
        cursor.seek_to_first();
        cursor
    }

    pub(super) fn cursor(
        &self,
        family: &str,
        from: Vec<u8>,
        to: Option<Vec<u8>>,
    ) -> DBRawIteratorWithThreadMode<'_, DB> {
        let mut options = ReadOptions::default();
        if let Some(to) = to {
            options.set_iterate_upper_bound(to);
        }
        let mut cursor = self.snapshot.raw_iterator_cf_opt(self.database.family(family), options);
        cursor.seek(from);
        cursor
    }

    /// Decodes the escaped key and the version at an `index` iterator's position.
    fn current(
        &self,
        cursor: &mut DBRawIteratorWithThreadMode<'_, DB>,
    ) -> Result<Option<(Bytes, Version)>, StoreError> {
        match cursor.item() {
            Some((index_key, value)) => {
                let (key, at) = layout::split_version_key(index_key)?;
                Ok(Some((Bytes::copy_from_slice(key), Version::decode(at, value)?)))
            }
            None => {
                cursor.status().map_err(|error| self.database.map_error(&error))?;
                Ok(None)
            }
        }
    }

    /// Returns the underlying database.
    pub(super) fn database(&self) -> &'a Database {
        self.database
    }
}

/// Converts a key range to bounds in `index`.
fn bounds(range: &KeyRange) -> (Vec<u8>, Option<Vec<u8>>) {
    match &range.end {
        None => (layout::versions_begin(&range.start), Some(layout::versions_end(&range.start))),
        Some(_) if range.is_unbounded() => (layout::escaped(&range.start), None),
        Some(end) => (layout::escaped(&range.start), Some(layout::escaped(end))),
    }
}
