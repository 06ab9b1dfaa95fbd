//! This member's Raft progress.

use openraft::async_runtime::watch::WatchReceiver;

use crate::RaftStore;

/// A member's term and log positions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// The current term.
    pub term: u64,
    /// The last index known to be committed, or 0.
    pub committed: u64,
    /// The last applied index.
    pub applied: u64,
}

impl RaftStore {
    /// Returns this member's current progress.
    pub fn progress(&self) -> Progress {
        let (server, data) = (self.raft.server_metrics(), self.raft.data_metrics());
        let term = server.borrow_watched().vote.leader_id.term;
        let data = data.borrow_watched();
        let applied = data.last_applied.map_or(0, |last| last.index);
        // An applied entry is committed, even if the commit index has not caught up.
        Progress { term, committed: data.local_committed.map_or(0, |last| last.index).max(applied), applied }
    }
}
