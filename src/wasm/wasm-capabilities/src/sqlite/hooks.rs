//! SQLite's progress, busy and commit handlers. They are installed once, and act on the [`Mode`] of the current thread.

use std::{
    cell::{Cell, RefCell},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rusqlite::Connection;

use super::{inline, session::LOCK_TIMEOUT};
use crate::ThreadMeter;

/// SQLite cannot block on a file lock, so it retries at this interval. Writers in this process queue without polling.
const BUSY_INTERVAL: Duration = Duration::from_millis(2);

/// Virtual machine instructions between two checks for cancellation and CPU throttling.
const PROGRESS_INTERVAL: i32 = 1000;

thread_local! {
    static MODE: RefCell<Option<Mode>> = const { RefCell::new(None) };
    /// When the current wait for a lock began.
    static BUSY_SINCE: Cell<Instant> = Cell::new(Instant::now());
}

/// The kind of thread that runs a statement.
pub(super) enum Mode {
    /// An async thread, whose CPU time is already charged to the container.
    Inline {
        instructions_left: i32,
        /// Cleared once the statement has to run again on a blocking thread.
        may_commit: bool,
    },
    Blocking {
        cancelled: Arc<AtomicBool>,
        meter: Box<dyn ThreadMeter>,
        /// The lock holder waits for running readers and for other processes. Everyone else queues for the lock.
        waits_for_locks: bool,
    },
}

impl Mode {
    pub(super) fn inline() -> Self {
        Self::Inline { instructions_left: inline::MAX_INSTRUCTIONS, may_commit: true }
    }
}

pub(super) fn install(connection: &mut Connection) -> rusqlite::Result<()> {
    connection.busy_handler(Some(should_retry))?;
    connection.commit_hook(Some(should_roll_back))?;
    connection.progress_handler(PROGRESS_INTERVAL, Some(should_interrupt))
}

/// Runs `work` in `mode`. A meter is dropped afterwards, on the thread that it measures.
pub(super) fn with_mode<T>(mode: Mode, work: impl FnOnce() -> T) -> T {
    MODE.set(Some(mode));
    let output = work();
    MODE.set(None);
    output
}

pub(super) fn is_inline() -> bool {
    MODE.with_borrow(|mode| matches!(mode, Some(Mode::Inline { .. })))
}

/// Makes an inline statement roll back. SQLite would commit one whose rows cannot be read.
pub(super) fn forbid_commit() {
    MODE.with_borrow_mut(|mode| {
        if let Some(Mode::Inline { may_commit, .. }) = mode {
            *may_commit = false;
        }
    });
}

fn should_roll_back() -> bool {
    MODE.with_borrow_mut(|mode| {
        let Some(Mode::Inline { instructions_left, may_commit }) = mode else { return false };
        // SQLite calls the progress handler once more after the commit, and would report that it has failed.
        *instructions_left = i32::MAX;
        !*may_commit
    })
}

fn should_interrupt() -> bool {
    MODE.with_borrow_mut(|mode| match mode {
        Some(Mode::Inline { instructions_left, .. }) => {
            *instructions_left -= PROGRESS_INTERVAL;
            *instructions_left <= 0
        }
        Some(Mode::Blocking { cancelled, meter, .. }) => {
            let is_cancelled = || cancelled.load(Ordering::Relaxed);
            meter.checkpoint(&is_cancelled);
            is_cancelled()
        }
        None => false,
    })
}

fn should_retry(retries: i32) -> bool {
    let may_wait = MODE.with_borrow(|mode| match mode {
        Some(Mode::Blocking { cancelled, waits_for_locks: true, .. }) => !cancelled.load(Ordering::Relaxed),
        _ => false,
    });
    if retries == 0 {
        BUSY_SINCE.set(Instant::now());
    }

    let retry = may_wait && BUSY_SINCE.get().elapsed() < LOCK_TIMEOUT;
    if retry {
        thread::sleep(BUSY_INTERVAL);
    }
    retry
}
