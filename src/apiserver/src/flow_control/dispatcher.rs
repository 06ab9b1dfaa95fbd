//! Assigns seats to requests, across all priority levels.
//!
//! A level can always use its nominal seats. Beyond those it borrows the seats that other levels may lend and are not using.
//! kube-apiserver moves seats every ten seconds; here they move with each request. Requests are never preempted, so a lender that
//! needs its seats again overcommits the server until the borrowers finish.

use std::time::Duration;

use super::queue_set::{Position, QueueSet, Queuing};

/// The concurrency limits of a priority level.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// An exempt level is never limited, but may lend its nominal seats.
    pub is_exempt: bool,
    pub nominal: u32,
    /// The part of `nominal` that other levels may borrow.
    pub lendable: u32,
    /// The most seats to borrow; `None` is unlimited.
    pub borrowing_limit: Option<u32>,
    /// `None` rejects requests that find no free seats.
    pub queuing: Option<Queuing>,
}

/// Identifies a priority level across configuration changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LevelId(u64);

#[derive(Debug)]
struct Level<T> {
    id: LevelId,
    limits: Limits,
    /// A level that was removed from the configuration stays until it has served its requests.
    is_retired: bool,
    used: u32,
    queues: QueueSet<T>,
}

impl<T> Level<T> {
    fn borrowed(&self, used: u32) -> u32 {
        if self.limits.is_exempt { 0 } else { used.saturating_sub(self.limits.nominal) }
    }

    fn spare(&self) -> u32 {
        if self.is_retired { 0 } else { self.limits.nominal.saturating_sub(self.used).min(self.limits.lendable) }
    }
}

/// Why a request got 429.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// The level has no free seats and no queues.
    ConcurrencyLimit,
    /// All queues of the flow are full.
    QueueFull,
    /// The request waited too long.
    TimeOut,
}

/// The seats and queues of all levels. Waiting requests have the type `T`.
#[derive(Debug)]
pub struct Dispatcher<T> {
    levels: Vec<Level<T>>,
    next_id: u64,
}

impl<T> Default for Dispatcher<T> {
    fn default() -> Self {
        Self { levels: Vec::new(), next_id: 0 }
    }
}

impl<T> Dispatcher<T> {
    /// Updates the level `id`, or adds a level.
    pub fn configure(&mut self, id: Option<LevelId>, limits: Limits) -> LevelId {
        if let Some(level) = id.and_then(|id| self.level_mut(id)) {
            level.limits = limits;
            return level.id;
        }

        self.next_id += 1;
        let id = LevelId(self.next_id);
        self.levels.push(Level { id, limits, is_retired: false, used: 0, queues: QueueSet::default() });
        id
    }

    /// Retires all levels but `current`, and removes the retired ones that have no requests.
    pub fn retain(&mut self, current: &[LevelId]) {
        self.levels.retain_mut(|level| {
            level.is_retired = !current.contains(&level.id);
            !level.is_retired || level.used > 0 || level.queues.has_waiting()
        });
    }

    /// Occupies seats if they are free and no request of the level is waiting.
    pub fn try_start(&mut self, id: LevelId, seats: u32) -> bool {
        // A request that was classified just before its level was removed is not limited.
        let Some(index) = self.levels.iter().position(|level| level.id == id) else { return true };
        let level = &self.levels[index];
        let can_start = !level.queues.has_waiting() && self.has_capacity(level, seats);
        if can_start {
            self.levels[index].used += seats;
        }
        can_start
    }

    /// Queues a request for which [`Self::try_start`] failed. The caller must then call [`Self::dispatch`].
    pub fn enqueue(&mut self, id: LevelId, flow: u64, seats: u32, request: T) -> Result<Position, Rejection> {
        let level = self.level_mut(id).ok_or(Rejection::ConcurrencyLimit)?;
        let queuing = level.limits.queuing.ok_or(Rejection::ConcurrencyLimit)?;
        level.queues.enqueue(queuing, flow, seats, request).ok_or(Rejection::QueueFull)
    }

    /// Frees the seats of a request, or removes it from its queue. `position` is set if it has been queued.
    pub fn release(&mut self, id: LevelId, seats: u32, position: Option<Position>, elapsed: Duration) {
        let Some(level) = self.level_mut(id) else { return };
        if let Some(position) = position {
            if level.queues.cancel(position) {
                return;
            }
            level.queues.finish(position.queue, seats, elapsed);
        }
        level.used -= seats;
    }

    /// Occupies seats for one waiting request and returns it, if any can start. Of several levels, the one that uses the smallest
    /// multiple of its nominal seats goes first.
    pub fn dispatch(&mut self) -> Option<T> {
        let ready = self.levels.iter().enumerate().filter(|(_, level)| level.queues.has_waiting());
        let ready = ready.filter_map(|(index, level)| {
            let (queue, seats) = level.queues.peek()?;
            let load = f64::from(level.used + seats) / f64::from(level.limits.nominal.max(1));
            self.has_capacity(level, seats).then_some((load, index, queue, seats))
        });
        let (_, index, queue, seats) = ready.min_by(|a, b| a.0.total_cmp(&b.0))?;

        self.levels[index].used += seats;
        self.levels[index].queues.dequeue(queue)
    }

    /// Returns the seats that a level could occupy now, including those that it does.
    pub fn current_limit(&self, id: LevelId) -> u32 {
        let Some(level) = self.levels.iter().find(|level| level.id == id) else { return 0 };
        level.limits.nominal.saturating_add(self.borrowable(level))
    }

    fn has_capacity(&self, level: &Level<T>, seats: u32) -> bool {
        let borrowed = level.borrowed(level.used + seats);
        // A request can be wider than its level if the level has shrunk.
        borrowed == 0 || (level.used == 0 && level.limits.nominal > 0) || borrowed <= self.borrowable(level)
    }

    /// Returns how many seats `level` may borrow in total.
    fn borrowable(&self, level: &Level<T>) -> u32 {
        let others = || self.levels.iter().filter(|other| other.id != level.id);
        let spare: u32 = others().map(Level::spare).sum();
        let lent: u32 = others().map(|other| other.borrowed(other.used)).sum();
        spare.saturating_sub(lent).min(level.limits.borrowing_limit.unwrap_or(u32::MAX))
    }

    fn level_mut(&mut self, id: LevelId) -> Option<&mut Level<T>> {
        self.levels.iter_mut().find(|level| level.id == id)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*, test_runner::RngSeed};

    use super::*;

    const QUEUING: Queuing = Queuing { queues: 8, hand_size: 2, queue_length_limit: 100 };

    fn limits(nominal: u32, lendable: u32, borrowing_limit: Option<u32>) -> Limits {
        Limits { is_exempt: false, nominal, lendable, borrowing_limit, queuing: Some(QUEUING) }
    }

    /// Starts requests until the level has no free seat, and returns their number.
    fn fill<T>(dispatcher: &mut Dispatcher<T>, level: LevelId) -> usize {
        (0..1000).take_while(|_| dispatcher.try_start(level, 1)).count()
    }

    #[test]
    fn level_borrows_idle_seats_and_lender_keeps_its_nominal_seats() {
        let mut dispatcher = Dispatcher::<()>::default();
        let levels = [limits(10, 0, Some(3)), limits(10, 0, None), limits(0, 0, Some(0)), limits(20, 8, None)];
        let filled = levels.map(|limits| dispatcher.configure(None, limits)).map(|level| fill(&mut dispatcher, level));
        assert_eq!(filled, [13, 15, 0, 20]);
    }

    #[test]
    fn borrowers_share_lent_seats_in_proportion_to_their_nominal_seats() {
        let mut dispatcher = Dispatcher::default();
        let [small, large, lender] = [10, 30, 0].map(|nominal| dispatcher.configure(None, limits(nominal, 0, None)));
        for level in [small, large] {
            fill(&mut dispatcher, level);
            (0..50).for_each(|_| _ = dispatcher.enqueue(level, 0, 1, level));
        }

        dispatcher.configure(Some(lender), limits(20, 20, None));
        let started: Vec<_> = std::iter::from_fn(|| dispatcher.dispatch()).collect();
        assert_eq!([small, large].map(|level| started.iter().filter(|id| **id == level).count()), [5, 15]);
    }

    #[test]
    fn retired_level_serves_its_queued_requests() {
        let mut dispatcher = Dispatcher::default();
        let level = dispatcher.configure(None, limits(1, 0, None));
        fill(&mut dispatcher, level);
        let position = dispatcher.enqueue(level, 0, 1, "queued").unwrap();

        dispatcher.retain(&[]);
        dispatcher.release(level, 1, None, Duration::ZERO);
        assert_eq!(dispatcher.dispatch(), Some("queued"));

        dispatcher.release(level, 1, Some(position), Duration::ZERO);
        dispatcher.retain(&[]);
        assert!(dispatcher.levels.is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(25), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn limits_hold_and_no_request_waits_for_a_free_nominal_seat(
            levels in vec((3..10_u32, 0..=3_u32, option::of(0..5_u32)), 1..5),
            steps in vec((any::<usize>(), any::<u64>(), 1..=3_u32, 0..3_u8), 0..300),
        ) {
            let mut dispatcher = Dispatcher::<()>::default();
            let configure = |&(nominal, lendable, limit): &_| dispatcher.configure(None, limits(nominal, lendable, limit));
            let ids: Vec<_> = levels.iter().map(configure).collect();
            let mut requests: Vec<(LevelId, u32, Option<Position>)> = Vec::new();

            for (choice, flow, seats, action) in steps {
                let id = ids[choice % ids.len()];
                if action == 0 && !requests.is_empty() {
                    let (id, seats, position) = requests.swap_remove(choice % requests.len());
                    dispatcher.release(id, seats, position, Duration::from_micros(flow % 10_000));
                } else if dispatcher.try_start(id, seats) {
                    requests.push((id, seats, None));
                } else if let Ok(position) = dispatcher.enqueue(id, flow, seats, ()) {
                    requests.push((id, seats, Some(position)));
                }
                while dispatcher.dispatch().is_some() {}

                let borrowed = |level: &Level<()>| level.borrowed(level.used);
                let lendable: u32 = dispatcher.levels.iter().map(|level| level.limits.lendable).sum();
                prop_assert!(dispatcher.levels.iter().map(borrowed).sum::<u32>() <= lendable);
                for level in &dispatcher.levels {
                    prop_assert!(level.limits.borrowing_limit.is_none_or(|limit| borrowed(level) <= limit));
                    prop_assert!(level.queues.peek().is_none_or(|(_, seats)| level.used + seats > level.limits.nominal));
                }
            }

            requests.into_iter().for_each(|(id, seats, position)| dispatcher.release(id, seats, position, Duration::ZERO));
            prop_assert!(dispatcher.levels.iter().all(|level| level.used == 0 && !level.queues.has_waiting()));
        }
    }
}
