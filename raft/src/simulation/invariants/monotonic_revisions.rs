//! The revision of a server only rises while it runs. (etcd's API guarantees: revisions are monotonic.)

use super::Check;
use crate::RaftStore;

/// The last revision, and of which process.
#[derive(Default)]
pub(in crate::simulation) struct Memory {
    pub(in crate::simulation) revision: u64,
}

pub(super) fn check(store: &RaftStore, memory: &mut Memory) -> Check {
    let revision = store.keyspace().revision();
    if revision < memory.revision {
        return Err(format!("the revision goes back from {} to {revision}", memory.revision));
    }
    memory.revision = revision;
    Ok(())
}
