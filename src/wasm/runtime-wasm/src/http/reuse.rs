//! The instances of a component that can take another request.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::Instant,
};

use super::{call::Job, lease::Leases, worker::Instance};
use crate::trigger::invocation::Invoker;

/// How long a surplus instance waits for its next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for the most recently used instance. An interpreted app takes up to a second to load into a new one.
const WARM_TIMEOUT: Duration = Duration::from_secs(300);

/// An instance that can take a request.
pub(super) enum Reusable {
    Idle(Instance),
    Busy(Offer),
}

/// The spare capacity of a running WASI 0.3 instance.
pub(super) struct Offer {
    pub leases: Leases,
    pub jobs: oneshot::Sender<Job>,
}

/// The reusable instances of one component.
#[derive(Default)]
pub(super) struct ReusePool {
    /// Set if the component fails when it is reused. Some JavaScript engines, for example, serve one request only.
    is_disabled: AtomicBool,
    has_worked: AtomicBool,
    state: Mutex<State>,
    /// Wakes a reaper that waits for [`WARM_TIMEOUT`].
    released: Notify,
}

/// Both collections are stacks, so that surplus instances stay idle and expire.
#[derive(Default)]
struct State {
    offers: Vec<Offer>,
    /// Ordered by the time of their release.
    idle: VecDeque<(Instant, Instance)>,
    has_reaper: bool,
    /// Whether the reaper waits for [`WARM_TIMEOUT`]. Otherwise it wakes before a newly released instance expires.
    is_warm: bool,
}

impl ReusePool {
    pub fn is_enabled(&self) -> bool {
        !self.is_disabled.load(Ordering::Relaxed)
    }

    /// Returns whether a reused instance has ever responded.
    pub fn has_worked(&self) -> bool {
        self.has_worked.load(Ordering::Relaxed)
    }

    pub fn record_success(&self) {
        if !self.has_worked() {
            self.has_worked.store(true, Ordering::Relaxed);
        }
    }

    /// Records that reuse is to blame for a failure, which disables it unless it has ever worked.
    pub fn record_failure(&self, invoker: &Invoker) {
        if !self.has_worked() && !self.is_disabled.swap(true, Ordering::Relaxed) {
            invoker.container.report("a reused instance failed; each request now gets a new instance");
        }
    }

    /// Takes an instance for a request, and discards those that have become unusable.
    pub fn take(&self) -> Option<Reusable> {
        loop {
            let reusable = {
                let mut state = self.state.lock();
                match state.offers.pop() {
                    Some(offer) => Reusable::Busy(offer),
                    None => Reusable::Idle(state.idle.pop_back()?.1),
                }
            };

            let (Reusable::Idle(Instance { leases, .. }) | Reusable::Busy(Offer { leases, .. })) = &reusable;
            if self.may_reuse(leases) {
                return Some(reusable);
            }
        }
    }

    fn may_reuse(&self, leases: &Leases) -> bool {
        self.is_enabled() && leases.is_reusable()
    }

    /// Offers a running instance for one more request, unless it has become unusable.
    pub fn offer(&self, leases: &Leases) -> Option<oneshot::Receiver<Job>> {
        self.may_reuse(leases).then(|| {
            let (jobs, receiver) = oneshot::channel();
            self.state.lock().offers.push(Offer { leases: leases.clone(), jobs });
            receiver
        })
    }

    /// Ends an offer, and returns its job if it has just been taken.
    pub fn withdraw(&self, mut offer: oneshot::Receiver<Job>) -> Option<Job> {
        offer.close();
        self.prune_offers();
        offer.try_recv().ok()
    }

    /// Removes the offers of instances that are no longer running.
    pub fn prune_offers(&self) {
        self.state.lock().offers.retain(|offer| !offer.jobs.is_closed());
    }

    /// Keeps an idle instance for the next request, unless it has become unusable.
    pub fn release(self: &Arc<Self>, instance: Instance, invoker: &Arc<Invoker>) {
        if !self.may_reuse(&instance.leases) {
            return;
        }

        let mut state = self.state.lock();
        state.idle.push_back((Instant::now(), instance));
        if std::mem::take(&mut state.is_warm) {
            self.released.notify_one();
        }
        if !std::mem::replace(&mut state.has_reaper, true) {
            tokio::spawn(self.clone().reap(invoker.clone()));
        }
    }

    /// Discards idle instances when they expire, and at once if their memory or slots are needed or the server stops.
    async fn reap(self: Arc<Self>, invoker: Arc<Invoker>) {
        let container = &invoker.container;
        let mut retention = Retention::Warm;
        while let Some(expiry) = self.discard_expired(retention) {
            retention = tokio::select! {
                biased;
                () = invoker.drain.cancelled() => Retention::Nothing,
                () = container.memory.contended() => Retention::Nothing,
                () = container.runtime.node_memory.contended() => Retention::Nothing,
                () = container.runtime.slots.contended() => Retention::Nothing,
                () = self.released.notified() => Retention::Warm,
                () = tokio::time::sleep_until(expiry) => {
                    if container.runtime.has_spare_capacity() { Retention::Warm } else { Retention::Recent }
                }
            };
        }
    }

    /// Returns the next expiry. The reaper must exit if there is none.
    fn discard_expired(&self, retention: Retention) -> Option<Instant> {
        let mut state = self.state.lock();
        let now = Instant::now();
        let expired = retention.take_expired(&mut state.idle, now);

        let oldest = state.idle.front().map(|(released_at, _)| *released_at);
        state.is_warm = oldest.is_some_and(|released_at| released_at + IDLE_TIMEOUT <= now);
        let timeout = if state.is_warm { WARM_TIMEOUT } else { IDLE_TIMEOUT };
        if oldest.is_none() {
            state.idle = VecDeque::new();
            state.has_reaper = false;
            state.offers.shrink_to_fit();
        }

        // Dropping an instance resets its memory, which requests should not wait for.
        drop(state);
        drop(expired);
        oldest.map(|released_at| released_at + timeout)
    }
}

/// The idle instances to keep.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Retention {
    Nothing,
    /// Those within [`IDLE_TIMEOUT`].
    Recent,
    /// Also the most recently used one, within [`WARM_TIMEOUT`].
    Warm,
}

impl Retention {
    fn take_expired<T>(self, idle: &mut VecDeque<(Instant, T)>, now: Instant) -> Vec<(Instant, T)> {
        let mut count =
            idle.partition_point(|(released_at, _)| self == Self::Nothing || *released_at + IDLE_TIMEOUT <= now);
        if self == Self::Warm && idle.back().is_some_and(|(released_at, _)| now < *released_at + WARM_TIMEOUT) {
            count = count.min(idle.len() - 1);
        }
        idle.drain(..count).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Releases instances at seconds 0, 1 and 2, and returns those that remain at `second`.
    fn remaining(retention: Retention, second: u64) -> Vec<u64> {
        let start = Instant::now();
        let mut idle: VecDeque<_> = (0..3).map(|second| (start + Duration::from_secs(second), second)).collect();
        retention.take_expired(&mut idle, start + Duration::from_secs(second));
        idle.into_iter().map(|(_, second)| second).collect()
    }

    #[test]
    fn most_recent_instance_outlives_the_surplus() {
        assert_eq!(remaining(Retention::Warm, 9), [0, 1, 2]);
        assert_eq!(remaining(Retention::Warm, 10), [1, 2]);
        assert_eq!(remaining(Retention::Warm, 301), [2]);
        assert!(remaining(Retention::Warm, 302).is_empty());
    }

    #[test]
    fn no_instance_stays_warm_without_spare_capacity() {
        assert_eq!(remaining(Retention::Recent, 11), [2]);
        assert!(remaining(Retention::Recent, 12).is_empty());
        assert!(remaining(Retention::Nothing, 2).is_empty());
    }
}
