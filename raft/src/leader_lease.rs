//! Lets a leader serve a read index without contacting a quorum.
//!
//! No later leader had been elected when a successful confirmation started. The store's owner guarantees that a new leader
//! proposes no write for the duration of the lease. Until then, other members can only commit entries that are in this member's
//! log. So if all of those are known to be committed, the last one is a valid read index.
//!
//! Unlike openraft's lease, this does not depend on election timeouts, which a leadership transfer bypasses.

use std::time::Duration;

use parking_lot::Mutex;

/// The terms of a leader lease.
#[derive(Debug, Clone, Copy)]
pub struct LeaderLease {
    /// A new leader must not change data that the store's readers can see for this long, plus an allowance for clock drift.
    pub duration: Duration,
    /// A monotonic clock that advances while the host is suspended.
    pub clock: fn() -> Duration,
}

/// This member's lease.
pub(crate) struct LeaseTimer {
    terms: LeaderLease,
    expiry: Mutex<Duration>,
}

impl LeaseTimer {
    pub(crate) fn new(terms: LeaderLease) -> Self {
        Self { terms, expiry: Mutex::default() }
    }

    /// Renews the lease if `confirmation`, a round trip to a quorum, succeeds.
    pub(crate) async fn renew<T, E>(&self, confirmation: impl Future<Output = Result<T, E>>) -> Result<T, E> {
        let started_at = (self.terms.clock)();
        let confirmed = confirmation.await?;
        *self.expiry.lock() = started_at + self.terms.duration;
        Ok(confirmed)
    }

    pub(crate) fn is_valid(&self) -> bool {
        (self.terms.clock)() < *self.expiry.lock()
    }
}
