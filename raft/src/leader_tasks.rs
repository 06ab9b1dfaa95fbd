//! What the server does by its role: the leader ends leases whose time is over, forgets history that is old or long
//! and lets learners vote; a server with peers keeps Raft's timers.
//!
//! The time of a lease is measured by the leader's monotonic clock alone, and its end is a command in the log, so that
//! all servers see it alike. Who becomes leader gives every lease its full time again: a lease may live longer than it
//! was granted for, never shorter. Also whoever becomes leader again: another may have led meanwhile, and kept leases alive.
//! A lease whose end may be in the log is not kept alive: that entry can still be decided.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use futures::{FutureExt, StreamExt, future::join_all};
use openraft::{ServerState, async_runtime::watch::WatchReceiver};
use storage::{Alarm, Command, Keyspace, Lease, Outcome, Refusal};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval, interval_at},
};
use tokio_util::time::{DelayQueue, delay_queue};

use crate::{
    Limits, RaftStore,
    forward::NotDone,
    lease::{Ask, Question, Wish},
    machine::LeaseChange,
    network::Answer,
    types::{LeaderId, Raft},
};

/// Leases by when they end.
#[derive(Default)]
struct Deadlines {
    queue: DelayQueue<i64>,
    keys: HashMap<i64, delay_queue::Key>,
    /// Those whose end was proposed, and nobody knows yet what came of it.
    ending: HashSet<i64>,
}

/// A lease that is over but was not seen to end.
struct NotEnded {
    id: i64,
    /// Whether its end may be in the log.
    in_doubt: bool,
}

impl Deadlines {
    fn begin(&mut self, lease: Lease) {
        self.end(lease.id);
        // The keyspace takes no lease that is longer than the queue can measure.
        let key = self.queue.insert(lease.id, Duration::from_secs(lease.ttl_seconds));
        self.keys.insert(lease.id, key);
    }

    fn end(&mut self, id: i64) {
        self.ending.remove(&id);
        if let Some(key) = self.keys.remove(&id) {
            self.queue.remove(&key);
        }
    }

    fn remaining(&self, id: i64) -> Option<Duration> {
        let key = self.keys.get(&id)?;
        Some(self.queue.deadline(key).saturating_duration_since(Instant::now()))
    }

    /// To end it is tried again soon.
    fn again(&mut self, NotEnded { id, in_doubt }: NotEnded) {
        if in_doubt {
            self.ending.insert(id);
        }
        let key = self.queue.insert(id, AGAIN);
        self.keys.insert(id, key);
    }

    /// Does what is wished.
    fn answer(&mut self, keyspace: &Keyspace, Question { id, wish }: Question) -> Result<Option<Duration>, Answer> {
        let lease = keyspace.lease(id).unwrap_or_else(|error| {
            tracing::error!(%error, "a lease cannot be read");
            None
        });
        let Some(lease) = lease else { return Ok(None) };
        if self.ending.contains(&id) {
            return Err(Answer::Unavailable(format!("lease {id} is over, and its end is being decided")));
        }
        // One that was granted a moment ago may be news yet.
        if wish == Wish::KeepAlive || !self.keys.contains_key(&id) {
            self.begin(lease);
        }
        // The queue measures in whole milliseconds.
        Ok(self.remaining(id).map(|remaining| remaining.min(Duration::from_secs(lease.ttl_seconds))))
    }

    fn clear(&mut self) {
        self.queue.clear();
        self.keys.clear();
        self.ending.clear();
    }

    /// All leases that are over; waits until there is one.
    async fn over(&mut self) -> Option<Vec<i64>> {
        let mut over = vec![self.queue.next().await?.into_inner()];
        while let Some(Some(more)) = self.queue.next().now_or_never() {
            over.push(more.into_inner());
        }
        for id in &over {
            self.keys.remove(id);
        }
        Some(over)
    }
}

/// When to try again to end a lease.
const AGAIN: Duration = Duration::from_secs(1);
/// How often the leader looks whether learners are ready, while there are any.
const LOOK: Duration = Duration::from_millis(100);
/// After how many looks a change of the members that stands still was left half done.
const PATIENCE: u32 = 10;

/// Runs until Raft ends. `limits` say how much of the past is kept.
pub(crate) async fn run(
    store: RaftStore,
    mut changes: mpsc::UnboundedReceiver<LeaseChange>,
    mut asks: mpsc::UnboundedReceiver<Ask>,
    limits: Limits,
) {
    let (raft, keyspace) = (&store.raft, &store.keyspace);
    let mut ages = interval_at(Instant::now() + limits.history, limits.history);
    ages.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut old_enough, mut size) = (0, keyspace.bytes());
    // Not a pause from whatever came last: where leases come and go all the time there is none.
    let mut look = interval(LOOK);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut server = raft.server_metrics();
    let mut deadlines = Deadlines::default();
    // As what it leads: a term of its own each time.
    let mut leads: Option<LeaderId> = None;
    loop {
        let led = leads;
        let (learners, joint);
        {
            let server = server.borrow_watched();
            let membership = server.membership_config.membership();
            leads = (server.state == ServerState::Leader).then_some(server.vote.leader_id);
            learners = membership.learner_ids().next().is_some();
            joint = membership.get_joint_config().len() > 1;
            // Elections and heartbeats are for servers that have somebody to miss, or are the last one left.
            let left = leads.is_none() && membership.voter_ids().any(|voter| voter == store.id());
            raft.runtime_config().tick(left || membership.nodes().count() > 1);
        }
        if leads != led {
            deadlines.clear();
            match leads.map_or(Ok(Vec::new()), |_| keyspace.leases()) {
                Ok(leases) => leases.into_iter().for_each(|lease| deadlines.begin(lease)),
                Err(error) => tracing::error!(%error, "leases cannot be read, those granted before will not end"),
            }
        }
        let mut looks = 0;
        loop {
            tokio::select! {
                // In this order: what was measured in an earlier term is over, and so that no lease ends that was to be kept
                // alive while there was something else to do.
                biased;
                changed = server.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return,
                },
                Some(change) = changes.recv() => match change {
                    LeaseChange::Granted(lease) if leads.is_some() => deadlines.begin(lease),
                    LeaseChange::Granted(_) => {}
                    LeaseChange::Ended(id) => deadlines.end(id),
                },
                Some(Ask { question, answer }) = asks.recv() => if leads.is_some() {
                    // Whoever asked may have gone.
                    let _ = answer.send(deadlines.answer(keyspace, question));
                },
                Some(over) = deadlines.over() => if keyspace.is_alarmed(Alarm::DISPUTED) {
                    // Nothing is written now, nor do they end: they begin anew.
                    let leases = over.into_iter().filter_map(|id| keyspace.lease(id).ok().flatten());
                    leases.for_each(|lease| deadlines.begin(lease));
                } else if let Some(leader) = leads {
                    for lease in end_leases(&store, leader, over).await {
                        deadlines.again(lease);
                    }
                },
                _ = ages.tick(), if leads.is_some() => {
                    forget(raft, keyspace, old_enough).await;
                    old_enough = keyspace.revision();
                }
                _ = look.tick(), if leads.is_some() && (learners || joint) => {
                    looks += 1;
                    if !joint {
                        store.promote_ready().await;
                    } else if looks >= PATIENCE {
                        looks = 0;
                        store.finish_change().await;
                    }
                }
                Ok(()) = size.changed(), if leads.is_some() => {
                    let surplus = keyspace.revision().saturating_sub(limits.revisions);
                    if surplus.saturating_sub(keyspace.compacted_revision()) >= limits.revisions {
                        forget(raft, keyspace, surplus).await;
                    }
                }
            }
        }
    }
}

/// Forgets history up to `revision`; where nothing happened there is nothing to forget, and nothing is written.
async fn forget(raft: &Raft, keyspace: &Keyspace, revision: u64) {
    let command = Command::Compact { revision };
    if revision > keyspace.compacted_revision()
        && keyspace.admits(&command).is_ok()
        && let Err(error) = raft.client_write(command).await
    {
        tracing::warn!(revision, %error, "old history cannot be forgotten now");
    }
}

/// Ends leases while this server leads as it did when their time was measured; returns those that could not be ended.
async fn end_leases(store: &RaftStore, leader: LeaderId, ids: Vec<i64>) -> Vec<NotEnded> {
    let ends = ids.into_iter().map(|id| async move {
        match store.propose_here(Command::LeaseRevoke { id }, Some(leader)).await {
            Ok(Outcome::Refused(Refusal::Disputed)) => Some(NotEnded { id, in_doubt: false }),
            Ok(_) => None,
            Err(error) => {
                tracing::warn!(lease = id, ?error, "a lease is over but cannot be ended yet");
                Some(NotEnded { id, in_doubt: matches!(error, NotDone::Failed(_)) })
            }
        }
    });
    join_all(ends).await.into_iter().flatten().collect()
}
