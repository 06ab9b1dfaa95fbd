//! Adapts elections to the cost of a sync and a round trip.
//!
//! openraft's timeouts are fixed, and short enough for a fast failover. But the candidate syncs its vote, then each
//! voter does, and then the winner again, which takes seconds on an SD card.
//!
//! So an election in progress is not interrupted. A member neither requests nor grants pre-votes while it syncs a vote,
//! while a reachable voter has yet to respond to it, and for a grace period after the sync. That period is two such
//! syncs and a round trip, and doubles with each term that ends without a leader.
//!
//! The election's own sync is the measurement, so a disk that has only just become slow is covered. On a fast disk the
//! grace period ends long before the election timeout.

use std::time::Duration;

use component_base::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::types::{LeaderId, Vote};

/// Upper bound of the grace period.
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(4);
/// The grace period after a leadership transfer. The successor's vote request replaces it with a measured one.
const TRANSFER_GRACE_PERIOD: Duration = Duration::from_millis(1500);

/// This member's part in elections, shared by the log store and the network layer.
#[derive(Debug, Default)]
pub(crate) struct Elections {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The highest vote that is durable or being synced.
    voted_for: Option<LeaderId>,
    /// The number of terms in which this member has voted since it last knew a leader.
    leaderless_terms: u32,
    /// The duration of the last pre-vote request.
    round_trip: Duration,
    /// The number of live [`PendingStep`]s.
    pending_steps: usize,
    grace_period_end: Option<Instant>,
}

/// Marks an election as in progress until it is dropped.
pub(crate) struct PendingStep<'a>(&'a Elections);

impl Drop for PendingStep<'_> {
    fn drop(&mut self) {
        self.0.state.lock().pending_steps -= 1;
    }
}

impl Elections {
    /// Whether a new election would interrupt one that may still succeed.
    pub(crate) fn is_in_progress(&self) -> bool {
        let state = self.state.lock();
        state.pending_steps > 0 || state.grace_period_end.is_some_and(|end| Instant::now() < end)
    }

    pub(crate) fn begin_step(&self) -> PendingStep<'_> {
        self.state.lock().pending_steps += 1;
        PendingStep(self)
    }

    /// Whether this member may have helped to elect a successor of `leader`.
    pub(crate) fn has_voted_after(&self, leader: LeaderId) -> bool {
        self.state.lock().voted_for > Some(leader)
    }

    /// Records this member's vote. Call it before the vote becomes durable.
    pub(crate) fn record_vote(&self, vote: Vote) {
        let mut state = self.state.lock();
        let previous = state.voted_for.replace(vote.leader_id);
        if vote.committed {
            state.leaderless_terms = 0;
        } else if previous.is_none_or(|previous| previous.term < vote.leader_id.term) {
            state.leaderless_terms = state.leaderless_terms.saturating_add(1);
        }
    }

    /// Starts the grace period after a vote that took `sync` to become durable.
    pub(crate) fn record_sync(&self, sync: Duration) {
        let mut state = self.state.lock();
        let backoff = Backoff::new(2 * sync + state.round_trip, MAX_GRACE_PERIOD).without_jitter();
        state.grace_period_end = Some(Instant::now() + backoff.delay_after(state.leaderless_terms));
    }

    /// Starts a grace period for the successor that has accepted a transfer from `leader`, and now syncs its vote.
    pub(crate) fn record_transfer(&self, leader: LeaderId) {
        let mut state = self.state.lock();
        if state.voted_for == Some(leader) {
            state.grace_period_end = Some(Instant::now() + TRANSFER_GRACE_PERIOD);
        }
    }

    pub(crate) fn record_round_trip(&self, round_trip: Duration) {
        self.state.lock().round_trip = round_trip;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn grace_period_doubles_with_each_failed_election() {
        let elections = Elections::default();
        elections.record_round_trip(Duration::from_millis(50));
        let votes = [
            (Vote::new(1, 1), 650),
            (Vote::new(1, 2), 650),
            (Vote::new(2, 1), 1300),
            (Vote::new(3, 1), 2600),
            (Vote::new(4, 1), 4000),
            (Vote::new_committed(4, 2), 650),
            (Vote::new(5, 1), 650),
        ];
        for (vote, expected_ms) in votes {
            elections.record_vote(vote);
            elections.record_sync(Duration::from_millis(300));
            sleep(Duration::from_millis(expected_ms - 1)).await;
            assert!(elections.is_in_progress(), "{vote}");
            sleep(Duration::from_millis(1)).await;
            assert!(!elections.is_in_progress(), "{vote}");
        }
    }
}
