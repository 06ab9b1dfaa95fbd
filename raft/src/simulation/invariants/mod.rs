//! Safety invariants, one per file.
//!
//! Invariants of the log and state machine are checked on every storage event, and those of a server on every step. The
//! client history is checked at the end, when the committed log is known.

mod applied_in_order;
mod bounds;
mod committed_durability;
mod leader_completeness;
mod log_matching;
mod monotonic_revisions;
mod monotonic_votes;
mod state_machine_safety;

use super::{
    host::Host,
    observer::{Observer, StorageEvent},
};

type Check = Result<(), String>;

/// Checks a storage event before it is recorded.
pub(super) fn check_event(observer: &Observer, server: &str, event: &StorageEvent<'_>) -> Check {
    log_matching::check(observer, server, event)?;
    committed_durability::check(observer, server, event)?;
    applied_in_order::check(observer, server, event)?;
    state_machine_safety::check(observer, event)
}

/// The state that the per-step invariants keep for one host.
#[derive(Default)]
pub(super) struct InvariantState {
    votes: monotonic_votes::State,
    revisions: monotonic_revisions::State,
    leadership: leader_completeness::State,
}

impl InvariantState {
    /// Resets the state that does not survive a process restart.
    pub(super) fn restarted(&mut self) {
        self.revisions = monotonic_revisions::State::default();
        self.leadership = leader_completeness::State::default();
    }
}

/// Checks a running server.
pub(super) fn check_host(observer: &Observer, host: &mut Host) -> Check {
    let Some(store) = host.store() else { return Ok(()) };
    bounds::check(&store)?;
    monotonic_votes::check(&store, &mut host.invariants.votes)?;
    monotonic_revisions::check(&store, &mut host.invariants.revisions)?;
    leader_completeness::check(observer, &store, &mut host.invariants.leadership)
}
