//! Denies the statements that cannot work on a replicated database, and records the reason.

use std::{cell::Cell, ffi::c_int};

use rusqlite::{Connection, ffi};
use sqlite_client::authorizer::{self, Arguments, Authorizer};

/// The pragmas that must keep their value, and its spellings.
const FIXED_PRAGMAS: [(&str, &[&str]); 2] = [("locking_mode", &["normal"]), ("temp_store", &["memory", "2"])];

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

pub fn install(connection: &Connection) {
    authorizer::install(connection, &(authorize as Authorizer));
}

/// Returns the latest denial on this thread, and clears it.
pub fn take_denial() -> Option<Denial> {
    DENIAL.take()
}

fn authorize(action: c_int, arguments: Arguments<'_>) -> c_int {
    match check(action, arguments) {
        Ok(()) => ffi::SQLITE_OK,
        Err(denial) => {
            DENIAL.set(Some(denial));
            ffi::SQLITE_DENY
        }
    }
}

fn check(action: c_int, arguments: Arguments<'_>) -> Result<(), Denial> {
    let [first, second] = arguments.map_err(|_| Denial::Encoding)?;
    let is_any = |text: &str, names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(text));
    let changes_fixed_setting = |pragma: &str, value: &str| {
        FIXED_PRAGMAS.iter().any(|(name, values)| name.eq_ignore_ascii_case(pragma) && !is_any(value, values))
    };

    match (action, first, second) {
        // VACUUM attaches a temporary database, and VACUUM INTO its target. A computed file name is `None`.
        (ffi::SQLITE_ATTACH, Some("" | ":memory:"), _) => Ok(()),
        (ffi::SQLITE_ATTACH, ..) => Err(Denial::File),
        (ffi::SQLITE_PRAGMA, Some(pragma), Some(value)) if changes_fixed_setting(pragma, value) => Err(Denial::Pragma),
        _ => Ok(()),
    }
}
