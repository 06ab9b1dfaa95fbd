//! Denies the statements that cannot work on a replicated database, and records the reason.

use std::{
    cell::Cell,
    ffi::{CStr, c_char, c_int, c_void},
    ptr,
};

use rusqlite::{Connection, ffi};

thread_local! {
    static DENIAL: Cell<Option<Denial>> = const { Cell::new(None) };
}

/// The reason for SQLite's "not authorized".
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub enum Denial {
    /// The VFS would open an empty file in memory, whatever the path.
    #[error("ATTACH and VACUUM INTO cannot access files; use `coracle sql export` or `coracle sql import`")]
    File,
    /// An exclusive lock would enable WAL mode, and would keep SQLite's cache across the commits of other connections.
    #[error("locking_mode and temp_store cannot be changed on a replicated database")]
    Pragma,
    /// rusqlite panics on such a column name.
    #[error("the statement uses a table or column whose name is not UTF-8; export the database to read it")]
    Encoding,
}

/// Installs the authorizer. rusqlite's wrapper would panic on a name that is not UTF-8.
pub fn install(connection: &Connection) {
    // SAFETY: The handle is open while `connection` is borrowed, and the callback needs no context.
    unsafe { ffi::sqlite3_set_authorizer(connection.handle(), Some(authorize), ptr::null_mut()) };
}

/// Returns the latest denial on this thread, and clears it.
pub fn take_denial() -> Option<Denial> {
    DENIAL.take()
}

unsafe extern "C" fn authorize(
    _: *mut c_void,
    action: c_int,
    first: *const c_char,
    second: *const c_char,
    _database: *const c_char,
    _trigger: *const c_char,
) -> c_int {
    // SAFETY: SQLite passes null or a C string that outlives this call.
    let arguments = [first, second].map(|argument| (!argument.is_null()).then(|| unsafe { CStr::from_ptr(argument) }));
    match check(action, arguments) {
        Ok(()) => ffi::SQLITE_OK,
        Err(denial) => {
            DENIAL.set(Some(denial));
            ffi::SQLITE_DENY
        }
    }
}

fn check(action: c_int, arguments: [Option<&CStr>; 2]) -> Result<(), Denial> {
    let [first, second] = arguments.map(|text| text.map(CStr::to_str).transpose().map_err(|_| Denial::Encoding));
    let is_fixed = |pragma: &str| ["locking_mode", "temp_store"].iter().any(|name| name.eq_ignore_ascii_case(pragma));

    match (action, first?, second?) {
        // VACUUM attaches a temporary database, and VACUUM INTO its target. A computed file name is `None`.
        (ffi::SQLITE_ATTACH, Some("" | ":memory:"), _) => Ok(()),
        (ffi::SQLITE_ATTACH, ..) => Err(Denial::File),
        (ffi::SQLITE_PRAGMA, Some(pragma), Some(_)) if is_fixed(pragma) => Err(Denial::Pragma),
        _ => Ok(()),
    }
}
