//! Moves Pods to a node that has returned, if they were created elsewhere during its outage.
//!
//! A move surges: the ReplicaSet creates extra Pods, the scheduler places them, and once they are available the surplus
//! is deleted from the fullest nodes. The state is not stored. After a change of leader, the surplus is just deleted.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::api::{apps::v1::ReplicaSet, core::v1::Pod};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::owner::ReplicaOwner;
use crate::{
    framework::{Key, Queue},
    pods,
};

/// A ReplicaSet whose Pods are not all available within this time keeps its spread.
const TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The moves in progress. Cheap to clone.
#[derive(Clone)]
pub struct Rebalancer {
    queue: Queue<Key>,
    moves: Arc<Mutex<HashMap<Key, Move>>>,
}

struct Move {
    returned_nodes: HashSet<String>,
    outage_start: Timestamp,
    /// A change of scale, such as a step of a rollout, cancels the move.
    generation: Option<i64>,
    deadline: Instant,
    /// `None` until the ReplicaSet has its desired number of available Pods.
    surge: Option<usize>,
}

/// The effect of a move on a reconcile.
#[derive(Debug, Default)]
pub(super) struct Step {
    /// The number of Pods to run beyond `spec.replicas`.
    pub surge: usize,
    /// The start of the outage, if a move is in progress or has just ended.
    pub outage_start: Option<Timestamp>,
}

impl Rebalancer {
    pub(super) fn new(queue: Queue<Key>) -> Self {
        Self { queue, moves: Arc::default() }
    }

    /// Lets `set` move the Pods that it has created since `outage_start` to `node`, if that evens out its spread.
    pub fn offer(&self, set: &ReplicaSet, node: String, outage_start: Timestamp) {
        let key = Key::of(set);
        let deadline = Instant::now() + TIMEOUT;
        let generation = set.metadata.generation;
        let mut next = Move { returned_nodes: [node].into(), outage_start, generation, deadline, surge: None };

        let mut moves = self.moves.lock();
        if let Some(previous) = moves.remove(&key) {
            next.returned_nodes.extend(previous.returned_nodes);
            next.outage_start = outage_start.min(previous.outage_start);
        }
        moves.insert(key.clone(), next);
        drop(moves);
        self.queue.add(key);
    }

    pub(super) fn cancel(&self, key: &Key) {
        self.moves.lock().remove(key);
    }

    /// Advances the move of `owner`, whose Pods are `active`.
    pub(super) fn step(&self, key: &Key, owner: &impl ReplicaOwner, active: &[Arc<Pod>], now: Timestamp) -> Step {
        let mut moves = self.moves.lock();
        let Some(current) = moves.get_mut(key) else { return Step::default() };
        let replicas = usize::try_from(owner.replicas()).unwrap_or_default();
        let is_settled = |surge: usize| {
            active.len() == replicas + surge
                && active.iter().all(|pod| pods::is_available(pod, owner.min_ready_seconds(), now))
        };
        if current.surge.is_none() && is_settled(0) {
            current.surge = Some(count_moves(active, &current.returned_nodes, current.outage_start));
        }

        let step = Step { surge: current.surge.unwrap_or_default(), outage_start: Some(current.outage_start) };
        let remaining = current.deadline.saturating_duration_since(Instant::now());
        let is_unschedulable =
            |pod: &Arc<Pod>| pods::condition(pod, "PodScheduled").is_some_and(|it| it.status == "False");
        let has_ended = current.surge.is_some_and(|surge| is_settled(surge) || active.iter().any(is_unschedulable));
        if has_ended || remaining.is_zero() || current.generation != owner.meta().generation {
            moves.remove(key);
            return Step { surge: 0, ..step };
        }

        self.queue.add_after(key.clone(), remaining);
        step
    }
}

/// Returns how many Pods from the outage must move until no node that has one runs two more than a returned node.
fn count_moves(active: &[Arc<Pod>], returned_nodes: &HashSet<String>, outage_start: Timestamp) -> usize {
    let mut totals: HashMap<&str, usize> = HashMap::new();
    let mut movable: HashMap<&str, usize> = HashMap::new();
    for pod in active {
        *totals.entry(pods::node_name(pod)).or_default() += 1;
        *movable.entry(pods::node_name(pod)).or_default() += usize::from(pods::is_created_since(pod, outage_start));
    }

    // Pairs the number of Pods on a node before each possible removal with that before each possible addition.
    let mut removals: Vec<_> = movable.iter().flat_map(|(node, count)| (1..=totals[node]).rev().take(*count)).collect();
    let total = |node: &String| totals.get(node.as_str()).copied().unwrap_or_default();
    let mut additions: Vec<_> = returned_nodes.iter().flat_map(|node| (total(node)..).take(removals.len())).collect();
    removals.sort_unstable();
    additions.sort_unstable();
    removals.into_iter().rev().zip(additions).take_while(|(from, to)| *from >= to + 2).count()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Each letter is a Pod on the node of that name. Those in upper case were created during the outage.
    fn moves(placement: &str, returned: &str) -> usize {
        let pod = |node: char| {
            let created = if node.is_uppercase() { "2024-01-02T00:00:00Z" } else { "2024-01-01T00:00:00Z" };
            let spec = json!({"nodeName": node.to_ascii_lowercase(), "containers": []});
            let pod = json!({"metadata": {"creationTimestamp": created}, "spec": spec});
            Arc::new(serde_json::from_value(pod).expect("a Pod"))
        };
        let active: Vec<_> = placement.chars().map(pod).collect();
        let outage_start = "2024-01-02T00:00:00Z".parse().expect("a time");
        count_moves(&active, &returned.chars().map(String::from).collect(), outage_start)
    }

    #[test]
    fn only_pods_from_the_outage_move_and_only_to_even_out_the_spread() {
        assert_eq!(moves("aA", "b"), 1);
        assert_eq!(moves("aa", "b"), 0);
        assert_eq!(moves("aC", "b"), 0);
        assert_eq!(moves("AAA", "b"), 1);
        assert_eq!(moves("AAA", "bc"), 2);
        assert_eq!(moves("aaAccC", "b"), 2);
        assert_eq!(moves("aaaaaA", "b"), 1);
        assert_eq!(moves("AABB", "b"), 0);
    }
}
