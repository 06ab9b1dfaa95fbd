//! Free space and mount flags of the filesystem that holds a path.

#[cfg(target_os = "linux")]
use std::{io, os::fd::AsFd, path::Path};

#[cfg(target_os = "linux")]
use rustix::fs::{StatVfs, StatVfsMountFlags, fstatvfs, statvfs};

/// The size and free space of a filesystem.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    /// The total size, in bytes.
    pub capacity: u64,
    /// The capacity without the free blocks that are reserved for root. Percentages refer to this, as those of `df` do.
    pub usable: u64,
    /// The free bytes that an unprivileged process may use.
    pub available: u64,
    /// The total number of inodes, or 0 if the filesystem has no limit.
    pub inodes: u64,
    /// The number of unused inodes.
    pub free_inodes: u64,
}

#[cfg(target_os = "linux")]
impl Space {
    /// Measures the filesystem that holds `path`.
    ///
    /// # Errors
    /// Fails if `statvfs` fails, for example because the path does not exist.
    pub fn of(path: &Path) -> io::Result<Self> {
        Ok(Self::from_stat(&statvfs(path)?))
    }

    /// Measures the filesystem that holds an open file or directory.
    ///
    /// # Errors
    /// Fails if `fstatvfs` fails.
    pub fn of_file(file: impl AsFd) -> io::Result<Self> {
        Ok(Self::from_stat(&fstatvfs(file)?))
    }

    fn from_stat(stat: &StatVfs) -> Self {
        let bytes = |blocks: u64| blocks.saturating_mul(stat.f_frsize);
        let reserved_for_root = stat.f_bfree.saturating_sub(stat.f_bavail);
        Self {
            capacity: bytes(stat.f_blocks),
            usable: bytes(stat.f_blocks.saturating_sub(reserved_for_root)),
            available: bytes(stat.f_bavail),
            inodes: stat.f_files,
            free_inodes: stat.f_ffree,
        }
    }
}

/// Returns whether `path` is known to be on a filesystem that is mounted `noexec`.
#[cfg(target_os = "linux")]
pub fn is_noexec(path: &Path) -> bool {
    statvfs(path).is_ok_and(|stat| stat.f_flag.contains(StatVfsMountFlags::NOEXEC))
}
