//! The schedules of cron triggers.

use std::cmp::Ordering;

use croner::{
    CivilDate, CivilDateTime, CivilTime, Cron, CronDateTime, Resolution, Weekday,
    parser::{CronParser, FixedTimeRule},
};
use jiff::{
    SignedDuration, Timestamp, Zoned,
    civil::DateTime,
    tz::{AmbiguousOffset, Offset, TimeZone},
};

const EXPRESSION_BYTES_MAX: usize = 1024;

/// A cron expression: `[CRON_TZ=ZONE] [SECOND] MINUTE HOUR DAY MONTH WEEKDAY [YEAR]`.
#[derive(Debug, Clone)]
pub struct CronSchedule {
    cron: Box<Cron>,
    time_zone: Option<String>,
}

/// The days that match an expression that restricts both the day of the month and the weekday.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DayMatch {
    /// Those that match either field, as in a crontab.
    Either,
    /// Those that match both fields, as in Spin.
    Both,
}

/// An invalid cron expression.
#[derive(Debug, thiserror::Error)]
pub enum CronError {
    /// It does not parse.
    #[error("invalid cron expression {0:?}: {1}")]
    Syntax(String, croner::errors::CronError),
    /// It exceeds the length limit.
    #[error("invalid cron expression: longer than {EXPRESSION_BYTES_MAX} bytes")]
    TooLong,
}

impl CronSchedule {
    /// Parses an expression. As in Spin, `1/2` means every second value from 1 on.
    ///
    /// # Errors
    /// Fails if the expression is malformed. The name of its time zone is not checked.
    pub fn parse(expression: &str, days: DayMatch) -> Result<Self, CronError> {
        if expression.len() > EXPRESSION_BYTES_MAX {
            return Err(CronError::TooLong);
        }

        let prefixed = ["CRON_TZ=", "TZ="].into_iter().find_map(|prefix| expression.trim().strip_prefix(prefix));
        let (time_zone, fields) = match prefixed.and_then(|rest| rest.split_once(char::is_whitespace)) {
            Some((zone, fields)) if !zone.is_empty() => (Some(zone.to_owned()), fields),
            _ => (None, expression),
        };

        let parser = CronParser::builder()
            .sloppy_ranges(true)
            .dom_and_dow(days == DayMatch::Both)
            .fixed_time_rule(FixedTimeRule::NoWildcard)
            .build();
        let cron = parser.parse(fields).map_err(|error| CronError::Syntax(expression.to_owned(), error))?;
        Ok(Self { cron: Box::new(cron), time_zone })
    }

    /// Returns the name in the `CRON_TZ=` or `TZ=` prefix.
    pub fn time_zone(&self) -> Option<&str> {
        self.time_zone.as_deref()
    }

    /// Returns the first tick after `time`, in Unix seconds, or `None` if there is none.
    ///
    /// A time of day without `*` or `/` has one tick also if a DST change repeats or skips it: on the first pass, or at
    /// the end of the gap. Any other follows the wall clock.
    pub fn next_after(&self, time: i64, zone: &TimeZone) -> Option<i64> {
        let start = LocalTime(Timestamp::from_second(time).ok()?.to_zoned(zone.clone()));
        Some(self.cron.find_next_occurrence(&start, false).ok()?.0.timestamp().as_second())
    }
}

/// Adapts this version of jiff to croner. The casts are lossless, because both keep each field in its calendar range.
#[derive(Clone)]
struct LocalTime(Zoned);

impl CronDateTime for LocalTime {
    fn to_civil(&self) -> CivilDateTime {
        let Self(time) = self;
        CivilDateTime::new(
            CivilDate::from_parts_unchecked(time.year().into(), time.month() as u32, time.day() as u32),
            CivilTime::from_parts_unchecked(time.hour() as u32, time.minute() as u32, time.second() as u32),
        )
    }

    fn civil_weekday(&self) -> Weekday {
        Weekday::from_days_from_sunday(self.0.weekday().to_sunday_zero_offset() as u32)
    }

    fn resolve_civil(&self, civil: CivilDateTime) -> Result<Resolution<Self>, croner::errors::CronError> {
        let resolve = || {
            let [month, day, hour, minute, second] =
                [civil.month(), civil.day(), civil.hour(), civil.minute(), civil.second()].map(|field| field as i8);
            let time = DateTime::new(civil.year().try_into().ok()?, month, day, hour, minute, second, 0).ok()?;

            let zone = self.0.time_zone();
            let at = |offset: Offset| Some(Self(offset.to_timestamp(time).ok()?.to_zoned(zone.clone())));
            Some(match zone.to_ambiguous_timestamp(time).offset() {
                AmbiguousOffset::Unambiguous { offset } => Resolution::Single(at(offset)?),
                AmbiguousOffset::Fold { before, after } => Resolution::Ambiguous(at(before)?, at(after)?),
                AmbiguousOffset::Gap { .. } => Resolution::Gap,
            })
        };
        resolve().ok_or(croner::errors::CronError::InvalidTime)
    }

    fn checked_add_seconds(&self, seconds: i64) -> Option<Self> {
        self.0.checked_add(SignedDuration::from_secs(seconds)).ok().map(Self)
    }

    fn cmp_instant(&self, other: &Self) -> Ordering {
        self.0.timestamp().cmp(&other.0.timestamp())
    }
}

#[cfg(test)]
mod tests {
    use std::iter::successors;

    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    /// The POSIX rules of Berlin, New York, Santiago (changes at midnight) and Lord Howe (by half an hour).
    const ZONES: [&str; 4] = [
        "CET-1CEST,M3.5.0,M10.5.0/3",
        "EST5EDT,M3.2.0,M11.1.0",
        "<-04>4<-03>,M9.1.6/24,M4.1.6/24",
        "<+1030>-10:30<+11>-11,M10.1.0,M4.1.0",
    ];
    const DAY: i64 = 86_400;

    fn parse(expression: &str) -> CronSchedule {
        CronSchedule::parse(expression, DayMatch::Either).expect(expression)
    }

    /// Returns a zone, and a time in the two days before one of its DST changes.
    fn before_dst_change() -> impl Strategy<Value = (TimeZone, i64)> {
        (0..ZONES.len(), 1_700_000_000_i64..2_000_000_000, 1..2 * DAY).prop_map(|(zone, time, lead)| {
            let zone = TimeZone::posix(ZONES[zone]).unwrap();
            let change = zone.following(Timestamp::from_second(time).unwrap()).next().unwrap().timestamp();
            (zone, change.as_second() - lead)
        })
    }

    fn ticks(expression: &str, zone: &TimeZone, start: i64, count: usize) -> Vec<i64> {
        let schedule = parse(expression);
        successors(Some(start), |time| schedule.next_after(*time, zone)).skip(1).take(count).collect()
    }

    #[test]
    fn seconds_are_optional() {
        for (expression, next) in [("1/2 * * * * *", Some(3)), ("*/5 * * * *", Some(300)), ("0 0 31 2 *", None)] {
            assert_eq!(parse(expression).next_after(1, &TimeZone::UTC), next, "{expression}");
        }
    }

    #[test]
    fn prefix_names_the_time_zone() {
        assert_eq!(parse("CRON_TZ=Asia/Tokyo 0 9 * * *").time_zone(), Some("Asia/Tokyo"));
        assert_eq!(parse(" TZ=UTC\t@daily").time_zone(), Some("UTC"));
        assert_eq!(parse("0 9 * * *").time_zone(), None);
        for expression in ["TZ=UTC", "CRON_TZ= 0 9 * * *", "TZ=UTC TZ=UTC 0 9 * * *"] {
            assert!(CronSchedule::parse(expression, DayMatch::Either).is_err(), "{expression}");
        }
    }

    #[test]
    fn day_and_weekday_match_either_or_both() {
        // 1970 began on a Thursday.
        for (days, next) in [(DayMatch::Either, DAY), (DayMatch::Both, 4 * DAY)] {
            let schedule = CronSchedule::parse("0 0 1-7 * MON", days).unwrap();
            assert_eq!(schedule.next_after(1, &TimeZone::UTC), Some(next), "{days:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn daily_job_runs_once_a_day_across_a_dst_change(
            (zone, start) in before_dst_change(),
            hour in prop::sample::select(vec![0_i8, 1, 2, 3, 12, 23]),
            minute in 0_i8..60,
        ) {
            let ticks = ticks(&format!("{minute} {hour} * * *"), &zone, start, 4);
            prop_assert_eq!(ticks.len(), 4);

            let local = |time| Timestamp::from_second(time).unwrap().to_zoned(zone.clone());
            let mut date = local(ticks[0]).date();
            for tick in ticks {
                // The first instant at which the wall clock has reached the time.
                let due = date.at(hour, minute, 0, 0);
                prop_assert!(local(tick - 1).datetime() < due);
                prop_assert!(due <= local(tick).datetime());
                date = date.tomorrow().unwrap();
            }
        }

        #[test]
        fn interval_is_constant_across_a_dst_change((zone, start) in before_dst_change()) {
            let expected: Vec<_> = (1..=100).map(|index| (start / 1800 + index) * 1800).collect();
            prop_assert_eq!(ticks("*/30 * * * *", &zone, start, 100), expected);
        }

        #[test]
        fn replicas_that_start_at_different_times_agree_on_the_next_tick(
            (zone, start) in before_dst_change(),
            expression in prop::sample::select(vec!["30 2 * * *", "15,45 0-3 * * *", "*/20 1,2 * * *", "0 0 * * SUN"]),
            fraction in 0.0..1.0_f64,
        ) {
            let schedule = parse(expression);
            let mut previous = start;
            for tick in ticks(expression, &zone, start, 8) {
                let between = previous + ((tick - previous - 1) as f64 * fraction) as i64;
                prop_assert_eq!(schedule.next_after(between, &zone), Some(tick));
                previous = tick;
            }
        }
    }
}
