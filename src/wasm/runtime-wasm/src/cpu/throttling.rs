//! CPU throttling statistics, with the meaning of those in a cgroup's `cpu.stat`.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// How often a container has reached its CPU limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Throttling {
    /// The quota periods in which the container was runnable.
    pub periods: u64,
    /// The periods in which it had to wait.
    pub throttled_periods: u64,
    /// The time for which it had to wait.
    pub throttled_time: Duration,
}

/// Counts periods from the attempts to run, and so needs no timer. Concurrent instances count once.
#[derive(Debug)]
pub(crate) struct PeriodCounter {
    period: Duration,
    origin: Instant,
    /// The indexes of the first periods that have not been counted as runnable and as throttled.
    next_runnable: u64,
    next_throttled: u64,
    throttled_until: Instant,
    totals: Throttling,
}

impl PeriodCounter {
    pub fn new(period: Duration, now: Instant, totals: Throttling) -> Self {
        Self { period, origin: now, next_runnable: 0, next_throttled: 0, throttled_until: now, totals }
    }

    pub fn totals(&self) -> Throttling {
        self.totals
    }

    /// Records an attempt to run at `now`, which is delayed by `wait` if it is throttled.
    pub fn record(&mut self, now: Instant, wait: Option<Duration>) {
        let until = now + wait.unwrap_or_default();
        let index = |time: Instant| ((time - self.origin).as_nanos() / self.period.as_nanos().max(1)) as u64;
        let first = index(now);
        let end = index(until) + 1;
        let count_new = |next: &mut u64| {
            let new = end.saturating_sub(first.max(*next));
            *next = end.max(*next);
            new
        };

        self.totals.periods += count_new(&mut self.next_runnable);
        if wait.is_some() {
            self.totals.throttled_periods += count_new(&mut self.next_throttled);
            self.totals.throttled_time += until.saturating_duration_since(now.max(self.throttled_until));
            self.throttled_until = until.max(self.throttled_until);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_periods_and_concurrent_waits_are_not_counted() {
        let origin = Instant::now();
        let ms = Duration::from_millis;
        let mut counter = PeriodCounter::new(ms(100), origin, Throttling::default());
        for (at, wait) in [(10, None), (20, None), (550, Some(100)), (560, Some(100)), (660, None)] {
            counter.record(origin + ms(at), wait.map(ms));
        }
        assert_eq!(counter.totals(), Throttling { periods: 3, throttled_periods: 2, throttled_time: ms(110) });
    }
}
