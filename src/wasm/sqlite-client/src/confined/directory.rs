//! Opens a database and its logs by name, although a guest can put anything in their place.

use std::{
    fs::File,
    io,
    os::{
        fd::OwnedFd,
        unix::fs::{FileExt, fchown},
    },
};

use disk_quota::{DiskQuota, Purpose};
use rustix::{
    fs::{AtFlags, FileType, Mode, OFlags, Stat},
    io::Errno,
};

/// The suffixes of a database's files.
pub const DATABASE: &str = "";
pub const JOURNAL: &str = "-journal";
pub const WAL: &str = "-wal";

const DATABASE_MODE: Mode = Mode::from_raw_mode(0o644);

/// A directory, and the name of a database in it.
pub struct Directory {
    pub dir: File,
    pub name: String,
}

impl Directory {
    pub fn new(dir: &OwnedFd, name: &str) -> io::Result<Self> {
        // A descriptor with `O_PATH` cannot be synced.
        let dir = rustix::fs::openat(dir, ".", OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
        Ok(Self { dir: dir.into(), name: name.to_owned() })
    }

    pub fn stat(&self, suffix: &str) -> Option<Stat> {
        rustix::fs::statat(&self.dir, self.path(suffix), AtFlags::SYMLINK_NOFOLLOW).ok()
    }

    /// Whether a regular file exists that is not empty.
    pub fn has(&self, suffix: &str) -> bool {
        self.stat(suffix).is_some_and(|stat| is_regular(&stat) && stat.st_size > 0)
    }

    /// Opens or creates the database, and returns whether it is writable.
    pub fn open_database(&self, quota: &DiskQuota) -> io::Result<(File, bool)> {
        let is_new = self.stat(DATABASE).is_none();
        let _reservation = is_new.then(|| quota.reserve_entry(&self.dir, Purpose::Database)).transpose()?;

        match self.open(DATABASE, OFlags::RDWR | OFlags::CREATE) {
            Err(error) if matches!(Errno::from_io_error(&error), Some(Errno::ACCESS | Errno::ROFS)) => {
                Ok((self.open(DATABASE, OFlags::RDONLY)?, false))
            }
            file => Ok((file?, true)),
        }
    }

    /// Creates an empty log, whose entry is durable. It gets the database's owner and mode, so that the other users of the
    /// database can recover it.
    pub fn create_log(&self, suffix: &str, database: &File) -> io::Result<File> {
        let log = self.open(suffix, OFlags::RDWR | OFlags::CREATE | OFlags::TRUNC)?;
        let stat = rustix::fs::fstat(database)?;
        // Both fail on a filesystem without owners, or for another user's file on a rootless node.
        let _ = rustix::fs::fchmod(&log, Mode::from_raw_mode(stat.st_mode & 0o666));
        let _ = fchown(&log, Some(stat.st_uid), Some(stat.st_gid));

        self.sync()?;
        Ok(log)
    }

    pub fn open(&self, suffix: &str, flags: OFlags) -> io::Result<File> {
        // Merely opening a device can have an effect, so the type is checked before as well as after.
        let irregular = || io::Error::other("not a regular file");
        if self.stat(suffix).is_some_and(|stat| !is_regular(&stat)) {
            return Err(irregular());
        }

        let flags = flags | OFlags::NOFOLLOW | OFlags::NOCTTY | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&self.dir, self.path(suffix), flags, DATABASE_MODE)?;
        if is_regular(&rustix::fs::fstat(&file)?) { Ok(file.into()) } else { Err(irregular()) }
    }

    /// Deletes a log if it exists. That is durable after [`Self::sync`].
    pub fn delete(&self, suffix: &str) -> io::Result<()> {
        match rustix::fs::unlinkat(&self.dir, self.path(suffix), AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    pub fn sync(&self) -> io::Result<()> {
        match rustix::fs::fsync(&self.dir) {
            // Some network filesystems cannot sync a directory.
            Ok(()) | Err(Errno::INVAL | Errno::NOTSUP) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    fn path(&self, suffix: &str) -> String {
        format!("{}{suffix}", self.name)
    }
}

fn is_regular(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile
}

/// Reads as much of `buffer` as the file has, and returns whether that is all of it.
pub fn read_at(file: &File, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<bool> {
    while !buffer.is_empty() {
        match file.read_at(buffer, offset) {
            Ok(0) => return Ok(false),
            Ok(length) => {
                buffer = &mut buffer[length..];
                offset += length as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}
