//! CPU accounting and throttling.
//!
//! A guest yields at every epoch tick, so one poll of its future is a time slice of about a millisecond. Each slice is
//! measured by [`slice_clock`] and charged to the container's token bucket. While the bucket is empty, the
//! future is not polled.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::ready,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use crate::{
    epoch::{TICK, Ticker},
    slice_clock,
    throttling::{PeriodCounter, Throttling},
};

/// The CPU usage and quota of one container.
#[derive(Debug)]
pub(crate) struct CpuMeter {
    used_ns: AtomicU64,
    quota: Mutex<Option<Box<Quota>>>,
    ticker: Arc<Ticker>,
}

#[derive(Debug)]
struct Quota {
    bucket: TokenBucket,
    refilled_at: Instant,
    periods: PeriodCounter,
}

impl CpuMeter {
    /// Creates a meter without a quota.
    pub fn new(ticker: Arc<Ticker>) -> Self {
        Self { used_ns: AtomicU64::new(0), quota: Mutex::new(None), ticker }
    }

    /// Sets or removes the quota and its period.
    pub fn set_quota(&self, quota: Option<(Duration, Duration)>) {
        let (mut current, now) = (self.quota.lock(), Instant::now());
        let so_far = current.as_ref().map(|current| current.periods.totals()).unwrap_or_default();
        *current = quota.map(|(quota, period)| {
            let periods = PeriodCounter::new(period, now, so_far);
            Box::new(Quota { bucket: TokenBucket::new(quota, period), refilled_at: now, periods })
        });
    }

    /// Returns the throttling statistics if there is a quota.
    pub fn throttling(&self) -> Option<Throttling> {
        self.quota.lock().as_ref().map(|quota| quota.periods.totals())
    }

    /// Returns the cumulative CPU time in nanoseconds.
    pub fn used_ns(&self) -> u64 {
        self.used_ns.load(Ordering::Relaxed)
    }

    /// Drives `guest`, charging and throttling it. All guest code must run in here, or it is never preempted.
    pub async fn run<T>(&self, guest: impl Future<Output = T>) -> T {
        let mut guest = pin!(guest);
        let mut throttle: Option<Pin<Box<Sleep>>> = None;

        poll_fn(|context| {
            loop {
                if let Some(sleep) = &mut throttle {
                    ready!(sleep.as_mut().poll(context));
                }
                throttle = self.throttle_time().map(|time| Box::pin(tokio::time::sleep(time)));
                if throttle.is_none() {
                    break;
                }
            }

            let (poll, used) = slice_clock::measure(|| self.ticker.keep_ticking(|| guest.as_mut().poll(context)));
            self.charge(used);
            poll
        })
        .await
    }

    fn throttle_time(&self) -> Option<Duration> {
        let mut quota = self.quota.lock();
        let Quota { bucket, refilled_at, periods } = quota.as_deref_mut()?;
        let now = Instant::now();
        bucket.refill(now.duration_since(std::mem::replace(refilled_at, now)));

        let wait = bucket.throttle_time();
        periods.record(now, wait);
        wait
    }

    fn charge(&self, used: Duration) {
        self.used_ns.fetch_add(u64::try_from(used.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        if let Some(quota) = self.quota.lock().as_mut() {
            quota.bucket.charge(used);
        }
    }
}

/// A token bucket of CPU nanoseconds. The balance may be negative, since a slice is charged after it ran.
#[derive(Debug, Clone, Copy, PartialEq)]
struct TokenBucket {
    /// The refill rate in cores.
    rate: f64,
    burst: f64,
    tokens: f64,
}

impl TokenBucket {
    /// Allows `quota` per `period`, all at once if necessary, like the cgroup's `cpu.max`.
    fn new(quota: Duration, period: Duration) -> Self {
        let burst = quota.as_nanos() as f64;
        Self { rate: burst / period.as_nanos().max(1) as f64, burst, tokens: burst }
    }

    fn refill(&mut self, elapsed: Duration) {
        self.tokens = (self.tokens + self.rate * elapsed.as_nanos() as f64).min(self.burst);
    }

    fn charge(&mut self, used: Duration) {
        self.tokens -= used.as_nanos() as f64;
    }

    /// If the bucket is empty, returns the time until it holds a whole slice.
    fn throttle_time(&self) -> Option<Duration> {
        if self.tokens > 0.0 {
            return None;
        }

        let slice = (TICK.as_nanos() as f64).min(self.burst);
        let nanoseconds = (slice - self.tokens) / self.rate.max(1e-6);
        Some(Duration::from_nanos(nanoseconds as u64).max(TICK))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::slice_clock::thread_time;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn full_bucket_allows_a_burst_and_then_throttles() {
        let mut bucket = TokenBucket::new(10 * MS, 100 * MS);
        bucket.charge(9 * MS);
        assert_eq!(bucket.throttle_time(), None);
        bucket.charge(2 * MS);
        let wait = bucket.throttle_time().expect("the bucket is overdrawn");
        assert!((19 * MS..21 * MS).contains(&wait), "{wait:?}");
        bucket.refill(wait);
        assert_eq!(bucket.throttle_time(), None);
    }

    #[test]
    fn idle_time_accumulates_one_period_at_most() {
        let mut bucket = TokenBucket::new(10 * MS, 100 * MS);
        bucket.refill(Duration::from_secs(3600));
        bucket.charge(11 * MS);
        assert!(bucket.throttle_time().is_some());
    }

    proptest! {
        #[test]
        fn usage_never_exceeds_the_quota(quota_ms in 1u64..400, slices in prop::collection::vec(1u64..3000, 200..400)) {
            let mut bucket = TokenBucket::new(Duration::from_millis(quota_ms), 100 * MS);
            let (mut now, mut used) = (Duration::ZERO, Duration::ZERO);
            for slice in slices {
                if let Some(wait) = bucket.throttle_time() {
                    now += wait;
                    bucket.refill(wait);
                }
                let slice = Duration::from_micros(slice);
                bucket.charge(slice);
                used += slice;
                now += slice;
                bucket.refill(slice);
            }

            let allowed = now.as_secs_f64() * quota_ms as f64 / 100.0 + quota_ms as f64 / 1000.0 + 0.004;
            prop_assert!(used.as_secs_f64() <= allowed, "{used:?} in {now:?}");
        }
    }

    #[tokio::test]
    async fn cpu_time_of_a_metered_future_is_counted() {
        let meter = CpuMeter::new(Arc::default());
        let spin = async {
            let before = thread_time();
            while thread_time() - before < 5 * MS {}
        };
        meter.run(spin).await;
        assert!(meter.used_ns() >= 5_000_000, "{}", meter.used_ns());
    }
}
