//! Publishes the current leader, this member's leadership and its quorum status.
//!
//! Raft reports a leader as soon as it knows one. To act as the leader, this member must also have applied everything
//! committed before its term, and a quorum must still acknowledge it. Raft does not report quorum loss either: a
//! partitioned member keeps naming the last leader it knew.

use std::time::Duration;

use openraft::{Instant as _, ServerState, async_runtime::watch::WatchReceiver};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    Member, RaftStore,
    member::{member, members},
    outage_log::OutageLog,
    types::{DataMetrics, LeaderId, ServerMetrics},
};

/// A leader stops acting as one after this long without an acknowledgement from a quorum, because the others may have
/// elected a new leader by then.
pub(crate) const QUORUM_ACK_TIMEOUT: Duration = Duration::from_millis(700);
/// How often the leader checks its followers' acknowledgements.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// After this long without contact, a follower considers the quorum lost, and the leader marks a member unreachable. A
/// failed leader has been replaced by then.
pub(crate) const CONTACT_TIMEOUT: Duration = Duration::from_secs(2);

/// Watch channels with this member's view of the cluster.
#[derive(Clone)]
pub(crate) struct Leadership {
    /// The current leader, if known.
    pub(crate) leader: watch::Sender<Option<Member>>,
    /// The term, while this member may act as the leader.
    pub(crate) own: watch::Sender<Option<u64>>,
    /// The current members.
    pub(crate) members: watch::Sender<Vec<Member>>,
    /// Whether this member has lost contact with the quorum.
    pub(crate) quorum_lost: watch::Sender<bool>,
}

impl Leadership {
    pub(crate) fn new() -> Self {
        Self {
            leader: watch::Sender::new(None),
            own: watch::Sender::new(None),
            members: watch::Sender::default(),
            quorum_lost: watch::Sender::new(false),
        }
    }
}

impl RaftStore {
    /// Waits until a quorum next acknowledges this member as the leader, which happens with every heartbeat. A sole voter returns
    /// immediately. Never returns once Raft has shut down. Cancel safe.
    pub async fn wait_for_quorum_ack(&self) {
        let last_ack = |data: &DataMetrics| data.borrow_watched().last_quorum_acked.map(|acked| acked.into_inner());
        let mut own = self.leadership.own.subscribe();
        let mut data = self.raft.data_metrics();
        let before = last_ack(&data);

        while own.wait_for(Option::is_some).await.is_ok() {
            // A process that was paused receives old acknowledgements when it resumes.
            if self.is_sole_voter() || (last_ack(&data) != before && !has_quorum_lapsed(&data)) {
                return;
            }
            if data.changed().await.is_err() {
                break;
            }
        }
        std::future::pending().await
    }
}

/// Updates the channels in `to` until Raft shuts down. `leader_contact` is the time of the last append from the leader.
pub(crate) async fn publish(
    id: u64,
    mut server: ServerMetrics,
    mut data: DataMetrics,
    mut leader_contact: watch::Receiver<Instant>,
    to: Leadership,
) {
    // The last time that this member was in contact with a quorum.
    let mut last_contact = Instant::now();
    let mut outage_log = OutageLog::default();
    loop {
        let (leader_id, alone, leader, mut all) = {
            let server = server.borrow_and_update();
            let leader_id =
                (server.state == ServerState::Leader && server.vote.committed).then_some(server.vote.leader_id);
            let membership = &server.membership_config;
            let leader = server.current_leader.and_then(|leader| member(membership, leader, Some(leader)));
            let all = members(membership, server.current_leader);
            (leader_id.filter(|leader_id| leader_id.node_id == id), membership.voter_ids().eq([id]), leader, all)
        };

        // Learners are monitored too.
        let monitors_peers = leader_id.is_some() && (!alone || all.len() > 1);
        let quorum_lapsed = leader_id.is_some() && !alone && has_quorum_lapsed(&data);
        let ready = leader_id.filter(|leader_id| !quorum_lapsed && has_applied(&data, *leader_id));
        if leader_id.is_some() && !quorum_lapsed {
            last_contact = Instant::now();
        }

        last_contact = last_contact.max(*leader_contact.borrow_and_update());
        let quorum_lost = !alone && last_contact.elapsed() >= CONTACT_TIMEOUT;
        if leader_id.is_some() {
            mark_unreachable(id, &data, &mut all);
        }
        outage_log.observe_members(if leader_id.is_some() { &all } else { &[] });
        outage_log.observe_quorum(quorum_lost);

        // Publish the members first, so that the new leader's components do not send clients to the failed one.
        set(&to.members, all);
        set(&to.own, ready.map(|leader_id| leader_id.term));
        set(&to.leader, leader.filter(|_| !quorum_lapsed));
        set(&to.quorum_lost, quorum_lost);

        let awaits_apply = leader_id.is_some() && ready.is_none() && !quorum_lapsed;
        tokio::select! {
            changed = server.changed() => if changed.is_err() { break },
            changed = data.changed(), if awaits_apply => if changed.is_err() { break },
            () = sleep(CHECK_INTERVAL), if monitors_peers => {}
            () = sleep_until(last_contact + CONTACT_TIMEOUT), if leader_id.is_none() && !alone && !quorum_lost => {}
            changed = leader_contact.changed(), if quorum_lost => if changed.is_err() { break },
        }
    }

    set(&to.own, None);
    set(&to.leader, None);
}

fn set<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|now| {
        let differs = *now != value;
        if differs {
            *now = value;
        }
        differs
    });
}

/// Whether no quorum has acknowledged this leader recently, or at all. A member that stopped as the leader may start as
/// one, and only then learns of its successor.
fn has_quorum_lapsed(data: &DataMetrics) -> bool {
    data.borrow_watched().last_quorum_acked.is_none_or(|acked| acked.into_inner().elapsed() > QUORUM_ACK_TIMEOUT)
}

/// On the leader, marks the members that have not acknowledged a heartbeat recently, or at all.
fn mark_unreachable(id: u64, data: &DataMetrics, members: &mut [Member]) {
    let data = data.borrow_watched();
    let Some(heartbeat) = &data.heartbeat else { return };
    for member in members.iter_mut().filter(|member| member.id != id) {
        let acked = heartbeat.get(&member.id).copied().flatten();
        member.silent = acked.is_none_or(|at| at.into_inner().elapsed() >= CONTACT_TIMEOUT);
    }
}

/// Whether an entry of this leadership has been applied, and therefore all earlier entries.
fn has_applied(data: &DataMetrics, leader_id: LeaderId) -> bool {
    data.borrow_watched().last_applied.is_some_and(|last| last.leader_id == leader_id)
}
