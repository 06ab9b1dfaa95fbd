//! Who leads, for whoever asks.
//!
//! Raft says who leads as soon as it knows. Whether this server may act as the leader is more: it has applied everything
//! that was committed before its term, and a quorum still hears it. And whether it belongs to a quorum at all is something
//! that Raft does not say: a server that was cut off still names the leader that it heard last.

use std::time::Duration;

use openraft::{Instant as _, ServerState, async_runtime::watch::WatchReceiver};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    Member,
    absences::Absences,
    member::{member, members},
    types::{DataMetrics, LeaderId, ServerMetrics},
};

/// For how long a leader may not have heard from a quorum until it does not call itself one any more: by then the others
/// may have elected another.
pub(crate) const DEAF: Duration = Duration::from_millis(700);
/// How often it looks.
const LOOK: Duration = Duration::from_millis(100);
/// After how long without a word from the leader a server counts as cut off, and one that the leader does not hear as silent:
/// a leader that is lost is replaced by then.
pub(crate) const CUT_OFF: Duration = Duration::from_secs(2);

/// What is told.
#[derive(Clone)]
pub(crate) struct Leadership {
    /// Who leads, as far as this server knows.
    pub(crate) leader: watch::Sender<Option<Member>>,
    /// The term in which this server leads and may act.
    pub(crate) own: watch::Sender<Option<u64>>,
    /// Who belongs to the cluster, as far as this server knows.
    pub(crate) members: watch::Sender<Vec<Member>>,
    /// Whether this server belongs to no quorum, as far as it knows.
    pub(crate) cut_off: watch::Sender<bool>,
}

impl Leadership {
    pub(crate) fn new() -> Self {
        Self {
            leader: watch::Sender::new(None),
            own: watch::Sender::new(None),
            members: watch::Sender::default(),
            cut_off: watch::Sender::new(false),
        }
    }
}

/// Tells until Raft ends; `heard` is when this server heard the leader last.
pub(crate) async fn tell(
    id: u64,
    mut server: ServerMetrics,
    mut data: DataMetrics,
    mut heard: watch::Receiver<Instant>,
    to: Leadership,
) {
    // When this server last belonged to a quorum.
    let mut in_touch = Instant::now();
    let mut absences = Absences::default();
    loop {
        let (leads, alone, leader, mut all) = {
            let server = server.borrow_and_update();
            let leads = (server.state == ServerState::Leader && server.vote.committed).then_some(server.vote.leader_id);
            let membership = &server.membership_config;
            let leader = server.current_leader.and_then(|leader| member(membership, leader, Some(leader)));
            let all = members(membership, server.current_leader);
            (leads.filter(|leads| leads.node_id == id), membership.voter_ids().eq([id]), leader, all)
        };
        // Who only learns is listened for too.
        let listens = leads.is_some() && (!alone || all.len() > 1);
        let deaf = leads.is_some() && !alone && is_deaf(&data);
        let ready = leads.filter(|leads| !deaf && has_applied(&data, *leads));
        if leads.is_some() && !deaf {
            in_touch = Instant::now();
        }
        in_touch = in_touch.max(*heard.borrow_and_update());
        let cut_off = !alone && in_touch.elapsed() >= CUT_OFF;
        if leads.is_some() {
            mark_silent(id, &data, &mut all);
        }
        absences.of_servers(if leads.is_some() { &all } else { &[] });
        absences.of_quorum(cut_off);
        // First: who acts as the new leader must not send clients to the one that was lost.
        set(&to.members, all);
        set(&to.own, ready.map(|leads| leads.term));
        set(&to.leader, leader.filter(|_| !deaf));
        set(&to.cut_off, cut_off);
        let waits = leads.is_some() && ready.is_none() && !deaf;
        tokio::select! {
            changed = server.changed() => if changed.is_err() { break },
            changed = data.changed(), if waits => if changed.is_err() { break },
            () = sleep(LOOK), if listens => {}
            () = sleep_until(in_touch + CUT_OFF), if leads.is_none() && !alone && !cut_off => {}
            changed = heard.changed(), if cut_off => if changed.is_err() { break },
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

/// Whether a quorum has not been heard for too long, or not yet: a server that led when it ended begins as a leader, and
/// learns then whether another leads.
fn is_deaf(data: &DataMetrics) -> bool {
    data.borrow_watched().last_quorum_acked.is_none_or(|heard| heard.into_inner().elapsed() > DEAF)
}

/// Marks those that the leader, which this server is, has not heard for a while, or not yet.
fn mark_silent(id: u64, data: &DataMetrics, members: &mut [Member]) {
    let data = data.borrow_watched();
    let Some(heartbeat) = &data.heartbeat else { return };
    for member in members.iter_mut().filter(|member| member.id != id) {
        let heard = heartbeat.get(&member.id).copied().flatten();
        member.silent = heard.is_none_or(|at| at.into_inner().elapsed() >= CUT_OFF);
    }
}

/// Whether the first entry of this leadership is applied, and so all before it.
fn has_applied(data: &DataMetrics, leads: LeaderId) -> bool {
    data.borrow_watched().last_applied.is_some_and(|last| last.leader_id == leads)
}
