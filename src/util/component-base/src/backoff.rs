//! Exponential backoff with jitter, for every retry loop.

use std::time::Duration;

use crate::{Entropy, OsEntropy};

/// The largest fraction by which jitter shortens a delay.
const JITTER: f64 = 0.25;

/// A delay that doubles with each consecutive failure, from `initial` up to `max`.
///
/// Each delay is shortened by a random fraction of up to a quarter, so that clients that failed together do not retry together.
/// It is never lengthened, so `max` is a true bound on the time between attempts.
///
/// ```no_run
/// # use std::time::Duration;
/// # async fn connect() -> std::io::Result<()> { Ok(()) }
/// # async fn example() {
/// let backoff = component_base::Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
/// backoff.retry(connect, |error| tracing::warn!(%error, "failed to connect; retrying")).await;
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    has_jitter: bool,
    failures: u32,
}

impl Backoff {
    /// Creates a backoff without failures. If `initial` exceeds `max`, every delay is `max`.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, has_jitter: true, failures: 0 }
    }

    /// Disables jitter, for delays that Kubernetes specifies or that users see in a status.
    #[must_use]
    pub const fn without_jitter(mut self) -> Self {
        self.has_jitter = false;
        self
    }

    /// Repeats `attempt` until it succeeds, and passes each error to `on_error`.
    pub async fn retry<T, E, F>(mut self, mut attempt: impl FnMut() -> F, mut on_error: impl FnMut(E)) -> T
    where
        F: Future<Output = Result<T, E>>,
    {
        loop {
            match attempt().await {
                Ok(output) => return output,
                Err(error) => on_error(error),
            }
            self.wait().await;
        }
    }

    /// Records a failure and sleeps until the next attempt is due.
    pub async fn wait(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }

    /// Records a failure and returns the time until the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.delay_after(self.failures)
    }

    /// Returns the delay after `failures` consecutive failures, for callers that keep their own count. 0 counts as 1.
    pub fn delay_after(&self, failures: u32) -> Duration {
        let delay = self.nominal_delay(failures);
        if !self.has_jitter {
            return delay;
        }

        // Not a `SharedEntropy`: nothing stored or reported depends on the value, and tests assert the bounds.
        let mut random = [0; 2];
        OsEntropy.fill(&mut random);
        let fraction = f64::from(u16::from_le_bytes(random)) / f64::from(u16::MAX);
        delay - delay.mul_f64(JITTER * fraction)
    }

    /// Records a success, so that the next delay is the initial one.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// The number of failures since the last success.
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Whether the last failure's delay has stopped growing.
    pub fn is_at_max(&self) -> bool {
        self.failures > 0 && self.nominal_delay(self.failures) == self.max
    }

    fn nominal_delay(&self, failures: u32) -> Duration {
        self.initial.saturating_mul(2_u32.saturating_pow(failures.saturating_sub(1))).min(self.max)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delay_doubles_up_to_the_maximum() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND).without_jitter();
        let steps = [(); 5].map(|()| (backoff.next_delay().as_secs(), backoff.is_at_max()));
        assert_eq!(steps, [(1, false), (2, false), (4, false), (5, true), (5, true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn retry_reports_each_error_and_waits_between_attempts() {
        let started = tokio::time::Instant::now();
        let mut results = [Err("a"), Err("b"), Ok(7)].into_iter();
        let mut errors = Vec::new();

        let backoff = Backoff::new(SECOND, 5 * SECOND).without_jitter();
        let output = backoff.retry(|| std::future::ready(results.next().unwrap()), |error| errors.push(error)).await;

        assert_eq!((output, errors, started.elapsed()), (7, vec!["a", "b"], 3 * SECOND));
    }

    #[test]
    fn reset_restores_the_initial_delay() {
        let mut backoff = Backoff::new(SECOND, 5 * SECOND).without_jitter();
        backoff.next_delay();
        backoff.next_delay();
        assert_eq!(backoff.failures(), 2);

        backoff.reset();
        assert_eq!(backoff.next_delay(), SECOND);
    }

    #[test]
    fn jitter_shortens_a_delay_by_at_most_a_quarter() {
        let mut random = StdRng::seed_from_u64(1);
        for _ in 0..10_000 {
            let initial = Duration::from_millis(random.random_range(0..10_000));
            let backoff = Backoff::new(initial, Duration::from_millis(random.random_range(0..1_000_000)));
            let failures = random.random_range(0..100);

            let nominal = backoff.clone().without_jitter().delay_after(failures);
            let delay = backoff.delay_after(failures);
            assert!(nominal * 3 / 4 <= delay && delay <= nominal, "{delay:?} for {backoff:?} after {failures}");
        }
    }

    #[test]
    fn jitter_spreads_clients_that_fail_together() {
        let delays: BTreeSet<_> = (0..100).map(|_| Backoff::new(SECOND, SECOND).next_delay()).collect();
        assert!(delays.len() > 50, "{delays:?}");
    }

    #[test]
    fn extreme_values_do_not_overflow() {
        assert!(Backoff::new(Duration::MAX, Duration::MAX).delay_after(u32::MAX) > Duration::MAX / 2);
    }
}
