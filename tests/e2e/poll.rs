//! Polling, for conditions that have no event to wait on.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Default timeout of every wait. Only a hang should reach it.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Delay between attempts, which leaves the CPU to the processes under test.
const INTERVAL: Duration = Duration::from_millis(10);

/// Retries `attempt` until it succeeds. Returns its last error once `timeout` has elapsed.
pub fn poll<T, E>(timeout: Duration, mut attempt: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => thread::sleep(INTERVAL),
            result => return result,
        }
    }
}
