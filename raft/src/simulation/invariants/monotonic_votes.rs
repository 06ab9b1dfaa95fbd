//! A server never goes back behind the vote that it gave. (Raft, section 5.2; openraft's total order of votes.)

use openraft::async_runtime::watch::WatchReceiver;

use super::Check;
use crate::{RaftStore, types::Vote};

/// The greatest vote of a server; it outlives its processes, as the vote does.
#[derive(Default)]
pub(in crate::simulation) struct Memory(Option<Vote>);

pub(super) fn check(store: &RaftStore, memory: &mut Memory) -> Check {
    let vote = store.raft.server_metrics().borrow_watched().vote;
    match memory.0 {
        Some(before) if vote < before => Err(format!("the vote goes back from {before} to {vote}")),
        _ => {
            memory.0 = Some(vote);
            Ok(())
        }
    }
}
