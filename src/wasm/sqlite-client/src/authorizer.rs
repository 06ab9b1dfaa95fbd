//! SQLite's authorizer callback. rusqlite's wrapper would panic on a name that is not UTF-8, which a database file can hold.

use std::{
    ffi::{CStr, c_char, c_int, c_void},
    ptr,
    str::Utf8Error,
};

use rusqlite::{Connection, ffi};

/// The first two arguments of an action.
pub type Arguments<'a> = Result<[Option<&'a str>; 2], Utf8Error>;
/// Maps an action code to `SQLITE_OK`, `SQLITE_DENY` or `SQLITE_IGNORE`.
pub type Authorizer = fn(c_int, Arguments<'_>) -> c_int;

/// Replaces the connection's authorizer.
pub fn install(connection: &Connection, authorizer: &'static Authorizer) {
    let context = ptr::from_ref(authorizer).cast_mut().cast();
    // SAFETY: The handle is open while `connection` is borrowed, and the context is static.
    unsafe { ffi::sqlite3_set_authorizer(connection.handle(), Some(callback), context) };
}

unsafe extern "C" fn callback(
    context: *mut c_void,
    action: c_int,
    first: *const c_char,
    second: *const c_char,
    _database: *const c_char,
    _trigger: *const c_char,
) -> c_int {
    // SAFETY: `install` has set the context.
    let authorizer = unsafe { *context.cast::<Authorizer>() };
    // SAFETY: SQLite passes null or a C string that outlives this call.
    let text = |pointer: *const c_char| (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer) }.to_str());
    authorizer(action, text(first).transpose().and_then(|first| Ok([first, text(second).transpose()?])))
}
