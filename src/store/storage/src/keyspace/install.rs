//! Installs a snapshot atomically and in bounded memory, while the old keyspace keeps serving.
//!
//! ```text
//! 1  Clear the inactive generation of column families.
//! 2  Stream the snapshot's records into external SST files, then ingest them into that generation.
//! 3  In one synced write, activate the generation and record its last applied Raft log index.
//! 4  Readers switch over. The old generation is cleared in the background.
//! ```
//!
//! A crash before step 3 leaves the old keyspace, and a crash after it the new one. The next start deletes the
//! leftovers of the other. Only step 3 blocks write sessions.

use std::{fs, io::Read, path::PathBuf, sync::atomic::Ordering};

use fs_utils::ignore_not_found;
use rocksdb::{IngestExternalFileOptions, Options, SstFileWriter, WriteBatch};

use super::{
    Keyspace, StoredState,
    checksums::{Checksums, ReclaimTotals},
    filter::BloomFilter,
    layout::{CURRENT, Families, GENERATION, GENERATIONS, state},
    snapshot::{FAMILIES, SnapshotError, read_records},
    view::View,
};
use crate::{Database, StoreError, database::table_options};

/// Staging directory for SST files, inside the database directory.
const STAGING_DIR: &str = "installing";
/// Target size of an SST file.
const TABLE_BYTES: u64 = 64 << 20;

/// The last completed step of an installation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Emptied,
    Written,
    Ingested,
    Switched,
}

/// Returns the active generation, or `None` if it was never recorded.
pub(super) fn active_generation(database: &Database) -> Result<Option<u8>, StoreError> {
    let Some(record) = database.get(GENERATION, CURRENT)? else { return Ok(None) };
    match record[..] {
        [number] if usize::from(number) < GENERATIONS.len() => Ok(Some(number)),
        _ => Err(StoreError::Corrupt {
            file: format!("the generation record in {}", database.path().display()),
            message: format!("invalid generation {record:02x?}"),
        }),
    }
}

/// Deletes the SST files of an interrupted installation.
pub(super) fn clear_staging_dir(database: &Database) -> Result<(), StoreError> {
    let dir = database.path().join(STAGING_DIR);
    ignore_not_found(fs::remove_dir_all(&dir)).map_err(|error| StoreError::from_io(&dir, &error))
}

/// Deletes all records of a generation and returns whether there were any.
fn clear_generation(database: &Database, families: &Families) -> Result<bool, StoreError> {
    let mut batch = WriteBatch::default();
    for name in families.all() {
        let family = database.family(name);
        let mut cursor = database.raw().raw_iterator_cf(family);
        cursor.seek_to_last();
        if let Some(last) = cursor.key() {
            batch.delete_range_cf(family, &[][..], &[last, &[0]].concat()[..]);
        }
        cursor.status().map_err(|error| database.map_error(&error))?;
    }

    let any = !batch.is_empty();
    if any {
        database.write(batch)?;
    }
    Ok(any)
}

impl Keyspace {
    /// Replaces the keyspace with a snapshot. `with_meta` receives the snapshot's metadata and may add to the write
    /// batch that activates it.
    ///
    /// # Errors
    /// Fails if the snapshot is corrupt or on an I/O error. The keyspace is then unchanged.
    pub fn restore(
        &self,
        from: impl Read,
        with_meta: impl FnOnce(&[u8], &mut WriteBatch) -> Result<(), StoreError>,
    ) -> Result<(), SnapshotError> {
        self.restore_stepwise(from, with_meta, |_| Ok(()))
    }

    /// Like [`Keyspace::restore`], but calls `after` at each step, which can abort the installation.
    pub(super) fn restore_stepwise(
        &self,
        from: impl Read,
        with_meta: impl FnOnce(&[u8], &mut WriteBatch) -> Result<(), StoreError>,
        mut after: impl FnMut(Step) -> Result<(), StoreError>,
    ) -> Result<(), SnapshotError> {
        let inner = &self.inner;
        let _reclaim_guard = inner.reclaim_lock.lock();
        let database = &inner.database;
        let inactive = 1 - inner.generation.load(Ordering::Acquire);
        let families = &GENERATIONS[inactive];

        // Set this first, so that a failed installation is cleaned up too.
        inner.inactive_dirty.store(true, Ordering::Release);
        clear_generation(database, families)?;
        after(Step::Emptied)?;

        let options = table_options();
        let mut tables = StagedTables::create(database, &options)?;
        let meta = read_records(from, |number, key, value| tables.put(number, &key, &value))?;
        after(Step::Written)?;
        tables.ingest(families)?;
        after(Step::Ingested)?;

        let view = View::with_families(database, families);
        let StoredState { revision, compacted, alarms, checksums, reclaimed } = StoredState::read(&view)?;
        let (checksums, reclaimed) = match checksums {
            Some(checksums) => (checksums, reclaimed),
            // The snapshot comes from an older version without checksums.
            None => (Checksums::compute(&view)?, ReclaimTotals::default()),
        };
        let filter = BloomFilter::build(&view)?;
        drop(view);

        let mut write_guard = inner.write_lock.lock();
        let mut batch = WriteBatch::default();
        let number = u8::try_from(inactive).expect("there are two generations");
        batch.put_cf(database.family(GENERATION), CURRENT, [number]);
        let family = database.family(families.state);
        batch.put_cf(family, state::CHECKSUMS, checksums.encode());
        batch.put_cf(family, state::RECLAIM_TOTALS, reclaimed.encode());
        with_meta(&meta, &mut batch)?;
        database.write_synced(batch)?;
        after(Step::Switched)?;

        // Publish this before the generation, so that readers of the new generation see its compacted revision.
        inner.compacted.send_replace(compacted);
        inner.generation.store(inactive, Ordering::Release);
        inner.revision.store(revision, Ordering::Release);
        *inner.checksums.lock() = checksums;
        *inner.reclaimed.lock() = reclaimed;
        *write_guard = filter;
        inner.alarms.send_replace(alarms);
        inner.hub.reset(revision);
        drop(write_guard);
        self.publish_size();
        Ok(())
    }

    /// Clears the inactive generation and frees its space. It holds the replaced keyspace or a failed installation.
    pub(super) fn clear_inactive_generation(&self) -> Result<(), StoreError> {
        if !self.inner.inactive_dirty.load(Ordering::Acquire) {
            return Ok(());
        }

        let database = &self.inner.database;
        let inactive = &GENERATIONS[1 - self.inner.generation.load(Ordering::Acquire)];
        if clear_generation(database, inactive)? {
            for name in inactive.all() {
                database.raw().compact_range_cf(database.family(name), None::<&[u8]>, None::<&[u8]>);
            }
        }

        // Reset the flag last, so that a failure on a full disk is retried. An installation cannot race with this: it
        // takes the reclaim lock too.
        self.inner.inactive_dirty.store(false, Ordering::Release);
        Ok(())
    }

    /// Terminates all watches with [`StoreError::Compacted`], which makes clients relist. Use this when they may have
    /// received incorrect events.
    pub fn expire_watches(&self) {
        self.inner.hub.expire();
    }
}

/// SST files staged for ingestion. Dropping this deletes them.
struct StagedTables<'a> {
    database: &'a Database,
    dir: PathBuf,
    writer: SstFileWriter<'a>,
    /// The column family being written and its last key.
    last_record: Option<(usize, Vec<u8>)>,
    /// Whether `writer` has an unfinished file.
    open: bool,
    /// The files of each column family.
    tables: [Vec<PathBuf>; FAMILIES],
}

impl Drop for StagedTables<'_> {
    fn drop(&mut self) {
        // The next start deletes any leftovers.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

impl<'a> StagedTables<'a> {
    fn create(database: &'a Database, options: &'a Options) -> Result<Self, StoreError> {
        clear_staging_dir(database)?;
        let dir = database.path().join(STAGING_DIR);
        fs::create_dir_all(&dir).map_err(|error| StoreError::from_io(&dir, &error))?;
        let writer = SstFileWriter::create(options);
        Ok(Self { database, dir, writer, last_record: None, open: false, tables: Default::default() })
    }

    fn put(&mut self, family: usize, key: &[u8], value: &[u8]) -> Result<(), SnapshotError> {
        if let Some((last_family, last)) = &self.last_record
            && (*last_family > family || (*last_family == family && last[..] >= *key))
        {
            return Err(SnapshotError::Corrupt("records out of order"));
        }

        let new_family = self.last_record.as_ref().is_none_or(|(last_family, _)| *last_family != family);
        if new_family || self.writer.file_size() > TABLE_BYTES {
            self.finish()?;
            let path = self.dir.join(format!("{family}-{}.sst", self.tables[family].len()));
            self.writer.open(&path).map_err(|error| self.database.map_error(&error))?;
            self.open = true;
            self.tables[family].push(path);
        }

        self.writer.put(key, value).map_err(|error| self.database.map_error(&error))?;
        self.last_record = Some((family, key.to_vec()));
        Ok(())
    }

    fn finish(&mut self) -> Result<(), StoreError> {
        if std::mem::take(&mut self.open) {
            self.writer.finish().map_err(|error| self.database.map_error(&error))?;
        }
        Ok(())
    }

    /// Ingests all files durably into the column families of a generation.
    fn ingest(mut self, families: &Families) -> Result<(), StoreError> {
        self.finish()?;
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        for (name, tables) in families.all().into_iter().zip(std::mem::take(&mut self.tables)) {
            if !tables.is_empty() {
                self.database.ingest(name, &options, tables)?;
            }
        }
        Ok(())
    }
}
