//! Polling, for conditions that have no event to wait on.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Default timeout of every wait. Only a hang should reach it.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Bounds of the delay between attempts.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_millis(200);
/// Upper bound after a slow attempt. Most of those start kubectl, which competes with the processes under test for CPU.
const SLOW_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Retries `attempt` until it succeeds. Returns its last error once `timeout` has elapsed.
pub fn poll<T, E>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let started = Instant::now();
    loop {
        let attempted = Instant::now();
        match attempt() {
            // In proportion to the time spent, so that a short wait ends promptly.
            Err(_) if started.elapsed() < timeout => {
                let max = (attempted.elapsed() * 4).clamp(INTERVAL_MAX, SLOW_INTERVAL_MAX);
                thread::sleep((started.elapsed() / 4).clamp(INTERVAL_MIN, max));
            }
            result => return result,
        }
    }
}
