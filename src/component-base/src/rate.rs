//! Per-second rates of monotonic counters, such as a container's CPU time.

use std::time::Duration;

/// The sampling interval. Once enough samples exist, a rate covers between one and two intervals.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);

/// The last two samples of a monotonic counter. Rates are measured from the older one, so they do not depend on how
/// often they are queried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateWindow {
    older: Sample,
    newer: Sample,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Sample {
    at_ns: i64,
    value: u64,
}

impl RateWindow {
    /// Starts with the counter at `value` at `at_ns`, in nanoseconds since the Unix epoch.
    pub fn new(at_ns: i64, value: u64) -> Self {
        let first = Sample { at_ns, value };
        Self { older: first, newer: first }
    }

    /// Records a sample. Call it every [`SAMPLE_INTERVAL`].
    pub fn add(&mut self, at_ns: i64, value: u64) {
        self.older = std::mem::replace(&mut self.newer, Sample { at_ns, value });
    }

    /// Returns the increase per second, given the counter's `value` at `at_ns`, or `None` if no time has elapsed.
    pub fn rate(&self, at_ns: i64, value: u64) -> Option<u64> {
        let elapsed = at_ns.checked_sub(self.older.at_ns).and_then(|elapsed| u64::try_from(elapsed).ok());
        let increase = u128::from(value.saturating_sub(self.older.value));
        u64::try_from((increase * 1_000_000_000).checked_div(u128::from(elapsed?))?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: i64 = 1_000_000_000;

    #[test]
    fn rate_is_per_second_since_older_sample() {
        let mut window = RateWindow::new(0, 0);
        assert_eq!(window.rate(0, 5), None);
        assert_eq!(window.rate(-1, 5), None, "the clock went backwards");
        assert_eq!(window.rate(2 * SECOND, 10), Some(5));
        window.add(10 * SECOND, 100);
        assert_eq!(window.rate(11 * SECOND, 110), Some(10));
        window.add(20 * SECOND, 100);
        assert_eq!(window.rate(21 * SECOND, 100), Some(0), "usage before the older sample is ignored");
    }
}
