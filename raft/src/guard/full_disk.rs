//! Decides what a member does while its disk is full.
//!
//! If the members with space have a quorum, it leaves service like a failed member, and Raft catches it up once it has
//! space again. Otherwise it stays or returns, so that reads and deletes work, and all members restrict their writes
//! (see [`super::disk_alarms`]). It surveys its peers every second, so it follows them as they fail, fill up and recover.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use storage::DiskLevel;
use tokio::time::{sleep, timeout};

use super::compare::{DigestRequest, REQUEST_TIMEOUT};
use crate::{
    Member, PeerError, RaftStore, RejectReason,
    network::{Channel, Response, json, kind},
};

/// Poll interval while space is low, since there is no notification of free space.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The effect of a member's disk on its part in the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DiskMode {
    /// The member has space.
    Normal,
    /// The disk is full, and the quorum needs the member. The cluster accepts only deletions.
    Restricted,
    /// The disk is full, and the member is out of service.
    OutOfService,
}

/// The state of the other voters.
#[derive(Debug, Clone, Copy, Default)]
struct Survey {
    /// The number of voters that this member can reach.
    reachable: usize,
    /// The number of voters that are in service and have space.
    with_space: usize,
}

/// Runs until the store closes.
pub(super) async fn run(store: RaftStore) {
    let ballast = store.keyspace.database().ballast().clone();
    let mut levels = ballast.level_changes();
    let mut overdrafts = store.local.is_overdrawn.subscribe();
    let mut mode = DiskMode::Normal;
    let mut was_needed = false;
    loop {
        levels.mark_unchanged();
        overdrafts.mark_unchanged();
        let level = store.disk_level();
        let members = store.members();
        let is_voter = members.iter().any(|member| member.voter && member.id == store.id());
        let voters = members.iter().filter(|member| member.voter).count();

        // An exhausted member must stop accepting entries at once, and only then informs its peers.
        let must_stop = level == DiskLevel::Exhausted && mode != DiskMode::OutOfService && voters > 1;
        let mut survey = Survey::default();
        if level >= DiskLevel::Full && !must_stop {
            tokio::select! {
                surveyed = survey_peers(&store, &members, mode) => survey = surveyed,
                _ = levels.changed() => continue,
            }
        }

        // One survey may have overlapped with the end of a partition, so it takes two to restrict the whole cluster.
        let wanted = choose_mode(level, is_voter, voters, survey);
        let is_needed = wanted == DiskMode::Restricted;
        let is_confirmed = !is_needed || was_needed || voters == 1;
        was_needed = is_needed;
        if is_confirmed && wanted != mode {
            mode = wanted;
            switch_to(&store, mode).await;
            if mode == DiskMode::Normal {
                survey_peers(&store, &members, mode).await;
            }
            continue;
        }

        store.local.disk_reports.record(store.id(), mode);
        if mode == DiskMode::OutOfService && store.is_leader() {
            store.resign().await;
        }

        tokio::select! {
            biased;
            changed = levels.changed() => if changed.is_err() { return },
            changed = overdrafts.changed() => if changed.is_err() { return },
            () = sleep(POLL_INTERVAL), if level >= DiskLevel::Low => {
                let ballast = ballast.clone();
                if let Err(error) = store.blocking(move || ballast.regrow()).await {
                    tracing::error!(%error, "failed to regrow the ballast");
                }
            }
        }
    }
}

/// Returns the mode of a member in a cluster of `voters`.
fn choose_mode(level: DiskLevel, is_voter: bool, voters: usize, survey: Survey) -> DiskMode {
    if level < DiskLevel::Full {
        return DiskMode::Normal;
    }
    if is_voter && voters == 1 {
        return DiskMode::Restricted;
    }

    let quorum = voters / 2 + 1;
    let completes_quorum = is_voter && survey.with_space < quorum && survey.reachable + 1 >= quorum;
    if completes_quorum && level < DiskLevel::Exhausted { DiskMode::Restricted } else { DiskMode::OutOfService }
}

async fn switch_to(store: &RaftStore, mode: DiskMode) {
    match mode {
        DiskMode::Normal => tracing::info!("the store's disk has space again"),
        DiskMode::Restricted => {
            tracing::error!("the store's disk is full: only reads and deletions are accepted until space is freed");
        }
        DiskMode::OutOfService => {
            tracing::error!("the store's disk is full: this server is out of service until space is freed");
            // Resign first, so that the accepted proposals still get their responses.
            store.resign().await;
        }
    }
    store.local.disk_reports.record(store.id(), mode);
    store.local.service.set_disk_full(mode == DiskMode::OutOfService);
}

/// A peer's response to a survey.
enum PeerState {
    Unreachable,
    Full,
    /// The peer has space, and is in contact with these members, which have space too.
    HasSpace(Vec<u64>),
}

/// Reports `mode` to all peers, and collects their state.
async fn survey_peers(store: &RaftStore, members: &[Member], mode: DiskMode) -> Survey {
    let peers = members.iter().filter(|member| member.id != store.id());
    let states = join_all(peers.map(|member| async move {
        let state = timeout(REQUEST_TIMEOUT, query(store, member, mode)).await;
        (member, state.unwrap_or(PeerState::Unreachable))
    }))
    .await;

    // A partition may hide a voter from this member that the others are in contact with.
    let contacts: BTreeSet<u64> = states
        .iter()
        .flat_map(|(_, state)| if let PeerState::HasSpace(contacts) = state { contacts.as_slice() } else { &[] })
        .copied()
        .collect();

    let mut survey = Survey::default();
    for (member, state) in states.iter().filter(|(member, _)| member.voter) {
        let (is_reachable, has_space) = match state {
            PeerState::Unreachable => (false, contacts.contains(&member.id)),
            PeerState::Full => (true, false),
            PeerState::HasSpace(_) => (true, true),
        };
        survey.reachable += usize::from(is_reachable);
        survey.with_space += usize::from(has_space);
    }
    survey
}

async fn query(store: &RaftStore, member: &Member, mode: DiskMode) -> PeerState {
    let connection = match store.peers.get(member.id, &member.server).connection(Channel::Control).await {
        Ok(connection) => connection,
        Err(error) if matches!(*error, PeerError::Rejected { reason: RejectReason::DiskFull, .. }) => {
            return PeerState::Full;
        }
        Err(_) => return PeerState::Unreachable,
    };

    match connection.call(kind::DIGEST, json(&DigestRequest::disk_survey(mode))).await {
        Ok(Response::Done(body)) => PeerState::HasSpace(serde_json::from_slice(&body).unwrap_or_default()),
        Ok(_) => PeerState::Full,
        Err(_) => PeerState::Unreachable,
    }
}

impl RaftStore {
    /// Handles the survey of member `from`, which is in `mode`.
    pub(super) fn respond_to_disk_survey(&self, from: u64, mode: DiskMode) -> Response {
        self.local.disk_reports.record(from, mode);
        if self.disk_level() >= DiskLevel::Full
            || self.local.service.out_of_service().is_some()
            || !self.local.leaving.is_empty()
        {
            return Response::Unavailable("this server cannot accept writes".to_owned());
        }

        let is_leader = self.is_leader();
        let has_quorum = !*self.leadership.quorum_lost.borrow();
        let is_contact = |member: &Member| if is_leader { !member.silent } else { member.leader && has_quorum };
        let contacts = self.members().into_iter().filter(|member| is_contact(member) && !member.disk_full);
        Response::json(&contacts.map(|member| member.id).collect::<Vec<u64>>())
    }
}

#[cfg(test)]
mod tests {
    use super::{
        DiskMode::{Normal, OutOfService, Restricted},
        *,
    };

    #[test]
    fn full_member_stays_only_if_it_completes_the_quorum() {
        // The level, the voters, the reachable peers and those with space.
        let cases = [
            (DiskLevel::Low, 3, 0, 0, Normal),
            (DiskLevel::Full, 1, 0, 0, Restricted),
            (DiskLevel::Exhausted, 1, 0, 0, Restricted),
            (DiskLevel::Full, 2, 1, 1, Restricted),
            (DiskLevel::Full, 3, 2, 2, OutOfService),
            (DiskLevel::Full, 3, 1, 2, OutOfService),
            (DiskLevel::Full, 3, 2, 1, Restricted),
            (DiskLevel::Full, 3, 2, 0, Restricted),
            (DiskLevel::Full, 3, 1, 1, Restricted),
            (DiskLevel::Full, 3, 0, 0, OutOfService),
            (DiskLevel::Exhausted, 3, 2, 1, OutOfService),
            (DiskLevel::Full, 5, 4, 3, OutOfService),
            (DiskLevel::Full, 5, 2, 2, Restricted),
        ];
        for case @ (level, voters, reachable, with_space, expected) in cases {
            assert_eq!(choose_mode(level, true, voters, Survey { reachable, with_space }), expected, "{case:?}");
        }
    }

    #[test]
    fn full_learner_never_restricts_the_cluster() {
        assert_eq!(choose_mode(DiskLevel::Full, false, 1, Survey { reachable: 1, with_space: 0 }), OutOfService);
    }
}
