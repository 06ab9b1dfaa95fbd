//! CEL's timestamps. `jiff::Timestamp` ends a day before them, and 9999-12-31 is a common way to write "never".

use std::{cmp::Ordering, fmt, ops::RangeInclusive};

use jiff::{
    SignedDuration,
    civil::{Date, DateTime, Time},
    tz::TimeZone,
};

const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);
/// The years 1 to 9999, in seconds since the epoch.
const RANGE: RangeInclusive<i64> = -62_135_596_800..=253_402_300_799;
const NANOS_PER_SECOND: i128 = 1_000_000_000;

/// An instant, and the UTC offset that it was written with. The offset affects only formatting.
#[derive(Debug, Clone, Copy)]
pub struct Timestamp {
    seconds: i64,
    nanos: i32,
    offset_seconds: i32,
}

impl Timestamp {
    /// Returns `None` outside the years 1 to 9999.
    pub(crate) fn from_seconds(seconds: i64) -> Option<Self> {
        RANGE.contains(&seconds).then_some(Self { seconds, nanos: 0, offset_seconds: 0 })
    }

    /// Parses RFC 3339, with upper-case `T` and `Z`. The result may be out of range.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (date_time, rest) = text.split_at_checked(19)?;
        if !has_shape(date_time, "0000-00-00T00:00:00") {
            return None;
        }

        let (fraction, zone) = match rest.strip_prefix(['.', ',']) {
            Some(digits) => digits.split_at(digits.find(|c: char| !c.is_ascii_digit()).filter(|end| *end > 0)?),
            None => ("", rest),
        };
        let offset_seconds = match zone.split_at_checked(1)? {
            ("Z", "") => 0,
            (sign @ ("+" | "-"), offset) if has_shape(offset, "00:00") => {
                let (hours, minutes): (i32, i32) = (offset[..2].parse().ok()?, offset[3..].parse().ok()?);
                let seconds = (hours <= 24 && minutes <= 60).then_some(hours * 3600 + minutes * 60)?;
                if sign == "-" { -seconds } else { seconds }
            }
            _ => return None,
        };

        let part = |at: usize| text[at..at + 2].parse().ok();
        let date = Date::new(text[..4].parse().ok()?, part(5)?, part(8)?).ok()?;
        let local = date.to_datetime(Time::new(part(11)?, part(14)?, part(17)?, 0).ok()?);
        let seconds = local.duration_since(EPOCH).as_secs() - i64::from(offset_seconds);
        Some(Self { seconds, nanos: format!("{fraction:0<9.9}").parse().ok()?, offset_seconds })
    }

    pub(crate) fn is_in_range(self) -> bool {
        RANGE.contains(&self.seconds)
    }

    /// Returns the whole seconds since the epoch, rounded down.
    pub(crate) fn seconds(self) -> i64 {
        self.seconds
    }

    /// Returns the nanoseconds since the epoch.
    pub(crate) fn nanoseconds(self) -> i128 {
        i128::from(self.seconds) * NANOS_PER_SECOND + i128::from(self.nanos)
    }

    /// Returns `None` if the result is out of range.
    pub(crate) fn checked_add(self, nanos: i128) -> Option<Self> {
        let total = self.nanoseconds() + nanos;
        let seconds = i64::try_from(total.div_euclid(NANOS_PER_SECOND)).ok()?;
        let nanos = i32::try_from(total.rem_euclid(NANOS_PER_SECOND)).ok()?;
        Some(Self { seconds, nanos, ..self }).filter(|sum| sum.is_in_range())
    }

    /// Returns the wall-clock time in `zone`, or `None` after the year 9999.
    pub(crate) fn in_zone(self, zone: &TimeZone) -> Option<DateTime> {
        let instant = jiff::Timestamp::from_second(self.seconds).unwrap_or(jiff::Timestamp::MAX);
        self.at_offset(zone.to_offset(instant).seconds())
    }

    fn at_offset(self, offset_seconds: i32) -> Option<DateTime> {
        EPOCH.checked_add(SignedDuration::new(self.seconds + i64::from(offset_seconds), self.nanos)).ok()
    }
}

/// Whether `text` equals `shape`, in which `0` stands for any digit.
fn has_shape(text: &str, shape: &str) -> bool {
    let fits = |(byte, expected): (u8, u8)| if expected == b'0' { byte.is_ascii_digit() } else { byte == expected };
    text.len() == shape.len() && text.bytes().zip(shape.bytes()).all(fits)
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let minutes = self.offset_seconds.abs() / 60;
        let sign = if self.offset_seconds < 0 { '-' } else { '+' };
        match self.at_offset(self.offset_seconds).filter(|_| minutes != 0) {
            Some(local) => write!(f, "{local}{sign}{:02}:{:02}", minutes / 60, minutes % 60),
            None => write!(f, "{}Z", self.at_offset(0).unwrap_or(DateTime::MAX)),
        }
    }
}

impl Ord for Timestamp {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nanoseconds().cmp(&other.nanoseconds())
    }
}

impl PartialOrd for Timestamp {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Timestamp {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Timestamp {}
