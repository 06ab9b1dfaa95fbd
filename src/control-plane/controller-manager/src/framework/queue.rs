//! A rate-limited, delaying work queue, like client-go's `workqueue`.
//!
//! A key is queued at most once and processed by one worker at a time. Failed keys are retried with exponential
//! backoff.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, HashMap, HashSet, VecDeque},
    fmt::Debug,
    hash::Hash,
    sync::Arc,
    time::Duration,
};

use component_base::{Backoff, SharedClock};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::queue_metrics::QueueMetrics;

/// The per-key backoff, as in client-go.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_secs(1000)).without_jitter();

/// The number of objects up to which a reconcile is cheap enough to follow every change.
const UNTHROTTLED_OBJECTS_MAX: usize = 16;
const MAX_COOLDOWN: Duration = Duration::from_secs(2);

/// A work queue shared by event handlers and workers. Cheap to clone.
pub struct Queue<T>(Arc<QueueInner<T>>);

struct QueueInner<T> {
    state: Mutex<State<T>>,
    changed: Notify,
    clock: SharedClock,
}

impl<T> Clone for Queue<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: Clone + Debug + Eq + Hash + Ord> Queue<T> {
    /// Creates an empty queue. `clock` is used by [`Queue::add_at`].
    pub fn new(clock: SharedClock) -> Self {
        Self(Arc::new(QueueInner { state: Mutex::new(State::default()), changed: Notify::new(), clock }))
    }

    /// Starts recording the queue's metrics.
    pub(super) fn instrument(&self, metrics: QueueMetrics) {
        let mut state = self.0.state.lock();
        metrics.adds.inc_by(state.ready.len() as u64);
        metrics.depth.inc_by(state.ready.len() as i64);
        state.metrics = Some(metrics);
    }

    /// Enqueues `key` unless it is already queued. A key that is being processed is requeued when it is done.
    pub fn add(&self, key: T) {
        if self.0.state.lock().add(key) {
            self.0.changed.notify_one();
        }
    }

    /// Enqueues `key` after `delay`. If a key has several delays pending, only the earliest applies.
    pub fn add_after(&self, key: T, delay: Duration) {
        if delay.is_zero() {
            return self.add(key);
        }
        self.0.state.lock().add_at(key, Instant::now() + delay);
        self.0.changed.notify_one();
    }

    /// Enqueues `key` at a wall-clock time.
    pub fn add_at(&self, key: T, time: Timestamp) {
        let delay = time.duration_since(self.0.clock.now());
        self.add_after(key, Duration::try_from(delay).unwrap_or_default());
    }

    /// Enqueues all delayed keys immediately. Called after a clock jump, which invalidates their delays.
    pub fn requeue_delayed(&self) {
        self.0.state.lock().requeue_delayed();
        self.0.changed.notify_one();
    }

    /// Enqueues `key` after its backoff, which doubles with each call until [`Queue::forget`].
    pub fn add_rate_limited(&self, key: T) {
        let delay = self.0.state.lock().backoff(&key);
        self.add_after(key, delay);
    }

    /// Delays the next reconcile of `key`, which is being processed, by `per_object` for each of the `objects` that it reads.
    ///
    /// Otherwise 10,000 Pods that become ready would cause 10,000 reconciles of 10,000 Pods each. A change after a pause is still
    /// handled at once.
    pub fn cool_down(&self, key: &T, objects: usize, per_object: Duration) {
        if objects > UNTHROTTLED_OBJECTS_MAX {
            let cooldown = per_object.saturating_mul(u32::try_from(objects).unwrap_or(u32::MAX));
            self.0.state.lock().cooldowns.insert(key.clone(), cooldown.min(MAX_COOLDOWN));
        }
    }

    /// Returns the number of rate-limited requeues since the last [`Queue::forget`].
    pub fn failures(&self, key: &T) -> u32 {
        self.0.state.lock().failures.get(key).copied().unwrap_or_default()
    }

    /// Resets the backoff of `key`.
    pub fn forget(&self, key: &T) {
        self.0.state.lock().failures.remove(key);
    }

    /// Waits for the next key. No other worker receives it until the caller calls [`Queue::done`].
    pub async fn get(&self) -> T {
        loop {
            let changed = self.0.changed.notified();
            let (key, has_more, deadline) = {
                let mut state = self.0.state.lock();
                (state.get(Instant::now()), !state.ready.is_empty(), state.next_deadline())
            };
            if let Some(key) = key {
                // Another worker takes the next key, or the wait for the next deadline.
                if has_more || deadline.is_some() {
                    self.0.changed.notify_one();
                }
                return key;
            }

            tokio::select! {
                () = changed => {}
                () = component_base::timer::sleep_until_some(deadline) => {}
            }
        }
    }

    /// Marks `key` as processed, and requeues it if it was added in the meantime.
    pub fn done(&self, key: &T) {
        let mut state = self.0.state.lock();
        if state.start_cooldown(key, Instant::now()) || state.done(key) {
            self.0.changed.notify_one();
        }
    }

    /// Returns the number of keys ready for processing.
    pub fn len(&self) -> usize {
        self.0.state.lock().ready.len()
    }

    /// Returns whether no key is ready for processing.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

fn first_deadline<T>(heap: &BinaryHeap<Reverse<(Instant, T)>>) -> Option<Instant> {
    heap.peek().map(|Reverse((time, _))| *time)
}

struct State<T> {
    /// Keys for the workers, and when they became ready.
    ready: VecDeque<(T, Instant)>,
    /// Keys that are ready, or that will be requeued when their processing is done.
    dirty: HashSet<T>,
    processing: HashSet<T>,
    waiting: BinaryHeap<Reverse<(Instant, T)>>,
    deadlines: HashMap<T, Instant>,
    failures: HashMap<T, u32>,
    /// Cooldowns that start when their keys are done.
    cooldowns: HashMap<T, Duration>,
    /// Keys that stay in `processing` until their cooldown ends.
    cooling: BinaryHeap<Reverse<(Instant, T)>>,
    metrics: Option<QueueMetrics>,
}

impl<T> Drop for State<T> {
    fn drop(&mut self) {
        if let Some(metrics) = &self.metrics {
            metrics.depth.dec_by(self.ready.len() as i64);
        }
    }
}

impl<T: Ord> Default for State<T> {
    fn default() -> Self {
        Self {
            ready: VecDeque::new(),
            dirty: HashSet::new(),
            processing: HashSet::new(),
            waiting: BinaryHeap::new(),
            deadlines: HashMap::new(),
            failures: HashMap::new(),
            cooldowns: HashMap::new(),
            cooling: BinaryHeap::new(),
            metrics: None,
        }
    }
}

impl<T: Clone + Debug + Eq + Hash + Ord> State<T> {
    /// Returns whether the key became ready, in which case a worker should be woken.
    fn add(&mut self, key: T) -> bool {
        if !self.dirty.insert(key.clone()) || self.processing.contains(&key) {
            return false;
        }
        self.push_ready(key);
        true
    }

    fn push_ready(&mut self, key: T) {
        self.ready.push_back((key, Instant::now()));
        if let Some(metrics) = &self.metrics {
            metrics.adds.inc();
            metrics.depth.inc();
        }
    }

    fn add_at(&mut self, key: T, time: Instant) {
        if self.deadlines.get(&key).is_some_and(|earlier| *earlier <= time) {
            return;
        }
        self.deadlines.insert(key.clone(), time);
        self.waiting.push(Reverse((time, key)));
    }

    fn get(&mut self, now: Instant) -> Option<T> {
        while first_deadline(&self.cooling).is_some_and(|time| time <= now) {
            let Some(Reverse((_, key))) = self.cooling.pop() else { break };
            self.done(&key);
        }
        while first_deadline(&self.waiting).is_some_and(|time| time <= now) {
            let Some(Reverse((time, key))) = self.waiting.pop() else { break };
            if self.deadlines.get(&key) == Some(&time) {
                self.deadlines.remove(&key);
                self.add(key);
            }
        }

        let (key, since) = self.ready.pop_front()?;
        if let Some(metrics) = &self.metrics {
            metrics.depth.dec();
            metrics.waits.observe(now.duration_since(since).as_secs_f64());
        }

        self.dirty.remove(&key);
        self.dirty.shrink_to(self.dirty.len() * 4 + 8);
        if self.ready.is_empty() {
            self.ready.shrink_to(8);
        }
        self.processing.insert(key.clone());
        Some(key)
    }

    fn requeue_delayed(&mut self) {
        self.waiting.clear();
        let waiting: Vec<T> = self.deadlines.drain().map(|(key, _)| key).collect();
        for key in waiting {
            self.add(key);
        }
    }

    /// Returns whether the key has a cooldown.
    fn start_cooldown(&mut self, key: &T, now: Instant) -> bool {
        let Some((key, cooldown)) = self.cooldowns.remove_entry(key) else { return false };
        self.cooling.push(Reverse((now + cooldown, key)));
        true
    }

    fn done(&mut self, key: &T) -> bool {
        self.processing.remove(key);
        let requeue = self.dirty.contains(key);
        if requeue {
            self.push_ready(key.clone());
        }
        requeue
    }

    fn next_deadline(&self) -> Option<Instant> {
        first_deadline(&self.waiting).into_iter().chain(first_deadline(&self.cooling)).min()
    }

    fn backoff(&mut self, key: &T) -> Duration {
        let failures = self.failures.entry(key.clone()).or_default();
        *failures = failures.saturating_add(1);
        BACKOFF.delay_after(*failures)
    }
}

#[cfg(test)]
mod tests {
    use component_base::SystemClock;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn key_is_deduplicated_and_requeued_if_added_during_processing() {
        let mut state = State::default();
        let now = Instant::now();
        assert!(state.add("a") && !state.add("a"));
        assert_eq!(state.get(now), Some("a"));
        assert!(!state.add("a"), "another worker must not take it now");
        assert_eq!(state.get(now), None);
        assert!(state.done(&"a"));
        assert_eq!((state.get(now), state.done(&"a")), (Some("a"), false));
    }

    #[test]
    fn earliest_delay_wins() {
        let mut state = State::default();
        let now = Instant::now();
        for seconds in [9, 2, 5] {
            state.add_at("a", now + SECOND * seconds);
        }
        assert_eq!(state.get(now + SECOND), None);
        assert_eq!(state.get(now + SECOND * 2), Some("a"));
        state.done(&"a");
        assert_eq!(state.get(now + SECOND * 60), None, "later delays are discarded");
    }

    #[test]
    fn clock_jump_requeues_delayed_keys() {
        let mut state = State::default();
        let now = Instant::now();
        state.add_at("a", now + SECOND * 3600);
        assert_eq!(state.get(now), None);
        state.requeue_delayed();
        assert_eq!(state.get(now), Some("a"));
        state.done(&"a");
        assert_eq!(state.get(now + SECOND * 3600), None, "the original delay is discarded");
    }

    #[test]
    fn backoff_doubles_up_to_maximum() {
        let mut state = State::default();
        let delays: Vec<_> = (0..40).map(|_| state.backoff(&"a")).collect();
        assert_eq!(delays[..3], [5, 10, 20].map(Duration::from_millis));
        assert_eq!(delays[39], Duration::from_secs(1000));
        state.failures.remove("a");
        assert_eq!(state.backoff(&"a"), Duration::from_millis(5));
    }

    #[tokio::test]
    async fn get_waits_for_a_key() {
        let queue = Queue::new(std::sync::Arc::new(SystemClock));
        let worker = tokio::spawn({
            let queue = queue.clone();
            async move { [queue.get().await, queue.get().await] }
        });
        queue.add_after("late", Duration::from_millis(20));
        queue.add("early");
        let keys = tokio::time::timeout(SECOND * 10, worker).await.expect("worker timed out").expect("worker panicked");
        assert_eq!(keys, ["early", "late"]);
    }

    #[tokio::test(start_paused = true)]
    async fn changes_during_a_cooldown_are_coalesced_and_a_later_one_is_not_delayed() {
        let queue = Queue::new(Arc::new(component_base::clock::ManualClock::new(Timestamp::UNIX_EPOCH)));
        let reconcile = async |objects| {
            let start = Instant::now();
            let key = queue.get().await;
            queue.cool_down(&key, objects, Duration::from_millis(1));
            queue.done(&key);
            start.elapsed().as_millis()
        };

        queue.add("a");
        assert_eq!(reconcile(100).await, 0);
        (0..3).for_each(|_| queue.add("a"));
        assert_eq!(reconcile(100).await, 100);
        assert!(tokio::time::timeout(Duration::from_secs(1), queue.get()).await.is_err());

        for _ in 0..2 {
            queue.add("a");
            assert_eq!(reconcile(UNTHROTTLED_OBJECTS_MAX).await, 0);
        }
    }
}
