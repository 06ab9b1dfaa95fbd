//! Role-dependent background work. The leader expires leases, compacts history by age and length, and promotes
//! learners. A leader with peers also runs Raft's heartbeat timer.
//!
//! Only the leader's monotonic clock measures lease TTLs. Expiry is a command in the log, so all members see it at the
//! same point. A new leader resets every lease to its full TTL, so a lease may outlive its TTL but never expires early.
//! This includes a re-elected leader, because another member may have renewed leases in between. A lease whose
//! revocation may be in the log cannot be renewed, because that entry can still commit.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::join_all};
use openraft::{ServerState, async_runtime::watch::WatchReceiver};
use storage::{Alarm, Command, Keyspace, Lease, Outcome, Rejection};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval, interval_at},
};
use tokio_util::time::{DelayQueue, delay_queue};

use crate::{
    Limits, RaftStore,
    forward::ProposeError,
    lease::{LeaseCall, LeaseOp, LeaseRequest},
    network::Response,
    state_machine::LeaseChange,
    types::LeaderId,
};

/// Lease expiry timers.
#[derive(Default)]
struct LeaseTimers {
    queue: DelayQueue<i64>,
    keys: HashMap<i64, delay_queue::Key>,
    /// Leases whose revocation was proposed with an unknown outcome.
    revoking: HashSet<i64>,
}

/// An expired lease whose revocation was not confirmed.
struct FailedRevoke {
    id: i64,
    /// Whether the revocation may be in the log.
    in_doubt: bool,
}

impl LeaseTimers {
    fn start(&mut self, lease: Lease) {
        self.cancel(lease.id);
        // The keyspace's TTL limit is within the range of `DelayQueue`.
        let key = self.queue.insert(lease.id, Duration::from_secs(lease.ttl_seconds));
        self.keys.insert(lease.id, key);
    }

    fn cancel(&mut self, id: i64) {
        self.revoking.remove(&id);
        if let Some(key) = self.keys.remove(&id) {
            self.queue.remove(&key);
        }
    }

    fn remaining(&self, id: i64) -> Option<Duration> {
        let key = self.keys.get(&id)?;
        Some(self.queue.deadline(key).saturating_duration_since(Instant::now()))
    }

    /// Schedules another attempt to revoke the lease.
    fn retry(&mut self, FailedRevoke { id, in_doubt }: FailedRevoke) {
        if in_doubt {
            self.revoking.insert(id);
        }
        let key = self.queue.insert(id, REVOKE_RETRY_DELAY);
        self.keys.insert(id, key);
    }

    /// Handles a keep-alive or TTL request. Returns `None` if the lease does not exist.
    fn handle(
        &mut self,
        keyspace: &Keyspace,
        LeaseRequest { id, op }: LeaseRequest,
    ) -> Result<Option<Duration>, Response> {
        let lease = keyspace.lease(id).unwrap_or_else(|error| {
            tracing::error!(%error, "failed to read lease");
            None
        });
        let Some(lease) = lease else { return Ok(None) };
        if self.revoking.contains(&id) {
            return Err(Response::Unavailable(format!("lease {id} has expired and is being revoked")));
        }

        // A lease that was just granted may not have a timer yet.
        if op == LeaseOp::KeepAlive || !self.keys.contains_key(&id) {
            self.start(lease);
        }

        // `DelayQueue` rounds up to whole milliseconds.
        Ok(self.remaining(id).map(|remaining| remaining.min(Duration::from_secs(lease.ttl_seconds))))
    }

    fn clear(&mut self) {
        self.queue.clear();
        self.keys.clear();
        self.revoking.clear();
    }

    /// Waits until a lease expires, then returns all expired leases.
    async fn expired(&mut self) -> Option<Vec<i64>> {
        let mut expired = vec![self.queue.next().await?.into_inner()];
        while let Some(Some(more)) = self.queue.next().now_or_never() {
            expired.push(more.into_inner());
        }
        for id in &expired {
            self.keys.remove(id);
        }
        Some(expired)
    }
}

/// Delay before a failed lease revocation is retried.
const REVOKE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the leader checks learners and joint configurations, while there are any.
const MEMBERSHIP_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Number of checks after which a joint configuration counts as abandoned.
const JOINT_CONFIG_CHECKS: u32 = 10;

/// Runs until Raft shuts down. `limits` sets how much history is retained.
pub(crate) async fn run(
    store: RaftStore,
    mut changes: mpsc::UnboundedReceiver<LeaseChange>,
    mut lease_calls: mpsc::UnboundedReceiver<LeaseCall>,
    limits: Limits,
    promotes_learners: bool,
) {
    let raft = &store.raft;
    let keyspace = &store.keyspace;
    let mut compaction_timer = interval_at(Instant::now() + limits.history, limits.history);
    compaction_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut compactable_revision = 0;
    let mut size = keyspace.size_changes();

    // An interval rather than a sleep: steady lease traffic would keep resetting a sleep.
    let mut membership_timer = interval(MEMBERSHIP_CHECK_INTERVAL);
    membership_timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut server = raft.server_metrics();
    let mut timers = LeaseTimers::default();

    // This member's leader ID while it is the leader. Each leadership has a different one.
    let mut leader_id: Option<LeaderId> = None;
    loop {
        let previous_leader_id = leader_id;
        let (learners, joint);
        {
            let server = server.borrow_watched();
            let membership = server.membership_config.membership();
            leader_id = (server.state == ServerState::Leader).then_some(server.vote.leader_id);
            learners = promotes_learners && membership.non_write_voter_ids().next().is_some();
            joint = membership.get_joint_config().len() > 1;
            // Each call wakes Raft, and a follower's metrics change with every append.
            let has_peers = membership.nodes().count() > 1;
            if raft.runtime_config().is_tick_enabled() != has_peers {
                raft.runtime_config().tick(has_peers);
            }
        }

        if leader_id != previous_leader_id {
            timers.clear();
            match leader_id.map_or(Ok(Vec::new()), |_| keyspace.leases()) {
                Ok(leases) => leases.into_iter().for_each(|lease| timers.start(lease)),
                Err(error) => tracing::error!(%error, "failed to read leases; existing leases will not expire"),
            }
        }

        let mut checks = 0;
        loop {
            tokio::select! {
                // The order matters: a leadership change invalidates all timers, and keep-alives that queued up during
                // other work must be handled before expiry.
                biased;
                changed = server.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return,
                },
                Some(change) = changes.recv() => match change {
                    LeaseChange::Granted(lease) if leader_id.is_some() => timers.start(lease),
                    LeaseChange::Granted(_) => {}
                    LeaseChange::Revoked(id) => timers.cancel(id),
                },
                Some(LeaseCall { request, reply }) = lease_calls.recv() => if leader_id.is_some() {
                    // The caller may have been cancelled.
                    let _ = reply.send(timers.handle(keyspace, request));
                },
                Some(expired) = timers.expired() => if keyspace.is_alarmed(Alarm::CLUSTER_CORRUPT) {
                    // Writes are blocked, so the leases cannot be revoked. Restart their timers.
                    let leases = expired.into_iter().filter_map(|id| keyspace.lease(id).ok().flatten());
                    leases.for_each(|lease| timers.start(lease));
                } else if let Some(leader) = leader_id {
                    for lease in revoke_leases(&store, leader, expired).await {
                        timers.retry(lease);
                    }
                },
                _ = compaction_timer.tick(), if leader_id.is_some() => {
                    compact(&store, compactable_revision).await;
                    compactable_revision = keyspace.revision();
                }
                _ = membership_timer.tick(), if leader_id.is_some() && (learners || joint) => {
                    checks += 1;
                    if !joint {
                        store.promote_ready().await;
                    } else if checks >= JOINT_CONFIG_CHECKS {
                        checks = 0;
                        store.finish_change().await;
                    }
                }
                Ok(()) = size.changed(), if leader_id.is_some() => {
                    let surplus = keyspace.revision().saturating_sub(limits.revisions);
                    if surplus.saturating_sub(keyspace.compacted_revision()) >= limits.revisions {
                        compact(&store, surplus).await;
                    }
                }
            }
        }
    }
}

/// Compacts up to `revision`. Writes nothing if there is no new history.
async fn compact(store: &RaftStore, revision: u64) {
    let keyspace = &store.keyspace;
    let revision = store.compactable(revision).await;
    let command = Command::Compact { revision };
    if revision > keyspace.compacted_revision()
        && keyspace.check_alarms(&command).is_ok()
        && let Err(error) = store.raft.client_write(command).await
    {
        tracing::warn!(revision, %error, "failed to compact history");
    }
}

/// Revokes expired leases, provided that `leader`, the leadership that timed them, is still current. Returns the
/// failures.
async fn revoke_leases(store: &RaftStore, leader: LeaderId, ids: Vec<i64>) -> Vec<FailedRevoke> {
    let revocations = ids.into_iter().map(|id| async move {
        match store.propose_local(Command::LeaseRevoke { id }, Some(leader)).await {
            Ok(Outcome::Rejected(Rejection::ClusterCorrupt)) => Some(FailedRevoke { id, in_doubt: false }),
            Ok(_) => None,
            Err(error) => {
                tracing::warn!(lease = id, ?error, "failed to revoke expired lease");
                Some(FailedRevoke { id, in_doubt: matches!(error, ProposeError::Failed(_)) })
            }
        }
    });
    join_all(revocations).await.into_iter().flatten().collect()
}
