//! Durations in the messages that mirror the upstream kubelet's.

use std::time::Duration;

use apimachinery::duration::format_go;

/// Formats a duration in Go syntax, truncated to milliseconds.
pub fn go_duration(duration: Duration) -> String {
    format_go(i64::try_from(duration.as_millis() * 1_000_000).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_formatted_like_go() {
        for (milliseconds, expected) in
            [(0, "0s"), (5, "5ms"), (1_250, "1.25s"), (2_000, "2s"), (61_500, "1m1.5s"), (300_000, "5m0s")]
        {
            assert_eq!(go_duration(Duration::from_millis(milliseconds)), expected);
        }
        assert_eq!(go_duration(Duration::from_micros(5_999)), "5ms");
    }
}
