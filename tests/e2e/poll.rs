//! Polling, for conditions that have no event to wait on.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Default timeout of every wait. Only a hang should reach it.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Bounds of the delay between attempts. Many of them start kubectl, which competes with the processes under test for the CPU.
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Retries `attempt` until it succeeds. Returns its last error once `timeout` has elapsed.
pub fn poll<T, E>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let started = Instant::now();
    loop {
        match attempt() {
            // In proportion to the time spent, so that a short wait ends promptly.
            Err(_) if started.elapsed() < timeout => {
                thread::sleep((started.elapsed() / 4).clamp(INTERVAL_MIN, INTERVAL_MAX));
            }
            result => return result,
        }
    }
}
