//! Resets a connection's counters of changes, for which SQLite has no function, so that it can serve another request.

use std::sync::{
    Arc,
    atomic::{AtomicI64, AtomicPtr, Ordering::Relaxed},
};

use rusqlite::{
    Connection, ffi,
    functions::{Context, FunctionFlags},
};

/// Reads one counter. The handle must be an open connection that no other thread uses.
type Read = unsafe fn(&Counters, *mut ffi::sqlite3) -> i64;

/// The counters of one connection.
#[derive(Clone, Default)]
pub struct Counters {
    /// SQLite's own `total_changes()` at the latest reset.
    baseline: Arc<AtomicI64>,
}

impl Counters {
    /// Replaces the SQL functions `changes` and `total_changes` with ones that count from the latest reset.
    pub fn install(connection: &Connection) -> rusqlite::Result<Self> {
        let counters = Self::default();
        for (name, read) in [("changes", Self::latest as Read), ("total_changes", Self::total)] {
            let counters = counters.clone();
            // SAFETY: The handle is only stored here.
            let handle = AtomicPtr::new(unsafe { connection.handle() });
            let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
            // SAFETY: Only the open connection calls its function.
            let function = move |_: &mut Context<'_>| Ok(unsafe { read(&counters, handle.load(Relaxed)) });
            connection.create_scalar_function(name, 0, flags, function)?;
        }
        Ok(counters)
    }

    /// Sets both counters and `last_insert_rowid()` to 0.
    pub fn reset(&self, connection: &Connection) {
        self.baseline.store(connection.total_changes().cast_signed(), Relaxed);
        // SAFETY: The handle is open while `connection` is borrowed.
        unsafe { ffi::sqlite3_set_last_insert_rowid(connection.handle(), 0) };
    }

    /// Returns the number of rows that the latest write since the reset has changed.
    pub fn changes(&self, connection: &Connection) -> u64 {
        // SAFETY: As above.
        unsafe { self.latest(connection.handle()) }.unsigned_abs()
    }

    /// # Safety
    /// See [`Read`].
    unsafe fn latest(&self, handle: *mut ffi::sqlite3) -> i64 {
        // SAFETY: Guaranteed by the caller.
        unsafe { if self.total(handle) == 0 { 0 } else { ffi::sqlite3_changes64(handle) } }
    }

    /// # Safety
    /// See [`Read`].
    unsafe fn total(&self, handle: *mut ffi::sqlite3) -> i64 {
        // SAFETY: Guaranteed by the caller.
        let total = unsafe { ffi::sqlite3_total_changes64(handle) };
        total - self.baseline.load(Relaxed)
    }
}
