//! A semaphore with dynamic thresholds: the more a Pod holds, the more it must leave free.
//!
//! The threshold has two terms. One is proportional to the Pod's usage, so that greedy Pods converge to equal parts. With that
//! alone, a few Pods that arrive in sequence and release nothing would each take most of the remainder. The other term therefore
//! rises steeply to an eighth of the pool, and keeps a sixteenth for the Pods that hold next to nothing.
//!
//! Units that streams hold are *parked*. They count against further streams but not against the Pod's requests, so a Pod that is
//! full of streams still serves.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, oneshot};

use super::PodAccount;

/// The divisor of both terms. It lets a lone Pod use seven ninths of the pool.
const HEADROOM_DIVISOR: u32 = 8;

#[derive(Clone, Copy)]
pub(crate) enum Resource {
    Slots,
    Descriptors,
}

impl Resource {
    fn held_by(self, pod: &PodAccount) -> &AtomicU32 {
        match self {
            Self::Slots => &pod.slots,
            Self::Descriptors => &pod.descriptors,
        }
    }

    fn parked_by(self, pod: &PodAccount) -> &AtomicU32 {
        match self {
            Self::Slots => &pod.parked_slots,
            Self::Descriptors => &pod.parked_descriptors,
        }
    }

    /// Returns the quantity that lets a Pod serve one ordinary request.
    fn per_request(self) -> u32 {
        match self {
            Self::Slots => 1,
            Self::Descriptors => 8,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Demand {
    NewWork,
    /// Work that holds permits needs another to finish. Its threshold is lower, so that the Pod's new work cannot starve it.
    Continuation,
}

pub(crate) struct FairPool {
    resource: Resource,
    state: Mutex<State>,
    shortage: Notify,
}

struct State {
    capacity: u32,
    used: u32,
    /// In order of arrival. All are above their thresholds, so a new request never overtakes its own Pod's queue.
    queues: Vec<Queue>,
}

struct Queue {
    pod: Arc<PodAccount>,
    demand: Demand,
    /// The units that each waiter needs.
    count: u32,
    waiters: VecDeque<oneshot::Sender<Permit>>,
}

/// A part of a [`FairPool`], which is returned on drop.
pub(crate) struct Permit {
    pool: Arc<FairPool>,
    /// `None` for withdrawn capacity.
    pod: Option<Arc<PodAccount>>,
    count: u32,
}

/// Units of a Pod's permits that are parked until this is dropped.
pub(crate) struct Parked {
    resource: Resource,
    pod: Arc<PodAccount>,
    count: u32,
}

impl FairPool {
    pub fn new(resource: Resource, capacity: u32) -> Arc<Self> {
        let state = Mutex::new(State { capacity, used: 0, queues: Vec::new() });
        Arc::new(Self { resource, state, shortage: Notify::new() })
    }

    pub fn available(&self) -> u32 {
        let state = self.state.lock();
        state.capacity.saturating_sub(state.used)
    }

    pub fn is_mostly_free(&self) -> bool {
        let state = self.state.lock();
        state.used <= state.capacity / 2
    }

    /// Resolves while work is queued for units, and when a withdrawal fails.
    pub async fn contended(&self) {
        let shortage = self.shortage.notified();
        let has_waiters =
            self.state.lock().queues.iter().flat_map(|queue| &queue.waiters).any(|waiter| !waiter.is_closed());
        if !has_waiters {
            shortage.await;
        }
    }

    pub(super) fn used(&self) -> u32 {
        self.state.lock().used
    }

    /// Existing permits stay valid, even beyond the new capacity.
    pub(super) fn resize(self: &Arc<Self>, capacity: u32) {
        let mut state = self.state.lock();
        state.capacity = capacity;
        self.dispatch(state);
    }

    /// Removes units from the pool for a long time. The thresholds then apply to the remainder.
    pub fn try_withdraw(self: &Arc<Self>, count: u32) -> Option<Permit> {
        let mut state = self.state.lock();
        if state.used.saturating_add(count) > state.capacity {
            self.shortage.notify_waiters();
            return None;
        }

        state.capacity -= count;
        Some(Permit { pool: self.clone(), pod: None, count })
    }

    pub fn try_acquire(self: &Arc<Self>, pod: &Arc<PodAccount>, demand: Demand, count: u32) -> Option<Permit> {
        let mut state = self.state.lock();
        self.allows(&state, self.usage(pod, demand), count).then(|| self.grant(&mut state, pod.clone(), count))
    }

    /// Parks `count` units that the Pod holds, unless it has reached its threshold with the parked ones included.
    pub fn try_park(self: &Arc<Self>, pod: &Arc<PodAccount>, count: u32) -> Option<Parked> {
        let state = self.state.lock();
        if !self.allows(&state, self.resource.held_by(pod).load(Relaxed).saturating_sub(count), 1) {
            return None;
        }

        self.resource.parked_by(pod).fetch_add(count, Relaxed);
        self.dispatch(state);
        Some(Parked { resource: self.resource, pod: pod.clone(), count })
    }

    /// Waits for `count` units. The Pod that holds the least is served first. This is cancel safe.
    pub async fn acquire(self: &Arc<Self>, pod: &Arc<PodAccount>, demand: Demand, count: u32) -> Permit {
        let receiver = {
            let mut state = self.state.lock();
            if self.allows(&state, self.usage(pod, demand), count) {
                return self.grant(&mut state, pod.clone(), count);
            }

            let (sender, receiver) = oneshot::channel();
            match state
                .queues
                .iter_mut()
                .find(|queue| queue.pod.id == pod.id && queue.demand == demand && queue.count == count)
            {
                Some(queue) => {
                    queue.waiters.retain(|waiter| !waiter.is_closed());
                    queue.waiters.push_back(sender);
                }
                None => state.queues.push(Queue { pod: pod.clone(), demand, count, waiters: VecDeque::from([sender]) }),
            }
            receiver
        };
        self.shortage.notify_waiters();
        receiver.await.expect("the pool drops only cancelled waiters")
    }

    /// Returns the usage that determines the Pod's threshold.
    fn usage(&self, pod: &PodAccount, demand: Demand) -> u32 {
        let parked = self.resource.parked_by(pod).load(Relaxed);
        let held = self.resource.held_by(pod).load(Relaxed).saturating_sub(parked);
        match demand {
            Demand::NewWork => held,
            Demand::Continuation => held / 2,
        }
    }

    fn allows(&self, state: &State, usage: u32, count: u32) -> bool {
        let reserve = state.capacity / HEADROOM_DIVISOR;
        let requests = usage / self.resource.per_request();
        let threshold = usage / HEADROOM_DIVISOR + (reserve - reserve / (requests + 1));
        state.capacity.saturating_sub(state.used) >= threshold.saturating_add(count)
    }

    fn grant(self: &Arc<Self>, state: &mut State, pod: Arc<PodAccount>, count: u32) -> Permit {
        state.used += count;
        self.resource.held_by(&pod).fetch_add(count, Relaxed);
        Permit { pool: self.clone(), pod: Some(pod), count }
    }

    /// Returns the index of the queue to serve next.
    fn next_queue(&self, state: &State) -> Option<usize> {
        let usages = state.queues.iter().map(|queue| self.usage(&queue.pod, queue.demand));
        let allowed =
            usages.enumerate().filter(|(index, usage)| self.allows(state, *usage, state.queues[*index].count));
        allowed.min_by_key(|(_, usage)| *usage).map(|(index, _)| index)
    }

    fn dispatch(self: &Arc<Self>, mut state: MutexGuard<'_, State>) {
        let mut granted = Vec::new();
        while let Some(index) = self.next_queue(&state) {
            let mut queue = state.queues.remove(index);
            if let Some(waiter) = queue.waiters.pop_front().filter(|waiter| !waiter.is_closed()) {
                granted.push((waiter, self.grant(&mut state, queue.pod.clone(), queue.count)));
            }
            if !queue.waiters.is_empty() {
                state.queues.push(queue);
            }
        }

        // A failed send drops its permit, which takes the lock.
        drop(state);
        for (waiter, permit) in granted {
            let _ = waiter.send(permit);
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = self.pool.state.lock();
        match &self.pod {
            Some(pod) => {
                state.used -= self.count;
                self.pool.resource.held_by(pod).fetch_sub(self.count, Relaxed);
            }
            None => state.capacity += self.count,
        }
        self.pool.dispatch(state);
    }
}

impl Drop for Parked {
    fn drop(&mut self) {
        self.resource.parked_by(&self.pod).fetch_sub(self.count, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use futures::FutureExt;
    use proptest::prelude::*;

    use super::*;

    fn take_all(pool: &Arc<FairPool>, pod: &Arc<PodAccount>) -> Vec<Permit> {
        from_fn(|| pool.try_acquire(pod, Demand::NewWork, 1)).collect()
    }

    fn park_all(pool: &Arc<FairPool>, pod: &Arc<PodAccount>) -> Vec<(Permit, Parked)> {
        from_fn(|| Some((pool.try_acquire(pod, Demand::NewWork, 1)?, pool.try_park(pod, 1)?))).collect()
    }

    #[test]
    fn largest_default_pool_holds_five_thousand_streams_of_one_pod() {
        let pool = FairPool::new(Resource::Slots, crate::runtime::pool_size::SLOTS_DEFAULT_MAX);

        assert!(park_all(&pool, &PodAccount::new(1)).len() > 5000);
    }

    #[test]
    fn queued_work_signals_contention() {
        let pool = FairPool::new(Resource::Slots, 4);
        let pod = PodAccount::new(1);
        let _held = take_all(&pool, &pod);
        let mut contended = Box::pin(pool.contended());
        assert!(contended.as_mut().now_or_never().is_none());

        let mut queued = Box::pin(pool.acquire(&pod, Demand::NewWork, 1));
        assert!(queued.as_mut().now_or_never().is_none());

        assert!(contended.now_or_never().is_some());
        assert!(pool.contended().now_or_never().is_some());
    }

    #[test]
    fn pod_at_its_threshold_can_finish_its_work() {
        let pool = FairPool::new(Resource::Slots, 100);
        let pod = PodAccount::new(1);

        let _held = take_all(&pool, &pod);

        assert!(pool.try_acquire(&pod, Demand::Continuation, 1).is_some());
    }

    #[test]
    fn thresholds_exclude_withdrawn_capacity() {
        let pool = FairPool::new(Resource::Slots, 1000);
        let commands: Vec<_> = from_fn(|| pool.try_withdraw(1)).take(950).collect();

        assert_eq!(take_all(&pool, &PodAccount::new(1)).len(), 40);

        drop(commands);
        assert_eq!(pool.available(), 1000);
    }

    #[test]
    fn released_slot_goes_to_the_smallest_waiting_pod() {
        let pool = FairPool::new(Resource::Slots, 4);
        let pods = [1, 2, 3, 4].map(PodAccount::new);
        let mut held = take_all(&pool, &pods[0]);
        let [mut greedy, cancelled_early, cancelled_late, small] = pods.each_ref().map(|pod| {
            let mut waiter = Box::pin(pool.acquire(pod, Demand::NewWork, 1));
            assert!(waiter.as_mut().now_or_never().is_none());
            waiter
        });

        drop(cancelled_early);
        held.pop();
        drop(cancelled_late);

        assert!(greedy.as_mut().now_or_never().is_none());
        assert!(small.now_or_never().is_some());
        assert!(greedy.now_or_never().is_some());
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn lone_pod_gets_most_of_the_pool_and_later_pods_get_some(capacity in 2u32..2000) {
            let pool = FairPool::new(Resource::Slots, capacity);

            let held: Vec<_> = (0..=capacity / 16).map(|id| take_all(&pool, &PodAccount::new(id.into()))).collect();

            prop_assert!(held[0].len() as u32 >= capacity * 3 / 4);
            prop_assert!(held.iter().all(|permits| !permits.is_empty()));
            drop(held);
            prop_assert_eq!(pool.available(), capacity);
        }

        #[test]
        fn streams_leave_capacity_for_the_requests_of_all_pods(capacity in 2u32..2000, pods in 1u64..20) {
            let pool = FairPool::new(Resource::Slots, capacity);
            let pods: Vec<_> = (0..pods).map(PodAccount::new).collect();

            let streams: Vec<_> = pods.iter().map(|pod| park_all(&pool, pod)).collect();

            for pod in pods.iter().chain([&PodAccount::new(20)]) {
                prop_assert!(pool.try_acquire(pod, Demand::NewWork, 1).is_some());
            }
            drop(streams);
            prop_assert!(pods.iter().all(|pod| pod.parked_slots.load(Relaxed) == 0));
        }
    }
}
