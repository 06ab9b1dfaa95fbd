//! Decides which guests may run while the CPUs are contended.
//!
//! tokio's queues are FIFO, which favours the Pod with the most tasks. A preempted guest therefore waits in the [`RunQueue`]
//! instead, for one of as many *turns* as there are CPUs. A turn lasts for one time slice. Any other slice needs a turn only if all
//! turns are taken, several Pods are active, and its Pod has used up its share. The uncontended path takes no lock.
//!
//! A turn is a lease, which the epoch thread revokes. The queue thus advances even if a holder blocks its thread or is never polled.
//! Each overdue holder doubles the lease. Otherwise a host that starves the threads would drain the queue into tokio's.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::{PodAccount, run_queue::RunQueue};
use crate::cpu::epoch::{TICK, Ticker};

const LEASE: Duration = Duration::from_millis(10);
const LEASE_DOUBLINGS_MAX: usize = 6;
/// The time slice of CPU-bound guests beside a lightly loaded Pod. An executor notices new requests only between slices.
const SHORT_TICK: Duration = Duration::from_micros(100);
/// How long a Pod counts as active after a slice.
const ACTIVITY_WINDOW: Duration = Duration::from_millis(250);

/// The CPU scheduler of all guests on a node.
#[derive(Debug)]
pub(crate) struct Scheduler {
    pub ticker: Arc<Ticker>,
    pub cpus: usize,
    /// Whether all turns are taken.
    is_contended: AtomicBool,
    /// The Pod of the latest slice, and whether it has changed since the last tick.
    last_pod: AtomicU64,
    has_switched: AtomicBool,
    /// Whether it has changed within [`ACTIVITY_WINDOW`] of the last tick.
    was_shared: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Ticket IDs and their wake-ups. Cancelled tickets stay until they are next.
    queue: RunQueue<(u64, oneshot::Sender<()>)>,
    /// Ticket IDs and the ends of their leases.
    turns: Vec<(u64, Instant)>,
    /// The tickets whose turns were revoked.
    overdue: Vec<u64>,
    next_id: u64,
    switched_at: Option<Instant>,
    credit_used_at: Option<Instant>,
    cpu_bound_at: Option<Instant>,
}

/// The condition under which a slice may run.
pub(crate) enum Admission {
    Uncontended,
    /// At once, because the Pod has used less than its share.
    OnCredit,
    Queued(Ticket),
}

impl Scheduler {
    pub fn new(cpus: usize) -> Arc<Self> {
        Arc::new(Self {
            ticker: Arc::default(),
            cpus,
            is_contended: AtomicBool::new(false),
            last_pod: AtomicU64::new(0),
            has_switched: AtomicBool::new(false),
            was_shared: AtomicBool::new(false),
            state: Mutex::default(),
        })
    }

    /// Admits a slice of a guest that has no ticket.
    pub fn admit(self: &Arc<Self>, pod: &PodAccount) -> Admission {
        self.record_activity(pod);
        if !self.is_contended() || !self.is_shared() {
            return Admission::Uncontended;
        }

        let mut state = self.state.lock();
        if state.queue.has_credit(pod) {
            state.credit_used_at = Some(Instant::now());
            return Admission::OnCredit;
        }
        Admission::Queued(self.enqueue(&mut state, pod))
    }

    /// Queues a preempted guest, unless it is a short request of the only active Pod. The caller drops its previous ticket
    /// afterwards, so that it competes for the turn that it gives up.
    pub fn requeue(self: &Arc<Self>, pod: &PodAccount, is_cpu_bound: bool) -> Option<Ticket> {
        self.record_activity(pod);
        if !is_cpu_bound && !self.is_shared() {
            return None;
        }

        let mut state = self.state.lock();
        if is_cpu_bound {
            state.cpu_bound_at = Some(Instant::now());
        }
        Some(self.enqueue(&mut state, pod))
    }

    /// Counts `used` against the Pod's share. Time on a spare CPU is free.
    pub fn charge(&self, pod: &PodAccount, used: Duration) {
        if self.is_contended() {
            self.state.lock().queue.charge(pod, used);
        }
    }

    /// Revokes expired turns, and returns the time until the next tick.
    pub fn tick(&self, now: Instant) -> Duration {
        let is_within = |time: Option<Instant>, window: Duration| time.is_some_and(|time| now < time + window);
        let mut state = self.state.lock();
        let State { turns, overdue, .. } = &mut *state;
        overdue.extend(turns.extract_if(.., |(_, expiry)| now >= *expiry).map(|(id, _)| id));
        self.dispatch(&mut state);

        if self.has_switched.swap(false, Relaxed) {
            state.switched_at = Some(now);
        }
        self.was_shared.store(is_within(state.switched_at, ACTIVITY_WINDOW), Relaxed);

        let delays_requests = is_within(state.cpu_bound_at, LEASE) && is_within(state.credit_used_at, ACTIVITY_WINDOW);
        if delays_requests { SHORT_TICK } else { TICK }
    }

    fn record_activity(&self, pod: &PodAccount) {
        if self.last_pod.load(Relaxed) != pod.id {
            self.last_pod.store(pod.id, Relaxed);
            self.has_switched.store(true, Relaxed);
        }
    }

    /// Returns whether a guest has a turn on every CPU.
    pub fn is_contended(&self) -> bool {
        self.is_contended.load(Relaxed)
    }

    /// Returns whether several Pods have been active recently.
    pub fn is_shared(&self) -> bool {
        self.has_switched.load(Relaxed) || self.was_shared.load(Relaxed)
    }

    fn enqueue(self: &Arc<Self>, state: &mut State, pod: &PodAccount) -> Ticket {
        let (sender, receiver) = oneshot::channel();
        let id = state.next_id;
        state.next_id += 1;
        state.queue.push(pod, (id, sender));
        self.dispatch(state);

        self.ticker.retain();
        Ticket { scheduler: self.clone(), id, grant: Some(receiver) }
    }

    fn dispatch(&self, state: &mut State) {
        while state.turns.len() < self.cpus
            && let Some((id, grant)) = state.queue.pop()
        {
            if grant.send(()).is_ok() {
                let lease = LEASE * (1 << state.overdue.len().min(LEASE_DOUBLINGS_MAX));
                state.turns.push((id, Instant::now() + lease));
            }
        }
        self.is_contended.store(state.turns.len() == self.cpus, Relaxed);
    }
}

/// A position in the run queue, and then a turn. Dropping it gives up either.
pub(crate) struct Ticket {
    scheduler: Arc<Scheduler>,
    id: u64,
    /// `None` once the turn has been received.
    grant: Option<oneshot::Receiver<()>>,
}

impl Ticket {
    pub fn poll_turn(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(grant) = &mut self.grant else { return Poll::Ready(()) };
        let _ = ready!(Pin::new(grant).poll(context));
        self.grant = None;

        // The previous holder woke this task into tokio's LIFO slot, where it would run ahead of I/O events and other tasks.
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Blocks until the ticket has a turn. Must not be called from an async task.
    pub fn wait_for_turn(&mut self) {
        if let Some(grant) = self.grant.take() {
            let _ = grant.blocking_recv();
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        // Closed first, so that no turn is granted after the search for one.
        self.grant = None;

        let mut state = self.scheduler.state.lock();
        state.turns.retain(|(id, _)| *id != self.id);
        state.overdue.retain(|id| *id != self.id);
        self.scheduler.dispatch(&mut state);
        self.scheduler.ticker.release();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn spin(scheduler: &Arc<Scheduler>, pod: &PodAccount) -> Ticket {
        scheduler.requeue(pod, true).expect("a CPU-bound guest is queued")
    }

    fn has_turn(ticket: &Ticket) -> bool {
        ticket.scheduler.state.lock().turns.iter().any(|(id, _)| *id == ticket.id)
    }

    #[test]
    fn lightly_loaded_pod_bypasses_the_queue_and_shortens_slices() {
        let start = Instant::now();
        let scheduler = Scheduler::new(1);
        let [busy, light] = [1, 2].map(PodAccount::new);
        let first = spin(&scheduler, &busy);
        let _others: Vec<_> = (0..200).map(|_| spin(&scheduler, &busy)).collect();
        scheduler.charge(&busy, TICK);
        drop(first);
        assert_eq!(scheduler.tick(start), TICK);

        assert!(matches!(scheduler.admit(&light), Admission::OnCredit));
        assert!(matches!(scheduler.admit(&busy), Admission::Queued(_)));

        assert_eq!(scheduler.tick(start), SHORT_TICK);
        assert_eq!(scheduler.tick(Instant::now() + ACTIVITY_WINDOW), TICK);
    }

    #[test]
    fn turn_of_a_blocked_holder_expires() {
        let scheduler = Scheduler::new(1);
        let [_blocked, waiting] = [1, 2].map(|id| spin(&scheduler, &PodAccount::new(id)));
        assert!(!has_turn(&waiting));

        scheduler.tick(Instant::now() + LEASE);

        assert!(has_turn(&waiting));
    }

    #[test]
    fn lease_grows_while_holders_are_overdue() {
        let scheduler = Scheduler::new(1);
        let [_starved, _next, last] = [1, 2, 3].map(|id| spin(&scheduler, &PodAccount::new(id)));
        let start = Instant::now();

        scheduler.tick(start + LEASE);
        scheduler.tick(start + LEASE * 3 / 2);

        assert!(!has_turn(&last));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn cancellation_loses_no_turn(cpus in 1usize..4, steps in prop::collection::vec((any::<bool>(), 0usize..60), 0..100)) {
            let scheduler = Scheduler::new(cpus);
            let pods = [1, 2, 3].map(PodAccount::new);
            let mut tickets = Vec::new();

            for (is_arrival, index) in steps {
                let pod = &pods[index % pods.len()];
                if is_arrival || tickets.is_empty() {
                    tickets.push(spin(&scheduler, pod));
                } else {
                    scheduler.charge(pod, TICK);
                    tickets.swap_remove(index % tickets.len());
                }
                prop_assert_eq!(tickets.iter().filter(|ticket| has_turn(ticket)).count(), cpus.min(tickets.len()));
            }
        }
    }
}
