//! SQLite's locking protocol between processes. A conflict is reported as `WouldBlock`.

use std::{fs::File, io};

use fs_utils::sqlite_locks::{Lock, PENDING, RESERVED, SHARED, is_locked_elsewhere, set};

/// SQLite's lock levels, except RESERVED. That one is independent, because the rollback of a hot journal skips it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    #[default]
    Unlocked,
    Shared,
    /// No new readers are admitted.
    Pending,
    Exclusive,
}

/// The locks that the process holds on a database.
#[derive(Default)]
pub struct FileLock {
    level: Level,
    is_reserved: bool,
}

impl FileLock {
    pub fn level(&self) -> Level {
        self.level
    }

    /// Takes SHARED for a new reader. Even if that is held already, this fails while a writer waits for the readers to leave.
    pub fn admit_reader(&mut self, file: &File) -> io::Result<()> {
        if self.level <= Level::Shared {
            set(file, Lock::Read, PENDING)?;
            let shared = set(file, Lock::Read, SHARED);
            set(file, Lock::Unlocked, PENDING)?;
            shared?;
            self.level = Level::Shared;
        }
        Ok(())
    }

    /// Takes the levels above SHARED up to `target` in order. After a conflict, those before it are still held.
    pub fn raise(&mut self, file: &File, target: Level) -> io::Result<()> {
        for (level, range) in [(Level::Pending, PENDING), (Level::Exclusive, SHARED)] {
            if self.level < level && level <= target {
                set(file, Lock::Write, range)?;
                self.level = level;
            }
        }
        Ok(())
    }

    /// Lowers the level to at most `target`. It stays above [`Level::Shared`] unless the target is that or lower.
    pub fn lower(&mut self, file: &File, target: Level) -> io::Result<()> {
        match target {
            _ if self.level <= target => return Ok(()),
            Level::Unlocked => set(file, Lock::Unlocked, PENDING.start..SHARED.end)?,
            Level::Shared => set(file, Lock::Read, SHARED).and_then(|()| set(file, Lock::Unlocked, PENDING))?,
            Level::Pending | Level::Exclusive => return Ok(()),
        }
        self.level = target;
        Ok(())
    }

    pub fn is_reserved(&self) -> bool {
        self.is_reserved
    }

    pub fn set_reserved(&mut self, file: &File, is_reserved: bool) -> io::Result<()> {
        if is_reserved != self.is_reserved {
            set(file, if is_reserved { Lock::Write } else { Lock::Unlocked }, RESERVED)?;
            self.is_reserved = is_reserved;
        }
        Ok(())
    }
}

/// Whether a descriptor other than `file` holds the RESERVED lock.
pub fn is_reserved_elsewhere(file: &File) -> io::Result<bool> {
    is_locked_elsewhere(file, RESERVED)
}

/// Locks a WAL until it is closed.
pub fn lock_wal(wal: &File) -> io::Result<()> {
    set(wal, Lock::Write, 0..1)
}
