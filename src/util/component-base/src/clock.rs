//! An injectable wall clock.

pub mod correction;
#[cfg(target_os = "linux")]
mod timerfd;

use std::{fmt::Debug, future::Future, pin::Pin, sync::Arc};

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;

/// 2026-01-01. A clock that reads earlier is unset (a board without an RTC battery, for example) and will jump forward.
pub const EARLIEST_PLAUSIBLE_TIME: Timestamp = Timestamp::constant(1_767_225_600, 0);

/// A source of wall-clock time.
pub trait Clock: Debug + Send + Sync + 'static {
    /// Returns the current time.
    fn now(&self) -> Timestamp;

    /// Resolves at the first clock jump after this call: the clock was set or corrected, or the host resumed.
    ///
    /// Code that sleeps until a wall-clock time must recompute its deadline then. For example, a host without an RTC
    /// boots in 1970 and gets the time from NTP later.
    fn jump(&self) -> Jump;
}

/// The future returned by [`Clock::jump`].
pub type Jump = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A [`Clock`] shared between components.
pub type SharedClock = Arc<dyn Clock>;

/// The operating system's wall clock, plus the process's [`correction`]. Only the roles construct it.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Timestamp {
        correction::now()
    }

    fn jump(&self) -> Jump {
        #[cfg(target_os = "linux")]
        let set = timerfd::jump();
        // Only the roles wait for jumps, and they run only on Linux.
        #[cfg(not(target_os = "linux"))]
        let set = std::future::pending::<()>();

        let mut corrections = correction::subscribe();
        Box::pin(async move {
            tokio::select! {
                _ = corrections.changed() => {}
                () = set => {}
            }
        })
    }
}

/// A test clock that only moves when it is set.
#[derive(Debug)]
pub struct ManualClock {
    now: Mutex<Timestamp>,
    jumps: watch::Sender<()>,
}

impl ManualClock {
    /// Creates a clock stopped at `start`.
    pub fn new(start: Timestamp) -> Self {
        Self { now: Mutex::new(start), jumps: watch::Sender::default() }
    }

    /// Sets the time, which counts as a [jump](Clock::jump).
    pub fn set(&self, now: Timestamp) {
        *self.now.lock() = now;
        self.jumps.send_replace(());
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Timestamp {
        *self.now.lock()
    }

    fn jump(&self) -> Jump {
        let mut jumps = self.jumps.subscribe();
        Box::pin(async move {
            if jumps.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }
}
