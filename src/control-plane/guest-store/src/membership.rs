//! Makes the guest store's membership follow the cluster's.

use std::time::Duration;

use component_base::Backoff;
use raft::{Member, RaftStore, Server};

/// The delay between attempts. Most failures are promotions of a learner that has not caught up.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(1));

#[derive(Debug, PartialEq, Eq)]
enum Change {
    Add(u64, Server),
    Promote(u64),
    Remove(u64),
}

/// Runs on the guest store's leader, until the future is dropped.
pub(crate) async fn follow(cluster_store: &RaftStore, store: &RaftStore) {
    let mut desired = cluster_store.membership();
    let mut backoff = BACKOFF;
    loop {
        let desired_members = desired.borrow_and_update().clone();
        let mut is_pending = false;
        for change in plan(&desired_members, &store.members(), |id| store.is_removed(id)) {
            let result = match &change {
                Change::Add(id, server) => store.add_learner(*id, server.clone()).await,
                Change::Promote(id) => store.promote(*id, true).await,
                // The cluster's replica may lag, or the removal may not have committed. Neither could be undone here.
                Change::Remove(id) if !cluster_store.is_removed(*id) => Ok(()),
                Change::Remove(id) => store.remove(*id).await,
            };
            if let Err(error) = result {
                tracing::debug!(%error, ?change, "failed to change the guest store's membership; retrying");
            }
            is_pending = true;
        }

        if is_pending {
            backoff.wait().await;
        } else if desired.changed().await.is_ok() {
            backoff.reset();
        } else {
            return;
        }
    }
}

/// Returns the next step for each server that differs. A server is removed from the guest store first, and never returns.
fn plan(desired: &[Member], actual: &[Member], was_removed: impl Fn(u64) -> bool) -> Vec<Change> {
    let find = |members: &[Member], id: u64| members.iter().find(|member| member.id == id).map(|member| member.voter);
    let additions =
        desired.iter().filter(|member| !was_removed(member.id)).filter_map(|member| match find(actual, member.id) {
            None => Some(Change::Add(member.id, member.server.clone())),
            Some(false) if member.voter => Some(Change::Promote(member.id)),
            Some(_) => None,
        });
    let removals =
        actual.iter().filter(|member| find(desired, member.id).is_none()).map(|member| Change::Remove(member.id));

    // A replacement may take over the address of the server that it replaces.
    removals.chain(additions).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(voters: &[u64], learners: &[u64]) -> Vec<Member> {
        let member = |id: &u64| Member {
            id: *id,
            server: Server::default(),
            voter: voters.contains(id),
            leader: false,
            corrupt: false,
            disk_full: false,
            silent: false,
        };
        voters.iter().chain(learners).map(member).collect()
    }

    #[test]
    fn only_voters_of_the_cluster_are_promoted_and_removed_servers_are_not_added_again() {
        let changes = plan(&members(&[1, 3, 5], &[4, 6]), &members(&[1, 2], &[3, 4]), |id| id == 5);
        assert_eq!(changes, [Change::Remove(2), Change::Promote(3), Change::Add(6, Server::default())]);
    }
}
