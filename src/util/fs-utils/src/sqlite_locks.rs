//! The byte-range locks by which SQLite coordinates processes.
//!
//! These functions take open file description locks. They conflict with the POSIX locks that SQLite takes, but unlike those they
//! survive when this process closes another descriptor of the same file.

use std::{fs::File, io, ops::Range};

use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
    libc::{self, c_int, off_t},
};

/// Offsets in a file.
pub type ByteRange = Range<off_t>;

/// A writer holds this part of a database while it waits for the readers to leave.
pub const PENDING: ByteRange = 0x4000_0000..0x4000_0001;
/// A write transaction holds this part of a database.
pub const RESERVED: ByteRange = 0x4000_0001..0x4000_0002;
/// Readers share this part of a database.
pub const SHARED: ByteRange = 0x4000_0002..0x4000_0200;

/// The state of a range.
#[derive(Debug, Clone, Copy)]
#[repr(i32)]
pub enum Lock {
    /// Excludes write locks.
    Read = libc::F_RDLCK,
    /// Excludes all other locks.
    Write = libc::F_WRLCK,
    /// Excludes nothing.
    Unlocked = libc::F_UNLCK,
}

/// Changes the lock that `file` has on `range`, without waiting.
///
/// # Errors
/// Fails with [`io::ErrorKind::WouldBlock`] if another descriptor has a conflicting lock.
pub fn set(file: &File, lock: Lock, range: ByteRange) -> io::Result<()> {
    match fcntl(file, FcntlArg::F_OFD_SETLK(&request(lock, range))) {
        Ok(_) => Ok(()),
        Err(Errno::EAGAIN | Errno::EACCES) => Err(io::ErrorKind::WouldBlock.into()),
        Err(errno) => Err(errno.into()),
    }
}

/// Returns whether a descriptor other than `file` has any lock on `range`.
///
/// # Errors
/// Fails if the filesystem has no locks.
pub fn is_locked_elsewhere(file: &File, range: ByteRange) -> io::Result<bool> {
    let mut conflict = request(Lock::Write, range);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut conflict))?;
    Ok(c_int::from(conflict.l_type) != libc::F_UNLCK)
}

fn request(lock: Lock, range: ByteRange) -> libc::flock {
    libc::flock {
        l_type: lock as _,
        l_whence: libc::SEEK_SET as _,
        l_start: range.start,
        l_len: range.end - range.start,
        l_pid: 0,
    }
}
