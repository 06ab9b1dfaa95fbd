//! Logs once when a member or the quorum is lost, and once when it is back. On an unattended host, these lines are the
//! only record of an outage.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use crate::Member;

/// How long a member must be marked unreachable before that is logged. A new leader, or a cluster that the member has
/// just joined, also marks it unreachable until the first contact.
const GRACE: Duration = Duration::from_secs(1);

/// The ongoing outages, and whether each has been logged.
#[derive(Default)]
pub(crate) struct OutageLog {
    servers: BTreeMap<u64, Outage>,
    quorum_lost: bool,
}

struct Outage {
    since: Instant,
    logged: bool,
}

impl OutageLog {
    /// Records the leader's view of the members. Pass an empty slice on a follower, which has no such view.
    pub(crate) fn observe_members(&mut self, members: &[Member]) {
        self.servers.retain(|id, _| members.iter().any(|member| member.id == *id));
        for Member { id, server, silent, .. } in members {
            let (name, address) = (&server.name, &server.peer_address);
            if *silent {
                let outage = self.servers.entry(*id).or_insert_with(|| Outage { since: Instant::now(), logged: false });
                if !outage.logged && outage.since.elapsed() >= GRACE {
                    outage.logged = true;
                    tracing::warn!(name, address, "server {id} is unreachable");
                }
            } else if self.servers.remove(id).is_some_and(|outage| outage.logged) {
                tracing::warn!(name, address, "server {id} is reachable again");
            }
        }
    }

    /// Records whether this member has lost the quorum.
    pub(crate) fn observe_quorum(&mut self, quorum_lost: bool) {
        match (std::mem::replace(&mut self.quorum_lost, quorum_lost), quorum_lost) {
            (false, true) => tracing::error!(
                "this server has lost quorum and rejects requests until it reaches a majority of the voters"
            ),
            (true, false) => tracing::warn!("this server has regained quorum"),
            _ => {}
        }
    }
}
