//! The peer handshake. Each side sends its cluster ID, member ID and last log index, and rejects a peer that must not
//! take part in Raft.
//!
//! A member whose disk was wiped has lost its acknowledged entries and its vote. Under its old ID, it could make a
//! quorum lose them too. It is detected by a log that ends before the index that it is known to have had. Since all
//! peers reject it, its log never grows and it stays detectable. It has to rejoin as a new member with a new ID, and
//! learns that from the leader's handshake. The learners of a sole voter are exempt; see [`crate::lazy`].

use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use openraft::async_runtime::watch::WatchReceiver;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use storage::{Ballast, StoreError};
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt},
    sync::{Notify, watch},
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Channel, Connect,
    frame::{self, Frame, FrameError, MAX_HANDSHAKE_BYTES},
    snapshot_cache::SnapshotCache,
    snapshot_receiver::SnapshotReceiver,
};
use crate::{
    disk::Disk,
    election::Elections,
    error::Failure,
    guard::{Budget, DeletionFilter, Digests, DiskReports, GuardStats, ServiceState, WriterActivity},
    member::RemovedIds,
    types::{DataMetrics, ServerMetrics, Vote},
};

/// The peer protocol version.
const VERSION: u64 = 1;
/// Timeout for each handshake message.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

const HELLO: u8 = 1;
const WELCOME: u8 = 2;
const REJECTED: u8 = 3;

/// The cluster and member that a store belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) cluster: String,
    pub(crate) id: u64,
}

/// The reason why a member rejects a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RejectReason {
    /// The protocol versions or the releases are incompatible.
    Version,
    /// The two belong to different clusters.
    Cluster,
    /// A member ID does not match the dialled or authenticated one.
    Identity,
    /// The peer was removed from the cluster.
    Removed,
    /// The peer has lost log entries that it had.
    Wiped,
    /// The member's replica is corrupt, so it accepts nothing but a repair snapshot.
    OutOfService,
    /// The member's disk is full.
    DiskFull,
}

/// An error on a peer connection.
#[derive(Debug, thiserror::Error)]
pub enum PeerError {
    /// The connection failed.
    #[error("connection failed: {0}")]
    Io(#[from] std::io::Error),
    /// The peer violated the protocol.
    #[error("peer protocol error: {0}")]
    Protocol(String),
    /// One side rejected the other.
    #[error("rejected: {message}")]
    Rejected {
        /// The machine-readable reason.
        reason: RejectReason,
        /// The human-readable reason.
        message: String,
    },
    /// The peer did not respond in time.
    #[error("peer timed out after {0:?}")]
    Timeout(Duration),
    /// The local store is shutting down.
    #[error("the store is shutting down")]
    Closing,
}

impl From<FrameError> for PeerError {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::Io(error) => Self::Io(error),
            FrameError::Length { .. } => Self::Protocol(error.to_string()),
        }
    }
}

/// The handshake message that each side sends.
#[derive(Debug, Serialize, Deserialize)]
struct Hello {
    cluster: String,
    from: u64,
    to: u64,
    /// The sender's release.
    release: Option<String>,
    /// The index of the sender's last log entry.
    last: Option<u64>,
    /// Whether this connection only carries a repair snapshot for a member that is out of service.
    #[serde(default)]
    repair: bool,
    /// Whether this is the control connection, on which every append is a heartbeat.
    #[serde(default)]
    control: bool,
    /// From a leader: its vote, and the last index that the receiver has acknowledged to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    acknowledged: Option<(Vote, u64)>,
}

/// The body of a frame that rejects the handshake.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Rejection {
    #[serde(rename = "refusal")]
    reason: RejectReason,
    message: String,
}

impl From<Rejection> for PeerError {
    fn from(Rejection { reason, message }: Rejection) -> Self {
        Self::Rejected { reason, message }
    }
}

/// The end of the local log: one more than the last index in the log or the installed snapshot, or 0 if there is
/// neither.
#[derive(Debug, Clone, Default)]
pub(crate) struct LogEnd(Arc<AtomicU64>);

impl LogEnd {
    /// Sets the last log index.
    pub(crate) fn set(&self, last: Option<u64>) {
        self.0.store(last.map_or(0, |last| last + 1), Ordering::Release);
    }

    /// Advances the end to at least `last`, which the applied state covers.
    pub(crate) fn raise(&self, last: Option<u64>) {
        self.0.fetch_max(last.map_or(0, |last| last + 1), Ordering::AcqRel);
    }

    pub(crate) fn last(&self) -> Option<u64> {
        self.0.load(Ordering::Acquire).checked_sub(1)
    }
}

/// The local member's state, shared with the network layer. It does not keep Raft alive.
pub(crate) struct LocalNode {
    pub(crate) identity: Identity,
    pub(crate) connect: Arc<dyn Connect>,
    /// The runtime on which the store was opened.
    pub(crate) runtime: tokio::runtime::Handle,
    pub(crate) removed: RemovedIds,
    pub(crate) log_end: LogEnd,
    /// Set once a leader has shown that the local log has lost entries.
    pub(crate) log_loss: Failure,
    pub(crate) disk: Disk,
    pub(crate) closing: CancellationToken,
    /// Tracks all users of the database.
    pub(crate) open: TaskTracker,
    /// Tracks peer requests in progress.
    pub(crate) peer_requests: TaskTracker,
    /// Tracks inbound peer connections.
    pub(crate) inbound_connections: TaskTracker,
    /// The directory for incoming snapshots.
    pub(crate) incoming: PathBuf,
    /// The incoming snapshot, which may be partial.
    pub(crate) snapshot_receiver: SnapshotReceiver,
    /// Rate limit for sending snapshots, in bytes per second; 0 means no limit.
    pub(crate) snapshot_rate: u64,
    /// The outgoing snapshot, cached for retries.
    pub(crate) snapshot_cache: SnapshotCache,
    /// Whether this member is in service.
    pub(crate) service: ServiceState,
    pub(crate) elections: Arc<Elections>,
    pub(crate) writer: Arc<WriterActivity>,
    /// The database's ballast.
    pub(crate) ballast: Ballast,
    /// See [`crate::GuardOptions::disk_budget`].
    pub(crate) budget: Option<Budget>,
    /// Whether this member counts as full, because it has exceeded that budget.
    pub(crate) is_overdrawn: watch::Sender<bool>,
    /// Held while the files are rewritten to free space.
    pub(crate) cleaning: tokio::sync::Mutex<()>,
    /// The members whose disk is full.
    pub(crate) disk_reports: DiskReports,
    /// See [`crate::GuardOptions::is_deletion`].
    pub(crate) is_deletion: DeletionFilter,
    /// Recent digests of the local keyspace.
    pub(crate) digests: Digests,
    /// The peers that have reported being out of service.
    pub(crate) corrupt_peers: watch::Sender<BTreeSet<u64>>,
    /// Notified to trigger a digest comparison, for example when a peer reports that this member has diverged.
    pub(crate) compare_now: Notify,
    /// Holds a token while this member checks whether it may leave service. Peers must not count on it meanwhile.
    pub(crate) leaving: TaskTracker,
    /// The guard's counters.
    pub(crate) stats: GuardStats,
    /// The time of the last accepted append from a leader.
    pub(crate) leader_contact: watch::Sender<Instant>,
    /// Raft's metrics, available once Raft has started.
    pub(crate) metrics: watch::Sender<Option<(ServerMetrics, DataMetrics)>>,
}

impl LocalNode {
    /// Waits until Raft has started.
    async fn metrics(&self) -> Result<(ServerMetrics, DataMetrics), PeerError> {
        let mut metrics = self.metrics.subscribe();
        let running = metrics.wait_for(Option::is_some).await.map_err(|_| PeerError::Closing)?;
        running.clone().ok_or(PeerError::Closing)
    }

    fn hello(&self, to: u64, repair: bool) -> Hello {
        let Identity { cluster, id } = self.identity.clone();
        let release = Some(env!("CARGO_PKG_VERSION").to_owned());
        Hello { cluster, from: id, to, release, last: self.log_end.last(), repair, control: false, acknowledged: None }
    }

    /// Records that peer `id` is out of service.
    pub(super) fn mark_corrupt(&self, id: u64) {
        self.corrupt_peers.send_if_modified(|corrupt_peers| corrupt_peers.insert(id));
    }

    /// Records that peer `id` is back in service or was removed.
    pub(crate) fn mark_recovered(&self, id: u64) {
        self.corrupt_peers.send_if_modified(|corrupt_peers| corrupt_peers.remove(&id));
    }

    /// Fails if this member is out of service because its disk is full.
    pub(super) fn check_has_space(&self) -> Result<(), Rejection> {
        if !self.service.is_disk_full() {
            return Ok(());
        }
        let message = format!("server {} is out of service: its disk is full", self.identity.id);
        Err(Rejection { reason: RejectReason::DiskFull, message })
    }

    /// Fails if this member is out of service.
    pub(super) fn check_in_service(&self) -> Result<(), Rejection> {
        self.check_has_space()?;
        self.service.corruption().map_or(Ok(()), |reason| {
            let message = format!("server {} is out of service: {reason}", self.identity.id);
            Err(Rejection { reason: RejectReason::OutOfService, message })
        })
    }

    /// Performs the client side of the handshake with member `id`. With `repair`, the peer accepts even if it is out of
    /// service.
    pub(super) async fn client_handshake(
        &self,
        id: u64,
        channel: Channel,
        repair: bool,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> Result<(), PeerError> {
        let (server, data) = self.metrics().await?;
        // Read first, so that the progress is never that of an earlier leadership.
        let vote = server.borrow_watched().vote;
        let may_lose_lazy_writes = server.borrow_watched().membership_config.voter_ids().eq([self.identity.id]);
        // Read this before the peer reports its last index: everything that it has acknowledged so far must be in its
        // log.
        let acknowledged = {
            let data = data.borrow_watched();
            let matched = data.replication.as_ref().and_then(|progress| progress.get(&id).copied().flatten());
            matched.filter(|_| !may_lose_lazy_writes).map(|log| log.index)
        };

        let is_leader = vote.committed && vote.leader_id.node_id == self.identity.id;
        let progress = acknowledged.filter(|_| is_leader).map(|index| (vote, index));
        write_message(
            stream,
            HELLO,
            VERSION,
            &Hello { control: channel == Channel::Control, acknowledged: progress, ..self.hello(id, repair) },
        )
        .await?;
        let response = read_message(stream).await?;
        match response.kind {
            WELCOME if response.request_id == VERSION => {
                self.check(&parse(&response)?, id, acknowledged).await?;
                Ok(())
            }
            WELCOME => Err(PeerError::Protocol(format!("unsupported protocol version {}", response.request_id))),
            REJECTED => Err(parse::<Rejection>(&response)?.into()),
            kind => Err(PeerError::Protocol(format!("unexpected handshake response of kind {kind}"))),
        }
    }

    /// Performs the server side of the handshake with member `from`, and returns the connection's channel.
    pub(super) async fn server_handshake(
        &self,
        from: u64,
        stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    ) -> Result<Channel, PeerError> {
        let first = read_message(stream).await?;
        if first.kind != HELLO {
            return Err(PeerError::Protocol(format!("unexpected handshake frame of kind {}", first.kind)));
        }

        let checked = if first.request_id < VERSION {
            let message =
                format!("server {} no longer supports protocol version {}", self.identity.id, first.request_id);
            Err(Rejection { reason: RejectReason::Version, message })
        } else {
            let hello: Hello = parse(&first)?;
            let checked = self.check(&hello, from, None).await;
            if let (Ok(()), Some((leader, index))) = (&checked, hello.acknowledged) {
                self.detect_log_loss(leader, index).await;
            }
            let channel = if hello.control { Channel::Control } else { Channel::Bulk };
            checked
                .and_then(|()| if hello.repair { self.check_has_space() } else { self.check_in_service() })
                .map(|()| channel)
        };

        match checked {
            Ok(channel) => write_message(stream, WELCOME, VERSION, &self.hello(from, false)).await.map(|()| channel),
            Err(rejection) => {
                write_message(stream, REJECTED, VERSION, &rejection).await?;
                Err(rejection.into())
            }
        }
    }

    /// Records it if the log ends before `index`, which this member has acknowledged to `leader`.
    async fn detect_log_loss(&self, leader: Vote, index: u64) {
        let Ok((server, _)) = self.metrics().await else { return };
        if self.log_end.last() >= Some(index) || self.log_loss.get().is_some() {
            return;
        }

        // A later leader may have replaced the entries.
        let own = server.borrow_watched().vote;
        if own.leader_id <= leader.leader_id {
            let message = format!("it lacks entry {index}, which server {} has replicated", leader.leader_id.node_id);
            drop(self.log_loss.record(StoreError::Corrupt { file: "the Raft log".to_owned(), message }));
        }
    }

    /// Fails if member `id` was removed.
    pub(super) fn check_not_removed(&self, id: u64) -> Result<(), Rejection> {
        if !self.removed.contains(id) {
            return Ok(());
        }
        let message =
            format!("server {id} was removed from the cluster: it must rejoin with an empty store and a new ID");
        Err(Rejection { reason: RejectReason::Removed, message })
    }

    /// Validates the `hello` of a peer that was authenticated as member `id`.
    async fn check(&self, hello: &Hello, id: u64, acknowledged: Option<u64>) -> Result<(), Rejection> {
        let reject = |reason, message| Err(Rejection { reason, message });
        let Identity { cluster, id: own } = &self.identity;
        if hello.cluster != *cluster {
            return reject(
                RejectReason::Cluster,
                format!("server {own} belongs to cluster {cluster:?}, not to {:?}", hello.cluster),
            );
        }

        if hello.to != *own {
            return reject(RejectReason::Identity, format!("this is server {own}, not server {}", hello.to));
        }
        if hello.from != id {
            return reject(RejectReason::Identity, format!("server {id} claims to be server {}", hello.from));
        }

        self.check_not_removed(id)?;
        if let Some(message) = self.connect.release_problem(id, hello.release.as_deref()).await {
            return reject(RejectReason::Version, message);
        }

        let voter = match self.metrics().await {
            Ok((server, _)) => server.borrow_watched().membership_config.voter_ids().any(|voter| voter == id),
            Err(_) => false,
        };

        if hello.last < acknowledged || (voter && hello.last.is_none()) {
            let end = |last: Option<u64>| last.map_or("no entries".to_owned(), |last| format!("entries up to {last}"));
            return reject(
                RejectReason::Wiped,
                format!(
                    "server {id} has {} in its log but is known to have had more: its disk was wiped or rolled back. Remove it \
                    from the cluster, then rejoin it with an empty store and a new ID",
                    end(hello.last),
                ),
            );
        }

        Ok(())
    }
}

async fn write_message(
    to: &mut (impl AsyncWrite + Unpin),
    kind: u8,
    version: u64,
    message: &impl Serialize,
) -> Result<(), PeerError> {
    let body = serde_json::to_vec(message).expect("serializing to JSON cannot fail");
    frame::write(to, &Frame::new(kind, version, body)).await?;
    Ok(to.flush().await?)
}

async fn read_message(from: &mut (impl AsyncRead + Unpin)) -> Result<Frame, PeerError> {
    let frame = timeout(HANDSHAKE_TIMEOUT, frame::read(from, MAX_HANDSHAKE_BYTES))
        .await
        .map_err(|_| PeerError::Timeout(HANDSHAKE_TIMEOUT))?;
    frame?.ok_or_else(|| std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into())
}

fn parse<T: DeserializeOwned>(frame: &Frame) -> Result<T, PeerError> {
    serde_json::from_slice(&frame.body).map_err(|error| PeerError::Protocol(format!("invalid handshake: {error}")))
}
