//! Routes proposals and read index requests to the leader.
//!
//! The leader proposes a write locally; a follower forwards it. As long as the write has certainly had no effect (there
//! is no leader, or the target is not the leader), it is retried for a bounded time. Once a proposal has been sent, a
//! lost response means that its outcome is unknown. That is reported to the caller, and the write is never retried.

use std::{sync::Arc, time::Duration};

use bytes::{Buf, Bytes};
use openraft::{
    LinearizerOption, ReadPolicy, ServerState,
    async_runtime::watch::WatchReceiver,
    errors::{ClientWriteError, LinearizableReadError, RaftError},
    impls::ProgressResponder,
};
use storage::{Command, Outcome, StoreError};
use tokio::{
    sync::{oneshot, watch},
    time::{Instant, sleep, timeout, timeout_at},
};

use crate::{
    Member, RaftStore,
    coalesce::Coalescer,
    leader_lease::{LeaderLease, LeaseTimer},
    network::{CallError, Channel, Response, kind},
    proposals::Proposal,
    types::LeaderId,
};

/// How long to wait for a leader: enough for two failed elections and a successful one.
const LEADER_WAIT: Duration = Duration::from_secs(3);
/// How long to wait for a proposal to commit.
pub(crate) const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(7);
/// Timeout of a read index request, for which the leader contacts a quorum.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a deposed leader has to respond to a ping, which shows that its pending responses are still coming.
const DEPOSED_PING_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before a request is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// The reason why a local proposal failed.
#[derive(Debug)]
pub(crate) enum ProposeError {
    /// The proposal had no effect because this member is not the leader. Contains the leader's ID, if known.
    NotLeader(Option<u64>),
    Failed(StoreError),
}

impl RaftStore {
    /// Proposes a command, and waits until it is committed and applied on the leader.
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, StoreError> {
        command.check()?;
        self.local.service.check()?;
        self.check_alarms(&command)?;

        let outcome = if self.is_sole_voter() {
            // With a single voter there is nowhere to forward to.
            self.propose_local(command, None).await.map_err(|error| match error {
                ProposeError::NotLeader(_) => StoreError::Unavailable("this server is not the leader yet".to_owned()),
                ProposeError::Failed(error) => error,
            })?
        } else {
            let request = Request {
                channel: Channel::Bulk,
                kind: kind::PROPOSE,
                body: || command.encode().into(),
                decode: |body: Bytes| decode_outcome(&body),
                timeout: PROPOSAL_TIMEOUT,
                retry: Retry::UntilSent,
            };
            self.at_leader(|| async { Ok(self.propose_local(command.clone(), None).await?) }, request).await?
        };
        match outcome {
            Outcome::Rejected(rejection) => Err(rejection.into()),
            outcome => Ok(outcome),
        }
    }

    /// Proposes a command on this member. If `leader` is set, the proposal is fenced to that leadership.
    pub(crate) async fn propose_local(
        &self,
        command: Command,
        leader: Option<LeaderId>,
    ) -> Result<Outcome, ProposeError> {
        self.check_not_exhausted(&command).map_err(ProposeError::Failed)?;
        if self.local.service.hung_disk().is_some() {
            return Err(ProposeError::NotLeader(None));
        }

        let (responder, done) = ProgressResponder::complete_only();
        let (_awaiting, awaited) = oneshot::channel();
        let proposed = self.proposals.send((Proposal { command, leader, responder }, awaited)).await;
        proposed.map_err(|_| ProposeError::Failed(self.failure.get().unwrap_or_else(shutting_down)))?;

        let unknown = |message| Err(ProposeError::Failed(StoreError::UnknownOutcome(message)));
        let done = tokio::select! {
            biased;
            done = done => done,
            () = sleep(PROPOSAL_TIMEOUT), if !self.is_sole_voter() => {
                return unknown(format!("no quorum committed the proposal within {} s", PROPOSAL_TIMEOUT.as_secs()));
            }
            () = self.local.service.wait_for_hung_disk() => {
                return unknown("the leader's disk is not responding".to_owned());
            }
        };

        match done {
            Ok(Ok(response)) => Ok(response.data),
            Ok(Err(ClientWriteError::ForwardToLeader(to))) => Err(ProposeError::NotLeader(to.leader_id)),
            Ok(Err(error @ ClientWriteError::LogEntryDiscarded(_))) => {
                tracing::debug!(%error, "proposal was discarded by a new leader");
                unknown("the leader changed before the proposal was committed".to_owned())
            }
            Ok(Err(error)) => Err(ProposeError::Failed(StoreError::Unavailable(error.to_string()))),
            Err(_) => Err(ProposeError::Failed(self.failure.get().unwrap_or_else(|| {
                StoreError::UnknownOutcome("the store stopped before the proposal was committed".to_owned())
            }))),
        }
    }

    /// The barrier of a linearizable read: waits until every write acknowledged before the call has been applied
    /// locally. A single voter never has to wait.
    pub(crate) async fn read_barrier(&self) -> Result<(), StoreError> {
        self.local.service.check()?;
        if self.is_sole_voter() {
            return Ok(());
        }
        let store = self.clone();
        let query = move || {
            let store = store.clone();
            async move { store.request_read_index().await }
        };
        let index = self.reads.local.call(&self.open, query).await.unwrap_or_else(|| Err(shutting_down()))?;
        self.wait_applied(index).await
    }

    /// Gets the read index from the leader.
    async fn request_read_index(&self) -> Result<u64, StoreError> {
        let request = Request {
            channel: Channel::Control,
            kind: kind::READ_INDEX,
            body: Bytes::new,
            decode: |mut body: Bytes| body.try_get_u64().map_err(|error| StoreError::Unavailable(error.to_string())),
            timeout: READ_INDEX_TIMEOUT,
            retry: Retry::Always,
        };
        self.at_leader(|| self.read_index(), request).await
    }

    /// Returns the read index if this member is the leader, or still has its lease.
    async fn read_index(&self) -> Result<u64, Response> {
        match self.leased_read_index() {
            Some(index) => Ok(index),
            None => self.confirmed_read_index().await,
        }
    }

    fn leased_read_index(&self) -> Option<u64> {
        let lease = self.reads.lease.as_ref()?;
        let last = self.local.log_end.last()?;
        // A successor could already have committed an entry that is pending here, and have served it to a reader.
        (last <= self.progress().committed && lease.is_valid()).then_some(last)
    }

    /// Returns the read index once a quorum has confirmed that this member is the leader. Concurrent calls are coalesced.
    async fn confirmed_read_index(&self) -> Result<u64, Response> {
        let store = self.clone();
        let query = move || {
            let store = store.clone();
            async move {
                match &store.reads.lease {
                    Some(lease) => lease.renew(store.confirm_read_index()).await,
                    None => store.confirm_read_index().await,
                }
            }
        };
        self.reads
            .confirmations
            .call(&self.open, query)
            .await
            .unwrap_or_else(|| Err(Response::Unavailable(shutting_down().to_string())))
    }

    async fn confirm_read_index(&self) -> Result<u64, Response> {
        #[cfg(test)]
        if crate::simulation::flawed(crate::simulation::Flaw::UncheckedRead) && self.is_leader() {
            return Ok(self.progress().committed);
        }

        match self.raft.get_read_linearizer(LinearizerOption::from(ReadPolicy::ReadIndex)).await {
            Ok(read) => Ok(read.read_log_id().index()),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(to))) => {
                Err(Response::NotLeader(to.leader_id))
            }
            // This member may have been deposed, so the caller should look for the leader again.
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(Response::NotLeader(None)),
            Err(RaftError::Fatal(fatal)) => Err(Response::Unavailable(self.failure.or(&fatal).to_string())),
        }
    }

    /// Like [`RaftStore::read_barrier`], but fails unless a quorum confirms that this member is the leader.
    pub(crate) async fn leader_read_barrier(&self) -> Result<(), Response> {
        if self.is_sole_voter() {
            return Ok(());
        }
        let index = self.confirmed_read_index().await?;
        self.wait_applied(index).await.map_err(|error| Response::Unavailable(error.to_string()))
    }

    /// A read barrier that also proves that no later leader than this member's `term` had been elected when it was called.
    ///
    /// # Errors
    /// Fails if this member is not the leader in `term`, or cannot reach a quorum.
    pub async fn confirm_leadership(&self, term: u64) -> Result<(), StoreError> {
        self.local.service.check()?;
        if self.leader_read_barrier().await.is_ok() && *self.leadership.own.borrow() == Some(term) {
            return Ok(());
        }
        Err(StoreError::Unavailable(format!("this server is no longer the leader in term {term}")))
    }

    /// Waits until the log is applied up to `index`.
    async fn wait_applied(&self, index: u64) -> Result<(), StoreError> {
        let applied = self.raft.wait(Some(LEADER_WAIT)).applied_index_at_least(Some(index), "to read").await;
        applied.map(drop).map_err(|_| {
            // openraft's error contains all its metrics, which is too noisy to report for every read.
            let behind = "this server is behind: it is not receiving committed entries from the leader";
            self.failure.get().unwrap_or_else(|| StoreError::Unavailable(behind.to_owned()))
        })
    }

    /// Handles a peer's read index request.
    pub(crate) async fn read_index_for_peer(&self) -> Response {
        match self.read_index().await {
            Ok(index) => Response::Done(index.to_be_bytes().to_vec().into()),
            Err(response) => response,
        }
    }

    /// Handles a proposal that a peer forwarded.
    pub(crate) async fn propose_for_peer(&self, command: Command) -> Response {
        match self.propose_local(command, None).await {
            Ok(outcome) => Response::Done(outcome.encode().into()),
            Err(error) => error.into(),
        }
    }

    /// Runs an operation on the leader: by calling `here` if that is this member, and by sending `request` otherwise.
    pub(crate) async fn at_leader<T, F: Future<Output = Result<T, Response>>>(
        &self,
        here: impl Fn() -> F,
        request: Request<impl Fn() -> Bytes, impl Fn(Bytes) -> Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        self.local.service.check()?;
        let own_id = self.local.identity.id;
        let deadline = Instant::now() + LEADER_WAIT;
        let mut leader = self.leadership.leader.subscribe();
        let mut last_error = "there is currently no leader".to_owned();
        let mut hint = None;
        let mut previous = None;
        loop {
            let known = leader.borrow_and_update().as_ref().map(|leader| leader.id);
            // Raft's own state shows that this member is the leader before the watch channel does.
            let to = hint.take().or_else(|| self.is_leader().then_some(own_id)).or(known);
            let done = match to {
                None => Err(Response::NotLeader(None)),
                Some(id) if id == own_id => here().await,
                Some(id) => match self.send_request(id, &request, &mut leader).await {
                    Ok(Response::Done(body)) => return (request.decode)(body),
                    Ok(other) => Err(other),
                    Err(CallError::Broken(reason)) if request.retry == Retry::UntilSent => {
                        return Err(StoreError::UnknownOutcome(format!(
                            "server {id} did not respond to the request: {reason}"
                        )));
                    }
                    Err(CallError::NotSent(reason) | CallError::Broken(reason)) => {
                        last_error = format!("failed to reach the leader, server {id}: {reason}");
                        Err(Response::NotLeader(None))
                    }
                },
            };

            let failed = || self.failure.get();
            match done {
                Ok(done) => return Ok(done),
                Err(Response::Unavailable(reason)) => return Err(failed().unwrap_or(StoreError::Unavailable(reason))),
                Err(Response::Unknown(reason)) => return Err(failed().unwrap_or(StoreError::UnknownOutcome(reason))),
                Err(Response::Invalid(reason)) => return Err(StoreError::Invalid(reason)),
                Err(Response::Done(_)) => return Err(StoreError::Unavailable("unexpected response type".to_owned())),
                // Ignore a circular redirect: those two members do not know the leader yet.
                Err(Response::NotLeader(other)) => hint = other.filter(|_| other != to && other != previous),
            }

            previous = to;
            if let Some(error) = failed() {
                return Err(error);
            }
            if Instant::now() >= deadline {
                return Err(StoreError::Unavailable(last_error));
            }

            if hint.is_none() {
                tokio::select! {
                    changed = leader.changed() => if changed.is_err() {
                        return Err(shutting_down());
                    },
                    () = sleep(RETRY_DELAY) => {}
                    () = self.local.closing.cancelled() => {
                        return Err(shutting_down());
                    }
                }
                previous = None;
            }
        }
    }

    /// Sends a request to member `id`, and waits until it responds, times out or is deposed.
    async fn send_request<T>(
        &self,
        id: u64,
        request: &Request<impl Fn() -> Bytes, impl Fn(Bytes) -> Result<T, StoreError>>,
        leader: &mut watch::Receiver<Option<Member>>,
    ) -> Result<Response, CallError> {
        let server = self.raft.server_metrics().borrow_watched().membership_config.get_node(&id).cloned();
        let server = server.ok_or_else(|| CallError::NotSent("not a known member".to_owned()))?;
        let deadline = Instant::now() + request.timeout;
        let connection = self.peers.get(id, &server).connection(request.channel).await;
        let connection = connection.map_err(|error| CallError::NotSent(error.to_string()))?;
        let deposed = async {
            while leader.changed().await.is_ok() {
                if leader.borrow().as_ref().is_some_and(|leader| leader.id != id) {
                    break;
                }
            }
            // A leader that transfers leadership still responds to accepted requests once it learns their outcome.
            if timeout(DEPOSED_PING_TIMEOUT, connection.ping()).await.is_ok_and(|alive| alive.is_ok()) {
                sleep(LEADER_WAIT).await;
            }
        };

        let timed_out = |_| CallError::Broken(format!("timed out after {} s", request.timeout.as_secs()));
        tokio::select! {
            response = timeout_at(deadline, connection.call(request.kind, (request.body)())) => response.map_err(timed_out)?,
            () = deposed => Err(CallError::Broken("no longer the leader".to_owned())),
        }
    }

    /// Whether Raft considers this member the leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Whether this member is the only voter and an active leader. It then commits without peers and has applied all
    /// earlier entries.
    pub(crate) fn is_sole_voter(&self) -> bool {
        self.leadership.own.borrow().is_some()
            && self.raft.server_metrics().borrow_watched().membership_config.voter_ids().eq([self.local.identity.id])
    }
}

/// Coalescers for read index requests.
#[derive(Clone)]
pub(crate) struct ReadIndexQueues {
    /// Local reads, which query the current leader.
    local: Arc<Coalescer<Result<u64, StoreError>>>,
    /// Quorum confirmations, while this member is the leader.
    confirmations: Arc<Coalescer<Result<u64, Response>>>,
    lease: Option<Arc<LeaseTimer>>,
}

impl ReadIndexQueues {
    pub(crate) fn new(lease: Option<LeaderLease>) -> Self {
        Self { local: Arc::default(), confirmations: Arc::default(), lease: lease.map(LeaseTimer::new).map(Arc::new) }
    }
}

fn shutting_down() -> StoreError {
    StoreError::Unavailable("the store is shutting down".to_owned())
}

/// A request to forward when another member is the leader.
pub(crate) struct Request<B, A> {
    pub(crate) channel: Channel,
    pub(crate) kind: u8,
    /// Encodes the request.
    pub(crate) body: B,
    /// Decodes the response.
    pub(crate) decode: A,
    /// How long to wait for the response.
    pub(crate) timeout: Duration,
    pub(crate) retry: Retry,
}

/// When a forwarded request may be retried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retry {
    /// Only while it has certainly had no effect.
    UntilSent,
    /// After any transport error, because the request is safe to repeat.
    Always,
}

impl From<ProposeError> for Response {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader(leader) => Self::NotLeader(leader),
            ProposeError::Failed(StoreError::UnknownOutcome(reason)) => Self::Unknown(reason),
            ProposeError::Failed(StoreError::Invalid(reason)) => Self::Invalid(reason),
            ProposeError::Failed(StoreError::Unavailable(reason)) => Self::Unavailable(reason),
            // After a local disk failure, the proposal may already have been replicated.
            ProposeError::Failed(error) => Self::Unknown(error.to_string()),
        }
    }
}

fn decode_outcome(body: &[u8]) -> Result<Outcome, StoreError> {
    // The command was applied, but its result is lost.
    Outcome::decode(body).map_err(|error| StoreError::UnknownOutcome(format!("failed to decode the response: {error}")))
}
