//! A forward correction of [`SystemClock`](super::SystemClock) within this process, for hosts that have no time source.
//!
//! The system clock is never set. The correction ends as soon as something else sets it.

use std::{
    sync::{
        LazyLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Instant,
};

use jiff::{SignedDuration, Timestamp};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

/// Smaller differences between two clocks are ignored.
pub const TOLERANCE: SignedDuration = SignedDuration::from_secs(5);

static CORRECTION: Mutex<Option<Correction>> = Mutex::new(None);
/// Whether [`CORRECTION`] is set, so that reading an uncorrected clock takes no lock.
static IS_CORRECTED: AtomicBool = AtomicBool::new(false);
static CHANGES: LazyLock<watch::Sender<()>> = LazyLock::new(watch::Sender::default);
static SUSPECTED_SKEW: Notify = Notify::const_new();

/// A simultaneous reading of the uncorrected system clock and the monotonic clock.
#[derive(Debug, Clone, Copy)]
pub struct Reading {
    /// The system clock.
    pub system: Timestamp,
    /// The monotonic clock.
    pub monotonic: Instant,
}

impl Reading {
    /// Reads both clocks.
    pub fn now() -> Self {
        Self { system: system_time(), monotonic: Instant::now() }
    }

    /// Returns the monotonic time since `earlier`.
    pub fn elapsed_since(self, earlier: Self) -> SignedDuration {
        self.monotonic.saturating_duration_since(earlier.monotonic).try_into().unwrap_or_default()
    }

    /// Whether the system clock was set, or the host suspended, since `earlier`.
    pub fn has_stepped_since(self, earlier: Self) -> bool {
        (self.system.duration_since(earlier.system) - self.elapsed_since(earlier)).abs() > TOLERANCE
    }
}

#[derive(Clone, Copy)]
struct Correction {
    offset: SignedDuration,
    since: Reading,
}

/// Returns how far the process's clock is ahead of the system clock, and so of the times that other processes report.
pub fn offset() -> SignedDuration {
    if !IS_CORRECTED.load(Ordering::Relaxed) {
        return SignedDuration::ZERO;
    }

    let mut correction = CORRECTION.lock();
    if correction.is_some_and(|correction| Reading::now().has_stepped_since(correction.since)) {
        replace(&mut correction, None);
    }
    correction.map_or(SignedDuration::ZERO, |correction| correction.offset)
}

/// Puts the process's clock `new_offset` ahead of the system clock, for as long as that has not stepped `since`. An
/// offset within [`TOLERANCE`], or a negative one, removes the correction. Returns whether the clock has changed.
pub fn set(new_offset: SignedDuration, since: Reading) -> bool {
    let new = (new_offset > TOLERANCE).then_some(Correction { offset: new_offset, since });
    let has_changed = (new.map_or(SignedDuration::ZERO, |new| new.offset) - offset()).abs() > TOLERANCE;
    if has_changed {
        replace(&mut CORRECTION.lock(), new);
    }
    has_changed
}

/// Reports a sign that this host's clock differs from another's, such as a certificate that is not yet valid.
pub fn suspect_skew() {
    SUSPECTED_SKEW.notify_one();
}

/// Resolves after a call of [`suspect_skew`]. Each call wakes one waiter.
pub async fn skew_suspected() {
    SUSPECTED_SKEW.notified().await;
}

/// Whether NTP has synchronized the system clock, by the criterion of `timedatectl`. Returns `None` if a seccomp filter
/// denies the syscall.
#[cfg(target_os = "linux")]
pub fn is_synchronized() -> Option<bool> {
    const MAX_ERROR_MICROSECONDS: nix::libc::c_long = 16_000_000;
    // SAFETY: `timex` consists of integers, and the pointer is valid for the call. With `modes` of zero, it only reads.
    let state = unsafe {
        let mut state: nix::libc::timex = std::mem::zeroed();
        (nix::libc::adjtimex(&raw mut state) >= 0).then_some(state)
    }?;

    // The status applies to the kernel's time, which is not the process's under a library such as libfaketime.
    let difference = i128::from(state.time.tv_sec) - i128::from(system_time().as_second());
    Some(state.maxerror < MAX_ERROR_MICROSECONDS && difference.abs() <= i128::from(TOLERANCE.as_secs()))
}

pub(super) fn now() -> Timestamp {
    let system = system_time();
    system.checked_add(offset()).unwrap_or(system)
}

pub(super) fn subscribe() -> watch::Receiver<()> {
    CHANGES.subscribe()
}

fn replace(correction: &mut Option<Correction>, new: Option<Correction>) {
    *correction = new;
    IS_CORRECTED.store(new.is_some(), Ordering::Relaxed);
    CHANGES.send_replace(());
}

#[expect(clippy::disallowed_methods, reason = "this is the real clock")]
fn system_time() -> Timestamp {
    Timestamp::now()
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::clock::{Clock, SystemClock};

    #[tokio::test]
    async fn correction_lasts_until_the_system_clock_is_set() {
        let day = SignedDuration::from_hours(24);
        let start = Reading::now();
        assert!(!set(-day, start), "the clock is never put back");

        let jump = SystemClock.jump();
        assert!(set(day, start));
        assert!(jump.now_or_never().is_some());
        assert!(SystemClock.now() >= start.system + day);
        assert!(!set(day + SignedDuration::from_secs(1), start));

        let before_step = Reading { system: start.system + day, ..start };
        assert!(set(day * 2, before_step));
        assert_eq!(offset(), SignedDuration::ZERO);
    }
}
