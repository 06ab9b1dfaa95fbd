//! A running server's revision never decreases. (etcd's API guarantees: revisions are monotonic.)

use super::Check;
use crate::RaftStore;

/// The last revision seen in the current process.
#[derive(Default)]
pub(in crate::simulation) struct State {
    pub(in crate::simulation) revision: u64,
}

pub(super) fn check(store: &RaftStore, state: &mut State) -> Check {
    let revision = store.keyspace().revision();
    if revision < state.revision {
        return Err(format!("the revision decreased from {} to {revision}", state.revision));
    }
    state.revision = revision;
    Ok(())
}
