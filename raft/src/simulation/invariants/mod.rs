//! What must hold at every moment, one file each.
//!
//! Those about logs and state are checked at every deed of a server, those about servers at every step of the time, and
//! those about clients at the end, when it is known what was decided.

mod applied_in_order;
mod bounds;
#[path = "committed_durability.rs"]
mod committed_stays;
mod leader_completeness;
mod log_matching;
#[path = "monotonic_revisions.rs"]
mod revisions_only_rise;
mod state_machine_safety;
#[path = "monotonic_votes.rs"]
mod votes_only_rise;

use super::{
    host::Host,
    observer::{Deed, Observer},
};

type Check = Result<(), String>;

/// Checks what a server is about to do to its log or state.
pub(super) fn check_deed(observer: &Observer, server: &str, deed: &Deed<'_>) -> Check {
    log_matching::check(observer, server, deed)?;
    committed_stays::check(observer, server, deed)?;
    applied_in_order::check(observer, server, deed)?;
    state_machine_safety::check(observer, deed)
}

/// What is remembered of one process between two steps.
#[derive(Default)]
pub(super) struct Memory {
    votes: votes_only_rise::Memory,
    revisions: revisions_only_rise::Memory,
    leads: leader_completeness::Memory,
}

impl Memory {
    /// A new process begins; what it may forget is forgotten.
    pub(super) fn restarted(&mut self) {
        self.revisions = revisions_only_rise::Memory::default();
        self.leads = leader_completeness::Memory::default();
    }
}

/// Checks a server that runs.
pub(super) fn check_host(observer: &Observer, host: &mut Host) -> Check {
    let Some(store) = host.store() else { return Ok(()) };
    bounds::check(&store)?;
    votes_only_rise::check(&store, &mut host.memory.votes)?;
    revisions_only_rise::check(&store, &mut host.memory.revisions)?;
    leader_completeness::check(observer, &store, &mut host.memory.leads)
}
