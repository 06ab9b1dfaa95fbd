//! A leader has every entry that was committed in an earlier term. (Raft, section 5.4: leader completeness.)

use openraft::{ServerState, async_runtime::watch::WatchReceiver};

use super::Check;
use crate::{
    RaftStore,
    simulation::observer::{Observer, server_of},
    types::LeaderId,
};

/// The leadership that was checked last.
#[derive(Default)]
pub(in crate::simulation) struct State(Option<LeaderId>);

pub(super) fn check(observer: &Observer, store: &RaftStore, state: &mut State) -> Check {
    let leader_id = {
        let server = store.raft.server_metrics();
        let server = server.borrow_watched();
        (server.state == ServerState::Leader && server.vote.committed).then_some(server.vote.leader_id)
    };
    if leader_id.is_none() || state.0 == leader_id {
        state.0 = leader_id;
        return Ok(());
    }

    state.0 = leader_id;
    let server = server_of(store.keyspace().database().path());
    let Some((log, leader)) = observer.servers.get(&server).zip(leader_id) else { return Ok(()) };
    let log_end = log.purged.max(log.applied);
    for (index, applied) in &observer.applied {
        let has = log_end.is_some_and(|log_end| *index <= log_end.index) || log.entries.get(index) == Some(&applied.id);
        // This leader may lack entries that a later leader committed; it is about to be deposed.
        if !has && applied.committed_by < leader {
            return Err(format!("{leader} is the leader but lacks the applied entry {}", applied.id));
        }
    }
    Ok(())
}
