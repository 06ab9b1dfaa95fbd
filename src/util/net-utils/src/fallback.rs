//! Races a preferred way to connect against a fallback, as Happy Eyeballs (RFC 8305) does.
//!
//! A NAT or a firewall usually drops a SYN silently, so waiting for the first attempt to fail would take too long.

use std::{pin::pin, time::Duration};

use tokio::time::timeout;

/// The time after which the fallback starts, unless the preferred attempt fails earlier.
const HEAD_START: Duration = Duration::from_millis(300);

/// Returns the first success. `fallback` is not polled if `preferred` succeeds promptly.
///
/// # Errors
/// Returns both errors if both attempts fail.
pub async fn with_fallback<T, P, F>(
    preferred: impl Future<Output = Result<T, P>>,
    fallback: impl Future<Output = Result<T, F>>,
) -> Result<T, (P, F)> {
    let mut preferred = pin!(preferred);
    let mut fallback = pin!(fallback);

    let result = match timeout(HEAD_START, &mut preferred).await {
        Ok(result) => result,
        Err(_) => tokio::select! {
            result = &mut preferred => result,
            result = &mut fallback => return match result {
                Ok(value) => Ok(value),
                Err(second) => preferred.await.map_err(|first| (first, second)),
            },
        },
    };
    match result {
        Ok(value) => Ok(value),
        Err(first) => fallback.await.map_err(|second| (first, second)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

    async fn attempt(name: &'static str, (millis, succeeds): (u64, bool)) -> Result<&'static str, &'static str> {
        sleep(Duration::from_millis(millis)).await;
        if succeeds { Ok(name) } else { Err(name) }
    }

    #[tokio::test(start_paused = true)]
    async fn first_success_wins_after_the_head_start() {
        for (preferred, fallback, expected, millis) in [
            ((200, true), (0, true), Ok("preferred"), 200),
            ((10, false), (20, true), Ok("fallback"), 30),
            ((900, true), (20, true), Ok("fallback"), 320),
            ((900, true), (20, false), Ok("preferred"), 900),
            ((400, false), (500, true), Ok("fallback"), 800),
            ((900, false), (20, false), Err(("preferred", "fallback")), 900),
        ] {
            let started = Instant::now();
            let result = with_fallback(attempt("preferred", preferred), attempt("fallback", fallback)).await;
            assert_eq!((result, started.elapsed().as_millis()), (expected, millis), "{preferred:?} {fallback:?}");
        }
    }
}
