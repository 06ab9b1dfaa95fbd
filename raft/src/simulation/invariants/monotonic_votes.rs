//! A server's vote never decreases. (Raft, section 5.2; openraft's total order of votes.)

use openraft::async_runtime::watch::WatchReceiver;

use super::Check;
use crate::{RaftStore, types::Vote};

/// A server's highest vote. Like the vote itself, it survives restarts.
#[derive(Default)]
pub(in crate::simulation) struct State(Option<Vote>);

pub(super) fn check(store: &RaftStore, state: &mut State) -> Check {
    let vote = store.raft.server_metrics().borrow_watched().vote;
    match state.0 {
        Some(before) if vote < before => Err(format!("the vote decreased from {before} to {vote}")),
        _ => {
            state.0 = Some(vote);
            Ok(())
        }
    }
}
