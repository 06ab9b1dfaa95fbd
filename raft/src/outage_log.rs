//! Tells the log when a server or the quorum goes, and when it is back: once each, however long it is away. On a machine that
//! nobody watches, that is all there is to read afterwards.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

use crate::Member;

/// For how long a server is silent before it is missed: so is one that a new leader, or its new cluster, has not heard yet.
const GRACE: Duration = Duration::from_secs(1);

/// What is away, and what of it has been told.
#[derive(Default)]
pub(crate) struct Absences {
    servers: BTreeMap<u64, Absence>,
    cut_off: bool,
}

struct Absence {
    since: Instant,
    told: bool,
}

impl Absences {
    /// Takes the members as the leader hears them now; none where this server does not lead, and so cannot know.
    pub(crate) fn of_servers(&mut self, members: &[Member]) {
        self.servers.retain(|id, _| members.iter().any(|member| member.id == *id));
        for Member { id, server, silent, .. } in members {
            let (name, address) = (&server.name, &server.peer_address);
            if *silent {
                let absence = self.servers.entry(*id).or_insert_with(|| Absence { since: Instant::now(), told: false });
                if !absence.told && absence.since.elapsed() >= GRACE {
                    absence.told = true;
                    tracing::warn!(name, address, "server {id} does not answer");
                }
            } else if self.servers.remove(id).is_some_and(|absence| absence.told) {
                tracing::warn!(name, address, "server {id} answers again");
            }
        }
    }

    /// Takes whether this server belongs to no quorum now.
    pub(crate) fn of_quorum(&mut self, cut_off: bool) {
        match (std::mem::replace(&mut self.cut_off, cut_off), cut_off) {
            (false, true) => tracing::error!(
                "this server has no quorum, and serves nothing until it reaches a majority of the servers that vote"
            ),
            (true, false) => tracing::warn!("this server has a quorum again"),
            _ => {}
        }
    }
}
