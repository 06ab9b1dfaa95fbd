//! Opens SQLite databases in a directory that an untrusted guest can write to.
//!
//! SQLite's `unix` VFS trusts its directory. The VFS here wraps it and closes these holes:
//!
//! - It resolves symlinks itself and then opens files by path. Here paths stay `/proc/self/fd/N/NAME`, whose last
//!   component SQLite opens with `O_NOFOLLOW`.
//! - A crafted rollback journal can name any file as its super-journal, which recovery deletes. Super-journals are
//!   rejected.
//! - Truncating a memory-mapped file raises `SIGBUS` in the runtime. `mmap` is off, and with it the WAL's shared index.
//! - It opens devices and FIFOs, which a Linux container can create in a shared volume. Only regular files are opened.
//! - It writes temporary files to the host's `/var/tmp`. Temporary data stays in memory.

mod cached_read;
mod quota;

use std::{
    ffi::{CStr, c_char, c_int, c_void},
    ops::{Deref, DerefMut},
    os::fd::OwnedFd,
    ptr,
    sync::{LazyLock, OnceLock},
};

use disk_quota::{DiskQuota, Purpose};
use fs_utils::confined_dir::proc_fd_path;
use rusqlite::{Connection, OpenFlags, ffi};
use rustix::fs::{AtFlags, FileType};

pub use self::quota::with_quota;
use crate::{nonblocking, vfs::CHANGE_COUNTER};

const VFS_NAME: &CStr = c"confined";

/// A connection, and the directory descriptor that its path refers to.
pub struct SqliteFile {
    // Declared first, so that it is closed first.
    connection: Connection,
    _dir: OwnedFd,
}

impl SqliteFile {
    /// Opens or creates the database `name`, a single path component, in `dir`. This blocks.
    ///
    /// A caller that runs a guest's SQL must also deny `ATTACH`, which takes any path. Statements must run in
    /// [`with_quota`].
    pub fn open(dir: OwnedFd, name: &str, quota: &DiskQuota) -> rusqlite::Result<Self> {
        if name.contains('/') {
            return Err(rusqlite::Error::InvalidPath(name.into()));
        }
        initialize();

        let is_new = rustix::fs::statat(&dir, name, AtFlags::SYMLINK_NOFOLLOW).is_err();
        let full = |_| rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_FULL), None);
        let _reservation = is_new.then(|| quota.reserve_entry(&dir, Purpose::Database)).transpose().map_err(full)?;

        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let connection = Connection::open_with_flags_and_vfs(proc_fd_path(&dir).join(name), flags, VFS_NAME)?;
        crate::configure(&connection)?;
        Ok(Self { connection, _dir: dir })
    }
}

/// Installs the hooks of [`with_quota`] and [`with_accounting`](crate::with_accounting).
///
/// # Panics
/// Panics if the process opened a connection before the first call.
pub fn initialize() {
    LazyLock::force(&UNIX);
}

impl Deref for SqliteFile {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl DerefMut for SqliteFile {
    fn deref_mut(&mut self) -> &mut Connection {
        &mut self.connection
    }
}

/// The wrapped methods of the `unix` VFS.
struct UnixVfs {
    open:
        unsafe extern "C" fn(*mut ffi::sqlite3_vfs, *const c_char, *mut ffi::sqlite3_file, c_int, *mut c_int) -> c_int,
    access: unsafe extern "C" fn(*mut ffi::sqlite3_vfs, *const c_char, c_int, *mut c_int) -> c_int,
}

/// Configures SQLite and registers the VFS on first use.
static UNIX: LazyLock<UnixVfs> = LazyLock::new(|| {
    // SAFETY: Every connection in the process is opened after `initialize`, which waits for this initializer.
    unsafe { crate::allocator::install() };

    // SAFETY: SQLite returns null or a pointer to a static VFS.
    let mut unix = *unsafe { ffi::sqlite3_vfs_find(c"unix".as_ptr()).as_ref() }.expect("SQLite has a unix VFS");
    // SAFETY: As for the allocator.
    unsafe {
        quota::install(&raw mut unix);
        cached_read::install(&raw mut unix);
    }

    let vfs = Box::leak(Box::new(ffi::sqlite3_vfs {
        zName: VFS_NAME.as_ptr(),
        pNext: ptr::null_mut(),
        xOpen: Some(open),
        xAccess: Some(access),
        xFullPathname: Some(full_pathname),
        ..unix
    }));
    // SAFETY: The VFS and its name live forever. If this fails, opening a database reports "no such vfs".
    unsafe { ffi::sqlite3_vfs_register(vfs, 0) };
    UnixVfs { open: unix.xOpen.expect("xOpen is mandatory"), access: unix.xAccess.expect("xAccess is mandatory") }
});

/// The `unix` VFS's methods of a database file.
static UNIX_METHODS: OnceLock<ffi::sqlite3_io_methods> = OnceLock::new();

unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    /// The methods of a database file, at the version that has no shared memory and no `mmap`.
    static METHODS: OnceLock<ffi::sqlite3_io_methods> = OnceLock::new();

    // SAFETY: SQLite passes a writable `file` and, unless the file is temporary, a C string. The arguments are
    // forwarded unchanged. A successful open sets `pMethods` to a static table, the same for every main database.
    unsafe {
        if nonblocking::is_enabled()
            || flags & ffi::SQLITE_OPEN_SUPER_JOURNAL != 0
            || name.is_null()
            || is_special(CStr::from_ptr(name))
        {
            (*file).pMethods = ptr::null();
            return ffi::SQLITE_CANTOPEN;
        }

        let status = (UNIX.open)(vfs, name, file, flags, out_flags);
        if status == ffi::SQLITE_OK && flags & ffi::SQLITE_OPEN_MAIN_DB != 0 {
            let unix = UNIX_METHODS.get_or_init(|| *(*file).pMethods);
            (*file).pMethods =
                METHODS.get_or_init(|| ffi::sqlite3_io_methods { iVersion: 1, xRead: Some(read), ..*unix });
        }
        status
    }
}

unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, buffer: *mut c_void, length: c_int, offset: i64) -> c_int {
    let Some(unix_read) = UNIX_METHODS.get().and_then(|unix| unix.xRead) else { return ffi::SQLITE_IOERR_READ };
    // SAFETY: The arguments are forwarded unchanged.
    let read = || unsafe { unix_read(file, buffer, length, offset) };

    // Every transaction reads the change counter, so the kernel has it cached.
    if nonblocking::is_enabled() && (offset, length) != CHANGE_COUNTER {
        return cached_read::cache_only(read);
    }
    read()
}

/// Returns whether `path` exists and is not a regular file.
fn is_special(path: &CStr) -> bool {
    rustix::fs::lstat(path).is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) != FileType::RegularFile)
}

/// Reports everything but a regular journal as missing, so that a super-journal name or a symlink cannot probe the
/// host's files.
unsafe extern "C" fn access(vfs: *mut ffi::sqlite3_vfs, name: *const c_char, flags: c_int, out: *mut c_int) -> c_int {
    // SAFETY: SQLite passes a C string and a writable `out`.
    unsafe {
        let path = CStr::from_ptr(name).to_bytes();
        if (path.ends_with(b"-journal") || path.ends_with(b"-wal")) && !is_special(CStr::from_ptr(name)) {
            return (UNIX.access)(vfs, name, flags, out);
        }
        *out = 0;
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn full_pathname(
    _: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    len: c_int,
    out: *mut c_char,
) -> c_int {
    // SAFETY: SQLite passes a C string and a separate buffer of `len` bytes.
    unsafe {
        let size = CStr::from_ptr(name).count_bytes() + 1;
        if !usize::try_from(len).is_ok_and(|len| size <= len) {
            return ffi::SQLITE_CANTOPEN;
        }
        ptr::copy_nonoverlapping(name, out, size);
    }
    ffi::SQLITE_OK
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink, path::Path};

    use super::*;

    fn open_in(dir: &Path) -> rusqlite::Result<SqliteFile> {
        let quota = disk_quota::NodeDisks::new(Default::default(), Vec::new()).quota(Vec::new());
        SqliteFile::open(fs::File::open(dir).expect("open dir").into(), "test.db", &quota)
    }

    fn write_in(dir: &Path) -> rusqlite::Result<()> {
        open_in(dir)?.execute_batch("CREATE TABLE IF NOT EXISTS t (x); INSERT INTO t VALUES (1)")
    }

    #[test]
    fn symlinks_are_not_followed() {
        for name in ["test.db", "test.db-journal"] {
            let [dir, outside] = [(); 2].map(|()| tempfile::tempdir().expect("create temp dir"));
            symlink(outside.path().join("target"), dir.path().join(name)).expect("create symlink");

            assert!(write_in(dir.path()).is_err(), "{name}");
            assert!(!outside.path().join("target").exists(), "{name}");
        }
    }

    #[test]
    fn recovery_does_not_delete_the_file_that_a_journal_names() {
        let [dir, outside] = [(); 2].map(|()| tempfile::tempdir().expect("create temp dir"));
        write_in(dir.path()).expect("create database");
        let file = open_in(dir.path()).expect("open database");

        // SQLite deletes a super-journal only if it has such a name and lists the journal.
        let target = outside.path().join("other-mj000000900");
        fs::write(&target, format!("{}-journal\0", file.path().expect("has a path"))).expect("write file");

        // A hot journal ends with the super-journal's name, its length, its checksum and the magic number.
        let name = target.as_os_str().as_encoded_bytes();
        let checksum: u32 = name.iter().copied().map(u32::from).sum();
        let magic = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];
        let journal = [&[1; 512], name, &(name.len() as u32).to_be_bytes(), &checksum.to_be_bytes(), &magic].concat();
        fs::write(dir.path().join("test.db-journal"), journal).expect("write journal");

        file.execute_batch("SELECT * FROM t").expect("read database");
        assert!(target.exists());
    }

    #[test]
    fn fifo_is_not_opened() {
        for name in ["test.db", "test.db-journal"] {
            let dir = tempfile::tempdir().expect("create temp dir");
            let mode = rustix::fs::Mode::RWXU;
            rustix::fs::mknodat(rustix::fs::CWD, dir.path().join(name), FileType::Fifo, mode, 0).expect("create FIFO");

            let error = write_in(dir.path()).expect_err(name);
            assert_eq!(error.sqlite_error_code(), Some(rusqlite::ErrorCode::CannotOpen), "{name}");
        }
    }

    #[test]
    fn wal_mode_is_not_entered() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let file = open_in(dir.path()).expect("open database");
        let mode: String = file.query_row("PRAGMA journal_mode = WAL", [], |row| row.get(0)).expect("set pragma");
        assert_eq!(mode, "delete");
    }
}
