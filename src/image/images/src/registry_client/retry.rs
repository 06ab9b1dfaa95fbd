//! Retries the requests that a registry answers with 429 or 5xx.

use std::time::Duration;

use component_base::Backoff;
use image_reference::Reference;

use super::{CONNECT_TIMEOUT, failure::RequestError};

/// The delays before the retries of a request, unless `Retry-After` is longer.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));
const RETRIES_MAX: u32 = 4;
/// A longer `Retry-After` fails the request, so that the user sees the cause.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// Sends a request for `image` with a timeout, and again after a transient error response.
pub async fn with_retries<T, F>(
    image: &Reference,
    idle_timeout: Duration,
    request: impl Fn() -> F,
) -> Result<T, RequestError>
where
    F: Future<Output = Result<T, RequestError>>,
{
    let mut backoff = BACKOFF;
    loop {
        let error = match tokio::time::timeout(idle_timeout + CONNECT_TIMEOUT, request()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error,
            Err(_) => return Err(RequestError::timeout()),
        };

        let Some(response) = error.transient_response() else { return Err(error) };
        let retry_after = response.retry_after.unwrap_or_default();
        if backoff.failures() == RETRIES_MAX || retry_after > RETRY_AFTER_MAX {
            return Err(error);
        }

        let delay = backoff.next_delay().max(retry_after);
        tracing::debug!(%image, %error, ?delay, "retrying registry request");
        tokio::time::sleep(delay).await;
    }
}
