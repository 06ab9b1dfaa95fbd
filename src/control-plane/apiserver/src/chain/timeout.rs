//! The timeout of requests that are not long-running. A client can shorten it with the `timeout` query parameter.

use std::time::Duration;

use apimachinery::{duration, gotext, status::Status};
use http::Uri;

use crate::{fail, query::Query};

/// The default of kube-apiserver's `--request-timeout`.
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the timeout of a request. A `timeout` parameter that is not positive or is above the maximum selects the maximum.
///
/// # Errors
/// Returns 400 if the parameter is not a Go duration.
pub fn of_request(uri: &Uri) -> Result<Duration, Box<Status>> {
    let query = Query::from_uri(uri);
    let Some(text) = query.text("timeout") else { return Ok(MAX_TIMEOUT) };
    let nanos = duration::parse_go(text).ok_or_else(|| {
        let lacks_unit =
            duration::parse_go(&format!("{text}s")).is_some() && text.ends_with(|last: char| last.is_ascii_digit());
        let cause = if lacks_unit { "missing unit in duration" } else { "invalid duration" };
        Status::bad_request(format!(
            "invalid timeout specified in the request URL - time: {cause} {}",
            gotext::quote(text)
        ))
    })?;

    let requested = u64::try_from(nanos).ok().filter(|nanos| *nanos > 0).map(Duration::from_nanos);
    Ok(requested.map_or(MAX_TIMEOUT, |requested| requested.min(MAX_TIMEOUT)))
}

/// Builds the 504 for a request that has exceeded `timeout`.
pub fn exceeded(timeout: Duration) -> Status {
    fail::timeout(format!(
        "request did not complete within the allotted timeout of {timeout:?}; the work it began may still complete"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(value: &str) -> Result<Duration, String> {
        of_request(&format!("/version?timeout={value}").parse().unwrap()).map_err(|status| status.message)
    }

    #[test]
    fn parameter_can_only_shorten_the_timeout() {
        assert_eq!(parse("1.5s"), Ok(Duration::from_millis(1500)));
        for value in ["", "0s", "-1s", "3m"] {
            assert_eq!(parse(value), Ok(MAX_TIMEOUT), "{value}");
        }
    }

    #[test]
    fn invalid_parameter_is_rejected() {
        let error = |cause: &str| Err(format!("invalid timeout specified in the request URL - time: {cause}"));
        assert_eq!(parse("soon"), error("invalid duration \"soon\""));
        assert_eq!(parse("5"), error("missing unit in duration \"5\""));
    }
}
