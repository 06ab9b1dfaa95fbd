//! The maintenance window, outside which no host starts to upgrade, and no wave of a rollout starts.

use std::time::Duration;

use apimachinery::cron::{self, Schedule, ScheduleError};
use jiff::{Timestamp, tz::TimeZone};
use serde::{Deserialize, Serialize};

/// A recurring period.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Window {
    /// The starts, in the syntax of a CronJob's schedule. They are in UTC unless there is a `CRON_TZ=` prefix.
    pub schedule: String,
    /// The length of each period.
    pub seconds: u64,
}

/// The reason that a [`Window`] never opens.
#[derive(Debug, thiserror::Error)]
pub enum WindowError {
    /// The schedule is malformed.
    #[error(transparent)]
    Schedule(#[from] ScheduleError),
    /// The schedule's prefix names no time zone.
    #[error("unknown time zone {0:?}")]
    TimeZone(String),
    /// The schedule is an interval, which has no fixed starts.
    #[error("@every is not supported")]
    Interval,
    /// The window has no length, or its schedule matches no date.
    #[error("the window never opens")]
    Never,
}

/// The current period of a [`Window`], or else the next one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Period {
    start: Timestamp,
    end: Timestamp,
}

impl Window {
    /// Creates a window that opens at some time after `now`.
    ///
    /// # Errors
    /// Fails if it would not.
    pub fn new(schedule: String, length: Duration, now: Timestamp) -> Result<Self, WindowError> {
        let window = Self { schedule, seconds: length.as_secs() };
        window.period(now)?;
        Ok(window)
    }

    /// Returns the reason to wait, or `None` while the window is open.
    pub fn obstacle(&self, now: Timestamp) -> Option<String> {
        match self.period(now) {
            Ok(period) if period.start <= now => None,
            Ok(period) => Some(format!("waiting for the maintenance window at {}", period.start)),
            Err(error) => Some(format!("invalid maintenance window: {error}")),
        }
    }

    /// Returns the time until the window opens or closes, or `None` if it is invalid.
    pub fn until_change(&self, now: Timestamp) -> Option<Duration> {
        let Period { start, end } = self.period(now).ok()?;
        now.duration_until(if start > now { start } else { end }).try_into().ok()
    }

    fn period(&self, now: Timestamp) -> Result<Period, WindowError> {
        let (zone, fields) = cron::split_time_zone(&self.schedule);
        let zone =
            zone.map_or(Ok(TimeZone::UTC), |name| cron::time_zone(name).ok_or(WindowError::TimeZone(name.into())))?;
        let schedule @ Schedule::Calendar(_) = Schedule::parse(fields)? else { return Err(WindowError::Interval) };

        let length = Duration::from_secs(self.seconds);
        let find = || {
            let start = schedule.next(now.checked_sub(length).ok()?, &zone)?;
            Some(Period { start, end: start.checked_add(length).ok()? })
        };
        find().filter(|_| !length.is_zero()).ok_or(WindowError::Never)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOURS_4: Duration = Duration::from_secs(4 * 3600);

    fn time(text: &str) -> Timestamp {
        text.parse().expect("valid time")
    }

    #[test]
    fn period_is_the_current_one_until_it_ends() {
        let window = Window { schedule: "CRON_TZ=Europe/Berlin 0 23 * * *".to_owned(), seconds: HOURS_4.as_secs() };
        let start = |now| window.period(time(now)).expect("a period").start;

        assert_eq!(start("2027-01-10T21:59:59Z"), time("2027-01-10T22:00:00Z"));
        assert_eq!(start("2027-01-11T01:59:59Z"), time("2027-01-10T22:00:00Z"));
        assert_eq!(start("2027-01-11T02:00:00Z"), time("2027-01-11T22:00:00Z"));
        assert_eq!(start("2027-07-10T12:00:00Z"), time("2027-07-10T21:00:00Z"));
    }

    #[test]
    fn window_that_never_opens_is_rejected() {
        let new = |schedule: &str, length| Window::new(schedule.to_owned(), length, time("2027-01-01T00:00:00Z"));

        assert!(matches!(new("0 2 31 2 *", HOURS_4), Err(WindowError::Never)));
        assert!(matches!(new("0 2 * * *", Duration::ZERO), Err(WindowError::Never)));
        assert!(matches!(new("0 2 * * *", Duration::MAX), Err(WindowError::Never)));
        assert!(matches!(new("@every 1h", HOURS_4), Err(WindowError::Interval)));
        assert!(matches!(new("CRON_TZ=Mars 0 2 * * *", HOURS_4), Err(WindowError::TimeZone(_))));
        assert!(matches!(new("nightly", HOURS_4), Err(WindowError::Schedule(_))));
    }
}
