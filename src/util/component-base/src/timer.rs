//! Timers on the monotonic clock.

use tokio::time::{Instant, sleep_until};

/// Sleeps until `deadline`, or forever if it is `None`.
pub async fn sleep_until_some(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
