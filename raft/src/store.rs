//! [`RaftStore`]: startup, shutdown and the [`Store`] implementation.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use component_base::Tasks;
use futures::{FutureExt, future::BoxFuture};
use openraft::{Config, ServerState, SnapshotPolicy};
use storage::{
    Alarm, Ballast, Command, Database, Keyspace, Lease, Outcome, RangeRequest, RangeResponse, SharedStore, Store,
    StoreError, Txn, TxnResponse, WatchRequest, WatchStream, open_database_with_ballast,
};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    Connect, GuardOptions, Member, PeerError, PeerStream, Server,
    availability::{self, Availability},
    disk::Disk,
    error::Failure,
    fence::FencedStore,
    forward::ReadIndexQueues,
    guard,
    lazy::{self, LazyPrefixes, LazyWrites},
    leader::{self, Leadership},
    leader_lease::LeaderLease,
    leader_tasks,
    lease::{LeaseCall, LeaseOp},
    log::{LOG, LogStore},
    network::{self, Identity, LocalNode, Network, Peers, SnapshotReceiver},
    proposals::{self, Completion, Proposal},
    records::{self, CORRUPT_REASON, IDENTITY, INSTALLED, LAZY, MEMBERSHIP, RAFT, VOTE},
    restore, retention,
    state_machine::{SharedState, StateMachine},
    types::{LogId, Raft, StoredMembership, Vote},
};

/// The member ID of a store from a version that did not persist IDs.
const FIRST_SERVER: u64 = 1;
/// Number of compacted versions deleted per batch.
pub(crate) const RECLAIM_BATCH: usize = 4096;
/// How long shutdown waits for peer requests in progress.
const PEER_DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// The heartbeat interval in milliseconds.
const HEARTBEAT_MS: u64 = 100;
/// The election timeout range in milliseconds. After a heartbeat, no election can succeed for the maximum; each member
/// then waits a random time in the range. A failed leader is thus replaced within 700 ms plus the time to vote,
/// for which [`crate::election`] extends these timeouts.
const ELECTION_TIMEOUT_MS: (u64, u64) = (200, 350);

/// Retention of the Raft log, which bounds the work at startup, of the MVCC history, and of unsynced writes.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Number of entries after which a snapshot is taken and the log is purged. Taking a snapshot is free.
    pub entries_per_snapshot: u64,
    /// Number of entries retained after a purge, for slightly lagging followers.
    pub retained_entries: u64,
    /// Approximate size beyond which fewer entries are retained.
    pub retained_bytes: u64,
    /// Minimum time that an overwritten version stays readable, unless `revisions` compacts it earlier.
    pub history: Duration,
    /// Once the history has twice this many revisions, it is compacted to this many, regardless of age.
    pub revisions: u64,
    /// While a key with this prefix exists, the store does not compact its history beyond that key's last change.
    pub history_holds: Option<&'static str>,
    /// The keys whose puts a cluster with one voter acknowledges before they are on disk. A crash may lose the latest of
    /// them, but never reuses their revisions.
    pub lazy_prefixes: LazyPrefixes,
    /// Without one, every linearizable read contacts a quorum.
    pub leader_lease: Option<LeaderLease>,
}

impl Limits {
    /// The default limits, under which every write is synced. The history duration matches kube-apiserver's, and is how
    /// long clients can resume watches and paginate. With 4 kB objects, twice this many revisions just fit into the
    /// default quota.
    pub const DEFAULT: Self = Self {
        entries_per_snapshot: 5000,
        retained_entries: 5000,
        retained_bytes: 64 << 20,
        history: Duration::from_secs(300),
        revisions: 250_000,
        history_holds: None,
        lazy_prefixes: &[],
        leader_lease: None,
    };
}

/// The identity, transport and settings of a member.
#[derive(Clone)]
pub struct Options {
    /// The member ID, assigned by the cluster and never reused.
    pub id: u64,
    /// The cluster ID, generated randomly at bootstrap.
    pub cluster: String,
    /// This member's name and addresses.
    pub server: Server,
    /// The transport for connections to peers.
    pub connect: Arc<dyn Connect>,
    /// Whether an empty store bootstraps a single-member cluster. Otherwise it waits to be added to one.
    pub bootstrap: bool,
    /// Whether the leader promotes learners that have caught up. A group that mirrors another's membership must not.
    pub promotes_learners: bool,
    /// Settings for the quota and corruption checks.
    pub guard: GuardOptions,
}

/// A shared handle to this member's replicated store.
#[derive(Clone)]
pub struct RaftStore {
    pub(crate) raft: Raft,
    pub(crate) keyspace: Keyspace,
    pub(crate) failure: Failure,
    pub(crate) local: Arc<LocalNode>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) leadership: Leadership,
    pub(crate) availability: Availability,
    /// Serializes membership changes on the leader.
    pub(crate) changing: Arc<tokio::sync::Mutex<()>>,
    /// The channel to the task that owns the lease timers.
    pub(crate) lease_calls: mpsc::UnboundedSender<LeaseCall>,
    /// The channel to the group commit task.
    pub(crate) proposals: mpsc::Sender<(Proposal, Completion)>,
    pub(crate) reads: ReadIndexQueues,
    /// See [`Limits::history_holds`].
    pub(crate) history_holds: Option<&'static str>,
    tasks: Tasks,
    /// Tracks the users of the database: openraft's log store and state machine, running reads, and peer connections.
    pub(crate) open: TaskTracker,
}

impl std::fmt::Debug for RaftStore {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("RaftStore").field(self.keyspace.database()).finish()
    }
}

impl RaftStore {
    /// Opens the store in the directory `path`. An empty store bootstraps a cluster or waits to be added to one,
    /// depending on `options`. On a sole voter, this returns once all acknowledged writes are readable. With peers it
    /// returns immediately, and requests wait for a leader.
    ///
    /// The store's tasks and outgoing connections run on the current tokio runtime, whichever runtime its callers use.
    ///
    /// # Errors
    /// Fails on an I/O error, on corruption (the error names the file or record), or if the store belongs to another
    /// member or cluster.
    // Boxed, like all large futures here: an `async fn` is compiled again, with all of openraft, in every crate that
    // awaits it.
    pub fn open(path: &Path, options: Options) -> BoxFuture<'_, Result<Self, StoreError>> {
        Self::open_with_limits(path, options, Limits::DEFAULT)
    }

    /// Like [`RaftStore::open`], but with custom limits.
    ///
    /// # Errors
    /// See [`RaftStore::open`].
    pub fn open_with_limits(path: &Path, options: Options, limits: Limits) -> BoxFuture<'_, Result<Self, StoreError>> {
        Self::open_with_disk(path, options, limits, Disk::Real).boxed()
    }

    pub(crate) async fn open_with_disk(
        path: &Path,
        options: Options,
        limits: Limits,
        disk: Disk,
    ) -> Result<Self, StoreError> {
        let failure = Failure::default();
        let open = TaskTracker::new();
        let published =
            SharedState { lazy: LazyWrites::new(options.id, limits.lazy_prefixes), ..SharedState::default() };
        let (leases, lease_changes) = mpsc::unbounded_channel();
        let identity = Identity { cluster: options.cluster, id: options.id };
        let incoming = path.join("incoming");
        let opening = {
            let path = path.to_owned();
            let identity = identity.clone();
            let incoming = incoming.clone();
            let failure = failure.clone();
            let open = open.clone();
            let published = published.clone();
            let disk = disk.clone();
            let server = options.server.clone();
            move || {
                let ballast = Ballast::reserve(&path, options.guard.ballast_bytes)?;
                let database = disk.attach(open_database_with_ballast(&path, &[LOG, RAFT], ballast)?);
                check_identity(&database, &identity)?;
                restore::initialize(&database, identity.id, server)?;
                step_down(&database, identity.id)?;
                if let Some(reason) = records::read::<String>(&database, CORRUPT_REASON)? {
                    tracing::error!("still out of service: {reason}");
                    published.service.set_corruption(Some(&reason));
                }

                network::clear_incoming_dir(&incoming)
                    .map_err(|error| StoreError::Io(format!("{}: {error}", incoming.display())))?;
                let keyspace = Keyspace::open(database.clone())?;
                let log = LogStore::open(database, disk.clone(), failure.clone(), &published, open.token())?;
                let machine = StateMachine::open(keyspace.clone(), leases, disk, failure, published, open.token())?;
                check_log_covers_applied(&path, &keyspace, &log, &machine)?;
                Ok::<_, StoreError>((keyspace, log, machine))
            }
        };
        let (keyspace, log, machine) = disk
            .run(opening)
            .await
            .map_err(|error| StoreError::Unavailable(format!("store open task failed: {error}")))??;
        published.snapshot_cache.set_max_lag(limits.retained_entries / 2);

        let local = Arc::new(LocalNode {
            identity,
            connect: options.connect,
            runtime: tokio::runtime::Handle::current(),
            removed: published.removed,
            log_end: published.log_end,
            log_loss: Failure::default(),
            service: published.service,
            elections: published.elections,
            writer: published.writer,
            ballast: keyspace.database().ballast().clone(),
            budget: options.guard.disk_budget.map(|disk| guard::Budget::new(disk, options.guard.ballast_bytes)),
            is_overdrawn: watch::Sender::new(false),
            cleaning: tokio::sync::Mutex::default(),
            disk_reports: guard::DiskReports::default(),
            is_deletion: options.guard.is_deletion,
            digests: published.digests,
            snapshot_cache: published.snapshot_cache,
            snapshot_receiver: SnapshotReceiver::default(),
            snapshot_rate: options.guard.snapshot_bytes_per_second,
            corrupt_peers: watch::Sender::default(),
            compare_now: Notify::new(),
            leaving: TaskTracker::new(),
            stats: guard::GuardStats::default(),
            leader_contact: watch::Sender::new(Instant::now()),
            disk,
            closing: CancellationToken::new(),
            open: open.clone(),
            peer_requests: TaskTracker::new(),
            inbound_connections: TaskTracker::new(),
            incoming,
            metrics: watch::Sender::new(None),
        });
        let peers = Arc::new(Peers::new(local.clone()));
        let network = Network { peers: peers.clone() };
        let raft = Raft::new(options.id, Arc::new(config(limits)), network, log, machine).await;
        let raft = raft.map_err(|error| failure.or(&error))?;
        let (lease_calls, lease_queue) = mpsc::unbounded_channel();
        let (proposals, proposal_queue) = mpsc::channel(proposals::QUEUE_CAPACITY);
        let leadership = Leadership::new();
        let changing = Arc::default();
        let tasks = component_base::tasks::process().child();
        let store = Self {
            raft,
            keyspace,
            failure,
            local,
            peers,
            leadership,
            availability: Availability::default(),
            changing,
            lease_calls,
            proposals,
            reads: ReadIndexQueues::new(limits.leader_lease),
            history_holds: limits.history_holds,
            tasks,
            open,
        };
        let server = store.raft.server_metrics();
        let data = store.raft.data_metrics();
        let leader_contact = store.local.leader_contact.subscribe();

        let publisher = leader::publish(options.id, server, data, leader_contact, store.leadership.clone());
        let closing = store.local.closing.clone();
        let store_failure = store.failure.clone();
        store.tasks.spawn("raft-leader", async move {
            publisher.await;
            if !closing.is_cancelled() {
                // Raft has panicked. Report it, or the server would keep running without a working store.
                drop(store_failure.record(StoreError::Unavailable("Raft stopped unexpectedly".to_owned())));
            }
        });

        if let Err(error) = store.start(options.bootstrap.then_some(&options.server), limits).await {
            store.close().await;
            return Err(error);
        }
        store.local.service.set_started();

        let duties = leader_tasks::run(store.clone(), lease_changes, lease_queue, limits, options.promotes_learners);
        store.tasks.spawn("raft-proposals", proposals::run(store.raft.clone(), proposal_queue));
        store.tasks.spawn("raft-duties", duties);
        store.tasks.spawn("raft-reclaim", reclaim(store.clone()));
        store.tasks.spawn("raft-lazy", lazy::run(store.clone(), published.lazy));
        store.tasks.spawn("raft-retention", retention::run(store.clone(), limits.retained_bytes));
        guard::spawn(&store, options.guard);
        store.tasks.spawn("raft-serving", availability::run(store.clone()));
        store.tasks.spawn("raft-introduction", store.clone().advertise(options.server));
        Ok(store)
    }

    /// Bootstraps a new cluster if `first` is set, and makes a sole voter the leader without waiting for an election
    /// timeout.
    async fn start(&self, first: Option<&Server>, limits: Limits) -> Result<(), StoreError> {
        let stopped = |error: &dyn std::error::Error| self.failure.or(error);
        let initialized = self.raft.is_initialized().await.map_err(|error| stopped(&error))?;

        // Raft has now started and published its initial metrics.
        self.local.metrics.send_replace(Some((self.raft.server_metrics(), self.raft.data_metrics())));
        if let Some(first) = first.filter(|_| !initialized) {
            let members = BTreeMap::from([(self.id(), first.clone())]);
            self.raft.initialize(members).await.map_err(|error| stopped(&error))?;
        }

        let id = self.id();
        let alone = self.raft.with_raft_state(move |state| {
            let voters: Vec<u64> = state.membership_state.effective().voter_ids().collect();
            (voters == [id], state.server_state == ServerState::Leader)
        });
        let (alone, is_leader) = alone.await.map_err(|error| stopped(&error))?;
        if !alone {
            return Ok(());
        }
        if !is_leader {
            self.raft.trigger().elect(false).await.map_err(|error| stopped(&error))?;
        }

        let recovered = self.raft.wait_for_recovery(None).await.map_err(|error| stopped(&error))?;
        self.recover_from_lost_writes().await?;

        // openraft counts entries towards a snapshot from process start, so a frequently restarted server must purge
        // here.
        let applied = recovered.last_applied.map_or(0, |last| last.index);
        let purged = recovered.purged.map_or(0, |last| last.index);
        if applied.saturating_sub(purged) > limits.entries_per_snapshot + limits.retained_entries {
            self.raft.trigger().purge_log(applied - limits.retained_entries).await.map_err(|error| stopped(&error))?;
        }
        Ok(())
    }

    /// Returns this member's ID.
    pub fn id(&self) -> u64 {
        self.local.identity.id
    }

    /// Returns the local keyspace. Reads from it are not linearizable: writes acknowledged elsewhere may be missing.
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Subscribes to the current leader, as known to this member.
    pub fn leader(&self) -> watch::Receiver<Option<Member>> {
        self.leadership.leader.subscribe()
    }

    /// Subscribes to the term in which this member is the leader. It is set once all entries of earlier terms are
    /// applied, and cleared once the quorum has been unresponsive long enough for another leader to be elected.
    pub fn leadership(&self) -> watch::Receiver<Option<u64>> {
        self.leadership.own.subscribe()
    }

    /// Subscribes to this member's view of the membership.
    pub fn membership(&self) -> watch::Receiver<Vec<Member>> {
        self.leadership.members.subscribe()
    }

    /// Returns a store for components that run only on the leader. It rejects writes once this member is no longer the
    /// leader in `term`.
    pub fn fenced(&self, term: u64) -> SharedStore {
        Arc::new(FencedStore { store: self.clone(), term })
    }

    /// Serves a connection from a peer that was authenticated as member `from`, until it closes.
    ///
    /// # Errors
    /// Fails if the handshake is rejected, the peer violates the protocol, or the connection fails.
    pub async fn serve_peer(&self, stream: impl PeerStream + 'static, from: u64) -> Result<(), PeerError> {
        let serving = self.serve_boxed(Box::new(stream), from);
        self.open.track_future(self.local.inbound_connections.track_future(serving)).await
    }

    fn serve_boxed(&self, stream: Box<dyn PeerStream>, from: u64) -> BoxFuture<'static, Result<(), PeerError>> {
        network::serve(self.clone(), stream, from).boxed()
    }

    /// Waits for a fatal error and returns it. All writes are rejected from then on.
    pub async fn failed(&self) -> StoreError {
        self.failure.wait().await
    }

    /// Transfers leadership if possible, ends watches and stops Raft. Returns once everything is written to disk. Later
    /// requests fail.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        self.shutdown().boxed()
    }

    async fn shutdown(&self) {
        self.resign().await;
        // Stop accepting peer requests, and let those in progress commit while Raft is still running. Otherwise their
        // outcome would be unknown to the peers.
        self.local.peer_requests.close();
        if timeout(PEER_DRAIN_TIMEOUT, self.local.peer_requests.wait()).await.is_err() {
            tracing::warn!("shutting down with peer requests still in progress");
        }

        self.local.closing.cancel();
        self.local.inbound_connections.close();
        self.local.inbound_connections.wait().await;
        self.keyspace.close();
        self.tasks.drain().await;
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "Raft panicked");
        }

        self.open.close();
        self.open.wait().await;
    }

    /// Runs a linearizable read on a blocking thread.
    async fn linearizable_read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Keyspace) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.read_barrier().await?;
        let keyspace = self.keyspace.clone();
        self.blocking(move || read(&keyspace)).await
    }

    /// Runs `work` on a blocking thread. The store does not close until it has finished.
    pub(crate) async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let open = self.open.token();
        let work = move || {
            let _open = open;
            work()
        };
        let done = self.local.disk.run(work).await;
        done.map_err(|error| StoreError::Unavailable(format!("blocking store task failed: {error}")))?
    }

    /// Returns the background tasks, which run until the store closes.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.tasks
    }
}

pub(crate) fn unexpected(outcome: &Outcome) -> StoreError {
    StoreError::Unavailable(format!("unexpected outcome: {outcome}"))
}

/// Rounds a TTL up to whole seconds.
pub(crate) fn whole_seconds(ttl: Duration) -> u64 {
    ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0)
}

fn config(limits: Limits) -> Config {
    Config {
        cluster_name: "coracle".to_owned(),
        heartbeat_interval: HEARTBEAT_MS,
        election_timeout_min: ELECTION_TIMEOUT_MS.0,
        election_timeout_max: ELECTION_TIMEOUT_MS.1,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(limits.entries_per_snapshot),
        max_in_snapshot_log_to_keep: limits.retained_entries,
        enable_pre_vote: Some(true),
        // For learners, which lose lazy writes. The handshake rejects any other peer whose log has shrunk.
        allow_log_reversion: Some(true),
        // `leader_tasks` enables the heartbeat timer once there are peers.
        enable_tick: false,
        // The guard enables elections once the store has started, unless this member is out of service.
        enable_elect: false,
        ..Config::default()
    }
}

/// Persists the store's identity, and rejects a store that belongs to another member or cluster.
pub(crate) fn check_identity(database: &Database, own: &Identity) -> Result<(), StoreError> {
    let describe = |identity: &Identity| format!("server {} of cluster {:?}", identity.id, identity.cluster);
    let found = match records::read(database, IDENTITY)? {
        Some(found) => Some(found),
        None => {
            let membership: Option<StoredMembership> = records::read(database, MEMBERSHIP)?;
            let vote: Option<Vote> = records::read(database, VOTE)?;
            // Versions that did not persist the identity only supported a single server.
            (membership.is_some() || vote.is_some()).then(|| Identity { id: FIRST_SERVER, ..own.clone() })
        }
    };

    match found {
        Some(found) if found != *own => {
            let path = database.path().display();
            Err(StoreError::Invalid(format!(
                "the store in {path} belongs to {}, but this is {}",
                describe(&found),
                describe(own)
            )))
        }
        _ => {
            let mut batch = rocksdb::WriteBatch::default();
            records::put(database, &mut batch, IDENTITY, own);
            database.write_synced(batch)
        }
    }
}

/// Prevents a member that stopped as the leader from resuming that term. It may have replicated entries that it lost
/// locally before they were synced, and would reuse their log IDs for different entries. It votes for itself in the
/// next term instead, in which it has not voted yet.
fn step_down(database: &Database, id: u64) -> Result<(), StoreError> {
    let vote: Option<Vote> = records::read(database, VOTE)?;
    let Some(leader_vote) = vote.filter(|vote| vote.committed && vote.leader_id.node_id == id) else { return Ok(()) };
    let mut batch = rocksdb::WriteBatch::default();
    records::put(database, &mut batch, VOTE, &Vote::new(leader_vote.leader_id.term + 1, id));
    database.write_synced(batch)
}

/// Checks that every applied entry was in the log: the log must reach at least as far as the keyspace, unless the
/// keyspace came from a peer's snapshot or the entries were deferred.
fn check_log_covers_applied(
    path: &Path,
    keyspace: &Keyspace,
    log: &LogStore,
    machine: &StateMachine,
) -> Result<(), StoreError> {
    let applied = machine.applied();
    let installed: Option<LogId> = records::read(keyspace.database(), INSTALLED)?.flatten();
    if applied <= log.last().max(installed) || records::read::<bool>(keyspace.database(), LAZY)?.is_some() {
        return Ok(());
    }
    let end = |id: Option<LogId>| id.map_or_else(|| "nothing".to_owned(), |id| id.to_string());
    Err(StoreError::Corrupt {
        file: format!("the Raft log in {}", path.display()),
        message: format!("the log ends at {}, but {} has been applied", end(log.last()), end(applied)),
    })
}

/// Deletes compacted versions from disk: first those left by the previous run, then after every compaction.
async fn reclaim(store: RaftStore) {
    let mut compactions = store.keyspace.compactions();
    loop {
        compactions.mark_unchanged();
        loop {
            let keyspace = store.keyspace.clone();
            match store.blocking(move || keyspace.reclaim(RECLAIM_BATCH)).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    tracing::error!(%error, "failed to delete compacted versions");
                    break;
                }
            }
        }

        if compactions.changed().await.is_err() {
            return;
        }
    }
}

#[async_trait]
impl Store for RaftStore {
    async fn txn(&self, txn: Txn) -> Result<TxnResponse, StoreError> {
        if txn.is_read_only() {
            return self.linearizable_read(move |keyspace| keyspace.read_txn(&txn)).await;
        }
        match self.propose(Command::Txn(txn)).await? {
            Outcome::Txn(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError> {
        self.linearizable_read(move |keyspace| keyspace.range(&request)).await
    }

    fn range_local(&self, request: &RangeRequest) -> Result<RangeResponse, StoreError> {
        self.local.service.check()?;
        self.keyspace.range(request)
    }

    fn watch(&self, request: WatchRequest) -> Result<WatchStream, StoreError> {
        self.local.service.check()?;
        self.keyspace.watch(request)
    }

    fn check_serving(&self) -> Result<(), StoreError> {
        self.check_available()
    }

    fn serving(&self) -> CancellationToken {
        self.availability.token()
    }

    async fn compact(&self, revision: u64) -> Result<(), StoreError> {
        self.propose(Command::Compact { revision }).await.map(|_| ())
    }

    fn revision(&self) -> u64 {
        self.keyspace.revision()
    }

    async fn current_revision(&self) -> Result<u64, StoreError> {
        self.read_barrier().await?;
        Ok(self.keyspace.revision())
    }

    fn compacted_revision(&self) -> u64 {
        self.keyspace.compacted_revision()
    }

    async fn lease_grant(&self, ttl: Duration) -> Result<i64, StoreError> {
        self.grant(0, ttl).await.map(|lease| lease.id)
    }

    async fn lease_grant_with_id(&self, id: i64, ttl: Duration) -> Result<Lease, StoreError> {
        self.grant(id, ttl).await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<Duration, StoreError> {
        self.lease_op(id, LeaseOp::KeepAlive).await
    }

    async fn lease_remaining(&self, id: i64) -> Result<Duration, StoreError> {
        self.lease_op(id, LeaseOp::Remaining).await
    }

    async fn lease_revoke(&self, id: i64) -> Result<(), StoreError> {
        self.propose(Command::LeaseRevoke { id }).await.map(|_| ())
    }

    async fn set_alarm(&self, alarm: Alarm, raised: bool) -> Result<(), StoreError> {
        self.propose(Command::Alarm { alarm, raised }).await?;
        // Wait until it is applied locally, so that the next read on this member sees it.
        self.read_barrier().await
    }
}
