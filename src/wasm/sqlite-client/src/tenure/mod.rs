//! Group commit, as a state machine without I/O or a clock.
//!
//! A *tenure* is the time from one request for the cluster's write lock until its release. The process's transactions run one at
//! a time during it, each on the pages of the previous one. One [`Group`] of them is on its way to the servers, while the next
//! one collects those that finish meanwhile.
//!
//! ```text
//!   Requested ──► Retained ──► Contended ──► Released
//!       │          ↺ commit     ▲    last commit, or unlock
//!       └───────────────────────┘
//! ```
//!
//! - **Isolation.** Each commit names its base version, so the groups form a chain, and none applies after one has failed.
//! - **Freshness.** A transaction that writes nothing has no commit to check its version. So all but the first must begin during
//!   the lock's lease, in which no other client can commit.
//! - **Fairness.** The reply to each commit says whether another client wants the lock. Without a commit in flight, transactions
//!   begin only for one [`TURN`] after the latest reply. So a waiter is delayed by at most a turn and two commits.

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use sqlite_proto::{LockTerms, PART_PAGES_MAX, Page, TransactionId};

use crate::{
    Error,
    cache::Version,
    group::{Group, Pages, Receipt, successor_error},
};

/// It covers the gap between the transactions of a busy app, and is short enough for another node to wait out.
const TURN: Duration = Duration::from_millis(10);

/// Identifies the content of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stamp {
    /// A version on the servers.
    Version(u64),
    /// The result of the local transaction with this sequence number, which may never be committed.
    Deferred(u64),
}

/// The file as a transaction finds it.
pub(crate) struct View {
    /// The pages that take precedence over those of the base version, newest first.
    pub groups: Vec<Arc<Pages>>,
    pub size: u64,
    pub stamp: Stamp,
    /// That of the newest group, which commits only if the others do.
    pub receipt: Option<Receipt>,
}

impl View {
    pub fn of(version: Version) -> Self {
        Self { groups: Vec::new(), size: version.size, stamp: Stamp::Version(version.id), receipt: None }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Requested,
    /// No other client wants the lock. Groups are sent without delay, and keep it.
    Retained,
    /// The process gets one turn. Its waiting transactions share a commit, which releases the lock.
    Contended,
    Released,
}

/// The next action of the task that drives a tenure.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Wait for a transaction to end, or until this time.
    Wait(Option<Duration>),
    /// Send these pages, and pass the result to [`Tenure::acknowledge`] or [`Tenure::fail`].
    Commit { base_version: u64, pages: Arc<Pages>, size: u64, keeps_lock: bool },
    /// The tenure is over.
    End { needs_unlock: bool },
}

/// All times are [`read_lease::uptime`]s.
pub(crate) struct Tenure {
    /// The servers' name for the lock.
    lock: TransactionId,
    phase: Phase,
    /// The version of the grant, or of the latest acknowledged group.
    base: Version,
    stamp: Stamp,
    in_flight: Option<Group>,
    next: Option<Group>,
    is_running: bool,
    lease_expiry: Duration,
    turn_end: Duration,
    /// The error of the running transaction, once a group has failed.
    failure: Option<Error>,
}

impl Tenure {
    /// Starts a tenure whose first transaction waits for the lock.
    pub fn new(lock: TransactionId) -> Self {
        Self {
            lock,
            phase: Phase::Requested,
            base: Version::default(),
            stamp: Stamp::Version(0),
            in_flight: None,
            next: None,
            is_running: true,
            lease_expiry: Duration::ZERO,
            turn_end: Duration::ZERO,
            failure: None,
        }
    }

    /// Records the reply to the request for the lock. Without `terms`, it serves only the first transaction.
    pub fn grant(&mut self, base: Version, terms: Option<LockTerms>, sent_at: Duration, now: Duration) {
        self.base = base;
        self.stamp = Stamp::Version(base.id);
        self.turn_end = now + TURN;
        self.accept(terms, sent_at);
    }

    fn accept(&mut self, terms: Option<LockTerms>, sent_at: Duration) {
        self.phase = if terms.is_some_and(|terms| !terms.is_contended) { Phase::Retained } else { Phase::Contended };
        self.lease_expiry = terms.map_or(Duration::ZERO, |terms| sent_at + Duration::from_micros(terms.lease_micros));
    }

    pub fn base(&self) -> Version {
        self.base
    }

    /// Returns the lock to renew, if it is held.
    pub fn held_lock(&self) -> Option<TransactionId> {
        matches!(self.phase, Phase::Retained | Phase::Contended).then_some(self.lock)
    }

    /// Whether the base is certain to be the latest version.
    pub fn is_current(&self, now: Duration) -> bool {
        now < self.lease_expiry && self.in_flight.is_none()
    }

    fn may_begin(&self, now: Duration) -> bool {
        let awaits_reply = self.phase == Phase::Retained && self.in_flight.is_some();
        now < self.lease_expiry && (now < self.turn_end || awaits_reply)
    }

    /// Starts a transaction, unless it has to wait for the next step. None may be running.
    pub fn begin(&mut self, now: Duration) -> bool {
        self.is_running = self.may_begin(now);
        self.is_running
    }

    pub fn view(&self) -> View {
        let mut groups = self.next.iter().chain(&self.in_flight).peekable();
        let newest = groups.peek().copied();
        View {
            groups: groups.map(|group| group.pages.clone()).collect(),
            size: newest.map_or(self.base.size, |group| group.size),
            stamp: self.stamp,
            receipt: newest.map(|group| group.receipt(false)),
        }
    }

    /// Whether the next group still fits into one message with this many more pages.
    pub fn has_room(&self, pages: usize) -> bool {
        self.next.as_ref().map_or(0, |group| group.pages.len()) + pages <= PART_PAGES_MAX as usize
    }

    /// Adds the running transaction to the next group, and moves its `view` past it.
    pub fn defer(
        &mut self,
        view: &mut View,
        pages: impl Iterator<Item = Page>,
        size: u64,
        sequence: u64,
    ) -> Result<(), Error> {
        if let Some(error) = &self.failure {
            return Err(error.clone());
        }

        // The group would otherwise copy its pages before it changes them.
        view.groups.clear();
        let group = self.next.get_or_insert_default();
        group.add(pages, size);
        let receipt = Some(group.receipt(true));

        self.stamp = Stamp::Deferred(sequence);
        *view = View { receipt, ..self.view() };
        Ok(())
    }

    /// Ends the running transaction. Returns whether that may have changed the next step.
    pub fn end(&mut self, now: Duration) -> bool {
        self.is_running = false;
        self.phase != Phase::Retained || self.next.is_some() || !self.may_begin(now)
    }

    /// Lets no further transaction begin, and no group wait for one.
    pub fn close(&mut self) {
        self.lease_expiry = Duration::ZERO;
        self.turn_end = Duration::ZERO;
        if self.phase == Phase::Retained {
            self.phase = Phase::Contended;
        }
    }

    /// Records that the servers release the lock without an unlock.
    pub fn release(&mut self) {
        self.close();
        self.phase = Phase::Released;
    }

    /// Decides what to do while no commit is in flight. `has_waiters` is whether a transaction wants to begin.
    pub fn step(&mut self, now: Duration, has_waiters: bool) -> Step {
        let is_retained = self.phase == Phase::Retained;
        let may_begin = self.may_begin(now);
        let deadline = may_begin.then_some(self.turn_end.min(self.lease_expiry));

        // A contended lock gets one commit, so that waits for the transactions that can still join it.
        let is_collecting = !is_retained && may_begin && (self.is_running || has_waiters);
        if !is_collecting && let Some(group) = self.next.take() {
            // A long transaction must not delay those before it, so a group can be sent while one is running.
            let keeps_lock = is_retained || self.is_running;
            if !is_retained {
                self.close();
            }

            let step =
                Step::Commit { base_version: self.base.id, pages: group.pages.clone(), size: group.size, keeps_lock };
            self.in_flight = Some(group);
            if !keeps_lock {
                self.release();
            }
            return step;
        }

        if self.is_running || is_collecting || (is_retained && may_begin) {
            return Step::Wait(deadline);
        }

        let needs_unlock = self.phase != Phase::Released || self.failure.is_some();
        self.release();
        Step::End { needs_unlock }
    }

    /// Records that the group in flight has created `version`. With `terms`, the lock has passed to `commit`.
    pub fn acknowledge(
        &mut self,
        commit: TransactionId,
        version: Version,
        terms: Option<LockTerms>,
        sent_at: Duration,
        now: Duration,
    ) {
        self.base = version;
        if let Some(group) = self.in_flight.take() {
            group.resolve(Ok(()));
        }
        if terms.is_some() {
            self.lock = commit;
        }

        if self.phase == Phase::Retained && terms.is_some_and(|terms| !terms.is_contended) {
            self.turn_end = now + TURN;
            self.accept(terms, sent_at);
        } else {
            // Another client waits, or the lock was lost. The transactions that have begun still get their commit.
            self.close();
        }
    }

    /// Fails the group in flight, and all transactions that have read its pages.
    pub fn fail(&mut self, error: Error) {
        let failure = self.failure.insert(successor_error(error.clone()));
        if let Some(group) = self.next.take() {
            group.resolve(Err(failure.clone()));
        }
        if let Some(group) = self.in_flight.take() {
            group.resolve(Err(error));
        }
        self.release();
    }
}
