//! The state of a database file that all connections of the process share.

use std::{
    collections::{BTreeMap, VecDeque},
    fs::File,
    io,
    sync::{Arc, Weak},
    time::Instant,
};

use parking_lot::{Condvar, Mutex};
use rustix::fs::Stat;

use super::{
    directory::Directory,
    file_lock::{FileLock, Level},
    group_commit::Commit,
    turns::Turns,
    wal::Wal,
};

/// A device and an inode.
type FileId = (u64, u64);

/// By the directory, the name and the file. A hard link has other logs, and so counts as another process.
static FILES: Mutex<BTreeMap<(FileId, String, FileId), Weak<SharedFile>>> = Mutex::new(BTreeMap::new());

pub struct SharedFile {
    pub directory: Arc<Directory>,
    /// The descriptor that holds the locks.
    pub file: Arc<File>,
    id: FileId,
    /// Async threads take this, so it is never held while waiting for the disk.
    pub state: Mutex<State>,
    /// Notified when a reader leaves, and when a flush ends.
    pub changed: Condvar,
    /// Held while the WAL is appended to or checkpointed, and taken before `state`.
    pub wal: Mutex<Option<Wal>>,
}

#[derive(Default)]
pub struct State {
    pub file_lock: FileLock,
    /// The connections that hold at least SHARED on blocking threads. They see the pending commits.
    pub blocking_readers: usize,
    /// Those on async threads. They see only the file, and leave within microseconds.
    pub inline_readers: usize,
    /// The level of the connection that holds more than SHARED.
    pub writer: Option<Level>,
    /// When a grouped connection last had to lock the file.
    pub last_admission: Option<Instant>,
    /// Whether SHARED is kept for the next reader.
    pub is_retained: bool,
    pub turns: Turns,

    /// The WAL that this process is writing, for which it holds the exclusive lock.
    pub wal_file: Option<Arc<File>>,
    /// Whether a WAL must be recovered before the file can be used.
    pub has_hot_wal: bool,
    /// Whether a journal can need a rollback. No other process changes the file while this one holds a lock.
    pub may_have_journal: bool,
    /// The commits that are in the WAL, but not yet durable and applied to the file.
    pub pending: VecDeque<Arc<Commit>>,
    pub is_flushing: bool,
    /// Whether the flush is writing to the file.
    pub is_applying: bool,
    pub last_flush: Option<Instant>,

    /// The file's metadata after the latest known change.
    pub stamp: Stamp,
    /// The number of changes that the change counter may not show: those by other processes, and failed commits.
    pub epoch: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub struct Stamp {
    pub size: u64,
    times: [i64; 3],
}

impl SharedFile {
    pub fn get(directory: &Arc<Directory>, file: &Arc<File>) -> io::Result<Arc<Self>> {
        let id = id_of(&rustix::fs::fstat(file)?);
        let key = (id_of(&rustix::fs::fstat(&directory.dir)?), directory.name.clone(), id);
        let mut files = FILES.lock();
        if let Some(shared) = files.get(&key).and_then(Weak::upgrade) {
            return Ok(shared);
        }

        let shared = Arc::new(Self {
            directory: directory.clone(),
            file: file.clone(),
            id,
            state: Mutex::default(),
            changed: Condvar::new(),
            wal: Mutex::default(),
        });
        files.retain(|_, shared| shared.strong_count() > 0);
        files.insert(key, Arc::downgrade(&shared));
        Ok(shared)
    }

    pub fn is_same_file(&self, stat: &Stat) -> bool {
        id_of(stat) == self.id
    }

    /// Checks the file for changes by others, and returns [`State::epoch`].
    pub fn current_epoch(&self) -> u64 {
        let mut state = self.state.lock();
        if state.writer != Some(Level::Exclusive) && !state.is_applying {
            self.detect_changes(&mut state);
        }
        state.epoch
    }

    pub fn detect_changes(&self, state: &mut State) {
        let known = state.stamp;
        self.update_stamp(state);
        state.epoch += u64::from(state.stamp != known);
    }

    /// Records a change by this process.
    pub fn update_stamp(&self, state: &mut State) {
        let stamp = |stat: Stat| Stamp {
            size: stat.st_size.cast_unsigned(),
            times: [stat.st_mtime, stat.st_ctime, stat.st_ctime_nsec.cast_signed()],
        };
        state.stamp = rustix::fs::fstat(&self.file).map_or(state.stamp, stamp);
    }
}

fn id_of(stat: &Stat) -> FileId {
    (stat.st_dev, stat.st_ino)
}
