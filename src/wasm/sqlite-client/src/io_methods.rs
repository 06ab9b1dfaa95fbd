//! Adapts a Rust type to SQLite's interface of an open file.

use std::{
    ffi::{c_char, c_int, c_void},
    marker::PhantomData,
    ptr, slice,
};

use rusqlite::ffi;

/// The offset and length of the header fields by which SQLite decides whether its page cache is still valid.
pub(crate) const CHANGE_COUNTER: (u64, usize) = (24, 16);

/// A result code of SQLite.
pub(crate) type Code = c_int;

/// An open file. The defaults suit a journal, which is never locked.
pub(crate) trait VfsFile {
    /// The `SQLITE_IOCAP` flags.
    const CHARACTERISTICS: c_int;

    /// Returns whether the file had enough bytes. `buffer` is zeroed before the call.
    fn read(&self, offset: u64, buffer: &mut [u8]) -> Result<bool, Code>;

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), Code>;

    fn truncate(&self, size: u64) -> Result<(), Code>;

    /// SQLite also syncs in a rollback, and not at all with `PRAGMA synchronous = OFF`. So this is not the commit.
    fn sync(&self) -> Result<(), Code>;

    fn size(&self) -> Result<u64, Code>;

    fn lock(&self, _level: c_int) -> Result<(), Code> {
        Ok(())
    }

    /// Ends a write transaction, and with `SQLITE_LOCK_NONE` also a read.
    fn unlock(&self, _level: c_int) -> Result<(), Code> {
        Ok(())
    }

    /// Whether any connection holds the RESERVED lock. If none does, a journal is from a crash.
    fn is_reserved(&self) -> Result<bool, Code> {
        Ok(false)
    }

    /// Whether the file has been renamed or deleted, which makes it read-only.
    fn has_moved(&self) -> bool {
        false
    }

    /// Called once SQLite has written and truncated the file, and before it unlocks it.
    fn commit(&self) -> Result<(), Code> {
        Ok(())
    }
}

/// The memory that SQLite allocates for an open file.
#[repr(C)]
struct OpenFile<F> {
    base: ffi::sqlite3_file,
    file: Box<F>,
}

/// Returns the fields that every VFS of this crate shares. The time and randomness come from SQLite's default VFS.
pub(crate) fn base_vfs() -> ffi::sqlite3_vfs {
    // SAFETY: SQLite returns null or a pointer to a static VFS.
    let default = *unsafe { ffi::sqlite3_vfs_find(ptr::null()).as_ref() }.expect("SQLite has a default VFS");
    ffi::sqlite3_vfs {
        szOsFile: size_of::<OpenFile<()>>() as c_int,
        pNext: ptr::null_mut(),
        xFullPathname: Some(copy_name),
        ..default
    }
}

/// Completes a successful `xOpen`.
///
/// # Safety
/// `target` must be the argument of that call, for a VFS made from [`base_vfs`].
pub(crate) unsafe fn initialize<F: VfsFile>(target: *mut ffi::sqlite3_file, file: F) {
    let base = ffi::sqlite3_file { pMethods: Methods::<F>::TABLE };
    // SAFETY: SQLite passes `szOsFile` writable bytes with pointer alignment.
    unsafe { target.cast::<OpenFile<F>>().write(OpenFile { base, file: Box::new(file) }) };
}

/// # Safety
/// `file` must have been initialized with an `F`, and must stay open for `'a`.
pub(crate) unsafe fn get<'a, F>(file: *mut ffi::sqlite3_file) -> &'a F {
    // SAFETY: Guaranteed by the caller.
    &unsafe { &*file.cast::<OpenFile<F>>() }.file
}

pub(crate) fn status(result: Result<(), Code>) -> Code {
    result.err().unwrap_or(ffi::SQLITE_OK)
}

/// An `xFullPathname` for a VFS that does not use names as paths.
unsafe extern "C" fn copy_name(_: *mut ffi::sqlite3_vfs, name: *const c_char, len: c_int, out: *mut c_char) -> Code {
    // SAFETY: SQLite passes a C string and a separate buffer of `len` bytes.
    unsafe { ffi::sqlite3_snprintf(len, out, c"%s".as_ptr(), name) };
    ffi::SQLITE_OK
}

struct Methods<F>(PhantomData<F>);

/// SQLite calls each of these with an open file that has this table, and so contains an `F`.
impl<F: VfsFile> Methods<F> {
    const TABLE: &'static ffi::sqlite3_io_methods = &ffi::sqlite3_io_methods {
        // Without shared memory, SQLite does not enter WAL mode.
        iVersion: 1,
        xClose: Some(Self::close),
        xRead: Some(Self::read),
        xWrite: Some(Self::write),
        xTruncate: Some(Self::truncate),
        xSync: Some(Self::sync),
        xFileSize: Some(Self::file_size),
        xLock: Some(Self::lock),
        xUnlock: Some(Self::unlock),
        xCheckReservedLock: Some(Self::check_reserved_lock),
        xFileControl: Some(Self::file_control),
        xSectorSize: Some(Self::sector_size),
        xDeviceCharacteristics: Some(Self::device_characteristics),
        xShmMap: None,
        xShmLock: None,
        xShmBarrier: None,
        xShmUnmap: None,
        xFetch: None,
        xUnfetch: None,
    };

    unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> Code {
        // SAFETY: SQLite closes an open file once.
        unsafe { file.cast::<OpenFile<F>>().drop_in_place() };
        ffi::SQLITE_OK
    }

    unsafe extern "C" fn read(file: *mut ffi::sqlite3_file, buffer: *mut c_void, length: c_int, offset: i64) -> Code {
        let length = length.unsigned_abs() as usize;
        // SAFETY: SQLite passes an open file and `length` writable bytes, which are initialized before they become a slice.
        let result = unsafe {
            buffer.write_bytes(0, length);
            get::<F>(file).read(offset.unsigned_abs(), slice::from_raw_parts_mut(buffer.cast(), length))
        };
        match result {
            Ok(true) => ffi::SQLITE_OK,
            Ok(false) => ffi::SQLITE_IOERR_SHORT_READ,
            Err(code) => code,
        }
    }

    unsafe extern "C" fn write(file: *mut ffi::sqlite3_file, data: *const c_void, length: c_int, offset: i64) -> Code {
        // SAFETY: SQLite passes an open file and `length` readable bytes.
        unsafe {
            let data = slice::from_raw_parts(data.cast(), length.unsigned_abs() as usize);
            status(get::<F>(file).write(offset.unsigned_abs(), data))
        }
    }

    unsafe extern "C" fn truncate(file: *mut ffi::sqlite3_file, size: i64) -> Code {
        // SAFETY: SQLite passes an open file.
        status(unsafe { get::<F>(file) }.truncate(size.unsigned_abs()))
    }

    unsafe extern "C" fn sync(file: *mut ffi::sqlite3_file, _flags: c_int) -> Code {
        // SAFETY: SQLite passes an open file.
        status(unsafe { get::<F>(file) }.sync())
    }

    unsafe extern "C" fn file_size(file: *mut ffi::sqlite3_file, out: *mut i64) -> Code {
        // SAFETY: SQLite passes an open file and a writable `out`.
        status(unsafe { get::<F>(file).size().map(|size| out.write(size.cast_signed())) })
    }

    unsafe extern "C" fn lock(file: *mut ffi::sqlite3_file, level: c_int) -> Code {
        // SAFETY: SQLite passes an open file.
        status(unsafe { get::<F>(file) }.lock(level))
    }

    unsafe extern "C" fn unlock(file: *mut ffi::sqlite3_file, level: c_int) -> Code {
        // SAFETY: SQLite passes an open file.
        status(unsafe { get::<F>(file) }.unlock(level))
    }

    unsafe extern "C" fn check_reserved_lock(file: *mut ffi::sqlite3_file, out: *mut c_int) -> Code {
        // SAFETY: SQLite passes an open file and a writable `out`.
        status(unsafe { get::<F>(file).is_reserved().map(|is_reserved| out.write(is_reserved.into())) })
    }

    unsafe extern "C" fn file_control(file: *mut ffi::sqlite3_file, operation: c_int, argument: *mut c_void) -> Code {
        // SAFETY: SQLite passes an open file.
        let file = unsafe { get::<F>(file) };
        match operation {
            ffi::SQLITE_FCNTL_COMMIT_PHASETWO => status(file.commit()),
            ffi::SQLITE_FCNTL_HAS_MOVED => {
                // SAFETY: The argument of this operation is a writable integer.
                unsafe { argument.cast::<c_int>().write(file.has_moved().into()) };
                ffi::SQLITE_OK
            }
            _ => ffi::SQLITE_NOTFOUND,
        }
    }

    unsafe extern "C" fn sector_size(_: *mut ffi::sqlite3_file) -> c_int {
        512
    }

    unsafe extern "C" fn device_characteristics(_: *mut ffi::sqlite3_file) -> c_int {
        F::CHARACTERISTICS
    }
}
