//! Who belongs to the cluster.

use std::{collections::BTreeSet, sync::Arc};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::types::StoredMembership;

/// What this version understands: grows with every command, and every question between servers, that an older version would
/// not. Versions may be mixed while a cluster is upgraded: what is new is done as soon as all servers know it.
///
/// | level | since then |
/// |---|---|
/// | 1 | alarms in the log; copies are compared; a snapshot goes on from where it broke off |
pub const LEVEL: u32 = 1;

/// One server as membership knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Server {
    /// Its name, for people.
    pub name: String,
    /// Where other servers reach it: `host:port`.
    pub peer_address: String,
    /// Where clients reach its API: `host:port`.
    pub api_address: String,
    /// What it understands, see [`LEVEL`]; versions from before there were levels say nothing of it.
    #[serde(default = "u32::default")]
    pub level: u32,
}

impl Default for Server {
    /// A server of this version.
    fn default() -> Self {
        Self { name: String::new(), peer_address: String::new(), api_address: String::new(), level: LEVEL }
    }
}

/// A server, and what it is in the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its number: never given twice, not even after it was removed.
    pub id: u64,
    /// How it is reached.
    pub server: Server,
    /// Whether its copy counts for a quorum; who does not vote only learns.
    pub voter: bool,
    /// Whether it leads.
    pub leader: bool,
    /// Whether it is out of service, because its copy turned out to be wrong.
    #[serde(default)]
    pub corrupt: bool,
    /// Whether it does not answer. A store knows that only while it leads.
    #[serde(default)]
    pub silent: bool,
}

/// All members of `membership`, by number.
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
            silent: false,
        })
        .collect()
}

/// The member with number `id`.
pub(crate) fn member(membership: &StoredMembership, id: u64, leader: Option<u64>) -> Option<Member> {
    let server = membership.get_node(&id)?.clone();
    let voter = membership.voter_ids().any(|voter| voter == id);
    Some(Member { id, server, voter, leader: leader == Some(id), corrupt: false, silent: false })
}

/// The numbers of all servers that were ever removed: none of them comes back. Part of the replicated state.
#[derive(Debug, Clone, Default)]
pub(crate) struct Removed(Arc<Mutex<BTreeSet<u64>>>);

impl Removed {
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

/// Who is in `before` but not in `after`.
pub(crate) fn gone(before: &StoredMembership, after: &StoredMembership) -> BTreeSet<u64> {
    before.nodes().map(|(id, _)| *id).filter(|id| after.get_node(id).is_none()).collect()
}
