//! Timeouts that name what was awaited.

use std::time::Duration;

use crate::error::BenchError;

/// The longest that one step may take. A step that grows with the benchmark's size gets this long between two signs of progress.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Awaits `future` for at most [`DEADLINE`]. `what` names the awaited event in the timeout error.
pub async fn with_deadline<T>(
    what: &str,
    future: impl Future<Output = Result<T, BenchError>>,
) -> Result<T, BenchError> {
    with_timeout(DEADLINE, what, future).await
}

/// Like [`with_deadline`], for a step that is known to be slow.
pub async fn with_timeout<T>(
    timeout: Duration,
    what: &str,
    future: impl Future<Output = Result<T, BenchError>>,
) -> Result<T, BenchError> {
    let timed_out = |_| BenchError::Timeout(what.to_owned(), timeout.as_secs());
    tokio::time::timeout(timeout, future).await.map_err(timed_out)?
}

/// Names the next event of a wait for `total` of them.
pub fn next_of(what: &str, done: usize, total: usize) -> String {
    format!("more {what}, with {done} of {total}")
}
