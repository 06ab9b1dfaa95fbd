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
use tokio::{sync::oneshot, time::Instant};

use super::{call::Job, lease::Leases, worker::Instance};
use crate::trigger::invocation::Invoker;

/// How long an instance waits for its next request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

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
}

/// Both collections are stacks, so that surplus instances stay idle and expire.
#[derive(Default)]
struct State {
    offers: Vec<Offer>,
    /// Ordered by expiry.
    idle: VecDeque<(Instant, Instance)>,
    has_reaper: bool,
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
        state.idle.push_back((Instant::now() + IDLE_TIMEOUT, instance));
        if !std::mem::replace(&mut state.has_reaper, true) {
            tokio::spawn(self.clone().reap(invoker.clone()));
        }
    }

    /// Discards idle instances when they expire, and at once if their memory is needed or the server stops.
    async fn reap(self: Arc<Self>, invoker: Arc<Invoker>) {
        let mut horizon = Duration::ZERO;
        while let Some(expiry) = self.discard_expiring(horizon) {
            horizon = tokio::select! {
                () = tokio::time::sleep_until(expiry) => Duration::ZERO,
                () = invoker.container.memory.contended() => IDLE_TIMEOUT,
                () = invoker.drain.cancelled() => IDLE_TIMEOUT,
            };
        }
    }

    /// Discards the instances that expire within `horizon`, and returns the next expiry. The reaper must exit if there is none.
    fn discard_expiring(&self, horizon: Duration) -> Option<Instant> {
        let mut state = self.state.lock();
        let cutoff = Instant::now() + horizon;
        let count = state.idle.partition_point(|(expiry, _)| *expiry <= cutoff);
        let expired = Vec::from_iter(state.idle.drain(..count));

        let next = state.idle.front().map(|(expiry, _)| *expiry);
        if next.is_none() {
            state.idle = VecDeque::new();
            state.has_reaper = false;
            state.offers.shrink_to_fit();
        }

        // Dropping an instance resets its memory, which requests should not wait for.
        drop(state);
        drop(expired);
        next
    }
}
