//! The queues of one priority level, served by start-time fair queuing.
//!
//! Each queue has a virtual time: the seat-microseconds that it has been served. The queue whose next request would finish first in
//! virtual time goes next. A request's duration is unknown in advance, so its queue is charged an estimate that is corrected later.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use super::sharding;

/// The assumed duration of a request, as in kube-apiserver.
const ESTIMATED_MICROS: i64 = 3000;

/// The `queuing` settings of a priority level.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Queuing {
    pub queues: u32,
    pub hand_size: u32,
    pub queue_length_limit: usize,
}

/// Identifies a waiting request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub queue: u32,
    id: u64,
}

#[derive(Debug)]
struct Waiter<T> {
    id: u64,
    seats: u32,
    request: T,
}

#[derive(Debug)]
struct Queue<T> {
    waiting: VecDeque<Waiter<T>>,
    /// The seats of the waiting requests, and of the dispatched ones that have not finished.
    seats: u64,
    virtual_time: i64,
}

/// Holds waiting requests of type `T`.
#[derive(Debug)]
pub struct QueueSet<T> {
    /// Only queues with unfinished requests exist, since a level may have millions.
    queues: BTreeMap<u32, Queue<T>>,
    /// The highest virtual time at which a request has started. An empty queue accumulates no credit from before it.
    virtual_time: i64,
    waiting: usize,
    next_id: u64,
}

impl<T> Default for QueueSet<T> {
    fn default() -> Self {
        Self { queues: BTreeMap::new(), virtual_time: 0, waiting: 0, next_id: 0 }
    }
}

impl<T> QueueSet<T> {
    pub fn has_waiting(&self) -> bool {
        self.waiting > 0
    }

    /// Adds a request to the least loaded queue of its flow. Returns `None` if all of them are full.
    pub fn enqueue(&mut self, queuing: Queuing, flow: u64, seats: u32, request: T) -> Option<Position> {
        let load = |index: &u32| self.queues.get(index).map_or((0, 0), |queue| (queue.seats, queue.waiting.len()));
        let hand = sharding::deal(flow, queuing.queues, queuing.hand_size);
        let index = hand.into_iter().filter(|index| load(index).1 < queuing.queue_length_limit).min_by_key(load)?;

        let queue = self.queues.entry(index).or_insert(Queue { waiting: VecDeque::new(), seats: 0, virtual_time: 0 });
        if queue.waiting.is_empty() {
            queue.virtual_time = queue.virtual_time.max(self.virtual_time);
        }
        self.next_id += 1;
        self.waiting += 1;
        queue.seats += u64::from(seats);
        queue.waiting.push_back(Waiter { id: self.next_id, seats, request });
        Some(Position { queue: index, id: self.next_id })
    }

    /// Removes a request that is still waiting. Returns `false` if it has been dispatched.
    pub fn cancel(&mut self, position: Position) -> bool {
        let Some(queue) = self.queues.get_mut(&position.queue) else { return false };
        let index = queue.waiting.iter().position(|waiter| waiter.id == position.id);
        let Some(waiter) = index.and_then(|index| queue.waiting.remove(index)) else { return false };

        self.waiting -= 1;
        self.discharge(position.queue, waiter.seats, 0);
        true
    }

    /// Returns the queue that goes next, and the seats of its first request.
    pub fn peek(&self) -> Option<(u32, u32)> {
        let heads = self.queues.iter().filter_map(|(index, queue)| {
            let head = queue.waiting.front()?;
            Some(((queue.virtual_time + i64::from(head.seats) * ESTIMATED_MICROS, head.id), (*index, head.seats)))
        });
        heads.min().map(|(_, next)| next)
    }

    /// Dispatches the first request of a queue. The caller must later call [`Self::finish`].
    pub fn dequeue(&mut self, index: u32) -> Option<T> {
        let queue = self.queues.get_mut(&index)?;
        let waiter = queue.waiting.pop_front()?;
        self.waiting -= 1;
        self.virtual_time = self.virtual_time.max(queue.virtual_time);
        queue.virtual_time += i64::from(waiter.seats) * ESTIMATED_MICROS;
        Some(waiter.request)
    }

    /// Charges a queue for the actual duration of a request that it dispatched.
    pub fn finish(&mut self, index: u32, seats: u32, elapsed: Duration) {
        let micros = i64::from(u32::try_from(elapsed.as_micros()).unwrap_or(u32::MAX));
        self.discharge(index, seats, i64::from(seats) * (micros - ESTIMATED_MICROS));
    }

    fn discharge(&mut self, index: u32, seats: u32, correction: i64) {
        let Some(queue) = self.queues.get_mut(&index) else { return };
        queue.virtual_time += correction;
        queue.seats -= u64::from(seats);
        if queue.seats == 0 {
            self.queues.remove(&index);
        }
        if self.queues.is_empty() {
            self.virtual_time = 0;
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, test_runner::RngSeed};

    use super::*;

    /// Flow `n` gets queue `n`.
    const ONE_QUEUE_EACH: Queuing = Queuing { queues: 64, hand_size: 1, queue_length_limit: 1000 };

    /// Runs the next request alone. Its payload is its flow and its duration in microseconds.
    fn serve(set: &mut QueueSet<(usize, u64)>) -> Option<(usize, u32, u64)> {
        let (queue, seats) = set.peek()?;
        let (flow, micros) = set.dequeue(queue)?;
        set.finish(queue, seats, Duration::from_micros(micros));
        Some((flow, seats, micros))
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(25), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn backlogged_flows_get_equal_seat_time(flows in vec((1..=10_u32, 100..20_000_u64), 2..8)) {
            let mut set = QueueSet::default();
            for (flow, (seats, micros)) in flows.iter().enumerate() {
                (0..2).for_each(|_| _ = set.enqueue(ONE_QUEUE_EACH, flow as u64, *seats, (flow, *micros)));
            }

            let mut served = vec![0; flows.len()];
            for _ in 0..2000 {
                let (flow, seats, micros) = serve(&mut set).unwrap();
                served[flow] += u64::from(seats) * micros;
                set.enqueue(ONE_QUEUE_EACH, flow as u64, seats, (flow, micros));
            }

            let largest = flows.iter().map(|(seats, micros)| u64::from(*seats) * (micros + ESTIMATED_MICROS as u64)).max();
            let spread = served.iter().max().unwrap() - served.iter().min().unwrap();
            prop_assert!(spread <= 2 * largest.unwrap(), "{served:?}");
        }

        #[test]
        fn new_flow_waits_for_at_most_one_request_per_queue(heavy: u64, served in 0..200_usize) {
            let (queuing, mut set) = (Queuing { queues: 128, hand_size: 6, queue_length_limit: 50 }, QueueSet::default());
            let accepted = (0..400).filter_map(|_| set.enqueue(queuing, heavy, 1, (0, 1000))).count();
            prop_assert_eq!(accepted, 300);
            (0..served).for_each(|_| _ = serve(&mut set));

            prop_assert!(set.enqueue(queuing, sharding::hash_flow("s", "light"), 1, (1, 1000)).is_some());
            let ahead = std::iter::from_fn(|| serve(&mut set)).position(|(flow, ..)| flow == 1);
            prop_assert!(ahead.is_some_and(|ahead| ahead <= 6), "{ahead:?}");
        }

        #[test]
        fn requests_leave_exactly_once_and_in_order(requests in vec((0..4_usize, any::<bool>()), 0..100)) {
            let (mut set, mut expected) = (QueueSet::default(), Vec::new());
            for (number, (flow, is_cancelled)) in (0..).zip(requests) {
                let position = set.enqueue(ONE_QUEUE_EACH, flow as u64, 1, (flow, number)).unwrap();
                if is_cancelled {
                    prop_assert!(set.cancel(position) && !set.cancel(position));
                } else {
                    expected.push((flow, 1, number));
                }
            }

            let mut served: Vec<_> = std::iter::from_fn(|| serve(&mut set)).collect();
            served.sort_by_key(|(flow, ..)| *flow);
            expected.sort_by_key(|(flow, ..)| *flow);
            prop_assert_eq!(served, expected);
            prop_assert!(set.queues.is_empty() && !set.has_waiting());
        }
    }
}
