//! The global allocator, and the return of freed memory to the kernel.
//!
//! mimalloc also replaces `malloc`, so it serves RocksDB and SQLite. It purges freed pages only while it is being
//! called, so a process that becomes idle after a burst would keep its peak.
//!
//! The options limit fragmentation, at the cost of page faults for each buffer of 512 KiB or more: a patch of a ConfigMap of 670 kB takes 60%
//! more CPU. `MIMALLOC_ARENA_PURGE_IMMEDIATE_SIZE=32MiB` restores mimalloc's threshold.
//!
//! mimalloc's sampling profiler writes pprof's text format. Each process numbers its files from 1, so move them away as they appear:
//!
//! ```text
//! MIMALLOC_PROFILE=/tmp/coracle.heap MIMALLOC_PROFILE_TIME_INTERVAL=7 MIMALLOC_PROFILE_SAMPLE_RATE=64KiB coracle up
//! ```

use std::{cell::Cell, convert::Infallible, ffi::c_long, time::Duration};

use mimalloc::sys;
use tokio::time::Instant;

/// The time after which freed memory is returned at the latest.
const PURGE_INTERVAL: Duration = Duration::from_secs(5);
/// The size from which a freed range is purged at once. mimalloc's pages for medium objects have this size.
const IMMEDIATE_PURGE_KIB: c_long = 512;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Keeps the heap of a long-running process from growing with each burst. `MIMALLOC_*` variables take precedence.
///
/// Call this before starting threads, which read the options once. Workers and the compiler do not call it, since they
/// would fault in each large buffer again.
pub fn limit_fragmentation() {
    let options = [
        // A range that is reused before its purge stays resident as a whole, even for a single object.
        (sys::mi_option_arena_purge_immediate_size, IMMEDIATE_PURGE_KIB),
        // Tasks move between threads. Any thread can reuse or release a full page that its owner has not retained.
        (sys::mi_option_page_full_retain, 0),
    ];
    for (option, value) in options {
        // SAFETY: The options exist, and mimalloc stores them atomically.
        unsafe { sys::mi_option_set_default(option, value) };
    }
}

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

#[cfg(test)]
mod tests {
    use std::{fs, hint::black_box, os::unix::fs::FileExt};

    use cli_base::CliError;

    use crate::executor::block_on;

    fn is_mapped(byte: *const u8) -> bool {
        let page = byte.addr() / rustix::param::page_size();
        let mut entry = [0; 8];
        fs::File::open("/proc/self/pagemap").unwrap().read_exact_at(&mut entry, page as u64 * 8).unwrap();
        u64::from_ne_bytes(entry) >> 63 == 1
    }

    #[test]
    fn freed_memtable_block_is_returned_to_the_kernel_at_once() {
        const BLOCK_BYTES: usize = 512 << 10;

        let test = async {
            let block = black_box(vec![1u8; BLOCK_BYTES]);
            let last = &raw const block[BLOCK_BYTES - 1];
            assert!(is_mapped(last));

            drop(block);

            assert!(!is_mapped(last));
            Ok::<_, CliError>(())
        };
        block_on(test).unwrap();
    }
}
