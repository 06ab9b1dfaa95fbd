//! The VFS of one connection. SQLite passes only a name to `xAccess` and `xDelete`, so the VFS itself identifies the database.

use std::{
    ffi::{CStr, CString, c_char, c_int},
    io,
    ptr::{self, NonNull},
};

use rusqlite::ffi;

use super::{code_of, transaction::Transaction};
use crate::io_methods::{self, Code, VfsFile, status};

/// The name by which SQLite knows the database.
pub const DATABASE: &str = "database";
const JOURNAL: &CStr = c"database-journal";

/// A registered VFS, which must outlive its connection.
pub struct Vfs(NonNull<Registration>);

#[repr(C)]
struct Registration {
    base: ffi::sqlite3_vfs,
    name: CString,
    transaction: Transaction,
}

// SAFETY: The transaction is `Send`, and moves together with its connection. Other threads follow only `base.pNext` and read the
// name, under SQLite's mutex.
unsafe impl Send for Vfs {}

impl Vfs {
    pub fn register(transaction: Transaction) -> Self {
        let base = ffi::sqlite3_vfs {
            xOpen: Some(open),
            xDelete: Some(delete),
            xAccess: Some(access),
            ..io_methods::base_vfs()
        };

        let registration = Box::leak(Box::new(Registration { base, name: CString::default(), transaction }));
        registration.name = CString::new(format!("confined-{registration:p}")).expect("an address has no NUL");
        registration.base.zName = registration.name.as_ptr();
        let registration = NonNull::from(registration);
        // SAFETY: The VFS and its name live until it is unregistered. If this fails, opening the database reports "no such vfs".
        unsafe { ffi::sqlite3_vfs_register(registration.as_ptr().cast(), 0) };
        Self(registration)
    }

    pub fn name(&self) -> &CStr {
        // SAFETY: The registration lives as long as `self`, and this field never changes.
        unsafe { &(*self.0.as_ptr()).name }
    }

    pub fn transaction(&self) -> &Transaction {
        // SAFETY: The registration lives as long as `self`.
        unsafe { transaction_of(self.0.as_ptr().cast()) }
    }
}

impl Drop for Vfs {
    fn drop(&mut self) {
        // SAFETY: The connection has been closed, and the registration is from a `Box`.
        unsafe {
            ffi::sqlite3_vfs_unregister(self.0.as_ptr().cast());
            drop(Box::from_raw(self.0.as_ptr()));
        }
    }
}

/// # Safety
/// `vfs` must be that of a [`Vfs`] that lives for `'a`.
unsafe fn transaction_of<'a>(vfs: *mut ffi::sqlite3_vfs) -> &'a Transaction {
    // SAFETY: Guaranteed by the caller.
    unsafe { &(*vfs.cast::<Registration>()).transaction }
}

/// # Safety
/// `name` must be null or a C string.
unsafe fn is_named(name: *const c_char, expected: &[u8]) -> bool {
    // SAFETY: Guaranteed by the caller.
    !name.is_null() && unsafe { CStr::from_ptr(name) }.to_bytes() == expected
}

/// Opens only the database and its journal: no temporary file, attached database or super-journal.
unsafe extern "C" fn open(
    vfs: *mut ffi::sqlite3_vfs,
    name: *const c_char,
    file: *mut ffi::sqlite3_file,
    mut flags: c_int,
    out_flags: *mut c_int,
) -> Code {
    // SAFETY: SQLite passes the connection's VFS, which outlives its files, a null or valid name, the memory for a file, and a
    // null or writable `out_flags`.
    unsafe {
        (*file).pMethods = ptr::null();
        let transaction = transaction_of(vfs);
        if flags & ffi::SQLITE_OPEN_MAIN_DB != 0 && is_named(name, DATABASE.as_bytes()) {
            if !transaction.is_writable {
                flags = flags & !ffi::SQLITE_OPEN_READWRITE | ffi::SQLITE_OPEN_READONLY;
            }
            io_methods::initialize(file, DatabaseFile(transaction));
        } else if flags & ffi::SQLITE_OPEN_MAIN_JOURNAL != 0 && is_named(name, JOURNAL.to_bytes()) {
            if let Err(error) = transaction.open_journal(flags) {
                return code_of(&error, ffi::SQLITE_CANTOPEN);
            }
            io_methods::initialize(file, JournalFile(transaction));
        } else {
            return ffi::SQLITE_CANTOPEN;
        }

        if let Some(out_flags) = out_flags.as_mut() {
            *out_flags = flags;
        }
    }
    ffi::SQLITE_OK
}

unsafe extern "C" fn delete(vfs: *mut ffi::sqlite3_vfs, name: *const c_char, _sync_dir: c_int) -> Code {
    // SAFETY: SQLite passes the connection's VFS and a C string.
    unsafe {
        if !is_named(name, JOURNAL.to_bytes()) {
            return ffi::SQLITE_IOERR_DELETE_NOENT;
        }
        status(or_code(transaction_of(vfs).delete_journal(), ffi::SQLITE_IOERR_DELETE))
    }
}

/// Reports everything but the journal as missing. A WAL has been recovered before SQLite looks for it.
unsafe extern "C" fn access(vfs: *mut ffi::sqlite3_vfs, name: *const c_char, _flags: c_int, out: *mut c_int) -> Code {
    // SAFETY: SQLite passes the connection's VFS, a C string and a writable `out`.
    unsafe { *out = (is_named(name, JOURNAL.to_bytes()) && transaction_of(vfs).has_journal()).into() };
    ffi::SQLITE_OK
}

fn or_code<T>(result: io::Result<T>, default: Code) -> Result<T, Code> {
    result.map_err(|error| code_of(&error, default))
}

struct DatabaseFile<'a>(&'a Transaction);

impl VfsFile for DatabaseFile<'_> {
    const CHARACTERISTICS: c_int = ffi::SQLITE_IOCAP_POWERSAFE_OVERWRITE | ffi::SQLITE_IOCAP_SUBPAGE_READ;

    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<bool, Code> {
        or_code(self.0.read(offset, buffer), ffi::SQLITE_IOERR_READ)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), Code> {
        or_code(self.0.write(offset, data), ffi::SQLITE_IOERR_WRITE)
    }

    fn truncate(&self, size: u64) -> Result<(), Code> {
        or_code(self.0.truncate(size), ffi::SQLITE_IOERR_TRUNCATE)
    }

    fn sync(&self) -> Result<(), Code> {
        or_code(self.0.sync(), ffi::SQLITE_IOERR_FSYNC)
    }

    fn size(&self) -> Result<u64, Code> {
        or_code(self.0.size(), ffi::SQLITE_IOERR_FSTAT)
    }

    fn lock(&self, level: c_int) -> Result<(), Code> {
        or_code(self.0.lock(level), ffi::SQLITE_IOERR_LOCK)
    }

    fn unlock(&self, level: c_int) -> Result<(), Code> {
        if level == ffi::SQLITE_LOCK_SHARED {
            return or_code(self.0.end_write(), ffi::SQLITE_IOERR_UNLOCK);
        }
        self.0.end();
        Ok(())
    }

    fn is_reserved(&self) -> Result<bool, Code> {
        or_code(self.0.shared.is_reserved(), ffi::SQLITE_IOERR_CHECKRESERVEDLOCK)
    }

    fn has_moved(&self) -> bool {
        self.0.has_moved()
    }

    fn commit(&self) -> Result<(), Code> {
        // Unlike `SQLITE_BUSY`, the other codes make SQLite drop its cache.
        or_code(self.0.commit(), ffi::SQLITE_IOERR_WRITE)
            .map_err(|code| if code == ffi::SQLITE_BUSY { ffi::SQLITE_IOERR_LOCK } else { code })
    }
}

struct JournalFile<'a>(&'a Transaction);

impl VfsFile for JournalFile<'_> {
    const CHARACTERISTICS: c_int = ffi::SQLITE_IOCAP_POWERSAFE_OVERWRITE;

    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<bool, Code> {
        or_code(self.0.with_journal(|journal| journal.read(offset, buffer)), ffi::SQLITE_IOERR_READ)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), Code> {
        or_code(self.0.write_journal(offset, data), ffi::SQLITE_IOERR_WRITE)
    }

    fn truncate(&self, size: u64) -> Result<(), Code> {
        or_code(self.0.with_journal(|journal| journal.truncate(size)), ffi::SQLITE_IOERR_TRUNCATE)
    }

    fn sync(&self) -> Result<(), Code> {
        or_code(self.0.with_journal(|journal| journal.sync()), ffi::SQLITE_IOERR_FSYNC)
    }

    fn size(&self) -> Result<u64, Code> {
        or_code(self.0.with_journal(|journal| journal.size()), ffi::SQLITE_IOERR_FSTAT)
    }
}

impl Drop for JournalFile<'_> {
    fn drop(&mut self) {
        self.0.close_journal();
    }
}
