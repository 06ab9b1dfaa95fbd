//! Reads database pages from the kernel's page cache, which is much cheaper than moving a statement to a blocking thread.
//!
//! As in [`quota`](super::quota), a syscall of the `unix` VFS is replaced, because `xRead` does not see the file descriptor.
//! A second descriptor is not an option: closing it would release the process's POSIX locks on the file.

use std::{
    cell::Cell,
    ffi::{c_int, c_void},
    io::IoSliceMut,
    mem,
    os::fd::BorrowedFd,
    slice,
    sync::OnceLock,
};

use rusqlite::ffi;
use rustix::io::{ReadWriteFlags, preadv2};

use crate::nonblocking;

type Pread = unsafe extern "C" fn(c_int, *mut c_void, usize, i64) -> isize;

static ORIGINAL: OnceLock<Pread> = OnceLock::new();

thread_local! {
    static IS_CACHE_ONLY: Cell<bool> = const { Cell::new(false) };
}

/// Runs `read`, a call of the `unix` VFS's `xRead`. It fails if a byte is not cached, or if the filesystem lacks `RWF_NOWAIT`.
pub(super) fn cache_only(read: impl FnOnce() -> c_int) -> c_int {
    IS_CACHE_ONLY.set(true);
    let status = read();
    IS_CACHE_ONLY.set(false);

    // A miss appears as a short read, which SQLite would accept as a page of zeros.
    if status == ffi::SQLITE_OK { status } else { ffi::SQLITE_IOERR_READ }
}

/// Replaces `pread` in the `unix` VFS.
///
/// # Safety
/// `unix` must be that VFS, and no other thread may use SQLite until this returns.
pub(super) unsafe fn install(unix: *mut ffi::sqlite3_vfs) {
    // SAFETY: SQLite casts each system call to and from this generic type. `off_t` has 64 bits on all supported targets.
    let status = unsafe {
        let get = (*unix).xGetSystemCall.expect("the unix VFS has version 3");
        let set = (*unix).xSetSystemCall.expect("the unix VFS has version 3");
        let original = get(unix, c"pread".as_ptr()).expect("SQLite uses pread on Linux");
        ORIGINAL.get_or_init(|| mem::transmute::<unsafe extern "C" fn(), Pread>(original));
        set(unix, c"pread".as_ptr(), Some(mem::transmute::<Pread, unsafe extern "C" fn()>(pread)))
    };
    assert_eq!(status, ffi::SQLITE_OK, "pread can be replaced");
}

unsafe extern "C" fn pread(fd: c_int, buffer: *mut c_void, length: usize, offset: i64) -> isize {
    if !IS_CACHE_ONLY.get() {
        let original = ORIGINAL.get().expect("`install` saves the original first");
        // SAFETY: The arguments are forwarded unchanged.
        return unsafe { original(fd, buffer, length, offset) };
    }
    if !nonblocking::charge_read(length) {
        return 0;
    }

    // SAFETY: SQLite passes an open file descriptor.
    let file = unsafe { BorrowedFd::borrow_raw(fd) };
    // SAFETY: SQLite passes `length` writable bytes, which are initialized before the slice is created.
    let buffer = unsafe {
        buffer.cast::<u8>().write_bytes(0, length);
        slice::from_raw_parts_mut(buffer.cast::<u8>(), length)
    };
    preadv2(file, &mut [IoSliceMut::new(buffer)], offset.cast_unsigned(), ReadWriteFlags::NOWAIT)
        .map_or(0, usize::cast_signed)
}
