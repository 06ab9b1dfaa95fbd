//! Formatting and parsing of durations: the ages that `kubectl get` prints, and Go's `time.Duration` syntax.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::Value;

/// A setting that [`parse`] rejects.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid duration {0:?}: expected a value such as 90s, 1m30s or 2h")]
pub struct InvalidDuration(String);

/// Formats an age with two or three significant figures, such as `5m3s`, `47h` or `3d4h` (upstream: `HumanDuration`).
/// An age more than a second in the future is `<invalid>`.
pub fn human(seconds: i64) -> String {
    match seconds {
        ..-1 => return "<invalid>".into(),
        -1 => return "0s".into(),
        0..120 => return format!("{seconds}s"),
        _ => {}
    }

    let two_units = |large: i64, unit: char, small: i64, small_unit: char| {
        if small == 0 { format!("{large}{unit}") } else { format!("{large}{unit}{small}{small_unit}") }
    };
    let minutes = seconds / 60;
    let hours = seconds / 3600;
    if minutes < 10 {
        two_units(minutes, 'm', seconds % 60, 's')
    } else if minutes < 180 {
        format!("{minutes}m")
    } else if hours < 8 {
        two_units(hours, 'h', minutes % 60, 'm')
    } else if hours < 48 {
        format!("{hours}h")
    } else if hours < 24 * 8 {
        two_units(hours / 24, 'd', hours % 24, 'h')
    } else if hours < 24 * 365 * 2 {
        format!("{}d", hours / 24)
    } else if hours < 24 * 365 * 8 {
        two_units(hours / 24 / 365, 'y', hours / 24 % 365, 'd')
    } else {
        format!("{}y", hours / 24 / 365)
    }
}

/// Formats the age of an RFC 3339 timestamp at `now`. A missing or malformed timestamp is `<unknown>`.
pub fn since(time: Option<&Value>, now: Timestamp) -> String {
    let time = time.and_then(Value::as_str).and_then(|text| text.parse::<Timestamp>().ok());
    match time {
        None => "<unknown>".into(),
        Some(time) => human(whole_seconds(time, now)),
    }
}

/// Returns the seconds from `from` to `to`, truncated towards zero.
pub fn whole_seconds(from: Timestamp, to: Timestamp) -> i64 {
    to.duration_since(from).as_secs()
}

/// Formats nanoseconds as Go's `Duration.String` does: `1h0m0s`, `1.5s`, `300ms`.
pub fn format_go(nanos: i64) -> String {
    let sign = if nanos < 0 { "-" } else { "" };
    let size = nanos.unsigned_abs();
    let decimal = |size: u64, unit: u64, suffix: &str| {
        let whole = size / unit;
        let rest = size % unit;
        if rest == 0 {
            return format!("{whole}{suffix}");
        }
        let width = unit.ilog10() as usize;
        let fraction = format!("{rest:0width$}");
        format!("{whole}.{}{suffix}", fraction.trim_end_matches('0'))
    };

    let text = match size {
        0 => "0s".into(),
        1..1_000 => format!("{size}ns"),
        1_000..1_000_000 => decimal(size, 1_000, "µs"),
        1_000_000..1_000_000_000 => decimal(size, 1_000_000, "ms"),
        _ => {
            let minutes = size / 60_000_000_000;
            let seconds = decimal(size % 60_000_000_000, 1_000_000_000, "s");
            match (minutes / 60, minutes % 60) {
                (0, 0) => seconds,
                (0, minutes) => format!("{minutes}m{seconds}"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}"),
            }
        }
    };
    format!("{sign}{text}")
}

/// Parses a setting in Go's syntax, such as `90s`, `1m30s` or `0`.
///
/// # Errors
/// Fails if the duration is malformed or negative.
pub fn parse(text: &str) -> Result<Duration, InvalidDuration> {
    let nanos = parse_go(text).and_then(|nanos| u64::try_from(nanos).ok());
    nanos.map(Duration::from_nanos).ok_or_else(|| InvalidDuration(text.to_owned()))
}

/// Parses the syntax of Go's `time.ParseDuration` into nanoseconds. Returns `None` on a syntax error or overflow.
pub fn parse_go(text: &str) -> Option<i64> {
    let (negative, mut rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    if rest == "0" {
        return Some(0);
    }
    if rest.is_empty() {
        return None;
    }

    let mut total = 0_i128;
    while !rest.is_empty() {
        let number;
        (number, rest) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let unit;
        (unit, rest) = rest.split_at(rest.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(rest.len()));
        let unit: i128 = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            _ => return None,
        };

        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        if whole.is_empty() && fraction.is_empty() || fraction.contains('.') {
            return None;
        }
        let whole: u64 = format!("0{whole}").parse().ok()?;
        let attos: u64 = format!("{fraction:0<18.18}").parse().ok()?;
        total = total.checked_add(i128::from(whole) * unit + i128::from(attos) * unit / 10_i128.pow(18))?;
    }

    i64::try_from(if negative { -total } else { total }).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_have_a_unit_and_are_not_negative() {
        for (text, seconds) in [("5m0s", 300), ("90s", 90), ("1h30m", 5_400), ("0", 0), ("0s", 0)] {
            assert_eq!(parse(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for text in ["5", "", "-1s"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn go_durations_are_exact_over_the_whole_range() {
        for (text, nanos) in [
            ("2562047h47m16.854775807s", Some(i64::MAX)),
            ("-2562047h47m16.854775808s", Some(i64::MIN)),
            ("2562047h47m16.854775808s", None),
            ("4.35s", Some(4_350_000_000)),
            ("1.h.5m", Some(3_630_000_000_000)),
            (".s", None),
            ("1.2.3s", None),
            ("1", None),
        ] {
            assert_eq!(parse_go(text), nanos, "{text}");
        }
    }

    #[test]
    fn ages_match_kubectl() {
        let cases = [
            (-5, "<invalid>"),
            (-1, "0s"),
            (0, "0s"),
            (119, "119s"),
            (120, "2m"),
            (303, "5m3s"),
            (10 * 60 + 5, "10m"),
            (179 * 60, "179m"),
            (180 * 60, "3h"),
            (190 * 60, "3h10m"),
            (8 * 3600 + 60, "8h"),
            (47 * 3600, "47h"),
            (48 * 3600, "2d"),
            (76 * 3600, "3d4h"),
            (24 * 8 * 3600, "8d"),
            (24 * 365 * 2 * 3600, "2y"),
            (24 * (365 * 3 + 7) * 3600, "3y7d"),
            (24 * 365 * 9 * 3600, "9y"),
        ];
        for (seconds, text) in cases {
            assert_eq!(human(seconds), text, "of {seconds}");
        }
    }

    #[test]
    fn missing_timestamp_has_unknown_age() {
        assert_eq!(since(None, Timestamp::UNIX_EPOCH), "<unknown>");
        let time = Value::from("1970-01-01T00:00:00Z");
        assert_eq!(since(Some(&time), Timestamp::from_second(65).expect("in range")), "65s");
    }

    #[test]
    fn go_durations_round_trip() {
        for text in ["1h0m0s", "1.5s", "300ms", "2m30s", "0s", "-5s", "1ns"] {
            assert_eq!(format_go(parse_go(text).expect(text)), text);
        }
        assert_eq!(parse_go("5"), None);
        assert_eq!(parse_go(""), None);
        assert_eq!(parse_go("1x"), None);
    }
}
