//! The schedules of cron triggers.

use chrono::DateTime;
use croner::{Cron, parser::CronParser};

const EXPRESSION_BYTES_MAX: usize = 1024;

/// A cron expression in UTC: `[SECOND] MINUTE HOUR DAY MONTH WEEKDAY [YEAR]`.
#[derive(Debug, Clone)]
pub struct CronSchedule(Box<Cron>);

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
    /// Fails if the expression is malformed.
    pub fn parse(expression: &str) -> Result<Self, CronError> {
        if expression.len() > EXPRESSION_BYTES_MAX {
            return Err(CronError::TooLong);
        }
        let parsed = CronParser::builder().sloppy_ranges(true).build().parse(expression);
        parsed.map(|cron| Self(Box::new(cron))).map_err(|error| CronError::Syntax(expression.to_owned(), error))
    }

    /// Returns the first tick after `time`, in Unix seconds, or `None` if there is none.
    pub fn next_after(&self, time: i64) -> Option<i64> {
        Some(self.0.find_next_occurrence(&DateTime::from_timestamp(time, 0)?, false).ok()?.timestamp())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seconds_are_optional() {
        for (expression, next) in [("1/2 * * * * *", Some(3)), ("*/5 * * * *", Some(300)), ("0 0 31 2 *", None)] {
            assert_eq!(CronSchedule::parse(expression).expect("valid").next_after(1), next, "{expression}");
        }
    }
}
