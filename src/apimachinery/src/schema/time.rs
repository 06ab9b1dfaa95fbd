//! Parses and canonicalizes API timestamps, with the error messages of Go's `time.Parse`.

use jiff::{Timestamp, civil::DateTime, tz::Offset};

use super::UnmarshalError;

const SECONDS_LAYOUT: &str = "2006-01-02T15:04:05Z07:00";
const MICROS_LAYOUT: &str = "2006-01-02T15:04:05.000000Z07:00";

/// Parses an RFC 3339 timestamp and formats it in UTC with second precision.
///
/// # Errors
/// Returns Go's message for an invalid timestamp.
pub fn seconds(text: &str) -> Result<String, UnmarshalError> {
    Ok(crate::meta::time(parse(text, SECONDS_LAYOUT).map_err(UnmarshalError)?))
}

/// Returns whether [`seconds`] would return `text` unchanged.
pub(super) fn is_canonical(text: &str) -> bool {
    text.len() == "2006-01-02T15:04:05Z".len() && parse(text, SECONDS_LAYOUT).is_ok()
}

/// Parses an RFC 3339 timestamp with exactly six fractional digits and formats it in UTC.
pub(super) fn micros(text: &str) -> Result<String, String> {
    Ok(crate::meta::micro_time(parse(text, MICROS_LAYOUT)?))
}

struct Parser<'a> {
    layout: &'static str,
    text: &'a str,
    rest: &'a str,
}

impl Parser<'_> {
    fn parse_error(&self, element: &str) -> String {
        let (text, rest) = (crate::gotext::quote(self.text), crate::gotext::quote(self.rest));
        format!("parsing time {text} as \"{}\": cannot parse {rest} as \"{element}\"", self.layout)
    }

    fn range_error(&self, what: &str) -> String {
        format!("parsing time {}: {what} out of range", crate::gotext::quote(self.text))
    }

    fn digits(&mut self, count: usize, element: &str) -> Result<i64, String> {
        let number = self.rest.get(..count).filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()));
        let value = number.and_then(|digits| digits.parse().ok()).ok_or_else(|| self.parse_error(element))?;
        self.rest = &self.rest[count..];
        Ok(value)
    }

    fn literal(&mut self, literal: &str) -> Result<(), String> {
        self.rest = self.rest.strip_prefix(literal).ok_or_else(|| self.parse_error(literal))?;
        Ok(())
    }
}

fn parse(text: &str, layout: &'static str) -> Result<Timestamp, String> {
    let mut parser = Parser { layout, text, rest: text };
    let year = parser.digits(4, "2006")?;
    parser.literal("-")?;
    let month = parser.digits(2, "01")?;
    if !(1..=12).contains(&month) {
        return Err(parser.range_error("month"));
    }

    parser.literal("-")?;
    let day = parser.digits(2, "02")?;
    parser.literal("T")?;
    let hour = parser.digits(2, "15")?;
    if hour > 23 {
        return Err(parser.range_error("hour"));
    }

    parser.literal(":")?;
    let minute = parser.digits(2, "04")?;
    if minute > 59 {
        return Err(parser.range_error("minute"));
    }

    parser.literal(":")?;
    let second = parser.digits(2, "05")?;
    if second > 59 {
        return Err(parser.range_error("second"));
    }

    let nanos = fraction(&mut parser)?;
    let offset = offset(&mut parser)?;
    if !parser.rest.is_empty() {
        let (text, rest) = (crate::gotext::quote(text), crate::gotext::quote(parser.rest));
        return Err(format!("parsing time {text}: extra text: {rest}"));
    }

    let small = |value: i64| i8::try_from(value).expect("two digits fit");
    let year = i16::try_from(year).expect("four digits fit");
    let datetime = DateTime::new(year, small(month), small(day), small(hour), small(minute), small(second), nanos)
        .map_err(|_| parser.range_error("day"))?;
    let offset = Offset::from_seconds(offset).map_err(|_| parser.range_error("time zone offset"))?;
    // An offset can move the time before year 0, which RFC 3339 cannot express in UTC.
    let timestamp =
        offset.to_timestamp(datetime).ok().filter(|timestamp| Offset::UTC.to_datetime(*timestamp).year() >= 0);
    timestamp.ok_or_else(|| parser.range_error("year"))
}

fn fraction(parser: &mut Parser<'_>) -> Result<i32, String> {
    let fraction = parser.rest.strip_prefix(['.', ',']).map(|rest| {
        let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        &rest[..digits]
    });
    if parser.layout == MICROS_LAYOUT {
        let digits = fraction.filter(|digits| digits.len() == 6 && parser.rest.starts_with('.'));
        let digits = digits.ok_or_else(|| parser.parse_error(".000000"))?;
        parser.rest = &parser.rest[7..];
        return Ok(digits.parse::<i32>().expect("six digits fit") * 1000);
    }

    let Some(digits) = fraction.filter(|digits| !digits.is_empty()) else { return Ok(0) };
    parser.rest = &parser.rest[digits.len() + 1..];
    Ok(format!("{digits:0<9}")[..9].parse().expect("nine digits fit"))
}

fn offset(parser: &mut Parser<'_>) -> Result<i32, String> {
    if let Some(rest) = parser.rest.strip_prefix('Z') {
        parser.rest = rest;
        return Ok(0);
    }

    let bytes = parser.rest.as_bytes();
    let (true, Some(sign @ (b'+' | b'-')), Some(b':')) = (bytes.len() >= 6, bytes.first(), bytes.get(3)) else {
        return Err(parser.parse_error("Z07:00"));
    };
    let number = |from: usize| parser.rest.get(from..from + 2).and_then(|digits| digits.parse::<i32>().ok());
    let (Some(hours), Some(minutes)) = (number(1), number(4)) else { return Err(parser.parse_error("Z07:00")) };
    if hours > 24 {
        return Err(parser.range_error("time zone offset hour"));
    }
    if minutes > 60 {
        return Err(parser.range_error("time zone offset minute"));
    }

    let seconds = (hours * 60 + minutes) * 60;
    let offset = if *sign == b'-' { -seconds } else { seconds };
    parser.rest = &parser.rest[6..];
    Ok(offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_normalized_to_utc() {
        assert_eq!(seconds("2026-01-02T03:04:05+02:00").unwrap(), "2026-01-02T01:04:05Z");
        assert_eq!(seconds("2026-01-02T03:04:05.987Z").unwrap(), "2026-01-02T03:04:05Z");
        assert_eq!(micros("2026-01-02T03:04:05.123456Z").unwrap(), "2026-01-02T03:04:05.123456Z");
    }

    #[test]
    fn invalid_timestamps_have_go_messages() {
        for (text, message) in [
            ("nope", r#"parsing time "nope" as "2006-01-02T15:04:05Z07:00": cannot parse "nope" as "2006""#),
            ("", r#"parsing time "" as "2006-01-02T15:04:05Z07:00": cannot parse "" as "2006""#),
            ("2026-01-02", r#"parsing time "2026-01-02" as "2006-01-02T15:04:05Z07:00": cannot parse "" as "T""#),
            ("2026-13-02T00:00:00Z", r#"parsing time "2026-13-02T00:00:00Z": month out of range"#),
            ("0000-01-01T00:00:00+01:00", r#"parsing time "0000-01-01T00:00:00+01:00": year out of range"#),
            ("2026-02-30T00:00:00Z", r#"parsing time "2026-02-30T00:00:00Z": day out of range"#),
            ("2026-02-03T00:00:00Zx", r#"parsing time "2026-02-03T00:00:00Zx": extra text: "x""#),
        ] {
            assert_eq!(seconds(text).unwrap_err().to_string(), message);
        }

        let message = r#"parsing time "2026-01-02T03:04:05Z" as "2006-01-02T15:04:05.000000Z07:00": cannot parse "Z" as ".000000""#;
        assert_eq!(micros("2026-01-02T03:04:05Z").unwrap_err(), message);
    }
}
