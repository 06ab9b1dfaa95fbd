//! Copies an SQLite database between two transactions, without running SQLite on the untrusted files.
//!
//! The database is copied first and its logs second, and SQLite's recovery does the rest after a restore. A reader's locks keep
//! the database file from changing meanwhile. They make writers wait in rollback-journal mode, and only checkpoints in WAL mode.
//! They are held only for a copy on the local disk, so a slow backup does not block the application.
//!
//! Locks do not prove that a copy is consistent: SQLite within a Wasm guest ignores them, one in exclusive mode never grants
//! them, and a WAL's lock file may not exist yet. So each copy is validated, and repeated if necessary. A log has a random
//! *generation* in its header, which SQLite replaces whenever the database file no longer needs the log's content.
//!
//! | Database file | Generation | Result |
//! |---|---|---|
//! | Unchanged | Same | The database with its log |
//! | Unchanged | Different | The database alone, which did not need the log |
//! | Changed | Same, of a WAL | The database with its WAL, which has every page that a checkpoint has written |
//! | Changed | Otherwise | Torn |

use std::{
    fs::File,
    io::{self, Read, Seek},
    os::unix::fs::{FileExt, MetadataExt},
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use fs_utils::{
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
    sqlite_locks::{self, ByteRange, Lock, SHARED},
};
use rustix::fs::{Mode, OFlags};

use crate::walk::{Entry, wait_for_next_tick};

const JOURNAL: &str = "-journal";
const WAL: &str = "-wal";
const WAL_INDEX: &str = "-shm";
/// The suffixes of the files that belong to a database.
pub const SUFFIXES: [&str; 3] = [JOURNAL, WAL, WAL_INDEX];

const MAGIC: &[u8] = b"SQLite format 3\0";
const WRITE_VERSION_OFFSET: usize = 18;
const ROLLBACK_JOURNAL_VERSION: u8 = 1;
const WAL_VERSION: u8 = 2;
/// These bytes of a log's header include a journal's nonce, and a WAL's salts.
const GENERATION_OFFSET: u64 = 12;
type Generation = [u8; 12];

/// The first read lock on the WAL index. A checkpoint needs it exclusively to write to the database.
const WAL_READ_LOCK: ByteRange = 123..124;

/// Limits the wait for a lock, because a blocking one has no timeout, and the time in which a torn copy is repeated.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(1);
const ATTEMPTS_MAX: u32 = 10;

/// Disk space for temporary files.
#[derive(Debug, Clone)]
pub struct Scratch {
    /// An existing directory outside the volume.
    pub dir: PathBuf,
    /// The free space that must remain.
    pub budget: DiskBudget,
}

#[derive(Clone, Copy)]
pub enum JournalMode {
    Rollback,
    Wal,
}

pub struct DatabaseCopy {
    pub database: File,
    /// The logs and the WAL index. One whose content is not needed is restored empty, because SQLite may be unable to create it.
    pub companions: Vec<(Entry, Option<File>)>,
}

/// Returns `None` if `file` is no SQLite database.
pub fn journal_mode(file: &File) -> Option<JournalMode> {
    let mut header = [0; WRITE_VERSION_OFFSET + 1];
    file.read_exact_at(&mut header, 0).ok().filter(|()| header.starts_with(MAGIC))?;
    match header[WRITE_VERSION_OFFSET] {
        ROLLBACK_JOURNAL_VERSION => Some(JournalMode::Rollback),
        WAL_VERSION => Some(JournalMode::Wal),
        _ => None,
    }
}

pub fn copy(entry: &Entry, parent: &Entry, mode: JournalMode, scratch: &Scratch) -> io::Result<DatabaseCopy> {
    let database = Database { entry, parent, file: entry.open()? };
    let started_at = Instant::now();
    for attempt in 1..=ATTEMPTS_MAX {
        let _wal_index = database.lock(mode)?;
        if let Some(copy) = database.try_copy(scratch)? {
            return Ok(copy);
        }

        // Even a large database gets a second attempt, because its WAL index may have appeared during the first.
        if attempt > 1 && started_at.elapsed() > TIMEOUT {
            break;
        }
    }
    Err(io::Error::other("the database changed during each copy"))
}

struct Database<'a> {
    entry: &'a Entry,
    parent: &'a Entry,
    file: File,
}

impl Database<'_> {
    /// Returns the WAL index, whose lock lasts until it is closed.
    fn lock(&self, mode: JournalMode) -> io::Result<Option<File>> {
        if matches!(mode, JournalMode::Rollback) {
            // Validation is no substitute, because the holder of the lock may have its journal in memory.
            let is_locked = lock_shared(&self.file, SHARED, TIMEOUT)?;
            return if is_locked { Ok(None) } else { Err(io::ErrorKind::TimedOut.into()) };
        }

        // This keeps the last connection from checkpointing and deleting the WAL. In exclusive mode, waiting would be futile.
        lock_shared(&self.file, SHARED, Duration::ZERO)?;
        let Some(index) = self.companion(WAL_INDEX)? else { return Ok(None) };
        let index = index.open()?;
        lock_shared(&index, WAL_READ_LOCK, TIMEOUT)?;
        Ok(Some(index))
    }

    /// Returns `None` if the copy may be torn.
    fn try_copy(&self, scratch: &Scratch) -> io::Result<Option<DatabaseCopy>> {
        let ctime = self.ctime()?;
        wait_for_next_tick(ctime);
        let journal = self.generation(JOURNAL)?;
        let wal = self.generation(WAL)?;

        let database = scratch.copy(&self.file)?;
        let mut companions = Vec::new();
        let mut is_replayable = wal.is_some() && journal.is_none();
        for (suffix, generation) in [(JOURNAL, journal), (WAL, wal)] {
            let entry = self.companion(suffix)?;
            let copy = entry.as_ref().map(|entry| scratch.copy(&entry.open()?)).transpose()?;
            let is_same = self.generation(suffix)? == generation;
            is_replayable &= is_same;
            companions.extend(entry.map(|entry| (entry, copy.filter(|_| is_same))));
        }
        // SQLite rebuilds the index from the WAL.
        companions.extend(self.companion(WAL_INDEX)?.map(|entry| (entry, None)));

        let is_unchanged = self.ctime()? == ctime;
        Ok((is_unchanged || is_replayable).then_some(DatabaseCopy { database, companions }))
    }

    /// Returns the file's change time in seconds and nanoseconds. Fails if another file has its name, and so its logs.
    fn ctime(&self) -> io::Result<(i64, i64)> {
        match self.sibling("")?.map(|entry| entry.metadata) {
            Some(file) if file.ino() == self.entry.metadata.ino() => Ok((file.ctime(), file.ctime_nsec())),
            _ => Err(io::Error::other("the database was replaced")),
        }
    }

    /// Returns `None` if the log is absent or empty, or has the zeroed header of a finished transaction.
    fn generation(&self, suffix: &str) -> io::Result<Option<Generation>> {
        let Some(log) = self.companion(suffix)? else { return Ok(None) };
        let mut generation = Generation::default();
        match log.open()?.read_exact_at(&mut generation, GENERATION_OFFSET) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            read => read.map(|()| (generation != Generation::default()).then_some(generation)),
        }
    }

    fn companion(&self, suffix: &str) -> io::Result<Option<Entry>> {
        match self.sibling(suffix)? {
            Some(entry) if !entry.metadata.is_file() => Err(io::Error::other("not a regular file")),
            entry => Ok(entry),
        }
    }

    fn sibling(&self, suffix: &str) -> io::Result<Option<Entry>> {
        let mut name = self.entry.path.file_name().unwrap_or_default().to_owned();
        name.push(suffix);
        self.parent.child(name)
    }
}

/// Returns false on a timeout.
fn lock_shared(file: &File, range: ByteRange, timeout: Duration) -> io::Result<bool> {
    let started_at = Instant::now();
    loop {
        match sqlite_locks::set(file, Lock::Read, range.clone()) {
            Ok(()) => return Ok(true),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => return Err(error),
            Err(_) if started_at.elapsed() >= timeout => return Ok(false),
            Err(_) => thread::sleep(RETRY_INTERVAL),
        }
    }
}

impl Scratch {
    fn copy(&self, mut source: &File) -> io::Result<File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let mut copy = File::from(rustix::fs::open(&self.dir, flags, Mode::RUSR)?);
        let size = source.metadata()?.len();
        self.budget.check(Writer::Snapshot, Space::of_file(&copy)?, size)?;

        source.rewind()?;
        io::copy(&mut source.take(size), &mut copy)?;
        copy.rewind()?;
        Ok(copy)
    }
}
