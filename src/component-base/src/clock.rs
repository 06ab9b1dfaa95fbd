//! An injectable wall clock.

use std::{fmt::Debug, future::Future, io, os::fd::OwnedFd, pin::Pin, sync::Arc};

use jiff::Timestamp;
use parking_lot::Mutex;
use rustix::{
    io::Errno,
    time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime},
};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::watch,
};

/// 2026-01-01. A clock that reads earlier is unset (a board without an RTC battery, for example) and will jump forward.
pub const EARLIEST_PLAUSIBLE_TIME: Timestamp = Timestamp::constant(1_767_225_600, 0);

/// A source of wall-clock time.
pub trait Clock: Debug + Send + Sync + 'static {
    /// Returns the current time.
    fn now(&self) -> Timestamp;

    /// Resolves at the first clock jump after this call: the clock was set, or the host resumed from suspend.
    ///
    /// Code that sleeps until a wall-clock time must recompute its deadline then. For example, a host without an RTC
    /// boots in 1970 and gets the time from NTP later.
    fn jump(&self) -> Jump;
}

/// The future returned by [`Clock::jump`].
pub type Jump = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A [`Clock`] shared between components.
pub type SharedClock = Arc<dyn Clock>;

/// The operating system's wall clock. Only the roles (server, agent, runtime) construct it.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemClock;

impl Clock for SystemClock {
    #[expect(clippy::disallowed_methods, reason = "this is the real clock")]
    fn now(&self) -> Timestamp {
        Timestamp::now()
    }

    fn jump(&self) -> Jump {
        let timer = cancel_on_set_timer();
        Box::pin(async move {
            let jumped = match timer {
                Ok(timer) => wait_for_cancel(timer).await,
                Err(error) => Err(error),
            };
            if let Err(error) = jumped {
                tracing::debug!(%error, "failed to watch for clock jumps");
                std::future::pending::<()>().await;
            }
        })
    }
}

/// Creates a timerfd that never expires but is cancelled when the clock is set (`TFD_TIMER_CANCEL_ON_SET`).
fn cancel_on_set_timer() -> io::Result<OwnedFd> {
    let timer = timerfd_create(TimerfdClockId::Realtime, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
    let zero = Timespec { tv_sec: 0, tv_nsec: 0 };
    let never = Itimerspec { it_interval: zero, it_value: Timespec { tv_sec: i64::MAX, ..zero } };
    timerfd_settime(&timer, TimerfdTimerFlags::ABSTIME | TimerfdTimerFlags::CANCEL_ON_SET, &never)?;
    Ok(timer)
}

async fn wait_for_cancel(timer: OwnedFd) -> io::Result<()> {
    // SAFETY: an `OwnedFd` keeps its descriptor open until it is dropped, and nothing here can replace it.
    let timer = unsafe { AsyncFd::register_with_interest(timer, Interest::READABLE) }?;
    loop {
        let mut ready = timer.readable().await?;
        match rustix::io::read(timer.get_ref(), &mut [0; 8]) {
            Err(Errno::AGAIN) => ready.clear_ready(),
            Err(Errno::INTR) => {}
            _cancelled => return Ok(()),
        }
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
