//! RocksDB, tuned for a small machine, with errors that name the file.
//!
//! One database holds the keyspace and the Raft log in column families, so that one write-ahead log orders everything:
//! whatever survives a crash is a prefix of what was written. A torn tail of that log is what `kill -9` or a power cut
//! leaves and is dropped (nothing in it was acknowledged), also where something of it is missing before something that is
//! there; damage anywhere else refuses to open, also where RocksDB alone would take it for such a tail, see [`tail`].

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use component_base::files;
use parking_lot::RwLock;
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRecoveryMode,
    DEFAULT_COLUMN_FAMILY_NAME, IngestExternalFileOptions, LogLevel, Options, WriteBatch,
};

use crate::{Ballast, StoreError, tail};

/// Memory for blocks read from disk, of all column families together. Little is read: the API server keeps the present.
const BLOCK_CACHE_BYTES: usize = 8 << 20;
/// What is compressed and read as one. Of RocksDB's 4 KiB each would hold one object, and gain nothing from its like beside it.
const BLOCK_BYTES: usize = 16 << 10;
/// One memtable of one column family.
const WRITE_BUFFER_BYTES: usize = 4 << 20;
/// All memtables together.
const ALL_WRITE_BUFFERS_BYTES: usize = 12 << 20;
/// How large the write-ahead log grows before what holds it back is flushed: a start has to read it.
const WAL_BYTES: u64 = 24 << 20;
/// How long a write waits for RocksDB to go on after it found no room for a table: every five seconds it looks for some.
const TABLE_ROOM_MAX: Duration = Duration::from_secs(20);
/// How often such a write asks whether it does.
const TABLE_ROOM_INTERVAL: Duration = Duration::from_millis(100);

/// An open database.
#[derive(Clone)]
pub struct Database {
    db: Arc<DB>,
    /// Up to which sequence number everything is durable, at least. Every write says so.
    synced: Arc<AtomicU64>,
    /// Held by whoever writes; and alone by whoever takes up sequence numbers otherwise.
    numbering: Arc<RwLock<()>>,
    ballast: Ballast,
    /// Only in a simulation.
    disk: Option<Arc<dyn SimulatedDisk>>,
}

/// The disk below a real database, where a simulation decides what it takes and what of it outlives a power cut.
pub trait SimulatedDisk: Send + Sync {
    /// Whether the disk takes a write now.
    ///
    /// # Errors
    /// What the write is to fail with.
    fn write(&self) -> Result<(), StoreError>;

    /// Makes everything written so far durable, in place of the system.
    ///
    /// # Errors
    /// What the sync is to fail with.
    fn sync(&self) -> Result<(), StoreError>;
}

impl std::fmt::Debug for Database {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Database").field(&self.db.path()).finish()
    }
}

/// Opens the database at `path` with the keyspace's column families and `more`, and makes it when it is not there.
///
/// # Errors
/// When the disk refuses, or what is there is damaged; then the error names the file.
pub fn open_database(path: &Path, more: &[&str]) -> Result<Database, StoreError> {
    // RocksDB makes it too, but leaves it to chance whether its name outlives a loss of power.
    files::make_private_folder(path).map_err(|error| StoreError::Io(format!("{}: {error}", path.display())))?;
    tail::mend(path)?;
    let families = crate::keyspace::column_families().map(|name| name as &str).chain(more.iter().copied());
    let cache = Cache::new_lru_cache(BLOCK_CACHE_BYTES);
    // After a table found no room RocksDB wants as much of it as the largest write buffer of any column family: also of the one
    // that is always there, and would have one of 64 MB.
    let families = families.chain([DEFAULT_COLUMN_FAMILY_NAME]);
    let descriptors = families.map(|name| ColumnFamilyDescriptor::new(name, family_options(&cache)));
    let db = DB::open_cf_descriptors(&database_options(), path, descriptors).map_err(|error| explain(path, &error))?;
    // What was there is durable: `mend` has seen to the logs, and RocksDB to tables.
    let synced = Arc::new(AtomicU64::new(db.latest_sequence_number()));
    Ok(Database { db: Arc::new(db), synced, numbering: Arc::default(), ballast: Ballast::default(), disk: None })
}

fn database_options() -> Options {
    let mut options = Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    options.set_paranoid_checks(true);
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_db_write_buffer_size(ALL_WRITE_BUFFERS_BYTES);
    options.set_max_total_wal_size(WAL_BYTES);
    options.set_max_background_jobs(2);
    options.set_max_open_files(256);
    options.set_max_file_opening_threads(1);
    // There are two writers, log and keyspace, and few cores: neither spins for the other, and keys that come in order are put
    // behind the last without a search.
    options.set_allow_concurrent_memtable_write(false);
    options.set_enable_write_thread_adaptive_yield(false);
    options.set_skip_stats_update_on_db_open(true);
    // An idle store writes and wakes for nothing.
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options.set_keep_log_file_num(2);
    options.set_max_log_file_size(1 << 20);
    options.set_log_level(LogLevel::Warn);
    options
}

/// How a table is written that is to become one of a column family's.
pub(crate) fn table_options() -> Options {
    // Writing reads nothing.
    family_options(&Cache::new_lru_cache(0))
}

fn family_options(cache: &Cache) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    // No Bloom filter: index and log are sought in, which asks none, and a version is fetched where it is known to be.
    table.set_block_size(BLOCK_BYTES);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    options.set_write_buffer_size(WRITE_BUFFER_BYTES);
    options.set_max_write_buffer_number(2);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_level_compaction_dynamic_level_bytes(true);
    options
}

impl Database {
    /// The same database above a simulated disk.
    #[must_use]
    pub fn above(self, disk: Arc<dyn SimulatedDisk>) -> Self {
        Self { disk: Some(disk), ..self }
    }

    /// The same database with room that is given up when its disk is full.
    #[must_use]
    pub fn with_ballast(self, ballast: Ballast) -> Self {
        Self { ballast, ..self }
    }

    /// The room that is given up when the disk is full.
    pub fn ballast(&self) -> &Ballast {
        &self.ballast
    }

    /// The handle itself.
    pub fn raw(&self) -> &Arc<DB> {
        &self.db
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        self.db.path()
    }

    /// A column family that it was opened with.
    pub fn family(&self, name: &str) -> &ColumnFamily {
        self.db.cf_handle(name).expect("every column family in use is named when the database is opened")
    }

    /// Reads one key.
    ///
    /// # Errors
    /// When the disk fails or is damaged.
    pub fn get(&self, family: &str, key: &[u8]) -> Result<Option<Vec<u8>>, StoreError> {
        self.db.get_cf(self.family(family), key).map_err(|error| self.explain(&error))
    }

    /// Writes a batch, all of it or nothing. It survives a crash of the process, but not one of the machine before the
    /// next [`Database::sync`].
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn write(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.ballast.before(batch.size_in_bytes());
        self.disk.as_ref().map_or(Ok(()), |disk| disk.write())?;
        let begun = Instant::now();
        loop {
            let _numbering = self.numbering.read();
            let marked = tail::marked(&batch, self.synced.load(Ordering::Relaxed));
            match self.db.write(marked) {
                // The disk was filled while tables were written in the background, and RocksDB takes nothing until it has
                // written them after all. This write has not begun.
                Err(error) if lacks_room_for_table(&error) && begun.elapsed() < TABLE_ROOM_MAX => {
                    self.ballast.make_room(ALL_WRITE_BUFFERS_BYTES as u64);
                }
                written => return written.map_err(|error| self.explain(&error)),
            }
            thread::sleep(TABLE_ROOM_INTERVAL);
        }
    }

    /// Writes a batch and everything before it durably.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn write_synced(&self, batch: WriteBatch) -> Result<(), StoreError> {
        self.write(batch)?;
        self.sync()
    }

    /// Takes in tables that were written beside the database, durably. Nothing is written meanwhile: sequence numbers go to the
    /// tables, and the next write has to say that what seems to be missing before it is not.
    ///
    /// # Errors
    /// When the disk refuses.
    pub(crate) fn ingest(
        &self,
        family: &str,
        options: &IngestExternalFileOptions,
        tables: Vec<PathBuf>,
    ) -> Result<(), StoreError> {
        let _numbering = self.numbering.write();
        let ingested = self.db.ingest_external_file_cf_opts(self.family(family), options, tables);
        ingested.map_err(|error| self.explain(&error))?;
        self.sync()
    }

    /// Makes everything written so far durable.
    ///
    /// # Errors
    /// When the disk refuses.
    pub fn sync(&self) -> Result<(), StoreError> {
        let synced = self.db.latest_sequence_number();
        match &self.disk {
            Some(disk) => disk.sync()?,
            None => self.db.flush_wal(true).map_err(|error| self.explain(&error))?,
        }
        self.synced.fetch_max(synced, Ordering::Relaxed);
        Ok(())
    }

    /// The error in words that name the damaged file.
    pub fn explain(&self, error: &rocksdb::Error) -> StoreError {
        explain(self.db.path(), error)
    }
}

/// RocksDB names the file in the message for most damage; for a damaged write-ahead log only in its own log.
fn explain(path: &Path, error: &rocksdb::Error) -> StoreError {
    let message = error.to_string();
    if error.kind() != rocksdb::ErrorKind::Corruption && !names_missing(&message) {
        let advice =
            if message.contains("No space left") { "; free some space and start the server again" } else { "" };
        return StoreError::Io(format!("{}: {message}{advice}", path.display()));
    }
    let named = find_file(&message).or_else(|| find_file(&last_complaint(path)?));
    let file = named.map_or_else(|| path.to_owned(), |name| path.join(name));
    StoreError::Corrupt { file: file.display().to_string(), message }
}

fn lacks_room_for_table(error: &rocksdb::Error) -> bool {
    let message = error.to_string();
    message.contains("No space left") && message.contains(".sst")
}

/// A file that belongs to the database and is gone, or an invalid one.
fn names_missing(message: &str) -> bool {
    find_file(message).is_some() && (message.contains("No such file") || message.starts_with("Invalid argument"))
}

/// The first word in `text` that is the name of a database file.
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

/// What RocksDB last wrote into its own log about dropped bytes.
fn last_complaint(path: &Path) -> Option<String> {
    let log = fs::read(path.join("LOG")).ok()?;
    let log = String::from_utf8_lossy(&log);
    log.lines().rev().find(|line| line.contains("dropping")).map(|line| {
        // The source position in front of the message ends in `.cc:NNN]`.
        line.split_once("] ").map_or(line, |(_, message)| message).to_owned()
    })
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        process::{Child, Command, Stdio},
    };

    use rocksdb::WriteOptions;

    use super::*;

    /// A file system in memory, in a namespace of its own: nobody needs privileges to make it.
    struct SmallDisk {
        path: PathBuf,
        holder: Child,
        _folder: tempfile::TempDir,
    }

    impl SmallDisk {
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            let mount = "mount -t tmpfs -o size=32m none \"$0\" && echo mounted && exec cat";
            let mut holder = Command::new("unshare")
                .args(["--user", "--map-root-user", "--mount", "sh", "-c", mount])
                .arg(folder.path())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .unwrap();
            let mut line = String::new();
            BufReader::new(holder.stdout.take().unwrap()).read_line(&mut line).unwrap();
            assert_eq!(line, "mounted\n");
            let root = Path::new("/proc").join(holder.id().to_string()).join("root");
            Self { path: root.join(folder.path().strip_prefix("/").unwrap()), holder, _folder: folder }
        }

        fn database(&self) -> Database {
            let path = self.path.join("db");
            let ballast = Ballast::hold(&path, 8 << 20).unwrap();
            open_database(&path, &["more"]).unwrap().with_ballast(ballast)
        }

        /// Takes all the room that there is.
        fn fill(&self) {
            let mut filler = fs::File::options().create(true).append(true).open(self.path.join("filler")).unwrap();
            for piece in [64 << 10, 4 << 10, 1] {
                while filler.write_all(&vec![7; piece]).is_ok() {}
            }
        }
    }

    impl Drop for SmallDisk {
        fn drop(&mut self) {
            // Waiting closes its input, with which it ends.
            self.holder.wait().unwrap();
        }
    }

    /// Found by the nemesis: the room that was given up went to whoever was filling the disk, and the server ended.
    #[test]
    fn writes_go_on_beside_one_who_takes_all_room_that_is_given_up() {
        let disk = SmallDisk::new();
        let database = disk.database();
        disk.fill();
        database.ballast().before(0);
        for key in 0..100_u32 {
            disk.fill();
            let mut batch = WriteBatch::default();
            batch.put_cf(database.family("more"), key.to_le_bytes(), [7; 1000]);
            database.write_synced(batch).unwrap();
        }
        drop(database);
        disk.fill();
        let database = disk.database();
        assert!((0..100_u32).all(|key| database.get("more", &key.to_le_bytes()).unwrap().is_some()));
    }

    /// A table that finds no room stops all writes in RocksDB: what is kept for that is given up, and they go on.
    #[test]
    fn a_disk_that_is_full_when_a_table_is_written_costs_time_and_no_write() {
        let disk = SmallDisk::new();
        let database = disk.database();
        let batch_of = |key: u32| {
            let mut batch = WriteBatch::default();
            // Nothing that could be compressed.
            let value: Vec<u8> = (0..1000).flat_map(|i| (i ^ key).wrapping_mul(0x9E37_79B1).to_le_bytes()).collect();
            batch.put_cf(database.family("more"), key.to_le_bytes(), value);
            batch
        };
        // Past the log, which reserves room and gives it back when a table is written.
        let mut past_log = WriteOptions::default();
        past_log.disable_wal(true);
        (0..500).for_each(|key| database.raw().write_opt(batch_of(key), &past_log).unwrap());
        disk.fill();
        let refused = database.raw().flush_cf(database.family("more")).unwrap_err();
        assert!(lacks_room_for_table(&refused), "{refused}");
        assert!(!*database.ballast().given_up().borrow(), "nobody has noticed yet");

        // The room that is left is taken before a write is tried.
        database.write(batch_of(500)).unwrap();
        assert!(*database.ballast().given_up().borrow());
        drop(database);
        let database = disk.database();
        assert!((0..=500_u32).all(|key| database.get("more", &key.to_le_bytes()).unwrap().is_some()));
    }

    #[test]
    fn a_file_is_found_in_what_rocksdb_says() {
        let sst =
            "Corruption: block checksum mismatch: stored = 1, computed = 2 in /data/db/000012.sst offset 0 size 9";
        assert_eq!(find_file(sst), Some(PathBuf::from("000012.sst")));
        assert_eq!(find_file("/x/000007.log: dropping 12 bytes; Corruption"), Some(PathBuf::from("000007.log")));
        assert_eq!(find_file("IO error: No such file: /d/MANIFEST-000005"), Some(PathBuf::from("MANIFEST-000005")));
        assert_eq!(find_file("Corruption: nothing named.log here"), None);
    }
}
