//! Copies an SQLite database between two transactions, without parsing it.
//!
//! A reader's lock keeps writers from changing a database that has a rollback journal. The lock is held only for a copy on the
//! local disk, so a slow backup does not block the application.

use std::{
    ffi::OsString,
    fs::File,
    io::{self, Read, Seek},
    os::unix::fs::FileExt,
    path::PathBuf,
    thread,
    time::{Duration, Instant},
};

use fs_utils::{
    disk_budget::{DiskBudget, Writer},
    filesystem::Space,
};
use nix::{
    errno::Errno,
    fcntl::{FcntlArg, fcntl},
    libc,
};
use rustix::fs::{Mode, OFlags};

use crate::walk::Entry;

const MAGIC: &[u8] = b"SQLite format 3\0";
const WRITE_VERSION_OFFSET: usize = 18;
const ROLLBACK_JOURNAL_VERSION: u8 = 1;
/// The range on which SQLite takes its SHARED lock.
const SHARED_LOCK_START: libc::off_t = 0x4000_0002;
const SHARED_LOCK_BYTES: libc::off_t = 510;

/// A blocking lock has no timeout, and a database in exclusive mode is never unlocked.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(1);

/// Disk space for temporary files.
#[derive(Debug, Clone)]
pub struct Scratch {
    /// An existing directory outside the volume.
    pub dir: PathBuf,
    /// The free space that must remain.
    pub budget: DiskBudget,
}

pub struct DatabaseCopy {
    pub database: File,
    /// After a crash, the database is corrupt without it. That of an open transaction only repeats the database's pages.
    pub journal: Option<(Entry, File)>,
}

pub fn uses_rollback_journal(file: &File) -> bool {
    let mut header = [0; WRITE_VERSION_OFFSET + 1];
    file.read_exact_at(&mut header, 0).is_ok()
        && header.starts_with(MAGIC)
        && header[WRITE_VERSION_OFFSET] == ROLLBACK_JOURNAL_VERSION
}

pub fn journal_name(database: &Entry) -> OsString {
    let mut name = database.path.file_name().unwrap_or_default().to_owned();
    name.push("-journal");
    name
}

pub fn copy(database: &Entry, parent: &Entry, scratch: &Scratch) -> io::Result<DatabaseCopy> {
    let file = database.open()?;
    lock_shared(&file)?;

    let journal = match parent.child(journal_name(database))? {
        Some(journal) if journal.metadata.is_file() => {
            let copy = scratch.copy(&journal.open()?)?;
            Some((journal, copy))
        }
        Some(_) => return Err(io::Error::other("the journal is not a regular file")),
        None => None,
    };
    Ok(DatabaseCopy { database: scratch.copy(&file)?, journal })
}

/// Unlike a POSIX lock, an open file description lock survives when another thread closes the same file.
fn lock_shared(file: &File) -> io::Result<()> {
    let lock = libc::flock {
        l_type: libc::F_RDLCK as _,
        l_whence: libc::SEEK_SET as _,
        l_start: SHARED_LOCK_START,
        l_len: SHARED_LOCK_BYTES,
        l_pid: 0,
    };

    let started_at = Instant::now();
    loop {
        match fcntl(file, FcntlArg::F_OFD_SETLK(&lock)) {
            Ok(_) => return Ok(()),
            Err(Errno::EAGAIN) if started_at.elapsed() < LOCK_TIMEOUT => thread::sleep(LOCK_RETRY_INTERVAL),
            Err(errno) => return Err(errno.into()),
        }
    }
}

impl Scratch {
    fn copy(&self, source: &File) -> io::Result<File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let mut copy = File::from(rustix::fs::open(&self.dir, flags, Mode::RUSR)?);
        let size = source.metadata()?.len();
        self.budget.check(Writer::Snapshot, Space::of_file(&copy)?, size)?;

        io::copy(&mut source.take(size), &mut copy)?;
        copy.rewind()?;
        Ok(copy)
    }
}
