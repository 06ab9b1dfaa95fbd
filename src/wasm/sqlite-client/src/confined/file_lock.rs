//! SQLite's locking protocol between processes.
//!
//! These are open file description locks. They conflict with the POSIX locks that SQLite takes, but unlike those they survive
//! when a guest in this process closes a descriptor of the same file. A conflict is reported as `WouldBlock`.

use std::{fs::File, io, ops::Range};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
    libc::{self, F_RDLCK, F_UNLCK, F_WRLCK, c_int, off_t},
};

const PENDING: Range<off_t> = 0x4000_0000..0x4000_0001;
const RESERVED: Range<off_t> = 0x4000_0001..0x4000_0002;
const SHARED: Range<off_t> = 0x4000_0002..0x4000_0200;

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
            set(file, F_RDLCK, PENDING)?;
            let shared = set(file, F_RDLCK, SHARED);
            set(file, F_UNLCK, PENDING)?;
            shared?;
            self.level = Level::Shared;
        }
        Ok(())
    }

    /// Takes the levels above SHARED up to `target` in order. After a conflict, those before it are still held.
    pub fn raise(&mut self, file: &File, target: Level) -> io::Result<()> {
        for (level, range) in [(Level::Pending, PENDING), (Level::Exclusive, SHARED)] {
            if self.level < level && level <= target {
                set(file, F_WRLCK, range)?;
                self.level = level;
            }
        }
        Ok(())
    }

    /// Lowers the level to at most `target`. It stays above [`Level::Shared`] unless the target is that or lower.
    pub fn lower(&mut self, file: &File, target: Level) -> io::Result<()> {
        match target {
            _ if self.level <= target => return Ok(()),
            Level::Unlocked => set(file, F_UNLCK, PENDING.start..SHARED.end)?,
            Level::Shared => set(file, F_RDLCK, SHARED).and_then(|()| set(file, F_UNLCK, PENDING))?,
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
            set(file, if is_reserved { F_WRLCK } else { F_UNLCK }, RESERVED)?;
            self.is_reserved = is_reserved;
        }
        Ok(())
    }
}

/// Whether a descriptor other than `file` holds the RESERVED lock.
pub fn is_reserved_elsewhere(file: &File) -> io::Result<bool> {
    let mut lock = flock(F_WRLCK, RESERVED);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut lock))?;
    Ok(c_int::from(lock.l_type) != F_UNLCK)
}

/// Locks a WAL until it is closed.
pub fn lock_wal(wal: &File) -> io::Result<()> {
    set(wal, F_WRLCK, 0..1)
}

fn set(file: &File, kind: c_int, range: Range<off_t>) -> io::Result<()> {
    match fcntl(file, FcntlArg::F_OFD_SETLK(&flock(kind, range))) {
        Ok(_) => Ok(()),
        Err(Errno::EAGAIN | Errno::EACCES) => Err(io::ErrorKind::WouldBlock.into()),
        Err(errno) => Err(errno.into()),
    }
}

fn flock(kind: c_int, range: Range<off_t>) -> libc::flock {
    libc::flock {
        l_type: kind as _,
        l_whence: libc::SEEK_SET as _,
        l_start: range.start,
        l_len: range.end - range.start,
        l_pid: 0,
    }
}
