//! The scheduling queue. Pods are ordered by priority, then by arrival. An unschedulable Pod is retried after a cluster
//! change, but not before its backoff expires.

use std::{
    cmp::{Ordering, Reverse},
    collections::{BinaryHeap, HashMap, HashSet},
    sync::Arc,
    time::{Duration, Instant},
};

use crate::pod::PodInfo;

/// The initial backoff. It is shorter than kube-scheduler's one second because retries are event-driven.
const INITIAL_BACKOFF: Duration = Duration::from_millis(20);
/// The maximum backoff, the same as kube-scheduler's.
const MAX_BACKOFF: Duration = Duration::from_secs(10);

/// The state of a queued Pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// Ready to be scheduled.
    Active,
    /// Becomes active when its backoff expires.
    BackingOff,
    /// Waiting for a cluster change.
    Unschedulable,
    /// Being scheduled or bound. No event starts a second attempt meanwhile.
    InFlight,
}

#[derive(Debug)]
struct QueuedPod {
    pod: Arc<PodInfo>,
    state: State,
    attempts: u32,
    backoff_expiry: Instant,
    sequence: u64,
    queued: Instant,
    attempted: Instant,
}

/// A scheduling attempt.
#[derive(Debug, Clone, Copy)]
pub struct Attempt {
    /// Counts from 1.
    pub number: u32,
    /// When the Pod entered the queue.
    pub queued: Instant,
    /// When this attempt started.
    pub started: Instant,
}

impl QueuedPod {
    /// Moves an unschedulable Pod to backoff and returns its entry for the backoff heap.
    fn move_to_backoff(&mut self) -> Option<Reverse<(Instant, String)>> {
        (self.state == State::Unschedulable).then(|| {
            self.state = State::BackingOff;
            Reverse((self.backoff_expiry, self.pod.uid.clone()))
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
struct ActiveEntry {
    priority: i32,
    sequence: u64,
    uid: String,
}

impl Ord for ActiveEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        self.priority.cmp(&other.priority).then(other.sequence.cmp(&self.sequence))
    }
}

impl PartialOrd for ActiveEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The Pods that are waiting to be scheduled.
#[derive(Debug, Default)]
pub struct Queue {
    pods: HashMap<String, QueuedPod>,
    active: BinaryHeap<ActiveEntry>,
    backing_off: BinaryHeap<Reverse<(Instant, String)>>,
    /// The Pods that are waiting for a cluster change.
    unschedulable: HashSet<String>,
    /// Unschedulable Pods with affinity or spread constraints, which another Pod's placement may satisfy.
    topology_dependent: HashSet<String>,
    next_sequence: u64,
}

impl Queue {
    /// Adds or updates an unscheduled Pod. A change to its spec or labels activates it immediately.
    pub fn put(&mut self, pod: Arc<PodInfo>, now: Instant) {
        let uid = pod.uid.clone();
        match self.pods.get_mut(&uid) {
            Some(queued) if queued.state == State::InFlight => queued.pod = pod,
            // Status updates, such as the scheduler's own, do not trigger a retry.
            Some(queued) if queued.pod.pod.spec == pod.pod.spec && queued.pod.group == pod.group => {
                queued.pod = pod;
            }
            Some(queued) => {
                queued.pod = pod;
                self.activate(&uid);
            }
            None => {
                self.next_sequence += 1;
                let sequence = self.next_sequence;
                self.pods.insert(
                    uid.clone(),
                    QueuedPod {
                        pod,
                        state: State::Active,
                        attempts: 0,
                        backoff_expiry: now,
                        sequence,
                        queued: now,
                        attempted: now,
                    },
                );
                self.activate(&uid);
            }
        }
    }

    /// Removes a Pod. Its stale heap entries are skipped later.
    pub fn remove(&mut self, uid: &str) {
        self.pods.remove(uid);
        self.pods.shrink_to(self.pods.len() * 4);
        self.unschedulable.remove(uid);
        self.topology_dependent.remove(uid);
    }

    /// Returns the next active Pod and marks it in flight.
    pub fn pop(&mut self, now: Instant) -> Option<Arc<PodInfo>> {
        self.flush_backoff(now);
        while let Some(next) = self.active.pop() {
            if let Some(queued) = self.pods.get_mut(&next.uid).filter(|queued| queued.state == State::Active) {
                // Keep the entry during the attempt, so that an update is not mistaken for a new Pod.
                queued.state = State::InFlight;
                queued.attempts += 1;
                queued.attempted = now;
                return Some(queued.pod.clone());
            }
        }

        self.active.shrink_to(0);
        None
    }

    /// Ends a failed attempt. With `retry` (a transient error) the Pod waits only for its backoff; otherwise it also
    /// waits for a cluster change.
    pub fn failed(&mut self, uid: &str, retry: bool, now: Instant) {
        let Some(queued) = self.pods.get_mut(uid).filter(|queued| queued.state == State::InFlight) else { return };
        queued.backoff_expiry = now + backoff(queued.attempts);
        queued.state = if retry { State::BackingOff } else { State::Unschedulable };
        if retry {
            self.backing_off.push(Reverse((queued.backoff_expiry, uid.to_owned())));
            return;
        }

        self.unschedulable.insert(uid.to_owned());
        if !queued.pod.affinity().is_empty() || !queued.pod.spread().is_empty() {
            self.topology_dependent.insert(uid.to_owned());
        }
    }

    /// Requeues every unschedulable Pod, subject to its backoff, after a change that may have freed capacity.
    pub fn on_cluster_change(&mut self, now: Instant) {
        self.topology_dependent.clear();
        let unschedulable = std::mem::take(&mut self.unschedulable).into_iter();
        self.backing_off.extend(unschedulable.filter_map(|uid| self.pods.get_mut(&uid)?.move_to_backoff()));
        self.flush_backoff(now);
    }

    /// Requeues the Pods with affinity or spread constraints after a Pod was assigned or began terminating. Such a
    /// change frees no capacity, so other Pods are unaffected.
    pub fn on_placement_change(&mut self, now: Instant) {
        let requeued = self.topology_dependent.drain().filter_map(|uid| self.pods.get_mut(&uid)?.move_to_backoff());
        self.backing_off.extend(requeued);
        self.flush_backoff(now);
    }

    /// Returns the attempt of a Pod that is being scheduled or bound.
    pub fn in_flight(&self, uid: &str) -> Option<Attempt> {
        let queued = self.pods.get(uid).filter(|queued| queued.state == State::InFlight)?;
        Some(Attempt { number: queued.attempts, queued: queued.queued, started: queued.attempted })
    }

    /// Returns the numbers of active, backing off and unschedulable Pods. The first two include stale entries.
    pub fn lengths(&self) -> [usize; 3] {
        [self.active.len(), self.backing_off.len(), self.unschedulable.len()]
    }

    /// Returns when the next backoff expires.
    pub fn next_backoff_expiry(&self) -> Option<Instant> {
        self.backing_off.peek().map(|Reverse((backoff_expiry, _))| *backoff_expiry)
    }

    fn flush_backoff(&mut self, now: Instant) {
        while self.next_backoff_expiry().is_some_and(|backoff_expiry| backoff_expiry <= now) {
            let Some(Reverse((_, uid))) = self.backing_off.pop() else { return };
            if self.pods.get(&uid).is_some_and(|queued| queued.state == State::BackingOff) {
                self.activate(&uid);
            }
        }
    }

    fn activate(&mut self, uid: &str) {
        if let Some(queued) = self.pods.get_mut(uid) {
            queued.state = State::Active;
            self.active.push(ActiveEntry {
                priority: queued.pod.priority,
                sequence: queued.sequence,
                uid: uid.to_owned(),
            });
        }
    }
}

fn backoff(attempts: u32) -> Duration {
    INITIAL_BACKOFF.saturating_mul(2_u32.saturating_pow(attempts.saturating_sub(1))).min(MAX_BACKOFF)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn pod(name: &str, priority: i32) -> Arc<PodInfo> {
        let pod = json!({"metadata": {"name": name, "uid": name}, "spec": {"priority": priority, "containers": []}});
        Arc::new(PodInfo::new(Arc::new(from_value(pod).expect("a Pod"))))
    }

    #[test]
    fn pods_are_ordered_by_priority_then_arrival() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        for (name, priority) in [("old", 0), ("young", 0), ("important", 9)] {
            queue.put(pod(name, priority), now);
        }
        let order: Vec<_> = std::iter::from_fn(|| queue.pop(now)).map(|pod| pod.name.clone()).collect();
        assert_eq!(order, ["important", "old", "young"]);
    }

    #[test]
    fn unschedulable_pod_waits_for_change_and_backoff() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        queue.put(pod("a", 0), now);
        let tried = queue.pop(now).expect("an active Pod");
        queue.failed(&tried.uid, false, now);
        let later = now + MAX_BACKOFF;
        assert!(queue.pop(later).is_none(), "nothing has changed");
        queue.on_cluster_change(now);
        assert!(queue.pop(now).is_none(), "the backoff has not expired");
        assert_eq!(queue.next_backoff_expiry(), Some(now + INITIAL_BACKOFF));
        assert!(queue.pop(later).is_some());
    }

    #[test]
    fn spec_change_activates_pod_immediately() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        queue.put(pod("a", 0), now);
        queue.pop(now);
        queue.failed("a", false, now);
        queue.put(pod("a", 0), now);
        assert!(queue.pop(now).is_none(), "the spec is unchanged");
        queue.put(pod("a", 1), now);
        assert!(queue.pop(now).is_some());
    }

    #[test]
    fn in_flight_pod_is_retried_only_after_failure() {
        let (mut queue, now) = (Queue::default(), Instant::now());
        queue.put(pod("a", 0), now);
        assert!(queue.pop(now).is_some());
        let later = now + MAX_BACKOFF;
        queue.on_cluster_change(now);
        queue.put(pod("a", 1), now);
        assert!(queue.pop(later).is_none());
        queue.failed("a", true, now);
        assert!(queue.pop(later).is_some());
    }
}
