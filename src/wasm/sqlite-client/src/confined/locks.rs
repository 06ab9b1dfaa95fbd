//! SQLite's locks between the connections of this process. The process holds the highest of their levels on the file.
//!
//! A conflict is reported as `WouldBlock`, and the connection's busy handler decides whether to retry.

use std::{
    io,
    sync::{Arc, LazyLock, mpsc},
    thread,
    time::{Duration, Instant},
};

use super::{
    CommitMode,
    directory::{JOURNAL, WAL, read_at},
    file_lock::{self, Level},
    shared::{SharedFile, State},
};

/// How long the process keeps a lock that is not in use. Taking SHARED costs several times as much as a point read.
pub const RETENTION: Duration = Duration::from_millis(2);
/// How long a writer waits for this process's readers before it calls its busy handler, which polls.
const READER_WAIT: Duration = Duration::from_millis(10);

/// The offset of the header's read version, and its value in WAL mode.
const READ_VERSION_OFFSET: u64 = 19;
const WAL_MODE: u8 = 2;

/// The kind of thread on which a connection has locked the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reader {
    Blocking,
    Inline,
}

/// A file, and the time at which its retained lock is released.
type Retained = (Instant, Arc<SharedFile>);

/// The queue of the thread that releases retained locks, or `None` if that could not be started.
static RETAINED: LazyLock<Option<mpsc::Sender<Retained>>> = LazyLock::new(|| {
    let (sender, receiver) = mpsc::channel::<Retained>();
    let release = move || {
        for (deadline, shared) in receiver {
            thread::sleep(deadline.saturating_duration_since(Instant::now()));
            let mut state = shared.state.lock();
            state.is_retained = false;
            shared.release_unused(&mut state);
        }
    };
    thread::Builder::new().name("sqlite-unlock".to_owned()).spawn(release).ok().map(|_| sender)
});

pub fn busy() -> io::Error {
    io::ErrorKind::WouldBlock.into()
}

impl SharedFile {
    pub fn lock_shared(self: &Arc<Self>, state: &mut State, reader: Reader, mode: CommitMode) -> io::Result<()> {
        let is_excluded = match reader {
            Reader::Blocking => state.turns.is_paused(Instant::now()),
            Reader::Inline => state.is_applying,
        };
        if is_excluded || state.writer.is_some() {
            return Err(busy());
        }

        let was_locked = state.file_lock.level() > Level::Unlocked;
        if !state.is_retained && state.wal_file.is_none() {
            state.file_lock.admit_reader(&self.file)?;
            state.is_retained = mode == CommitMode::Grouped && self.retain(state);
        }
        if !was_locked {
            self.detect_changes(state);
            state.may_have_journal = self.directory.has(JOURNAL);
            state.has_hot_wal = self.directory.has(WAL) && !self.is_in_wal_mode();
        }
        *state.readers(reader) += 1;
        Ok(())
    }

    /// Returns whether SHARED is kept for [`RETENTION`].
    fn retain(self: &Arc<Self>, state: &mut State) -> bool {
        // For a single read, waking the thread would cost more than it saves.
        let now = Instant::now();
        let is_frequent = state.last_admission.replace(now).is_some_and(|last| now < last + RETENTION);
        is_frequent && RETAINED.as_ref().is_some_and(|queue| queue.send((now + RETENTION, self.clone())).is_ok())
    }

    pub fn lock_reserved(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.file_lock.is_reserved() || state.writer.is_some() {
            return Err(busy());
        }
        state.file_lock.set_reserved(&self.file, true)
    }

    /// Raises `own`, the level of a blocking reader. After a conflict it can be [`Level::Pending`].
    pub fn lock_exclusive(&self, own: &mut Level) -> io::Result<()> {
        let mut state = self.state.lock();
        if *own < Level::Pending {
            if state.writer.is_some() {
                return Err(busy());
            }
            state.file_lock.raise(&self.file, Level::Pending)?;
            *own = Level::Pending;
            state.writer = Some(*own);
        }

        let has_other_readers = |state: &mut State| state.blocking_readers + state.inline_readers > 1;
        self.changed.wait_while_for(&mut state, has_other_readers, READER_WAIT);
        if has_other_readers(&mut state) {
            return Err(busy());
        }

        state.file_lock.raise(&self.file, Level::Exclusive)?;
        *own = Level::Exclusive;
        state.writer = Some(*own);
        Ok(())
    }

    /// Lowers a connection's level from `own` to SHARED.
    pub fn unlock_writer(&self, own: Level, is_reserved: bool) -> io::Result<()> {
        let mut state = self.state.lock();
        if own == Level::Exclusive {
            self.update_stamp(&mut state);
        }
        if own > Level::Shared {
            state.writer = None;
        }

        let unreserved = if is_reserved { state.file_lock.set_reserved(&self.file, false) } else { Ok(()) };
        self.release_unused(&mut state);
        unreserved
    }

    pub fn unlock_shared(&self, reader: Reader) {
        let mut state = self.state.lock();
        *state.readers(reader) -= 1;
        self.changed.notify_all();
        self.release_unused(&mut state);
    }

    pub fn is_reserved(&self) -> io::Result<bool> {
        Ok(self.state.lock().file_lock.is_reserved() || file_lock::is_reserved_elsewhere(&self.file)?)
    }

    /// Lowers the lock on the file to the level that is still needed.
    pub fn release_unused(&self, state: &mut State) {
        let needed = match state.writer {
            _ if state.wal_file.is_some() => Level::Exclusive,
            Some(level) => level,
            None if state.is_retained || state.blocking_readers + state.inline_readers > 0 => Level::Shared,
            None => Level::Unlocked,
        };
        if let Err(error) = state.file_lock.lower(&self.file, needed) {
            tracing::warn!(%error, "failed to unlock a SQLite file");
        }
    }

    /// The WAL of such a database belongs to another SQLite. The connection then fails to open it.
    fn is_in_wal_mode(&self) -> bool {
        let mut version = [0];
        read_at(&self.file, READ_VERSION_OFFSET, &mut version).is_ok() && version == [WAL_MODE]
    }
}

impl State {
    fn readers(&mut self, reader: Reader) -> &mut usize {
        match reader {
            Reader::Blocking => &mut self.blocking_readers,
            Reader::Inline => &mut self.inline_readers,
        }
    }
}
