//! Timeouts that name what was awaited.

use std::time::Duration;

use crate::error::BenchError;

/// The longest that one step may take. A step that grows with the benchmark's size gets this long between two signs of progress.
pub const DEADLINE: Duration = Duration::from_secs(60);
/// The longest that a step may take whose duration is the result.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Ends an attempt that hangs, such as a request on a connection that predates a power cut.
const POLL_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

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

/// Repeats `attempt` until it returns a value, for at most [`DEADLINE`]. Errors are retried too.
pub async fn poll<T>(what: &str, attempt: impl AsyncFn() -> Result<Option<T>, BenchError>) -> Result<T, BenchError> {
    let mut last_error = None;
    let attempts = async {
        loop {
            match with_timeout(POLL_ATTEMPT_TIMEOUT, "a response", attempt()).await {
                Ok(Some(value)) => return Ok(value),
                Ok(None) => last_error = None,
                Err(error) => last_error = Some(error.to_string()),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let result = with_deadline(what, attempts).await;
    result.map_err(|error| error.with_details("last attempt", last_error.as_slice()))
}
