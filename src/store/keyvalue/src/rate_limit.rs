//! Token buckets that are charged after the fact.
//!
//! The cost of a batch is known only once it has run. So a batch is admitted unless the bucket is in debt, and may then
//! overdraw it. This also admits a batch that is larger than the burst.

use std::{collections::HashMap, time::Duration};

use keyvalue_proto::Reply;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The minimum cost of touching a key, in bytes. It stands for the store's work per key.
pub(crate) const KEY_COST: u64 = 256;
/// A full bucket holds the tokens of this much time.
const BURST: Duration = Duration::from_secs(8);
/// The rate of all namespaces together, as a multiple of the rate of one.
const TOTAL_RATE_FACTOR: u32 = 4;

/// A token bucket, represented by the time at which it is full again (GCRA).
#[derive(Debug, Clone, Copy)]
struct Bucket {
    full_at: Instant,
}

impl Bucket {
    fn full(now: Instant) -> Self {
        Self { full_at: now }
    }

    /// Returns the time until the bucket is out of debt, if it holds the tokens of `burst`.
    fn delay(self, burst: Duration, now: Instant) -> Duration {
        self.full_at.saturating_duration_since(now).saturating_sub(burst)
    }

    /// Removes the tokens that the bucket gains in `time`.
    fn charge(&mut self, time: Duration, now: Instant) {
        self.full_at = self.full_at.max(now) + time;
    }
}

/// Limits each namespace, and all of them together.
pub(crate) struct RateLimiter {
    /// Bytes per second and namespace; 0 is unlimited.
    rate: u64,
    state: Mutex<State>,
}

struct State {
    total: Bucket,
    /// Only the buckets that are not full.
    namespaces: HashMap<String, Bucket>,
}

impl RateLimiter {
    pub fn new(rate: u64) -> Self {
        Self { rate, state: Mutex::new(State { total: Bucket::full(Instant::now()), namespaces: HashMap::new() }) }
    }

    /// Returns [`Reply::Throttled`] if the namespace has to wait.
    pub fn throttle(&self, namespace: &str) -> Option<Reply> {
        let state = self.state.lock();
        let now = Instant::now();
        let own = state.namespaces.get(namespace).map_or(Duration::ZERO, |bucket| bucket.delay(BURST, now));
        let delay = own.max(state.total.delay(BURST, now));
        let milliseconds = u64::try_from(delay.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        (milliseconds > 0).then_some(Reply::Throttled(milliseconds))
    }

    pub fn charge(&self, namespace: &str, cost: u64) {
        if self.rate == 0 {
            return;
        }

        let mut state = self.state.lock();
        let now = Instant::now();
        let time = Duration::from_nanos(cost.saturating_mul(1_000_000_000) / self.rate);
        state.total.charge(time / TOTAL_RATE_FACTOR, now);
        state.namespaces.retain(|_, bucket| bucket.full_at > now);
        state.namespaces.entry(namespace.to_owned()).or_insert(Bucket::full(now)).charge(time, now);
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn greedy_namespace_gets_its_rate_and_does_not_throttle_others() {
        for seed in 0..20 {
            let mut random = StdRng::seed_from_u64(seed);
            let rate = random.random_range(1000..100_000);
            let cost_max = random.random_range(2000..10_000);
            let limiter = RateLimiter::new(rate);
            let started = Instant::now();
            let mut charged = 0;
            while started.elapsed() < Duration::from_secs(60) {
                if let Some(Reply::Throttled(milliseconds)) = limiter.throttle("greedy") {
                    tokio::time::advance(Duration::from_millis(milliseconds)).await;
                    assert_eq!(limiter.throttle("greedy"), None, "seed {seed}");
                }
                let cost = random.random_range(1000..cost_max);
                limiter.charge("greedy", cost);
                charged += cost;
                assert_eq!(limiter.throttle("other"), None, "seed {seed}");
            }

            let allowed = (started.elapsed() + BURST).as_secs_f64() * rate as f64;
            assert!((charged as f64 - allowed).abs() <= cost_max as f64, "seed {seed}: {charged} of {allowed}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn many_namespaces_share_a_total_rate() {
        let limiter = RateLimiter::new(1000);
        for namespace in ["a", "b", "c", "d", "e"] {
            assert_eq!(limiter.throttle(namespace), None);
            limiter.charge(namespace, 8000);
        }
        assert_eq!(limiter.throttle("f"), Some(Reply::Throttled(2000)));
    }
}
