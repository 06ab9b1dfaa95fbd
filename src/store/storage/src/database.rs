//! RocksDB, tuned for small hosts, with errors that name the affected file.
//!
//! One database holds both the keyspace and the Raft log in column families, so a single write-ahead log (WAL) orders
//! all writes: the state after a crash is always a prefix of what was written. `kill -9` or a power loss can leave a
//! torn WAL tail, possibly with holes. That tail was never acknowledged and is dropped. Corruption anywhere else makes
//! opening fail, even where RocksDB alone would mistake it for a torn tail; see [`wal`] and [`crate::watermark`].

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use fs_utils::{files, filesystem::Space};
use parking_lot::{Mutex, RwLock};
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, Cache, ColumnFamily, ColumnFamilyDescriptor, CompactOptions, DB,
    DBCompressionType, DBRecoveryMode, DEFAULT_COLUMN_FAMILY_NAME, IngestExternalFileOptions, LogLevel, Options,
    ReadOptions, ReadTier, WaitForCompactOptions, WriteBatch,
};

use crate::{
    Ballast, DiskLevel, StoreError, ballast::Priority, error::is_out_of_space, failed_compactions, sst_probe, wal,
    watermark::Watermark,
};

/// Block cache size, shared by all column families. Reads are rare because the API server has a watch cache.
const BLOCK_CACHE_BYTES: usize = 4 << 20;
/// The unit of compression and reads. RocksDB's default of 4 KiB holds about one object, so compression could not
/// exploit the similarity between objects.
const BLOCK_BYTES: usize = 16 << 10;
/// Size of one memtable.
const WRITE_BUFFER_BYTES: usize = 4 << 20;
/// Total size of all memtables.
const ALL_WRITE_BUFFERS_BYTES: usize = 12 << 20;
/// The size of an SST file and of the first level, which equals that of level 0 when it is compacted. The files of level 0
/// usually overlap the whole first level, so with RocksDB's default of 256 MiB each byte would be rewritten many times.
const FIRST_LEVEL_BYTES: u64 = 4 * WRITE_BUFFER_BYTES as u64;
/// WAL size at which memtables are flushed. This bounds the replay at startup.
const WAL_BYTES: u64 = 24 << 20;
/// The size of RocksDB's buffer for the WAL.
const WAL_BUFFER_BYTES: u64 = 1 << 20;
/// How long a write waits for RocksDB to recover from running out of space for an SST file. RocksDB checks for free
/// space every five seconds.
const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval at which such a write is retried.
const NO_SPACE_RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// [`Database::shrink`] adds no more level 0 files than this. RocksDB delays writes at 20 and blocks them at 36, until a
/// compaction succeeds.
const MAX_LEVEL0_FILES: u64 = 16;
/// A flush is assumed to need the memtables' size divided by this for tombstones and indexes.
const TOMBSTONE_DIVISOR: u64 = 16;
/// How long [`Database::shrink`] waits for background jobs, which steady writes can keep starting.
const BACKGROUND_JOBS_TIMEOUT_MICROS: u64 = 5_000_000;

/// A shared handle to an open RocksDB database.
#[derive(Clone)]
pub struct Database {
    db: Arc<DB>,
    /// A lower bound of the durable sequence number. Every write records it in its sync marker.
    synced: Arc<AtomicU64>,
    watermark: Arc<Mutex<Watermark>>,
    /// Held shared by writes, and exclusively by SST ingestion, which also consumes sequence numbers.
    sequence_lock: Arc<RwLock<()>>,
    /// The total size of all write batches.
    written: Arc<AtomicU64>,
    /// The value of `written` when the WAL's buffer was last passed to the kernel.
    flushed: Arc<AtomicU64>,
    block_cache: Arc<Mutex<Cache>>,
    /// The names of all column families.
    families: Arc<[String]>,
    ballast: Ballast,
    /// Whether RocksDB's automatic compactions are off; see [`Database::shrink`].
    are_compactions_paused: Arc<AtomicBool>,
    /// Set only in simulations.
    disk: Option<Arc<dyn SimulatedDisk>>,
}

/// A hook through which a simulation injects write failures and decides which writes survive a power loss.
pub trait SimulatedDisk: Send + Sync {
    /// Called before every write.
    ///
    /// # Errors
    /// An error fails the write.
    fn write(&self) -> Result<(), StoreError>;

    /// Called instead of `fsync` to make all previous writes durable.
    ///
    /// # Errors
    /// An error fails the sync.
    fn sync(&self) -> Result<(), StoreError>;
}

impl std::fmt::Debug for Database {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Database").field(&self.db.path()).finish()
    }
}

/// Opens or creates the database at `path`, with the keyspace's column families and `extra_families`.
///
/// # Errors
/// Fails on an I/O error or corruption. The error names the affected file.
pub fn open_database(path: &Path, extra_families: &[&str]) -> Result<Database, StoreError> {
    open_database_with_ballast(path, extra_families, Ballast::default())
}

/// Like [`open_database`], with a ballast that is spent when the disk is full.
///
/// # Errors
/// Fails with [`StoreError::DiskFull`] if the ballast does not suffice, and otherwise like [`open_database`].
pub fn open_database_with_ballast(
    path: &Path,
    extra_families: &[&str],
    ballast: Ballast,
) -> Result<Database, StoreError> {
    // RocksDB would create the directory too, but would not make its entry durable.
    files::create_private_dir(path).map_err(|error| StoreError::from_io(path, &error))?;
    let mut watermark = Watermark::check_manifest(path)?;
    wal::repair(path)?;
    let families = crate::keyspace::column_families().map(|name| name as &str).chain(extra_families.iter().copied());
    let cache = Cache::new_lru_cache(BLOCK_CACHE_BYTES);

    // To recover from a full disk, RocksDB requires as much free space as the largest write buffer of any column
    // family. That includes the default family, whose buffer would otherwise be 64 MB.
    let families: Arc<[String]> = families.chain([DEFAULT_COLUMN_FAMILY_NAME]).map(str::to_owned).collect();
    let is_low = ballast.level() != DiskLevel::Normal;

    // Recovery writes the WAL's contents to SST files. On a full disk, it does so only if a memtable overflows. If not even
    // the ballast has space for that, the memtables are made large enough, so that the data can still be read and deleted.
    let wal_bytes = wal_bytes(path);
    let loan = ballast.lend(wal_bytes, Priority::Essential);
    let unflushable = if ballast.has_free(wal_bytes) { 0 } else { usize::try_from(wal_bytes).unwrap_or(0) };
    let is_low = is_low || unflushable > 0;
    let descriptors = families.iter().map(|name| {
        let mut options = family_options(&cache);
        options.set_disable_auto_compactions(is_low);
        options.set_write_buffer_size(WRITE_BUFFER_BYTES + unflushable);
        ColumnFamilyDescriptor::new(name, options)
    });

    let mut options = database_options(is_low)?;
    options.set_db_write_buffer_size(ALL_WRITE_BUFFERS_BYTES + unflushable);
    options.set_max_total_wal_size(WAL_BYTES + unflushable as u64);
    if ballast.is_enabled() {
        failed_compactions::report_to(ballast.clone(), &mut options);
    }
    let db = DB::open_cf_descriptors(&options, path, descriptors);
    drop(loan);
    let db = db.map_err(|error| map_open_error(path, &error))?;
    // Everything that exists is durable: `repair` synced the WAL, and RocksDB syncs SST files.
    watermark.check_recovered(db.latest_sequence_number())?;
    let synced = Arc::new(AtomicU64::new(db.latest_sequence_number()));
    Ok(Database {
        db: Arc::new(db),
        synced,
        watermark: Arc::new(Mutex::new(watermark)),
        sequence_lock: Arc::default(),
        written: Arc::default(),
        flushed: Arc::default(),
        block_cache: Arc::new(Mutex::new(cache)),
        families,
        ballast,
        are_compactions_paused: Arc::new(AtomicBool::new(is_low)),
        disk: None,
    })
}

fn wal_bytes(path: &Path) -> u64 {
    wal::files(path).filter_map(|(_, file)| fs::metadata(file).ok()).map(|file| file.len()).sum()
}

fn database_options(avoid_flush_during_recovery: bool) -> Result<Options, StoreError> {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_paranoid_checks(true);
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_track_and_verify_wals_in_manifest(true);
    // Writes reach the file with the next sync, so the kernel does not write the same page back again and again.
    options.set_manual_wal_flush(true);
    options.set_max_background_jobs(2);
    options.set_max_open_files(256);
    options.set_max_file_opening_threads(1);

    // There are only two writers (Raft log and keyspace) and few cores. Neither should spin for the other, and without
    // concurrent memtable writes, sequential keys are appended without a search.
    options.set_allow_concurrent_memtable_write(false);
    options.set_enable_write_thread_adaptive_yield(false);
    options.set_skip_stats_update_on_db_open(true);

    // An idle store must not write or wake up.
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options.set_log_level(LogLevel::Warn);

    // The bindings have no setters for these. RocksDB's preallocation for a new WAL file would take the space that the
    // ballast has released for a flush.
    let more = format!("allow_fallocate=false;avoid_flush_during_recovery={avoid_flush_during_recovery}");
    Ok(options.get_options_from_string(more)?)
}

/// Options for writing SST files that will be ingested into a column family.
pub(crate) fn table_options() -> Options {
    // Writing needs no block cache.
    family_options(&Cache::new_lru_cache(0))
}

fn family_options(cache: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);

    // No Bloom filter: the index and the log are read by seeks, which do not use it, and point reads only fetch keys
    // that are known to exist.
    table.set_block_size(BLOCK_BYTES);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(2);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.set_max_bytes_for_level_base(FIRST_LEVEL_BYTES);
    options.set_target_file_size_base(FIRST_LEVEL_BYTES);
    options
}

impl Database {
    /// Routes writes and syncs through a simulated disk.
    #[must_use]
    pub fn with_simulated_disk(self, disk: Arc<dyn SimulatedDisk>) -> Self {
        Self { disk: Some(disk), ..self }
    }

    /// Returns the attached ballast.
    pub fn ballast(&self) -> &Ballast {
        &self.ballast
    }

    /// Returns the underlying RocksDB handle.
    pub fn raw(&self) -> &Arc<DB> {
        &self.db
    }

    /// Returns the database directory.
    pub fn path(&self) -> &Path {
        self.db.path()
    }

    /// Returns the handle of a column family. Panics if the database was opened without it.
    pub fn family(&self, name: &str) -> &ColumnFamily {
        self.db.cf_handle(name).expect("database was opened with this column family")
    }

    /// Reads one key.
    ///
    /// # Errors
    /// Fails on an I/O error or corruption.
    pub fn get(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.db.get_cf(self.family(family), key).map_err(|error| self.map_error(&error))
    }

    /// Writes a batch atomically. The write is buffered in this process, and is certain to survive a crash only after
    /// the next [`Database::sync`].
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        let bytes = batch.size_in_bytes() as u64;
        self.ballast.prepare_buffered_write(self.buffered_bytes() + bytes, Instant::now());
        self.disk.as_ref().map_or(Ok(()), |disk| disk.write())?;

        let started = Instant::now();
        let mut loan = None;
        loop {
            let _guard = self.sequence_lock.read();
            let marked_batch = wal::with_sync_marker(&batch, self.synced.load(Ordering::Relaxed));
            match self.db.write(marked_batch) {
                // The disk filled up during a background flush or compaction, and RocksDB rejects writes until that has
                // succeeded. This write has had no effect and can be retried.
                Err(error) if is_sst_out_of_space(&error) && started.elapsed() < NO_SPACE_TIMEOUT => {
                    // RocksDB resumes only once a whole memtable fits.
                    let bytes = self.memtable_bytes().max(WRITE_BUFFER_BYTES as u64);
                    loan = loan.or_else(|| self.ballast.lend(bytes, Priority::Essential));
                }
                Err(error) => return Err(self.map_error(&error)),
                Ok(()) => break,
            }
            thread::sleep(NO_SPACE_RETRY_INTERVAL);
        }

        drop(loan);
        self.written.fetch_add(bytes, Ordering::Relaxed);
        // The write may have started a WAL file, for which no space is allocated yet.
        if self.ballast.level() == DiskLevel::Normal { Ok(()) } else { self.flush_wal(false) }
    }

    /// Returns roughly how many bytes of the WAL are still buffered in this process.
    fn buffered_bytes(&self) -> u64 {
        self.written_bytes().saturating_sub(self.flushed.load(Ordering::Relaxed)).min(WAL_BUFFER_BYTES)
    }

    fn memtable_bytes(&self) -> u64 {
        self.families.iter().map(|family| self.property(family, "rocksdb.cur-size-all-mem-tables")).sum()
    }

    /// Estimates the output of a flush, which omits the values that were overwritten or deleted. It scans the memtables.
    fn flush_bytes(&self) -> u64 {
        let mut bytes = self.memtable_bytes() / TOMBSTONE_DIVISOR;
        for family in self.families.iter() {
            let mut options = ReadOptions::default();
            options.set_read_tier(ReadTier::Memtable);
            let mut cursor = self.db.raw_iterator_cf_opt(self.family(family), options);
            cursor.seek_to_first();
            while let Some((key, value)) = cursor.item() {
                bytes += (key.len() + value.len()) as u64;
                cursor.next();
            }
        }
        bytes
    }

    /// Returns a numeric property of a column family, or 0 if RocksDB does not report it.
    fn property(&self, family: &str, name: &str) -> u64 {
        self.db.property_int_value_cf(self.family(family), name).ok().flatten().unwrap_or(0)
    }

    /// Returns whether a write may currently have to wait for a flush, a compaction or free space.
    pub fn is_congested(&self) -> bool {
        let is_set = |property: &str| !matches!(self.db.property_int_value(property), Ok(Some(0)));
        self.ballast.level() != DiskLevel::Normal
            || is_set("rocksdb.is-write-stopped")
            || is_set("rocksdb.actual-delayed-write-rate")
    }

    /// Returns the total size of the writes since the database was opened.
    pub fn written_bytes(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    /// Returns the size of the WAL and the SST files, without the unfinished output of a flush or compaction.
    pub fn file_bytes(&self) -> u64 {
        let tables = self.families.iter().map(|family| self.property(family, "rocksdb.live-sst-files-size"));
        wal_bytes(self.path()) + tables.sum::<u64>()
    }

    /// Returns whether the disk has space to flush the memtables without a loan.
    pub fn can_flush(&self) -> bool {
        self.ballast.level() == DiskLevel::Normal && self.ballast.has_free(self.memtable_bytes())
    }

    /// Flushes all memtables to SST files and empties the block cache. Blocks until the files are written.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn release_memory(&self) -> Result<(), StoreError> {
        self.flush_memtables()?;

        let mut cache = self.block_cache.lock();
        cache.set_capacity(0);
        cache.set_capacity(BLOCK_CACHE_BYTES);
        Ok(())
    }

    fn flush_memtables(&self) -> Result<(), StoreError> {
        let flush = |family: &String| self.db.flush_cf(self.family(family));
        self.families.iter().try_for_each(flush).map_err(|error| self.map_error(&error))
    }

    /// Frees the space of the WAL and of deleted data, as far as the free space and the ballast suffice for the new
    /// files. `live_bytes` returns an upper bound of a column family's remaining data. Returns `false` if not even the
    /// memtables fit.
    ///
    /// On a low disk, this pauses the automatic compactions until [`Database::resume_compactions`]. They would run without a
    /// loan, and fail.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn shrink(&self, live_bytes: impl Fn(&str) -> u64) -> Result<bool, StoreError> {
        let lend = |bytes| self.ballast.lend(bytes, Priority::Optional);
        let Some(mut loan) = lend(self.memtable_bytes()).or_else(|| lend(self.flush_bytes())) else { return Ok(false) };
        if self.ballast.level() != DiskLevel::Normal {
            self.set_compactions_paused(true);
        }

        let level0_files = |family: &String| self.property(family, "rocksdb.num-files-at-level0");
        if self.families.iter().map(level0_files).all(|files| files < MAX_LEVEL0_FILES) {
            self.flush_memtables()?;
            self.wait_for_file_deletions();
        }

        // Small compactions come first, and free space for the rest.
        let output_bytes = |family: &str| self.property(family, "rocksdb.live-sst-files-size").min(live_bytes(family));
        let mut compactions: Vec<_> = self.families.iter().map(|family| (output_bytes(family), family)).collect();
        compactions.sort_unstable();
        let was_overdue = self.ballast.set_compaction_overdue(false);
        for (bytes, family) in compactions {
            if loan.extend(bytes) {
                self.db.compact_range_cf(self.family(family), None::<&[u8]>, None::<&[u8]>);
                self.wait_for_file_deletions();
            } else if was_overdue {
                self.ballast.set_compaction_overdue(true);
            }
        }
        Ok(true)
    }

    /// A manual flush or compaction can return before its background job has deleted the files that it replaced. The
    /// next step and the ballast count on that space.
    pub(crate) fn wait_for_file_deletions(&self) {
        let mut options = WaitForCompactOptions::default();
        options.set_timeout(BACKGROUND_JOBS_TIMEOUT_MICROS);
        if let Err(error) = self.db.wait_for_compact(&options) {
            tracing::debug!(%error, "failed to wait for RocksDB's background jobs");
        }
    }

    /// Returns whether RocksDB's automatic compactions are paused.
    pub fn are_compactions_paused(&self) -> bool {
        self.are_compactions_paused.load(Ordering::Relaxed)
    }

    /// Resumes the automatic compactions, once the disk has space again.
    pub fn resume_compactions(&self) {
        self.set_compactions_paused(false);
    }

    fn set_compactions_paused(&self, is_paused: bool) {
        if self.are_compactions_paused.swap(is_paused, Ordering::Relaxed) == is_paused {
            return;
        }

        // The memtables may have been enlarged to open the database.
        let write_buffer = WRITE_BUFFER_BYTES.to_string();
        let resumed = [("disable_auto_compactions", "false"), ("write_buffer_size", write_buffer.as_str())];
        let options: &[(&str, &str)] = if is_paused { &[("disable_auto_compactions", "true")] } else { &resumed };
        for family in self.families.iter() {
            // The option applies even if its file cannot be written, and that file is never read.
            if let Err(error) = self.db.set_options_cf(self.family(family), options) {
                tracing::debug!(%error, "failed to write RocksDB's options file");
            }
        }
    }

    /// Returns whether an open snapshot is older than `sequence`, and so preserves data that was deleted by then.
    ///
    /// # Errors
    /// Fails if RocksDB does not report it.
    pub fn has_snapshot_before(&self, sequence: u64) -> Result<bool, StoreError> {
        let oldest = self.db.property_int_value("rocksdb.oldest-snapshot-sequence");
        // 0 means that there is no snapshot.
        Ok(oldest.map_err(|error| self.map_error(&error))?.is_some_and(|oldest| (1..sequence).contains(&oldest)))
    }

    /// Replaces the WAL and every SST file, which leaves deleted data only where an open snapshot needs it. Does not
    /// block reads or writes.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the disk has no space for a second copy.
    pub fn rewrite_files(&self) -> Result<(), StoreError> {
        // RocksDB deletes a WAL file once all column families are flushed.
        self.release_memory()?;
        let old_files = self.db.live_files().map_err(|error| self.map_error(&error))?;
        let needed: u64 = old_files.iter().map(|file| file.size as u64).sum();
        if let Some(free) = Space::of(self.path()).ok().map(|space| space.available).filter(|free| *free < needed) {
            let path = self.path().display();
            return Err(StoreError::Unavailable(format!(
                "rewriting {path} needs {needed} free bytes, and there are {free}"
            )));
        }

        let mut options = CompactOptions::default();
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        for family in self.families.iter() {
            self.db.compact_range_cf_opt(self.family(family), None::<&[u8]>, None::<&[u8]>, &options);
        }

        // A manual compaction does not return its errors.
        let files = self.db.live_files().map_err(|error| self.map_error(&error))?;
        match files.iter().find(|file| old_files.iter().any(|old| old.name == file.name)) {
            Some(file) => Err(StoreError::Io(format!("failed to rewrite {}{}", self.path().display(), file.name))),
            None => Ok(()),
        }
    }

    fn flush_wal(&self, sync: bool) -> Result<(), StoreError> {
        self.ballast.prepare_write(self.buffered_bytes(), Instant::now());
        self.flushed.fetch_max(self.written_bytes(), Ordering::Relaxed);
        self.db.flush_wal(sync).map_err(|error| self.map_error(&error))
    }

    /// Writes a batch and syncs it, along with all earlier writes.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn write_synced(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.write(batch)?;
        self.sync()
    }

    /// Ingests external SST files durably. Writes are blocked meanwhile: ingestion consumes sequence numbers, and the
    /// next write's sync marker must show that the resulting gap in the WAL is not data loss.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub(crate) fn ingest(
        &self,
        family: &str,
        options: &IngestExternalFileOptions,
        tables: Vec<PathBuf>,
    ) -> Result<(), StoreError> {
        let _guard = self.sequence_lock.write();
        let ingested = self.db.ingest_external_file_cf_opts(self.family(family), options, tables);
        ingested.map_err(|error| self.map_error(&error))?;
        self.sync()
    }

    /// Syncs the WAL, making all previous writes durable.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn sync(&self) -> Result<(), StoreError> {
        let synced = self.db.latest_sequence_number();
        match &self.disk {
            Some(disk) => self.flush_wal(false).and_then(|()| disk.sync())?,
            None => {
                self.flush_wal(true)?;
                self.watermark.lock().advance(synced);
            }
        }
        self.synced.fetch_max(synced, Ordering::Relaxed);
        Ok(())
    }

    /// Converts a RocksDB error into one that names the affected file.
    pub fn map_error(&self, error: &rocksdb::Error) -> StoreError {
        map_error(self.db.path(), error)
    }
}

/// RocksDB's message does not name an SST file whose table properties are corrupt.
fn map_open_error(path: &Path, error: &rocksdb::Error) -> StoreError {
    let Some(file) = sst_probe::find_culprit(path, error.as_ref()) else { return map_error(path, error) };
    StoreError::Corrupt { file: file.display().to_string(), message: "invalid table properties".to_owned() }
}

/// RocksDB's message names the file for most corruption. For a corrupt WAL, the name appears only in its `LOG` file.
fn map_error(path: &Path, error: &rocksdb::Error) -> StoreError {
    let message = error.to_string();
    if error.kind() != rocksdb::ErrorKind::Corruption && !reports_missing_file(&message) {
        let message = format!("{}: {message}", path.display());
        return if is_out_of_space(error) { StoreError::DiskFull(message) } else { StoreError::Io(message) };
    }
    let file_name = find_file(&message).or_else(|| find_file(&last_dropped_bytes_message(path)?));
    let file = file_name.map_or_else(|| path.to_owned(), |name| path.join(name));
    StoreError::Corrupt { file: file.display().to_string(), message }
}

fn is_sst_out_of_space(error: &rocksdb::Error) -> bool {
    is_out_of_space(error) && error.as_ref().contains(".sst")
}

/// Whether the message reports a missing or invalid database file.
fn reports_missing_file(message: &str) -> bool {
    find_file(message).is_some() && (message.contains("No such file") || message.starts_with("Invalid argument"))
}

/// Returns the first word of `text` that is the name of a database file.
fn find_file(text: &str) -> Option<PathBuf> {
    text.split(|c: char| c.is_whitespace() || matches!(c, ',' | ';' | '"' | '\'' | '(' | ')' | '[' | ']'))
        .map(|word| word.trim_end_matches([':', '.']))
        .filter_map(|word| word.rsplit('/').next())
        .find(|name| {
            let numbered = |suffix: &str| {
                name.strip_suffix(suffix).is_some_and(|n| !n.is_empty() && n.bytes().all(|b| b.is_ascii_digit()))
            };
            numbered(".sst") || numbered(".log") || name.starts_with("MANIFEST-") || *name == "CURRENT"
        })
        .map(PathBuf::from)
}

/// Returns the last message about dropped bytes in RocksDB's `LOG` file.
fn last_dropped_bytes_message(path: &Path) -> Option<String> {
    let log = fs::read(path.join("LOG")).ok()?;
    let log = String::from_utf8_lossy(&log);
    log.lines().rev().find(|line| line.contains("dropping")).map(|line| {
        // Strip the source location, which ends in `.cc:NNN]`.
        line.split_once("] ").map_or(line, |(_, message)| message).to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_is_extracted_from_rocksdb_messages() {
        let sst =
            "Corruption: block checksum mismatch: stored = 1, computed = 2 in /data/db/000012.sst offset 0 size 9";
        assert_eq!(find_file(sst), Some(PathBuf::from("000012.sst")));
        assert_eq!(find_file("/x/000007.log: dropping 12 bytes; Corruption"), Some(PathBuf::from("000007.log")));
        assert_eq!(find_file("IO error: No such file: /d/MANIFEST-000005"), Some(PathBuf::from("MANIFEST-000005")));
        assert_eq!(find_file("Corruption: nothing named.log here"), None);
    }
}
