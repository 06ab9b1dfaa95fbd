//! Rates that are sampled only when they are queried.

use std::time::Duration;

use tokio::time::Instant;

use crate::stats::Load;

/// The shortest period over which a rate is averaged.
const WINDOW_MIN: Duration = Duration::from_secs(10);

/// Derives a rate from a counter, using the values that earlier queries saw.
#[derive(Debug, Clone, Copy)]
pub struct Meter {
    older: (Instant, u64),
    newer: (Instant, u64),
}

impl Meter {
    /// For a counter that started at zero `age` ago.
    pub fn new(age: Duration) -> Self {
        let now = Instant::now();
        let start = (now.checked_sub(age).unwrap_or(now), 0);
        Self { older: start, newer: start }
    }

    /// Returns the load, given the counter's current `total`. The rate is rounded up, so that rare events are not lost.
    pub fn measure(&mut self, total: u64, active: u64) -> Load {
        let now = Instant::now();
        if now - self.newer.0 >= WINDOW_MIN {
            self.older = std::mem::replace(&mut self.newer, (now, total));
        }

        // A younger counter had no events before it started, so its first ones do not appear as a spike.
        let window = (now - self.older.0).max(WINDOW_MIN);
        let rate = (u128::from(total.saturating_sub(self.older.1)) * 1_000_000).div_ceil(window.as_millis());
        Load { rate_millis: rate.try_into().unwrap_or(u64::MAX), window_seconds: window.as_secs(), active }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    async fn after(seconds: u64, meter: &mut Meter, total: u64) -> (u64, u64) {
        advance(Duration::from_secs(seconds)).await;
        let load = meter.measure(total, 0);
        (load.rate_millis, load.window_seconds)
    }

    #[tokio::test(start_paused = true)]
    async fn rate_covers_the_time_since_a_query_that_is_old_enough() {
        let mut meter = Meter::new(Duration::ZERO);

        assert_eq!(after(0, &mut meter, 5).await, (500, 10), "a young counter has the minimum window");
        assert_eq!(after(15, &mut meter, 30).await, (2000, 15));
        assert_eq!(after(1, &mut meter, 32).await, (2000, 16), "another client's query does not shorten the window");
        assert_eq!(after(14, &mut meter, 45).await, (1000, 15));
        assert_eq!(after(15, &mut meter, 45).await, (0, 15));
        assert_eq!(after(5000, &mut meter, 46).await, (1, 5000), "one event is never rounded to zero");
    }

    #[tokio::test(start_paused = true)]
    async fn counter_reset_is_not_a_spike() {
        let mut meter = Meter::new(Duration::ZERO);
        after(15, &mut meter, 9000).await;

        assert_eq!(after(15, &mut meter, 15).await, (0, 15));
        assert_eq!(after(15, &mut meter, 30).await, (1000, 15));
    }
}
