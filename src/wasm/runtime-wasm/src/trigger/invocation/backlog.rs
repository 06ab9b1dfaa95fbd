//! Tells a burst of requests, which a queue absorbs, from overload, in which it only delays them.
//!
//! A queue that has not been empty for a whole [`INTERVAL`] is *standing*. It is then limited to the requests that left it in the
//! last interval, so a request waits for about that long or is rejected at once. The queue stays full enough to keep the guests busy.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(2);
/// A queue of this length is never too long, so that an app whose requests take seconds still has one.
const QUEUED_MIN: usize = 64;

/// The requests of one container that wait for a permit, for memory or for an instance.
#[derive(Default)]
pub(super) struct Backlog {
    queued: AtomicUsize,
    /// Meaningless while the queue is empty.
    period: Mutex<Option<Period>>,
}

/// The time since the queue was last empty.
struct Period {
    interval_start: Instant,
    departures: usize,
    /// `None` during the first interval.
    previous_departures: Option<usize>,
}

impl Period {
    fn advance(&mut self) -> &mut Self {
        if self.interval_start.elapsed() >= INTERVAL {
            self.interval_start = Instant::now();
            self.previous_departures = Some(std::mem::take(&mut self.departures));
        }
        self
    }
}

/// A request's place in the queue.
pub(super) struct Queued<'a>(&'a Backlog);

impl Backlog {
    pub fn enter(&self) -> Queued<'_> {
        let mut period = self.period.lock();
        if self.queued.fetch_add(1, Relaxed) == 0 {
            *period = Some(Period { interval_start: Instant::now(), departures: 0, previous_departures: None });
        }
        Queued(self)
    }

    pub fn is_standing(&self) -> bool {
        self.queued.load(Relaxed) > 0 && self.previous_departures().is_some()
    }

    /// Returns whether a new request should be rejected.
    pub fn is_full(&self) -> bool {
        let queued = self.queued.load(Relaxed);
        queued >= QUEUED_MIN && self.previous_departures().is_some_and(|departures| queued >= departures)
    }

    fn previous_departures(&self) -> Option<usize> {
        self.period.lock().as_mut()?.advance().previous_departures
    }
}

impl Queued<'_> {
    /// Leaves the queue because the request can run.
    pub fn depart(self) {
        if let Some(period) = self.0.period.lock().as_mut() {
            period.advance().departures += 1;
        }
    }
}

impl Drop for Queued<'_> {
    fn drop(&mut self) {
        self.0.queued.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn burst_is_queued() {
        let backlog = Backlog::default();
        let burst: Vec<_> = (0..5000).map(|_| backlog.enter()).collect();
        assert!(!backlog.is_full());

        tokio::time::advance(INTERVAL).await;
        assert!(backlog.is_standing() && backlog.is_full());

        drop(burst);
        let _next = backlog.enter();
        assert!(!backlog.is_standing());
    }

    #[tokio::test(start_paused = true)]
    async fn overload_settles_at_a_wait_of_one_interval() {
        let backlog = Backlog::default();
        let mut queue = VecDeque::new();

        // The app serves 100 requests per second, and gets 1000.
        for _ in 0..4000 {
            for _ in 0..10 {
                queue.extend((!backlog.is_full()).then(|| backlog.enter()));
            }
            queue.pop_front().expect("the app is never idle").depart();
            tokio::time::advance(Duration::from_millis(10)).await;
        }
        assert_eq!(queue.len(), 199);
    }
}
