//! Membership changes. Any member accepts a request and forwards it to the leader, which alone knows which members are
//! reachable and caught up.

mod plan;

use std::{collections::BTreeSet, time::Duration};

use futures::{FutureExt, future::BoxFuture};
use openraft::{
    ChangeMembers, Instant, ServerState,
    async_runtime::watch::WatchReceiver,
    errors::{ClientWriteError, RaftError},
};
use storage::{Alarm, AlarmKind, StoreError};
use tokio::time::{sleep, timeout};

pub(crate) use self::plan::{Change, ClusterView};
use crate::{
    Member, RaftStore, Server,
    forward::{Request, Retry},
    leader::QUORUM_ACK_TIMEOUT,
    member::members,
    network::{Channel, Response, json, kind},
};

/// Timeout of a change, which commits two entries in sequence (joint consensus).
const CHANGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a new leader may take to become active.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a successor may take to be elected, which needs three syncs in sequence.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before a failed update of this member's metadata is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum lag, in entries, at which a learner counts as caught up. It receives the rest while the change commits.
const MAX_LEARNER_LAG: u64 = 256;

impl RaftStore {
    /// Returns this member's view of all members.
    pub fn members(&self) -> Vec<Member> {
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        let mut members = members(&server.membership_config, server.current_leader);
        let published = self.leadership.members.borrow();
        for member in &mut members {
            member.silent = published.iter().any(|published| published.id == member.id && published.silent);
            member.disk_full = self.local.disk_reports.is_full(member.id);
            let own = member.id == self.id() && self.local.service.corruption().is_some();
            let alarm = Alarm { member: member.id, kind: AlarmKind::Corrupt };
            member.corrupt =
                own || self.local.corrupt_peers.borrow().contains(&member.id) || self.keyspace.is_alarmed(alarm);
        }
        members
    }

    /// Returns an ID that no current or removed member has, according to this member's view.
    pub fn free_id(&self) -> u64 {
        let members = self.members().into_iter().map(|member| member.id);
        members.chain(self.local.removed.all()).max().unwrap_or(0) + 1
    }

    /// Whether this member has applied the removal of member `id`.
    pub fn is_removed(&self, id: u64) -> bool {
        self.local.removed.contains(id)
    }

    /// Resolves once a leader has shown that this member lost entries that it had acknowledged. The leader rejects it
    /// from then on, so it must be replaced by a member with a new ID.
    pub async fn log_lost(&self) -> StoreError {
        self.local.log_loss.wait().await
    }

    /// Adds a server as a learner. It is promoted automatically once it has caught up, provided that the number of
    /// voters becomes odd.
    ///
    /// # Errors
    /// Fails if the ID or address is in use, or the ID belonged to a removed member.
    pub async fn add_learner(&self, id: u64, server: Server) -> Result<(), StoreError> {
        self.change(Change::Add { id, server }).await
    }

    /// Promotes a learner to a voter. `force` allows an even number of voters.
    ///
    /// # Errors
    /// Fails if the learner has not caught up, the quorum would be lost, or the number of voters would be even.
    pub async fn promote(&self, id: u64, force: bool) -> Result<(), StoreError> {
        self.change(Change::Promote { ids: BTreeSet::from([id]), force }).await
    }

    /// Removes a member permanently. Its ID is never reused.
    ///
    /// # Errors
    /// Fails if the removal would lose the quorum.
    pub async fn remove(&self, id: u64) -> Result<(), StoreError> {
        self.change(Change::Remove { id }).await
    }

    /// Transfers leadership to a member, and waits until it is the leader.
    ///
    /// # Errors
    /// Fails if the member is a learner, is unreachable or does not take over in time.
    pub async fn transfer_leader(&self, id: u64) -> Result<(), StoreError> {
        self.change(Change::Transfer { id }).await
    }

    pub(crate) fn change(&self, change: Change) -> BoxFuture<'_, Result<(), StoreError>> {
        self.change_at_leader(change).boxed()
    }

    async fn change_at_leader(&self, change: Change) -> Result<(), StoreError> {
        let request = Request {
            channel: Channel::Control,
            kind: kind::CHANGE,
            body: || json(&change),
            decode: |_| Ok(()),
            timeout: CHANGE_TIMEOUT + TRANSFER_TIMEOUT,
            retry: Retry::UntilSent,
        };
        self.at_leader(|| self.change_local(&change), request).await
    }

    /// Handles a change that a peer forwarded.
    pub(crate) async fn change_for_peer(&self, change: Change) -> Response {
        match self.change_local(&change).await {
            Ok(()) => Response::Done(Vec::new().into()),
            Err(response) => response,
        }
    }

    /// Validates and applies a change on the leader.
    async fn change_local(&self, change: &Change) -> Result<(), Response> {
        // Serialize changes, so that each is validated against the result of the previous one.
        let _guard = self.changing.lock().await;
        if self.cluster().is_some() && !matches!(change, Change::Transfer { .. }) {
            self.finish_pending_change().await?;
        }

        let Some(cluster) = self.cluster() else { return Err(Response::NotLeader(None)) };
        if cluster.is_satisfied(change) {
            return Ok(());
        }
        cluster.check(change).map_err(|error| Response::Invalid(error.to_string()))?;

        let changes = match change {
            Change::Add { id, server } => ChangeMembers::AddNodes([(*id, server.clone())].into()),
            Change::Update { id, server } => ChangeMembers::SetNodes([(*id, server.clone())].into()),
            Change::Promote { ids, .. } => ChangeMembers::AddVoterIds(ids.clone()),
            Change::Remove { id } if cluster.voters.contains(id) => ChangeMembers::RemoveVoters([*id].into()),
            Change::Remove { id } => ChangeMembers::RemoveNodes([*id].into()),
            Change::Transfer { id } => return self.transfer_to(*id).await,
        };
        self.change_members(changes).await
    }

    /// Completes the previous membership change before the next is validated. Its removals are known only once it has
    /// been applied, and their IDs must not be reused. A pending joint configuration must be finished too: it may
    /// remove this member in the middle of the next change.
    async fn finish_pending_change(&self) -> Result<(), Response> {
        let last = self.raft.server_metrics().borrow_watched().membership_config.log_id().map(|id| id.index);
        let applied = self.raft.wait(Some(TRANSFER_TIMEOUT)).applied_index_at_least(last, "membership change").await;
        applied.map_err(|_| {
            let message = self.failure.get().map(|error| error.to_string());
            Response::Unavailable(
                message.unwrap_or_else(|| "a membership change is already in progress: try again".to_owned()),
            )
        })?;
        let joint =
            self.raft.server_metrics().borrow_watched().membership_config.membership().get_joint_config().len() > 1;
        if joint { self.change_members(ChangeMembers::AddVoterIds(BTreeSet::new())).await } else { Ok(()) }
    }

    async fn change_members(&self, changes: ChangeMembers<u64, Server>) -> Result<(), Response> {
        // A removed leader remains the leader until it is replaced, but openraft treats a membership change from it as
        // a bug.
        if self.members().iter().all(|member| member.id != self.id()) {
            return Err(Response::NotLeader(None));
        }

        // `false`: a removed voter is not retained as a learner.
        let changed = timeout(CHANGE_TIMEOUT, self.raft.change_membership(changes, false)).await;
        let changed = changed.map_err(|_| {
            Response::Unknown(format!("no quorum committed the change within {} s", CHANGE_TIMEOUT.as_secs()))
        })?;
        changed.map(drop).map_err(|error| match error {
            RaftError::APIError(ClientWriteError::ForwardToLeader(to)) => Response::NotLeader(to.leader_id),
            RaftError::APIError(ClientWriteError::ChangeMembershipError(error)) => {
                Response::Unavailable(error.to_string())
            }
            RaftError::APIError(error) => Response::Unknown(error.to_string()),
            RaftError::Fatal(fatal) => Response::Unknown(self.failure.or(&fatal).to_string()),
        })
    }

    /// Transfers leadership away, if this member is the leader, so that peers need not wait for an election timeout.
    /// Call it while peers can still connect: it waits until the successor has reported the outcome of all accepted
    /// proposals.
    pub fn resign(&self) -> BoxFuture<'_, ()> {
        self.transfer_to_best_follower().boxed()
    }

    async fn transfer_to_best_follower(&self) {
        let acked = self.raft.data_metrics().borrow_watched().last_quorum_acked;
        if acked.is_some_and(|acked| acked.into_inner().elapsed() > QUORUM_ACK_TIMEOUT) {
            // Without a quorum, no member can take over.
            return;
        }

        // A newly elected leader needs a moment to learn which followers are reachable.
        let mut own = self.leadership.own.subscribe();
        let deposed = async {
            self.raft.wait(None).metrics(|now| now.state != ServerState::Leader, "leader change").await.is_ok()
        };
        tokio::select! {
            _ = timeout(TRANSFER_TIMEOUT, own.wait_for(Option::is_some)) => {}
            _ = deposed => {}
        }

        let Some(cluster) = self.cluster().filter(|_| self.is_leader()) else { return };
        let others = cluster.voters.iter().copied().filter(|id| *id != self.id() && cluster.alive.contains(id));

        // The follower with the longest log can take over fastest.
        let progress = self.raft.data_metrics().borrow_watched().replication.clone().unwrap_or_default();
        let Some(successor) = others.max_by_key(|id| progress.get(id).copied().flatten()) else { return };
        if let Err(response) = self.transfer_to(successor).await {
            tracing::warn!(?response, successor, "failed to transfer leadership");
        }

        // The new leader's read index covers every proposal that this member accepted.
        if !self.is_leader()
            && let Err(error) = self.read_barrier().await
        {
            tracing::debug!(%error, "failed to catch up with the new leader");
        }
    }

    /// Transfers leadership to `id` and waits for the transfer to complete.
    pub(crate) async fn transfer_to(&self, id: u64) -> Result<(), Response> {
        if id == self.id() {
            return Ok(());
        }

        let failed = |error: &dyn std::error::Error| Response::Unavailable(self.failure.or(error).to_string());
        self.raft.trigger().transfer_leader(id).await.map_err(|error| failed(&error))?;

        let another = |leader: &u64| *leader != self.id();
        let transferred = self.raft.wait(Some(TAKEOVER_TIMEOUT));
        let transferred =
            transferred.metrics(|now| now.current_leader.as_ref().is_some_and(another), "leadership transfer").await;
        match transferred.map(|now| now.current_leader) {
            Ok(Some(leader)) if leader == id => Ok(()),
            Ok(_) => Err(Response::Unavailable(format!("another server took over before server {id} did"))),
            Err(_) => {
                Err(Response::Unavailable(format!("server {id} did not take over in {} s", TAKEOVER_TIMEOUT.as_secs())))
            }
        }
    }

    /// Returns the leader's view of the cluster, or `None` if this member is not an active leader.
    pub(crate) fn cluster(&self) -> Option<ClusterView> {
        let server = self.raft.server_metrics().borrow_watched().clone();
        let data = self.raft.data_metrics().borrow_watched().clone();

        // A leader knows the removed members only after it has applied the entries of earlier terms.
        let ready = self.leadership.own.borrow().is_some();
        let heartbeats = data.heartbeat.filter(|_| ready)?;
        let progress = data.replication?;
        let membership = server.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        let responsive = |id: &u64| {
            heartbeats.get(id).copied().flatten().is_some_and(|at| at.into_inner().elapsed() < QUORUM_ACK_TIMEOUT)
        };
        let alive: BTreeSet<u64> =
            membership.nodes().map(|(id, _)| *id).filter(|id| *id == self.id() || responsive(id)).collect();
        let last = data.last_log.map_or(0, |last| last.index);
        let caught_up =
            |id: &u64| progress.get(id).copied().flatten().is_some_and(|log| log.index + MAX_LEARNER_LAG >= last);
        let ready = alive.iter().copied().filter(|id| !voters.contains(id) && caught_up(id)).collect();
        Some(ClusterView {
            nodes: membership.nodes().map(|(id, server)| (*id, server.clone())).collect(),
            voters,
            removed: self.local.removed.all(),
            alive,
            ready,
            changing: membership.get_joint_config().len() > 1
                || server.membership_config.log_id() != server.committed_membership_config.log_id(),
        })
    }

    /// Promotes the learners that have caught up.
    pub(crate) async fn promote_ready(&self) {
        let ids = self.cluster().map(|cluster| cluster.to_promote()).unwrap_or_default();
        if ids.is_empty() {
            return;
        }
        tracing::info!(servers = ?ids, "promoting learners that have caught up");
        if let Err(response) = self.change_local(&Change::Promote { ids, force: false }).await {
            tracing::warn!(?response, "failed to promote learners; will retry");
        }
    }

    /// Finishes a joint configuration that the previous leader left behind.
    pub(crate) async fn finish_change(&self) {
        let Ok(_guard) = self.changing.try_lock() else { return };
        if let Err(response) = self.finish_pending_change().await {
            tracing::warn!(?response, "failed to finish a pending membership change; will retry");
        }
    }

    /// Keeps this member's addresses and feature level up to date in the membership, until the store closes.
    pub(crate) async fn advertise(self, server: Server) {
        let mut leader = self.leadership.leader.subscribe();
        let mut members = self.leadership.members.subscribe();
        loop {
            leader.mark_unchanged();
            members.mark_unchanged();
            let recorded = self.members().into_iter().find(|member| member.id == self.id());
            let mut failed = false;
            if recorded.is_some_and(|recorded| recorded.server != server)
                && let Err(error) = self.change(Change::Update { id: self.id(), server: server.clone() }).await
            {
                tracing::warn!(%error, "failed to update this server's addresses in the membership");
                failed = true;
            }

            tokio::select! {
                _ = leader.changed() => {}
                _ = members.changed() => {}
                () = sleep(RETRY_DELAY), if failed => {}
                () = self.local.closing.cancelled() => return,
            }
        }
    }
}
