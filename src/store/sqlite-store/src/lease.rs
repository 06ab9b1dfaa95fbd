//! Read leases, with which a node runs consecutive reads without a round trip for each.
//!
//! A lease is never revoked: a commit waits until those of the other clients have expired. They are therefore very short, and
//! are granted only while no other client is writing. They assume that the clocks of two hosts run at similar rates, and not
//! that they show the same time.

use std::{collections::HashMap, time::Duration};

use sqlite_proto::TransactionId;
use tokio::time::Instant;

/// How long a client may use a lease, from the time at which it sent the request.
pub(crate) const DURATION: Duration = Duration::from_millis(10);
/// How long the leader honours a lease, from the time at which it received the request. The difference allows for clock drift.
pub(crate) const HONOURED_FOR: Duration = Duration::from_millis(12);
/// After a commit, other clients get no lease for this long. So leases delay at most one of a client's commits in this time.
const QUIET_PERIOD: Duration = Duration::from_secs(1);

/// The leases of one database.
#[derive(Default)]
pub(crate) struct Leases {
    /// By client: its latest sequence number when it requested the lease, and the expiry.
    granted: HashMap<u64, (u64, Instant)>,
    /// Whether a commit is in progress, or has an unknown outcome.
    is_committing: bool,
    /// The client and time of the latest commit.
    last_commit: Option<(u64, Instant)>,
}

impl Leases {
    /// Grants a lease if possible. It covers the version that the caller reads afterwards.
    pub fn grant(&mut self, holder: TransactionId, now: Instant) -> bool {
        let is_contended =
            self.last_commit.is_some_and(|(client, at)| client != holder.client && now < at + QUIET_PERIOD);
        if self.is_committing || is_contended {
            return false;
        }

        self.granted.retain(|_, (_, expiry)| *expiry > now);
        // A delayed request must not replace the sequence number of a later one.
        let sequence = self.granted.get(&holder.client).map_or(0, |(sequence, _)| *sequence).max(holder.sequence);
        self.granted.insert(holder.client, (sequence, now + HONOURED_FOR));
        true
    }

    /// Stops granting leases, and returns the time from which `transaction` may commit.
    pub fn begin_commit(&mut self, transaction: TransactionId, now: Instant) -> Instant {
        self.is_committing = true;
        self.last_commit = Some((transaction.client, now));

        // The committer has given up the leases that it requested before this transaction.
        let in_use = |client: u64, sequence: u64| client != transaction.client || sequence >= transaction.sequence;
        let expiries = self.granted.iter().filter(|(client, (sequence, _))| in_use(**client, *sequence));
        expiries.map(|(_, (_, expiry))| *expiry).fold(now, Instant::max)
    }

    /// Resumes granting leases, once the outcome of every commit is in the local replica.
    pub fn end_commit(&mut self) {
        self.is_committing = false;
    }

    pub fn is_idle(&self, now: Instant) -> bool {
        !self.is_committing && self.granted.values().all(|(_, expiry)| *expiry <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(client: u64, sequence: u64) -> TransactionId {
        TransactionId { client, sequence }
    }

    #[test]
    fn commit_waits_for_every_lease_that_is_still_in_use() {
        let now = Instant::now();
        for (holder, must_wait) in [(id(2, 0), true), (id(1, 4), false), (id(1, 5), true)] {
            let mut leases = Leases::default();
            assert!(leases.grant(holder, now));
            assert_eq!(leases.begin_commit(id(1, 5), now) >= now + DURATION, must_wait, "{holder:?}");
        }
    }

    #[test]
    fn only_the_writer_gets_a_lease_soon_after_a_commit() {
        let now = Instant::now();
        let mut leases = Leases::default();
        leases.begin_commit(id(1, 1), now);
        assert!(!leases.grant(id(1, 1), now + QUIET_PERIOD), "the outcome is still unknown");

        leases.end_commit();
        assert!(leases.grant(id(1, 1), now));
        assert!(!leases.grant(id(2, 0), now));
        assert!(leases.grant(id(2, 0), now + QUIET_PERIOD));
    }
}
