//! Detects jumps of the wall clock.

use std::{io, os::fd::OwnedFd};

use rustix::{
    io::Errno,
    time::{Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime},
};
use tokio::io::{Interest, unix::AsyncFd};

use super::Jump;

pub(super) fn jump() -> Jump {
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
