//! Restores the spread of Deployments when a failed node returns.
//!
//! The node's old Pods stay [replaced](pods::REPLACED), as extra replicas, until the node has been ready for a hold-down
//! time and they are available. Their ReplicaSets then count them again, and delete the replacements. Pods that did not
//! survive the outage are moved back by the [`Rebalancer`](crate::replicaset::Rebalancer).
//!
//! Another failure within the hold-down time moves nothing, and that time grows with each recovery. This bounds the
//! moves that a flapping node causes.

use std::{collections::HashSet, sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt;
use tokio::time::Instant;

use super::{Controller, Work, plan, pod_conditions::REPLACED_BY_NODE};
use crate::{framework::Key, nodes, pods};

/// The hold-down time of a node's first recovery. Each further one quadruples it.
const HOLD_DOWN_MIN: Duration = Duration::from_secs(2);
const HOLD_DOWN_MAX: Duration = Duration::from_secs(30 * 60);
/// A failure this long after the last recovery starts at [`HOLD_DOWN_MIN`] again.
const STABLE_AFTER: Duration = Duration::from_secs(60 * 60);
/// An old Pod that is still unavailable this long after the hold-down time is given up, and its replacement stays.
const AVAILABILITY_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The recent failures of one node.
#[derive(Debug, Default)]
pub struct Recovery {
    /// When the current outage began. It ends with the recovery, and not with the node's return.
    outage_start: Option<Timestamp>,
    ready_at: Option<Instant>,
    recovered_at: Option<Instant>,
    recoveries: u32,
}

impl Recovery {
    fn fail(&mut self, since: Timestamp, now: Instant) {
        if self.outage_start.is_none() && self.recovered_at.is_some_and(|time| now - time >= STABLE_AFTER) {
            self.recoveries = 0;
        }
        self.outage_start.get_or_insert(since);
        self.ready_at = None;
    }

    /// Records that the node is ready, and returns the end of its hold-down time.
    fn hold_down(&mut self, now: Instant) -> Instant {
        let delay = HOLD_DOWN_MIN.saturating_mul(4_u32.saturating_pow(self.recoveries));
        *self.ready_at.get_or_insert(now) + delay.min(HOLD_DOWN_MAX)
    }

    /// Ends the outage, and returns when it began.
    fn finish(&mut self, now: Instant) -> Option<Timestamp> {
        self.ready_at = None;
        self.recovered_at = Some(now);
        self.recoveries = self.recoveries.saturating_add(1);
        self.outage_start.take()
    }
}

impl Controller {
    /// Advances the recovery of `node`, and returns the replaced Pods that their ReplicaSets should count again now.
    pub(super) fn recover(&self, node: &Node) -> Vec<Arc<Pod>> {
        let name = node.name_any();
        let now = Instant::now();
        let mut recoveries = self.recoveries.lock();
        if plan::readiness(node) != "True" {
            // A node that has just joined is not ready either.
            let ready =
                plan::condition(node, "Ready").filter(|it| it.status == "Unknown" || plan::is_shutting_down(node));
            if let Some(since) = ready.and_then(|ready| ready.last_transition_time.as_ref()) {
                recoveries.entry(name).or_default().fail(since.0, now);
            }
            return Vec::new();
        }

        let mut replaced = self.pods.cache().by_index(REPLACED_BY_NODE, &name);
        if replaced.is_empty() && recoveries.get(&name).is_none_or(|recovery| recovery.outage_start.is_none()) {
            return replaced;
        }

        // A new leader has not seen the outage, so the entry may be missing.
        let recovery = recoveries.entry(name.clone()).or_default();
        let released_at = recovery.hold_down(now);
        let given_up_at = released_at + AVAILABILITY_TIMEOUT;
        let is_held = now < released_at;
        if !is_held && replaced.is_empty() {
            let outage_start = recovery.finish(now);
            drop(recoveries);
            if let Some(since) = outage_start.filter(|_| self.failover.applies_to(node)) {
                self.rebalance(node, since);
            }
            return replaced;
        }

        let requeue_after = |delay| self.queue.add_after(Work::Node(name.clone()), delay);
        // Past the last deadline, a failed update of a Pod is retried with the queue's backoff.
        if let Some(deadline) = [released_at, given_up_at].into_iter().find(|deadline| now < *deadline) {
            requeue_after(deadline - now);
        }
        replaced.retain(|pod| {
            let set = self.failover.replica_set(pod);
            let spec = set.as_ref().and_then(|set| set.spec.as_ref());
            // A single replica has no spread to restore, so its replacement stays.
            let Some(spec) = spec.filter(|spec| spec.replicas > Some(1) && pods::is_active(pod)) else { return true };

            let min_ready_seconds = spec.min_ready_seconds.unwrap_or_default();
            if let Some(delay) = pods::next_availability([pod], min_ready_seconds, self.clock.now()) {
                requeue_after(delay);
            }
            now >= given_up_at || !is_held && pods::is_available(pod, min_ready_seconds, self.clock.now())
        });
        replaced
    }

    /// Offers `node` to the ReplicaSets that have created Pods since it failed, and could run them there.
    fn rebalance(&self, node: &Node, since: Timestamp) {
        let mut offered = HashSet::new();
        for pod in self.pods.cache().list() {
            let fits = pod.spec.as_ref().is_some_and(|spec| {
                nodes::is_selected(spec, node) && nodes::tolerates_taints(spec, node, &["NoSchedule", "NoExecute"])
            });
            if fits
                && pods::is_created_since(&pod, since)
                && self.failover.is_replaceable(&pod)
                && let Some(set) = self.failover.replica_set(&pod)
                && offered.insert(Key::of(&*set))
            {
                self.rebalancer.offer(&set, node.name_any(), since);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the number of recoveries of a node that is down and up for these pairs of seconds.
    fn count_recoveries(periods: &[(u64, u64)]) -> u64 {
        let mut recovery = Recovery::default();
        let mut now = Instant::now();
        let mut count = 0;
        for (down, up) in periods {
            recovery.fail(Timestamp::UNIX_EPOCH, now);
            now += Duration::from_secs(*down);
            let released_at = recovery.hold_down(now);
            now += Duration::from_secs(*up);
            if released_at <= now {
                assert_eq!(recovery.finish(released_at), Some(Timestamp::UNIX_EPOCH));
                count += 1;
            }
        }
        count
    }

    #[test]
    fn hold_down_starts_again_after_a_stable_hour() {
        assert_eq!(count_recoveries(&[(60, 10); 10]), 2);
        assert_eq!(count_recoveries(&[(60, 10), (60, 4000), (60, 3)]), 3);
    }

    proptest! {
        #[test]
        fn flapping_node_recovers_five_times_and_then_twice_an_hour(
            periods in prop::collection::vec((1_u64..600, 1_u64..3000), 1..60),
        ) {
            let seconds: u64 = periods.iter().map(|(down, up)| down + up).sum();
            prop_assert!(count_recoveries(&periods) <= 5 + seconds / HOLD_DOWN_MAX.as_secs());
        }
    }
}
