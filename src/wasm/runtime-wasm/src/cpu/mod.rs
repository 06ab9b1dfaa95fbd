//! CPU accounting and throttling.
//!
//! A guest yields at every epoch tick, so one poll of its future is a time slice of about a millisecond. Each slice is
//! measured by [`slice_clock`] and charged to the container's token bucket. While the bucket is empty, the
//! future is not polled. Neither is it while it waits for a turn from the [`Scheduler`].

pub(crate) mod blocking;
pub(crate) mod epoch;
pub(crate) mod executors;
mod slice_clock;
pub(crate) mod throttling;
pub(crate) mod time_slice;

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    task::{Poll, ready},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::{Instant, Sleep};

use self::{
    epoch::TICK,
    executors::EVENT_INTERVAL,
    throttling::{PeriodCounter, Throttling},
};
use crate::fairness::{Admission, PodAccount, Scheduler, Ticket};

/// A guest that computes for this long without waiting is CPU-bound, and not a short request that happened to cross a tick.
const CPU_BOUND_AFTER: Duration = Duration::from_micros(500);

/// The CPU time for which a guest with priority waits neither for its turn nor for the container's quota.
const PRIORITY_TIME: Duration = Duration::from_millis(100);
/// Priority does not apply to a container that has overdrawn its quota by more than this time.
const PRIORITY_DEBT_MAX: Duration = Duration::from_secs(1);

/// An event in the scheduling of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Activity {
    /// It is ready to run, but may have to wait for a core or for its quota.
    Woken,
    /// It has run for a time slice of this length.
    Ran(Duration),
    /// It waits for something else than the CPU.
    Blocked,
}

/// The CPU usage, shares and quota of one container.
#[derive(Debug)]
pub(crate) struct CpuMeter {
    used_ns: AtomicU64,
    quota: Mutex<Option<Box<Quota>>>,
    shares: AtomicU32,
    pod: Arc<PodAccount>,
    scheduler: Arc<Scheduler>,
}

#[derive(Debug)]
struct Quota {
    bucket: TokenBucket,
    refilled_at: Instant,
    periods: PeriodCounter,
}

impl CpuMeter {
    /// Creates a meter without a quota.
    pub fn new(scheduler: Arc<Scheduler>, pod: Arc<PodAccount>) -> Self {
        Self { used_ns: AtomicU64::new(0), quota: Mutex::new(None), shares: AtomicU32::new(0), pod, scheduler }
    }

    /// Sets the container's part of its Pod's weight.
    pub fn set_shares(&self, shares: u32) {
        self.pod.replace_shares(self.shares.swap(shares, Ordering::Relaxed), shares);
    }

    /// Sets or removes the quota and its period.
    pub fn set_quota(&self, quota: Option<(Duration, Duration)>) {
        let mut current = self.quota.lock();
        let now = Instant::now();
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

    /// Returns the number of cores that the container can keep busy.
    pub fn cores(&self) -> usize {
        let quota = self.quota.lock().as_ref().map_or(usize::MAX, |quota| quota.bucket.rate.ceil() as usize);
        quota.clamp(1, self.scheduler.cpus)
    }

    /// Drives `guest`, scheduling, charging and throttling it. All guest code must run in here, or it is never preempted.
    pub fn run<T>(&self, guest: impl Future<Output = T>) -> impl Future<Output = T> {
        self.run_observed(guest, false, |_| {})
    }

    /// Like [`Self::run`], and reports the guest's scheduling to `observe`. Only a probe has priority.
    pub async fn run_observed<T>(
        &self,
        guest: impl Future<Output = T>,
        has_priority: bool,
        mut observe: impl FnMut(Activity),
    ) -> T {
        let mut guest = pin!(guest);
        let mut throttle: Option<Pin<Box<Sleep>>> = None;
        let mut ticket: Option<Ticket> = None;
        let mut burst = Duration::ZERO;
        let mut empty_polls = 0;
        let mut priority_time = if has_priority { PRIORITY_TIME } else { Duration::ZERO };

        poll_fn(|context| {
            // A nested call is a part of its caller's slice, which has been admitted and will be charged.
            if time_slice::is_running() {
                return guest.as_mut().poll(context);
            }

            if empty_polls > 0 {
                empty_polls -= 1;
                context.waker().wake_by_ref();
                return Poll::Pending;
            }

            observe(Activity::Woken);
            loop {
                if let Some(sleep) = &mut throttle {
                    ready!(sleep.as_mut().poll(context));
                }
                let wait = self.throttle_time().filter(|wait| priority_time.is_zero() || *wait > PRIORITY_DEBT_MAX);
                throttle = wait.map(|time| Box::pin(tokio::time::sleep(time)));
                if throttle.is_none() {
                    break;
                }
                // A throttled guest must not hold a turn.
                ticket = None;
            }

            let mut protected_until = None;
            if !priority_time.is_zero() {
                protected_until = Some(std::time::Instant::now() + priority_time);
            } else if ticket.is_none() {
                match self.scheduler.admit(&self.pod) {
                    // Preemption is how the scheduler detects contention between Pods.
                    Admission::Uncontended if self.scheduler.is_shared() => {}
                    // A short request of the only active Pod would not be queued. Yielding would only cost it a task and timers.
                    Admission::Uncontended => protected_until = Some(std::time::Instant::now() + CPU_BOUND_AFTER),
                    // The ticks are shortened for this guest's sake, so it gets a whole slice.
                    Admission::OnCredit => protected_until = Some(std::time::Instant::now() + TICK),
                    Admission::Queued(queued) => ticket = Some(queued),
                }
            }
            if let Some(ticket) = &mut ticket {
                ready!(ticket.poll_turn(context));
            }

            let slice = || self.scheduler.ticker.keep_ticking(|| guest.as_mut().poll(context));
            let ((poll, was_preempted), used) = slice_clock::measure(|| time_slice::run(protected_until, slice));
            self.charge(used);
            priority_time = if was_preempted { Duration::ZERO } else { priority_time.saturating_sub(used) };
            observe(Activity::Ran(used));
            if !was_preempted && poll.is_pending() {
                observe(Activity::Blocked);
            }

            if was_preempted && poll.is_pending() {
                // The guest woke its own task when it yielded, so the new ticket will be polled.
                burst += used;
                ticket = self.requeue(burst);
                // This makes the executor poll for I/O between any two slices of a busy guest. An idle thread does that anyway, and
                // each empty poll would wake it.
                if burst >= CPU_BOUND_AFTER && self.scheduler.is_contended() {
                    empty_polls = EVENT_INTERVAL - 1;
                }
            } else {
                burst = Duration::ZERO;
                ticket = None;
            }
            poll
        })
        .await
    }

    /// Queues work that was preempted after computing for `burst`. See [`Scheduler::requeue`].
    pub fn requeue(&self, burst: Duration) -> Option<Ticket> {
        self.scheduler.requeue(&self.pod, burst >= CPU_BOUND_AFTER)
    }

    /// Returns how long the container must wait for its quota.
    pub fn throttle_time(&self) -> Option<Duration> {
        let mut quota = self.quota.lock();
        let Quota { bucket, refilled_at, periods } = quota.as_deref_mut()?;
        let now = Instant::now();
        bucket.refill(now.duration_since(std::mem::replace(refilled_at, now)));

        let wait = bucket.throttle_time();
        periods.record(now, wait);
        wait
    }

    pub fn charge(&self, used: Duration) {
        self.scheduler.charge(&self.pod, used);
        self.used_ns.fetch_add(u64::try_from(used.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        if let Some(quota) = self.quota.lock().as_mut() {
            quota.bucket.charge(used);
        }
    }
}

impl Drop for CpuMeter {
    fn drop(&mut self) {
        self.set_shares(0);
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
    use crate::{cpu::slice_clock::thread_time, fairness::PodAccounts};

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
            let mut now = Duration::ZERO;
            let mut used = Duration::ZERO;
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

    /// Yields as a guest does at epoch ticks.
    async fn compute(slices: usize) {
        for _ in 0..slices {
            time_slice::preempt();
            tokio::task::yield_now().await;
        }
    }

    /// Returns the meters of two Pods on one CPU. No lease expires, so a lost turn is a deadlock.
    fn neighbours() -> [CpuMeter; 2] {
        let scheduler = Scheduler::new(1);
        let accounts = PodAccounts::default();
        ["a", "b"].map(|name| CpuMeter::new(scheduler.clone(), accounts.get_or_create("default", name)))
    }

    #[tokio::test(start_paused = true)]
    async fn nested_call_shares_the_turn_of_its_caller() {
        let [meter, neighbour] = neighbours();

        let both = futures::future::join(meter.run(meter.run(compute(20))), neighbour.run(compute(20)));

        tokio::time::timeout(1000 * MS, both).await.expect("no deadlock");
    }

    #[tokio::test(start_paused = true)]
    async fn throttled_guest_gives_up_its_turn() {
        let [meter, neighbour] = neighbours();
        meter.set_quota(Some((MS, 100 * MS)));
        let overdraw = async {
            meter.charge(1000 * MS);
            compute(1).await;
        };

        let ((), finished) =
            tokio::join!(meter.run(overdraw), tokio::time::timeout(1000 * MS, neighbour.run(compute(20))));

        assert!(finished.is_ok());
    }

    /// Runs a slice in which ticks arrive continuously, and returns the time until one preempts it.
    async fn time_until_preemption(meter: &CpuMeter) -> Duration {
        let start = std::time::Instant::now();
        meter.run(async { while !time_slice::preempt() {} }).await;
        start.elapsed()
    }

    #[tokio::test]
    async fn only_active_pod_is_preempted_once_it_is_cpu_bound() {
        let meter = CpuMeter::new(Scheduler::new(1), Arc::default());

        assert!(time_until_preemption(&meter).await >= CPU_BOUND_AFTER);
    }

    #[tokio::test]
    async fn first_tick_preempts_beside_another_pod() {
        let [meter, neighbour] = neighbours();
        neighbour.run(async {}).await;

        assert!(meter.run(async { time_slice::preempt() }).await);
    }

    #[tokio::test]
    async fn cpu_time_of_a_metered_future_is_counted() {
        let meter = CpuMeter::new(Scheduler::new(1), Arc::default());
        let spin = async {
            let before = thread_time();
            while thread_time() - before < 5 * MS {}
        };
        meter.run(spin).await;
        assert!(meter.used_ns() >= 5_000_000, "{}", meter.used_ns());
    }
}
