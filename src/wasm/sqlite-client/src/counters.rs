//! Resets a connection's counters of changes, for which SQLite has no function, so that it can serve another request.

use std::sync::{
    Arc,
    atomic::{AtomicI64, AtomicPtr, Ordering::Relaxed},
};

use rusqlite::{
    Connection, ffi,
    functions::{Context, FunctionFlags},
};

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
        for (name, index) in [("changes", 0), ("total_changes", 1)] {
            let counters = counters.clone();
            // SAFETY: The handle is only stored here.
            let handle = AtomicPtr::new(unsafe { connection.handle() });
            let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_INNOCUOUS;
            // SAFETY: Only the open connection calls its function.
            let function = move |_: &mut Context<'_>| Ok(unsafe { counters.read(handle.load(Relaxed)) }[index]);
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
        let [changes, _] = unsafe { self.read(connection.handle()) };
        changes.unsigned_abs()
    }

    /// Returns the changes of the latest write, and the total.
    ///
    /// # Safety
    /// `handle` must be an open connection that no other thread uses.
    unsafe fn read(&self, handle: *mut ffi::sqlite3) -> [i64; 2] {
        // SAFETY: Guaranteed by the caller.
        let [changes, total] = unsafe { [ffi::sqlite3_changes64(handle), ffi::sqlite3_total_changes64(handle)] };
        let total = total - self.baseline.load(Relaxed);
        [if total == 0 { 0 } else { changes }, total]
    }
}
