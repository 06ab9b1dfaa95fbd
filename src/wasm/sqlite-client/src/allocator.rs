//! Wraps SQLite's allocator, so that a thread can account for its allocations. SQLite's own heap limit is process-wide.

use std::{
    cell::Cell,
    ffi::{c_int, c_void},
    mem, ptr,
    sync::OnceLock,
};

use rusqlite::ffi;

/// Accounts for a block whose size changes from `old` to `new` bytes, and returns whether it may grow. A new or freed
/// block has the size 0. It must not panic or call SQLite.
pub type Accounting = fn(old: usize, new: usize) -> bool;

thread_local! {
    static ACCOUNTING: Cell<Option<Accounting>> = const { Cell::new(None) };
}

/// Runs `work` with this thread's SQLite allocations passed to `accounting`. A rejected one fails the statement.
///
/// This needs [`initialize`](crate::initialize).
pub fn with_accounting<T>(accounting: Accounting, work: impl FnOnce() -> T) -> T {
    ACCOUNTING.set(Some(accounting));
    let output = work();
    ACCOUNTING.set(None);
    output
}

/// The wrapped methods of SQLite's default allocator.
struct Allocator {
    malloc: unsafe extern "C" fn(c_int) -> *mut c_void,
    realloc: unsafe extern "C" fn(*mut c_void, c_int) -> *mut c_void,
    free: unsafe extern "C" fn(*mut c_void),
    size: unsafe extern "C" fn(*mut c_void) -> c_int,
}

static DEFAULT: OnceLock<Allocator> = OnceLock::new();

/// Wraps SQLite's allocator.
///
/// # Safety
/// This must be the process's first use of SQLite, and no other thread may use SQLite until it returns.
pub(crate) unsafe fn install() {
    // SAFETY: All fields are nullable, and each option gets the argument type that SQLite documents. SQLite copies them.
    let status = unsafe {
        let mut methods: ffi::sqlite3_mem_methods = mem::zeroed();
        ffi::sqlite3_config(ffi::SQLITE_CONFIG_GETMALLOC, &raw mut methods);
        DEFAULT.get_or_init(|| Allocator {
            malloc: methods.xMalloc.expect("SQLite has a default allocator"),
            realloc: methods.xRealloc.expect("xRealloc is mandatory"),
            free: methods.xFree.expect("xFree is mandatory"),
            size: methods.xSize.expect("xSize is mandatory"),
        });

        // The statistics take a process-wide mutex for every allocation.
        ffi::sqlite3_config(ffi::SQLITE_CONFIG_MEMSTATUS, 0);
        methods.xMalloc = Some(malloc);
        methods.xRealloc = Some(realloc);
        methods.xFree = Some(free);
        ffi::sqlite3_config(ffi::SQLITE_CONFIG_MALLOC, &raw const methods)
    };
    assert_eq!(status, ffi::SQLITE_OK, "SQLite was used before sqlite_client::initialize");
}

unsafe extern "C" fn malloc(size: c_int) -> *mut c_void {
    match DEFAULT.get() {
        // SAFETY: The argument is forwarded unchanged.
        Some(default) if resize(0, size) => unsafe { (default.malloc)(size) },
        _ => ptr::null_mut(),
    }
}

unsafe extern "C" fn realloc(block: *mut c_void, size: c_int) -> *mut c_void {
    let Some(default) = DEFAULT.get() else { return ptr::null_mut() };
    // SAFETY: SQLite passes a live block from `malloc`.
    unsafe { if resize((default.size)(block), size) { (default.realloc)(block, size) } else { ptr::null_mut() } }
}

unsafe extern "C" fn free(block: *mut c_void) {
    let Some(default) = DEFAULT.get() else { return };
    // SAFETY: SQLite passes a live block from `malloc`.
    unsafe {
        resize((default.size)(block), 0);
        (default.free)(block);
    }
}

fn resize(old: c_int, new: c_int) -> bool {
    ACCOUNTING.get().is_none_or(|accounting| accounting(old.unsigned_abs() as usize, new.unsigned_abs() as usize))
}
