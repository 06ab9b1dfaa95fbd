//! The `Retry-After` header, which is a number of seconds or a date.

use std::time::Duration;

use http::{HeaderMap, HeaderName, header};
use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};

/// Returns the delay if it is a number of seconds, which is the only form that client-go accepts.
pub fn seconds(headers: &HeaderMap) -> Option<Duration> {
    headers.get(header::RETRY_AFTER)?.to_str().ok()?.parse().ok().map(Duration::from_secs)
}

/// Returns the delay in either form, or `None` for a date in the past. A date counts from the response's `Date`, because this
/// host's clock may be wrong.
pub fn delay(headers: &HeaderMap) -> Option<Duration> {
    seconds(headers)
        .or_else(|| date(headers, header::RETRY_AFTER)?.duration_since(date(headers, header::DATE)?).try_into().ok())
}

/// Like [`delay`], but a date counts from `now` if the response has no `Date`, and one in the past is a delay of zero.
pub fn delay_at(headers: &HeaderMap, now: Timestamp) -> Option<Duration> {
    seconds(headers).or_else(|| {
        let sent = date(headers, header::DATE).unwrap_or(now);
        Some(date(headers, header::RETRY_AFTER)?.duration_since(sent).try_into().unwrap_or_default())
    })
}

fn date(headers: &HeaderMap, name: HeaderName) -> Option<Timestamp> {
    DateTimeParser::new().parse_timestamp(headers.get(name)?.to_str().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date_on_the_servers_clock() {
        let parse = |value: &str| {
            let date = "Wed, 21 Oct 2015 07:28:00 GMT".parse().unwrap();
            let headers = HeaderMap::from_iter([(header::RETRY_AFTER, value.parse().unwrap()), (header::DATE, date)]);
            delay(&headers).map(|delay| delay.as_secs())
        };
        assert_eq!(["7", "Wed, 21 Oct 2015 07:28:30 GMT"].map(parse), [Some(7), Some(30)]);
        assert_eq!(["-1", "soon", "Wed, 21 Oct 2015 07:00:00 GMT"].map(parse), [None; 3]);
    }
}
