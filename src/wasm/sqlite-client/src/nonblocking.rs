//! Lets an async thread run a statement, which fails instead of waiting for the disk or the servers.

use std::cell::Cell;

/// The most that one call of [`without_blocking`] reads from a cache. A limit on instructions does not bound this,
/// because one instruction can follow an overflow chain of any length.
const MAX_READ_BYTES: usize = 256 << 10;

thread_local! {
    static IS_ENABLED: Cell<bool> = const { Cell::new(false) };
    static READ_BYTES_LEFT: Cell<usize> = const { Cell::new(0) };
}

/// Runs `work`, whose statements fail if they need a page that is not cached or have to recover a journal.
///
/// A commit fails unless it joins a group, and statements on a local file must be read-only. Such a file is still locked without waiting, and its change counter is read. A limited number of
/// its pages can come from the kernel's page cache.
pub fn without_blocking<T>(work: impl FnOnce() -> T) -> T {
    IS_ENABLED.set(true);
    READ_BYTES_LEFT.set(MAX_READ_BYTES);
    let output = work();
    IS_ENABLED.set(false);
    output
}

pub(crate) fn is_enabled() -> bool {
    IS_ENABLED.get()
}

/// Counts a read towards [`MAX_READ_BYTES`], and returns whether it is within the limit.
pub(crate) fn charge_read(bytes: usize) -> bool {
    let Some(left) = READ_BYTES_LEFT.get().checked_sub(bytes) else { return false };
    READ_BYTES_LEFT.set(left);
    true
}
