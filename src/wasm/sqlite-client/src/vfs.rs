//! The SQLite VFS on top of [`File`]. It never touches the file system.

use std::{
    ffi::{CStr, c_char, c_int},
    ptr,
    sync::{Arc, Once},
};

use parking_lot::Mutex;
use rusqlite::ffi;

use crate::{
    Access, Error,
    file::{File, FileError},
    io_methods::{self, CHANGE_COUNTER, Code, VfsFile},
};

const NAME: &CStr = c"cluster";

pub(crate) type SharedFile = Arc<Mutex<File>>;

struct ClusterFile {
    file: SharedFile,
    is_database: bool,
}

/// Registers the VFS on first use, and returns its name.
pub(crate) fn register() -> &'static CStr {
    static REGISTERED: Once = Once::new();
    REGISTERED.call_once(|| {
        let vfs = Box::leak(Box::new(ffi::sqlite3_vfs {
            zName: NAME.as_ptr(),
            xOpen: Some(open),
            xDelete: Some(delete),
            xAccess: Some(access),
            ..io_methods::base_vfs()
        }));
        // SAFETY: The VFS and its name live forever. If this fails, opening a database reports "no such vfs".
        unsafe { ffi::sqlite3_vfs_register(vfs, 0) };
    });
    NAME
}

/// Returns the main database file of a connection.
///
/// # Safety
/// The connection must have been opened with this VFS.
pub(crate) unsafe fn database_file(connection: &rusqlite::Connection) -> SharedFile {
    let mut file: *mut ffi::sqlite3_file = ptr::null_mut();
    // SAFETY: This file control stores a pointer to the file, which SQLite opens together with the connection.
    unsafe {
        let operation = ffi::SQLITE_FCNTL_FILE_POINTER;
        ffi::sqlite3_file_control(connection.handle(), c"main".as_ptr(), operation, (&raw mut file).cast());
        io_methods::get::<ClusterFile>(file).file.clone()
    }
}

unsafe extern "C" fn open(
    _: *mut ffi::sqlite3_vfs,
    _name: *const c_char,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> Code {
    let is_database = flags & ffi::SQLITE_OPEN_MAIN_DB != 0;
    // SAFETY: SQLite passes the memory for a file of this VFS, and a null or writable `out_flags`.
    unsafe {
        io_methods::initialize(file, ClusterFile { file: SharedFile::default(), is_database });
        if let Some(out_flags) = out_flags.as_mut() {
            *out_flags = flags;
        }
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn delete(_: *mut ffi::sqlite3_vfs, _name: *const c_char, _sync_dir: c_int) -> Code {
    ffi::SQLITE_OK
}

/// Reports every file as missing, so that SQLite never finds a hot journal.
unsafe extern "C" fn access(_: *mut ffi::sqlite3_vfs, _name: *const c_char, _flags: c_int, out: *mut c_int) -> Code {
    // SAFETY: SQLite passes a writable `out`.
    unsafe { *out = 0 };
    ffi::SQLITE_OK
}

impl ClusterFile {
    /// Runs `operation` on the file, and converts its failure to a result code.
    fn with<T>(&self, operation: impl FnOnce(&mut File) -> Result<T, FileError>) -> Result<T, Code> {
        let mut file = self.file.lock();
        operation(&mut file).map_err(|error| match error {
            FileError::OutOfMemory => ffi::SQLITE_IOERR_NOMEM,
            FileError::NoAccess => ffi::SQLITE_BUSY,
            FileError::WouldBlock => ffi::SQLITE_IOERR_READ,
            // Unlike `SQLITE_BUSY`, these two codes make SQLite roll back and drop its cache.
            FileError::Remote(error) => {
                let code = if matches!(error, Error::Full(_)) { ffi::SQLITE_FULL } else { ffi::SQLITE_IOERR };
                file.error.get_or_insert(error);
                code
            }
        })
    }
}

impl VfsFile for ClusterFile {
    const CHARACTERISTICS: c_int =
        ffi::SQLITE_IOCAP_POWERSAFE_OVERWRITE | ffi::SQLITE_IOCAP_SAFE_APPEND | ffi::SQLITE_IOCAP_SEQUENTIAL;

    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<bool, Code> {
        self.with(|file| {
            // Two versions can have the same change counter, after an import or a restore. No header has this value.
            if self.is_database && (offset, buffer.len()) == CHANGE_COUNTER && file.take_changed() {
                buffer.fill(u8::MAX);
                return Ok(true);
            }
            file.read(offset, buffer)
        })
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), Code> {
        self.with(|file| file.write(offset, data))
    }

    fn truncate(&self, size: u64) -> Result<(), Code> {
        self.file.lock().truncate(size);
        Ok(())
    }

    fn sync(&self) -> Result<(), Code> {
        Ok(())
    }

    fn size(&self) -> Result<u64, Code> {
        Ok(self.file.lock().size())
    }

    fn lock(&self, level: c_int) -> Result<(), Code> {
        self.with(|file| match file.access() {
            Some(Access::Write(_)) => Ok(()),
            Some(Access::Read(_)) if level <= ffi::SQLITE_LOCK_SHARED => Ok(()),
            _ => Err(FileError::NoAccess),
        })
    }

    /// Any pages that remain are from a rollback.
    fn unlock(&self, _level: c_int) -> Result<(), Code> {
        self.file.lock().discard();
        Ok(())
    }

    fn commit(&self) -> Result<(), Code> {
        self.with(File::commit)
    }
}
