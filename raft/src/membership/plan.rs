//! Validation and planning of membership changes, as pure functions of the leader's view.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::Server;

/// More voters slow down writes without a useful gain in fault tolerance.
pub(crate) const MAX_VOTERS: usize = 7;

/// A membership change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Adds a server as a learner.
    Add { id: u64, server: Server },
    /// Updates a member's metadata.
    Update { id: u64, server: Server },
    /// Promotes learners that have caught up.
    Promote { ids: BTreeSet<u64>, force: bool },
    /// Removes a member permanently.
    Remove { id: u64 },
    /// Transfers leadership.
    Transfer { id: u64 },
}

/// The leader's view of the cluster.
#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterView {
    pub(crate) nodes: BTreeMap<u64, Server>,
    pub(crate) voters: BTreeSet<u64>,
    /// The members that were ever removed.
    pub(crate) removed: BTreeSet<u64>,
    /// The reachable members, always including the leader.
    pub(crate) alive: BTreeSet<u64>,
    /// The learners that have caught up.
    pub(crate) ready: BTreeSet<u64>,
    /// Whether a membership change is in progress.
    pub(crate) changing: bool,
}

impl ClusterView {
    /// Validates `change`.
    ///
    /// # Errors
    /// Returns the reason why it is not allowed.
    pub(crate) fn check(&self, change: &Change) -> Result<(), String> {
        match change {
            Change::Add { id, server } => self.check_add(*id, server),
            Change::Update { id, .. } => self.check_member(*id),
            Change::Promote { ids, force } => self.check_promote(ids, *force),
            Change::Remove { id } => self.check_remove(*id),
            Change::Transfer { id } => self.check_transfer(*id),
        }
    }

    /// Whether `change` is already in effect.
    pub(crate) fn is_satisfied(&self, change: &Change) -> bool {
        match change {
            Change::Add { id, server } | Change::Update { id, server } => self.nodes.get(id) == Some(server),
            Change::Promote { ids, .. } => ids.is_subset(&self.voters),
            Change::Remove { id } => self.removed.contains(id) && !self.nodes.contains_key(id),
            Change::Transfer { .. } => false,
        }
    }

    fn check_add(&self, id: u64, server: &Server) -> Result<(), String> {
        if id == 0 {
            return Err("0 is not a valid server ID".to_owned());
        }
        if self.removed.contains(&id) {
            return Err(format!("server {id} was removed: its ID cannot be reused"));
        }
        if let Some(other) = self.nodes.get(&id) {
            return Err(format!("server {id} is already a member: {:?} at {}", other.name, other.peer_address));
        }

        if self.nodes.values().all(|member| member.level > server.level) {
            return Err(
                "its version is older than that of every server in the cluster: run the same version as they do"
                    .to_owned(),
            );
        }

        let same = |other: &Server| other.peer_address == server.peer_address;
        if let Some((other, _)) = self.nodes.iter().find(|(_, other)| same(other)) {
            return Err(format!(
                "{} is the address of server {other}: if that server was wiped, remove it first",
                server.peer_address
            ));
        }

        // Hosts of the same model often share a name. But if no member with this name is reachable, this is probably
        // the same host with a new address. It would stay a learner forever, next to a voter that never returns.
        let same_name: BTreeSet<u64> =
            self.nodes.iter().filter(|(_, other)| other.name == server.name).map(|(id, _)| *id).collect();
        match same_name.intersection(&self.voters).next().filter(|_| same_name.is_disjoint(&self.alive)) {
            Some(other) => Err(format!(
                "{:?} is the name of server {other}, which is unreachable: if that server was wiped, remove it first; otherwise \
                choose another name",
                server.name
            )),
            None => Ok(()),
        }
    }

    fn check_member(&self, id: u64) -> Result<(), String> {
        if self.nodes.contains_key(&id) {
            return Ok(());
        }
        Err(match self.removed.contains(&id) {
            true => format!("server {id} was removed"),
            false => format!("there is no server {id}"),
        })
    }

    fn check_promote(&self, ids: &BTreeSet<u64>, force: bool) -> Result<(), String> {
        for id in ids {
            self.check_member(*id)?;
            if !self.ready.contains(id) && !self.voters.contains(id) {
                return Err(format!(
                    "server {id} has not caught up or is unreachable: promoting it would weaken the quorum"
                ));
            }
        }

        let after: BTreeSet<u64> = self.voters.union(ids).copied().collect();
        if after.len() > MAX_VOTERS {
            return Err(format!("there would be {} voters, but the limit is {MAX_VOTERS}", after.len()));
        }

        self.check_quorum(&after)?;
        if after.len().is_multiple_of(2) && !force {
            return Err(format!(
                "there would be {} voters: an even number tolerates no more failures than {} and slows down writes",
                after.len(),
                after.len() - 1
            ));
        }

        Ok(())
    }

    fn check_remove(&self, id: u64) -> Result<(), String> {
        self.check_member(id)?;
        if !self.voters.contains(&id) {
            return Ok(());
        }
        let after: BTreeSet<u64> = self.voters.iter().copied().filter(|voter| *voter != id).collect();
        if after.is_empty() {
            return Err(format!("server {id} is the last voter"));
        }
        self.check_quorum(&after)
    }

    fn check_transfer(&self, id: u64) -> Result<(), String> {
        self.check_member(id)?;
        if !self.voters.contains(&id) {
            return Err(format!("server {id} is a learner"));
        }
        if !self.alive.contains(&id) {
            return Err(format!("server {id} is unreachable"));
        }
        Ok(())
    }

    /// Checks that a majority of `voters` is reachable.
    fn check_quorum(&self, voters: &BTreeSet<u64>) -> Result<(), String> {
        let alive = voters.intersection(&self.alive).count();
        let needed = voters.len() / 2 + 1;
        if alive >= needed {
            return Ok(());
        }
        let unreachable: Vec<String> = voters.difference(&self.alive).map(u64::to_string).collect();
        Err(format!(
            "the quorum would be lost: {} voters need a majority of {needed}, with only {alive} reachable (unreachable: {})",
            voters.len(),
            unreachable.join(", ")
        ))
    }

    /// Returns the learners to promote: one or two, so that the number of voters becomes odd, or none if too few are
    /// ready.
    pub(crate) fn to_promote(&self) -> BTreeSet<u64> {
        let wanted = if self.voters.len().is_multiple_of(2) { 1 } else { 2 };
        let candidates: BTreeSet<u64> = self.ready.difference(&self.voters).copied().take(wanted).collect();
        let promotion = Change::Promote { ids: candidates.clone(), force: false };
        let fits = candidates.len() == wanted && !self.changing && self.check(&promotion).is_ok();
        if fits { candidates } else { BTreeSet::new() }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn cluster(voters: &[u64], learners: &[u64], alive: &[u64]) -> ClusterView {
        let nodes = voters.iter().chain(learners);
        ClusterView {
            nodes: nodes
                .map(|id| (*id, Server { peer_address: format!("host-{id}:1"), ..Server::default() }))
                .collect(),
            voters: voters.iter().copied().collect(),
            removed: BTreeSet::from([90]),
            alive: alive.iter().copied().collect(),
            ready: learners.iter().copied().filter(|learner| alive.contains(learner)).collect(),
            changing: false,
        }
    }

    #[test]
    fn promotion_keeps_the_number_of_voters_odd() {
        for (voters, learners, alive, expected) in [
            (&[1][..], &[2][..], &[1, 2][..], &[][..]),
            (&[1], &[2, 3], &[1, 2], &[]),
            (&[1], &[2, 3], &[1, 2, 3], &[2, 3]),
            // After a removal.
            (&[1, 3], &[4], &[1, 3, 4], &[4]),
            (&[1, 3], &[4, 5], &[1, 3, 4, 5], &[4]),
            // While a voter is down: 4 of 5 are reachable, or 2 of 3.
            (&[1, 2, 3], &[4, 5], &[1, 2, 4, 5], &[4, 5]),
            (&[1, 2], &[4], &[1, 4], &[4]),
            (&[1, 2, 3], &[4], &[1, 2, 3, 4], &[]),
            // Already at the maximum.
            (&[1, 2, 3, 4, 5, 6, 7], &[8, 9], &[1, 2, 3, 4, 5, 6, 7, 8, 9], &[]),
        ] {
            let cluster = cluster(voters, learners, alive);
            assert_eq!(cluster.to_promote(), expected.iter().copied().collect(), "{voters:?} {learners:?} {alive:?}");
            assert!(ClusterView { changing: true, ..cluster }.to_promote().is_empty());
        }
    }

    #[test]
    fn unsafe_changes_are_rejected_with_a_reason() {
        let promote = |ids: &[u64], force| Change::Promote { ids: ids.iter().copied().collect(), force };
        let at = |address: &str| Server { peer_address: address.to_owned(), ..Server::default() };
        let three = cluster(&[1, 2, 3], &[4], &[1, 2, 4]);
        for (change, error) in [
            (Change::Remove { id: 3 }, None),
            (Change::Remove { id: 4 }, None),
            (
                Change::Remove { id: 2 },
                Some("the quorum would be lost: 2 voters need a majority of 2, with only 1 reachable (unreachable: 3)"),
            ),
            (Change::Remove { id: 9 }, Some("there is no server 9")),
            (Change::Remove { id: 90 }, Some("server 90 was removed")),
            (promote(&[4], true), None),
            (
                promote(&[4], false),
                Some("there would be 4 voters: an even number tolerates no more failures than 3 and slows down writes"),
            ),
            (Change::Transfer { id: 2 }, None),
            (Change::Transfer { id: 3 }, Some("server 3 is unreachable")),
            (Change::Transfer { id: 4 }, Some("server 4 is a learner")),
            (Change::Add { id: 5, server: at("host-5:1") }, None),
            (
                Change::Add { id: 5, server: Server { level: 0, ..at("host-5:1") } },
                Some("its version is older than that of every server in the cluster: run the same version as they do"),
            ),
            (Change::Add { id: 90, server: at("host-5:1") }, Some("server 90 was removed: its ID cannot be reused")),
            (Change::Add { id: 2, server: at("host-5:1") }, Some("server 2 is already a member: \"\" at host-2:1")),
            (
                Change::Add { id: 5, server: at("host-3:1") },
                Some("host-3:1 is the address of server 3: if that server was wiped, remove it first"),
            ),
        ] {
            assert_eq!(three.check(&change).err().as_deref(), error, "{change:?}");
        }

        let behind = cluster(&[1], &[2], &[1]);
        assert!(behind.check(&promote(&[2], true)).unwrap_err().starts_with("server 2 has not caught up"));
        assert_eq!(behind.check(&Change::Remove { id: 1 }).unwrap_err(), "server 1 is the last voter");
    }

    proptest! {
        #[test]
        fn promotion_leaves_odd_voters_with_a_reachable_majority(
            voters in proptest::collection::btree_set(1..9u64, 1..8), learners in proptest::collection::btree_set(9..13u64, 0..4),
            alive in proptest::collection::btree_set(1..13u64, 1..12),
        ) {
            let all = |ids: &BTreeSet<u64>| ids.iter().copied().collect::<Vec<_>>();
            let cluster = cluster(&all(&voters), &all(&learners), &all(&alive));
            let promoted = cluster.to_promote();
            if !promoted.is_empty() {
                let after: BTreeSet<u64> = voters.union(&promoted).copied().collect();
                prop_assert!(after.len() % 2 == 1 && after.len() <= MAX_VOTERS);
                prop_assert!(promoted.iter().all(|id| alive.contains(id)));
                prop_assert!(after.intersection(&alive).count() > after.len() / 2);
            }
        }
    }
}
