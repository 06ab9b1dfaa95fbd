//! Cluster members and their metadata.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use storage::{StoreError, open_database};

use crate::{
    log::LOG,
    network::Identity,
    records::{self, IDENTITY, RAFT},
    types::StoredMembership,
};

/// The feature level of this build. It increases with every command or peer request that older versions do not support.
/// Versions may be mixed during an upgrade; a new feature is used once all members support it. Release 0.2.0 has level 4.
pub const LEVEL: u32 = 5;

/// A server's metadata, as stored in the Raft membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Server {
    /// A human-readable name.
    pub name: String,
    /// The `host:port` for Raft peers.
    pub peer_address: String,
    /// The `host:port` for API clients.
    pub api_address: String,
    /// The server's feature level, see [`LEVEL`]. Versions that predate levels omit it, which reads as 0.
    #[serde(default = "u32::default")]
    pub level: u32,
}

impl Default for Server {
    /// Returns empty metadata with this build's feature level.
    fn default() -> Self {
        Self { name: String::new(), peer_address: String::new(), api_address: String::new(), level: LEVEL }
    }
}

/// A cluster member and its status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member ID. It is never reused, even after removal.
    pub id: u64,
    /// The member's name and addresses.
    pub server: Server,
    /// Whether the member counts towards the quorum. Otherwise it is a learner.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// Whether the member is out of service because its replica is corrupt.
    #[serde(default)]
    pub corrupt: bool,
    /// Whether the member's disk is full. It is out of service unless the quorum needs it.
    #[serde(default)]
    pub disk_full: bool,
    /// Whether the member is unreachable. Only the leader tracks this.
    #[serde(default)]
    pub silent: bool,
}

/// Returns the cluster ID and member ID of the closed store in `path`, or `None` if it has never been started.
///
/// # Errors
/// Fails if the store is corrupt, or on an I/O error.
pub fn stored_identity(path: &Path) -> Result<Option<(String, u64)>, StoreError> {
    let identity: Option<Identity> = records::read(&open_database(path, &[LOG, RAFT])?, IDENTITY)?;
    Ok(identity.map(|identity| (identity.cluster, identity.id)))
}

/// Returns all members, ordered by ID.
pub(crate) fn members(membership: &StoredMembership, leader: Option<u64>) -> Vec<Member> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let nodes = membership.nodes();
    nodes
        .map(|(id, server)| Member {
            id: *id,
            server: server.clone(),
            voter: voters.contains(id),
            leader: leader == Some(*id),
            corrupt: false,
            disk_full: false,
            silent: false,
        })
        .collect()
}

/// Looks up a member by ID.
pub(crate) fn member(membership: &StoredMembership, id: u64, leader: Option<u64>) -> Option<Member> {
    let server = membership.get_node(&id)?.clone();
    let voter = membership.voter_ids().any(|voter| voter == id);
    Some(Member { id, server, voter, leader: leader == Some(id), corrupt: false, disk_full: false, silent: false })
}

/// The IDs of all members that were ever removed, which may never rejoin. Part of the replicated state.
#[derive(Debug, Clone, Default)]
pub(crate) struct RemovedIds(Arc<Mutex<BTreeSet<u64>>>);

impl RemovedIds {
    pub(crate) fn contains(&self, id: u64) -> bool {
        self.0.lock().contains(&id)
    }

    pub(crate) fn all(&self) -> BTreeSet<u64> {
        self.0.lock().clone()
    }

    pub(crate) fn set(&self, all: BTreeSet<u64>) {
        *self.0.lock() = all;
    }
}

/// Returns the members that are in `before` but not in `after`.
pub(crate) fn removed_members(before: &StoredMembership, after: &StoredMembership) -> BTreeSet<u64> {
    before.nodes().map(|(id, _)| *id).filter(|id| after.get_node(id).is_none()).collect()
}
