//! Applies a container's [`DiskQuota`] to SQLite's writes.
//!
//! The `unix` VFS writes databases and journals with `pwrite`, which it lets a program replace. Unlike a wrapper of `xWrite`, the
//! replacement sees the file descriptor, so the quota examines the file that is really written.

use std::{
    cell::RefCell,
    ffi::{c_int, c_void},
    io, mem,
    os::fd::BorrowedFd,
    sync::{Arc, OnceLock},
};

use disk_quota::{DiskQuota, Position, Purpose, Reservation, path_of};
use rusqlite::ffi;

type Pwrite = unsafe extern "C" fn(c_int, *const c_void, usize, i64) -> isize;

static ORIGINAL: OnceLock<Pwrite> = OnceLock::new();

thread_local! {
    static QUOTA: RefCell<Option<Arc<DiskQuota>>> = const { RefCell::new(None) };
}

/// Runs `work` with this thread's SQLite writes charged to `quota`. A rejected write fails with `SQLITE_FULL`.
///
/// Closing a connection needs no quota, because a rollback only overwrites and truncates.
pub fn with_quota<T>(quota: &Arc<DiskQuota>, work: impl FnOnce() -> T) -> T {
    QUOTA.set(Some(quota.clone()));
    let output = work();
    QUOTA.set(None);
    output
}

/// Replaces `pwrite` in the `unix` VFS.
///
/// # Safety
/// `unix` must be that VFS, and no other thread may use SQLite until this returns.
pub(super) unsafe fn install(unix: *mut ffi::sqlite3_vfs) {
    // SAFETY: SQLite casts each system call to and from this generic type. `off_t` has 64 bits on all supported targets.
    let status = unsafe {
        let get = (*unix).xGetSystemCall.expect("the unix VFS has version 3");
        let set = (*unix).xSetSystemCall.expect("the unix VFS has version 3");
        let original = get(unix, c"pwrite".as_ptr()).expect("SQLite uses pwrite on Linux");
        ORIGINAL.get_or_init(|| mem::transmute::<unsafe extern "C" fn(), Pwrite>(original));
        set(unix, c"pwrite".as_ptr(), Some(mem::transmute::<Pwrite, unsafe extern "C" fn()>(pwrite)))
    };
    assert_eq!(status, ffi::SQLITE_OK, "pwrite can be replaced");
}

unsafe extern "C" fn pwrite(fd: c_int, buffer: *const c_void, length: usize, offset: i64) -> isize {
    // SAFETY: SQLite passes an open file descriptor.
    let file = unsafe { BorrowedFd::borrow_raw(fd) };
    match (reserve(file, offset.cast_unsigned(), length), ORIGINAL.get()) {
        // SAFETY: The arguments are forwarded unchanged.
        (Ok(_reservation), Some(original)) => unsafe { original(fd, buffer, length, offset) },
        // SQLite reports a write without progress as `SQLITE_FULL`.
        _ => 0,
    }
}

fn reserve(file: BorrowedFd<'_>, offset: u64, length: usize) -> io::Result<Reservation> {
    let Ok(Some(quota)) = QUOTA.try_with(|quota| quota.borrow().clone()) else { return Ok(Reservation::default()) };
    let is_journal = path_of(file)?.as_os_str().as_encoded_bytes().ends_with(b"-journal");
    let purpose = if is_journal { Purpose::Journal } else { Purpose::Database };
    quota.reserve_write(file, Position::At(offset), length, purpose)
}
