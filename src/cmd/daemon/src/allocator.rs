//! The global allocator, and the return of freed memory to the kernel.
//!
//! mimalloc also replaces `malloc`, so it serves RocksDB and SQLite. It purges freed pages only while it is being
//! called, so a process that becomes idle after a burst would keep its peak.

use std::{cell::Cell, convert::Infallible, time::Duration};

use tokio::time::Instant;

/// The time after which freed memory is returned at the latest.
const PURGE_INTERVAL: Duration = Duration::from_secs(5);

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Periodically releases the calling thread's empty pages, and returns all free pages to the kernel.
pub async fn purge_periodically() -> Infallible {
    loop {
        tokio::time::sleep(PURGE_INTERVAL).await;
        mimalloc::collect(true);
    }
}

/// Releases the calling thread's empty pages, which no other thread can do, unless it did so recently.
pub fn collect_thread() {
    thread_local!(static NEXT: Cell<Option<Instant>> = const { Cell::new(None) });

    let now = Instant::now();
    if NEXT.get().is_none_or(|next| next <= now) {
        NEXT.set(Some(now + PURGE_INTERVAL));
        mimalloc::collect(false);
    }
}

/// Enables transparent huge pages again. mimalloc disables them for the whole process, and containers would inherit
/// that.
pub fn enable_huge_pages() {
    // A kernel that rejects this has not disabled them either.
    let _ = rustix::thread::disable_transparent_huge_pages(false);
}
