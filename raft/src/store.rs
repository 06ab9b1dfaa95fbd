//! The store that the API server sees.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use async_trait::async_trait;
use component_base::Tasks;
use futures::{FutureExt, future::BoxFuture};
use openraft::{Config, ServerState, SnapshotPolicy};
use storage::{
    Alarm, Ballast, Command, Database, Keyspace, Lease, Outcome, RangeRequest, RangeResponse, SharedStore, Store,
    StoreError, Txn, TxnResponse, WatchRequest, WatchStream, open_database,
};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::{Instant, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    Connect, Guard, Member, PeerError, PeerStream, Server,
    disk::Disk,
    duties,
    error::Failure,
    fence::Fenced,
    forward::Reads,
    guard,
    leader::{self, Leadership},
    lease::{Ask, Wish},
    log::{LOG, LogStore},
    machine::{Published, StateMachine},
    network::{self, Arriving, Identity, Local, Network, Peers},
    proposals::{self, Awaited, Proposal},
    records::{self, DAMAGED, IDENTITY, INSTALLED, MEMBERSHIP, RAFT, VOTE},
    serving::{self, Serving},
    types::{LogId, Raft, StoredMembership, Vote},
};

/// The number of the server that began a cluster before servers had numbers on the disk.
const FIRST_SERVER: u64 = 1;
/// What is kept. The history is kube-apiserver's: clients resume watches and page through lists for that long. Twice
/// as many revisions as stand here, of objects of 4 kB, just fit into the usual quota.
const LIMITS: Limits = Limits { per_snapshot: 5000, kept: 5000, history: Duration::from_secs(300), revisions: 250_000 };
/// How many forgotten versions are taken off the disk in one step.
const RECLAIM_AT_ONCE: usize = 4096;
/// How long the requests of other servers may take when the store closes.
const LAST_ANSWERS: Duration = Duration::from_secs(2);
/// How often the leader is heard, in milliseconds.
const HEARTBEAT: u64 = 100;
/// For how long nobody else is elected after the leader was heard is the greater of these; then each server waits between
/// the two, so that a lost leader is replaced within 700 ms and the time for votes.
const ELECTION: (u64, u64) = (200, 350);

/// What bounds the log, and so what a start has to read; and how long the past stays readable.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// After how many entries a snapshot is taken and the log purged. A snapshot costs nothing.
    pub per_snapshot: u64,
    /// How many entries stay in the log for peers that are a little behind.
    pub kept: u64,
    /// How long a version stays readable at least after it was replaced, unless `revisions` says otherwise.
    pub history: Duration,
    /// How many revisions are left of a history that has grown to twice as many, however young it is.
    pub revisions: u64,
}

/// Which server of which cluster a store is, and how it reaches the others.
#[derive(Clone)]
pub struct Options {
    /// The number of this server, given by the cluster and never given again.
    pub id: u64,
    /// Which cluster: made at random by whoever begins it.
    pub cluster: String,
    /// How others reach this server.
    pub server: Server,
    /// How this server reaches others.
    pub connect: Arc<dyn Connect>,
    /// Whether an empty store begins a cluster of one; else it waits to be added to one.
    pub begin: bool,
    /// How it guards itself.
    pub guard: Guard,
}

/// The replicated store of this server; clones share it.
#[derive(Clone)]
pub struct RaftStore {
    pub(crate) raft: Raft,
    pub(crate) keyspace: Keyspace,
    pub(crate) failure: Failure,
    pub(crate) local: Arc<Local>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) leadership: Leadership,
    pub(crate) serving: Serving,
    /// Held while the leader changes the membership.
    pub(crate) changing: Arc<tokio::sync::Mutex<()>>,
    /// To whoever measures leases.
    pub(crate) asks: mpsc::UnboundedSender<Ask>,
    /// To whoever hands them to Raft.
    pub(crate) proposals: mpsc::Sender<(Proposal, Awaited)>,
    pub(crate) reads: Reads,
    tasks: Tasks,
    /// Who uses the database: openraft for as long as it holds log or state machine, reads under way, and peers.
    pub(crate) open: TaskTracker,
}

impl std::fmt::Debug for RaftStore {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("RaftStore").field(self.keyspace.database()).finish()
    }
}

impl RaftStore {
    /// Opens the store in the folder `path`. An empty one begins a cluster of one server or waits to be added to one, as
    /// the options say. A server that alone votes returns when everything that was ever acknowledged can be read; one with
    /// peers returns at once, and reads and writes wait for a leader.
    ///
    /// # Errors
    /// When the disk refuses, what is on it is damaged (then the error names the file or record), or it is the store of
    /// another server or cluster.
    // Boxed, as all that does much here: an `async fn` is compiled anew in every crate that awaits it, and with it Raft.
    pub fn open(path: &Path, options: Options) -> BoxFuture<'_, Result<Self, StoreError>> {
        Self::open_limited(path, options, LIMITS)
    }

    /// Opens it as [`RaftStore::open`] does, with other limits than a server's.
    ///
    /// # Errors
    /// As there.
    pub fn open_limited(path: &Path, options: Options, limits: Limits) -> BoxFuture<'_, Result<Self, StoreError>> {
        Self::open_above(path, options, limits, Disk::Real).boxed()
    }

    pub(crate) async fn open_above(
        path: &Path,
        options: Options,
        limits: Limits,
        disk: Disk,
    ) -> Result<Self, StoreError> {
        let (failure, open, published) = (Failure::default(), TaskTracker::new(), Published::default());
        let (leases, lease_changes) = mpsc::unbounded_channel();
        let identity = Identity { cluster: options.cluster, id: options.id };
        let incoming = path.join("incoming");
        let opening = {
            let (path, identity, incoming) = (path.to_owned(), identity.clone(), incoming.clone());
            let (failure, open, published, disk) = (failure.clone(), open.clone(), published.clone(), disk.clone());
            move || {
                let ballast = Ballast::hold(&path, options.guard.ballast_bytes)?;
                let database = disk.carry(open_database(&path, &[LOG, RAFT])?).with_ballast(ballast);
                identify(&database, &identity)?;
                step_down(&database, identity.id)?;
                if let Some(why) = records::read::<String>(&database, DAMAGED)? {
                    tracing::error!("still out of service: {why}");
                    published.service.leave(&why);
                }
                network::clear(&incoming)
                    .map_err(|error| StoreError::Io(format!("{}: {error}", incoming.display())))?;
                let keyspace = Keyspace::open(database.clone())?;
                let log =
                    LogStore::open(database, disk.clone(), failure.clone(), published.reach.clone(), open.token())?;
                let machine = StateMachine::open(keyspace.clone(), leases, disk, failure, published, open.token())?;
                same_length(&path, &keyspace, &log, &machine)?;
                Ok::<_, StoreError>((keyspace, log, machine))
            }
        };
        let (keyspace, log, machine) = disk
            .run(opening)
            .await
            .map_err(|error| StoreError::Unavailable(format!("opening it was broken off: {error}")))??;
        published.unsent.keep(limits.kept / 2);
        let local = Arc::new(Local {
            identity,
            connect: options.connect,
            removed: published.removed,
            reach: published.reach,
            service: published.service,
            digests: published.digests,
            unsent: published.unsent,
            arriving: Arriving::default(),
            snapshot_rate: options.guard.snapshot_bytes_per_second,
            ailing: watch::Sender::default(),
            doubted: Notify::new(),
            leaving: TaskTracker::new(),
            seen: guard::Seen::default(),
            heard: watch::Sender::new(Instant::now()),
            disk,
            closing: CancellationToken::new(),
            open: open.clone(),
            answering: TaskTracker::new(),
            serving: TaskTracker::new(),
            incoming,
            metrics: watch::Sender::new(None),
        });
        let peers = Arc::new(Peers::new(local.clone()));
        let network = Network { peers: peers.clone() };
        let raft = Raft::new(options.id, Arc::new(config(limits)), network, log, machine).await;
        let raft = raft.map_err(|error| failure.or(&error))?;
        let (asks, asked) = mpsc::unbounded_channel();
        let (proposals, proposed) = mpsc::channel(proposals::WAITING);
        let (leadership, changing, tasks) = (Leadership::new(), Arc::default(), Tasks::new());
        let store = Self {
            raft,
            keyspace,
            failure,
            local,
            peers,
            leadership,
            serving: Serving::default(),
            changing,
            asks,
            proposals,
            reads: Reads::default(),
            tasks,
            open,
        };
        let (server, data) = (store.raft.server_metrics(), store.raft.data_metrics());
        let heard = store.local.heard.subscribe();
        store.raft.runtime_config().elect(store.local.service.out().is_none());
        let telling = leader::tell(options.id, server, data, heard, store.leadership.clone());
        let (closing, ended) = (store.local.closing.clone(), store.failure.clone());
        store.tasks.spawn("raft-leader", async move {
            telling.await;
            if !closing.is_cancelled() {
                // It has panicked. Whoever runs this server has to know: without Raft it would stand there and do nothing.
                drop(ended.note(StoreError::Unavailable("Raft has ended by itself".to_owned())));
            }
        });
        if let Err(error) = store.begin(options.begin.then_some(&options.server), limits).await {
            store.close().await;
            return Err(error);
        }
        store.tasks.spawn("raft-proposals", proposals::run(store.raft.clone(), proposed));
        store.tasks.spawn("raft-duties", duties::run(store.clone(), lease_changes, asked, limits));
        store.tasks.spawn("raft-reclaim", reclaim(store.clone()));
        guard::begin(&store, options.guard);
        store.tasks.spawn("raft-serving", serving::run(store.clone()));
        store.tasks.spawn("raft-introduction", store.clone().introduce(options.server));
        Ok(store)
    }

    /// Makes a new server a cluster, and a server alone its leader, without waiting for a timer.
    async fn begin(&self, first: Option<&Server>, limits: Limits) -> Result<(), StoreError> {
        let stopped = |error: &dyn std::error::Error| self.failure.or(error);
        let begun = self.raft.is_initialized().await.map_err(|error| stopped(&error))?;
        // Raft runs and has told what it found.
        self.local.metrics.send_replace(Some((self.raft.server_metrics(), self.raft.data_metrics())));
        if let Some(first) = first.filter(|_| !begun) {
            let members = BTreeMap::from([(self.id(), first.clone())]);
            self.raft.initialize(members).await.map_err(|error| stopped(&error))?;
        }
        let id = self.id();
        let alone = self.raft.with_raft_state(move |state| {
            let voters: Vec<u64> = state.membership_state.effective().voter_ids().collect();
            (voters == [id], state.server_state == ServerState::Leader)
        });
        let (alone, leads) = alone.await.map_err(|error| stopped(&error))?;
        if !alone {
            return Ok(());
        }
        if !leads {
            self.raft.trigger().elect(false).await.map_err(|error| stopped(&error))?;
        }
        let recovered = self.raft.wait_for_recovery(None).await.map_err(|error| stopped(&error))?;
        // Snapshots count from the start, so a server that restarts often has to look at what it had before.
        let applied = recovered.last_applied.map_or(0, |last| last.index);
        let purged = recovered.purged.map_or(0, |last| last.index);
        if applied.saturating_sub(purged) > limits.per_snapshot + limits.kept {
            self.raft.trigger().purge_log(applied - limits.kept).await.map_err(|error| stopped(&error))?;
        }
        Ok(())
    }

    /// The number of this server.
    pub fn id(&self) -> u64 {
        self.local.identity.id
    }

    /// The keyspace of this server as it is: what was acknowledged elsewhere may not have come here yet.
    pub fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Who leads, as far as this server knows.
    pub fn leader(&self) -> watch::Receiver<Option<Member>> {
        self.leadership.leader.subscribe()
    }

    /// The term in which this server leads: from when it has applied everything that was committed before that term, until
    /// it has not heard from a quorum for so long that another may lead.
    pub fn leadership(&self) -> watch::Receiver<Option<u64>> {
        self.leadership.own.subscribe()
    }

    /// Who belongs to the cluster, as far as this server knows.
    pub fn membership(&self) -> watch::Receiver<Vec<Member>> {
        self.leadership.members.subscribe()
    }

    /// This store for whoever acts because this server leads in `term`: it writes only while that is so, and is refused
    /// after.
    pub fn fenced(&self, term: u64) -> SharedStore {
        Arc::new(Fenced { store: self.clone(), term })
    }

    /// Serves one connection of server `from`, who was authenticated as that, until it ends.
    ///
    /// # Errors
    /// When the two do not belong together, the other side does not speak as a server does, or the connection breaks.
    pub async fn serve_peer(&self, stream: impl PeerStream + 'static, from: u64) -> Result<(), PeerError> {
        let serving = self.serve_boxed(Box::new(stream), from);
        self.open.track_future(self.local.serving.track_future(serving)).await
    }

    fn serve_boxed(&self, stream: Box<dyn PeerStream>, from: u64) -> BoxFuture<'static, Result<(), PeerError>> {
        network::serve(self.clone(), stream, from).boxed()
    }

    /// Returns when the store has failed for good, with the reason: writes are refused from then on.
    pub async fn failed(&self) -> StoreError {
        self.failure.noted().await
    }

    /// Hands the lead over where there still is one to hand, ends watches, then Raft; returns when everything is on the disk.
    /// Requests after it fail.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        self.end().boxed()
    }

    async fn end(&self) {
        self.resign().await;
        // Nothing more is begun for other servers. What they have asked for is decided while Raft still hears of it: else
        // they would not know what came of it.
        self.local.answering.close();
        if timeout(LAST_ANSWERS, self.local.answering.wait()).await.is_err() {
            tracing::warn!("requests of other servers are left undecided");
        }
        self.local.closing.cancel();
        self.local.serving.close();
        self.local.serving.wait().await;
        self.keyspace.close();
        self.tasks.drain().await;
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "raft ended with a panic");
        }
        self.open.close();
        self.open.wait().await;
    }

    /// Reads where it may wait for the disk.
    async fn reading<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Keyspace) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        self.catch_up().await?;
        let keyspace = self.keyspace.clone();
        self.blocking(move || read(&keyspace)).await
    }

    /// Works where it may wait for the disk; the store does not close before.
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
        done.map_err(|error| StoreError::Unavailable(format!("work on the disk was broken off: {error}")))?
    }

    /// What runs for as long as the store is open.
    pub(crate) fn tasks(&self) -> &Tasks {
        &self.tasks
    }
}

pub(crate) fn unexpected(outcome: &Outcome) -> StoreError {
    StoreError::Unavailable(format!("a request came to {outcome}"))
}

/// Never shorter than asked for.
pub(crate) fn whole_seconds(ttl: Duration) -> u64 {
    ttl.as_secs() + u64::from(ttl.subsec_nanos() > 0)
}

fn config(limits: Limits) -> Config {
    Config {
        cluster_name: "coracle".to_owned(),
        heartbeat_interval: HEARTBEAT,
        election_timeout_min: ELECTION.0,
        election_timeout_max: ELECTION.1,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(limits.per_snapshot),
        max_in_snapshot_log_to_keep: limits.kept,
        enable_pre_vote: Some(true),
        // Switched on when there are peers, see `duties`.
        enable_tick: false,
        ..Config::default()
    }
}

/// Keeps in the store whose it is, and refuses that of another.
fn identify(database: &Database, own: &Identity) -> Result<(), StoreError> {
    let of = |identity: &Identity| format!("server {} of cluster {:?}", identity.id, identity.cluster);
    let found = match records::read(database, IDENTITY)? {
        Some(found) => Some(found),
        None => {
            let membership: Option<StoredMembership> = records::read(database, MEMBERSHIP)?;
            let vote: Option<Vote> = records::read(database, VOTE)?;
            // Before servers had numbers on the disk there was one.
            (membership.is_some() || vote.is_some()).then(|| Identity { id: FIRST_SERVER, ..own.clone() })
        }
    };
    match found {
        Some(found) if found != *own => {
            let path = database.path().display();
            Err(StoreError::Invalid(format!("the store in {path} is that of {}, this is {}", of(&found), of(own))))
        }
        _ => {
            let mut batch = rocksdb::WriteBatch::default();
            records::put(database, &mut batch, IDENTITY, own);
            database.write_synced(batch)
        }
    }
}

/// Who led when it ended does not lead on: what it sent to others may have been lost here before it was durable, and it would
/// give its place in the log to something else. It votes for itself in the next term, in which it has promised nothing yet.
fn step_down(database: &Database, id: u64) -> Result<(), StoreError> {
    let vote: Option<Vote> = records::read(database, VOTE)?;
    let Some(led) = vote.filter(|vote| vote.committed && vote.leader_id.node_id == id) else { return Ok(()) };
    let mut batch = rocksdb::WriteBatch::default();
    records::put(database, &mut batch, VOTE, &Vote::new(led.leader_id.term + 1, id));
    database.write_synced(batch)
}

/// What is applied was in the log once: the log reaches at least as far as the keyspace, or the keyspace came from another
/// server and the log begins behind it.
fn same_length(path: &Path, keyspace: &Keyspace, log: &LogStore, machine: &StateMachine) -> Result<(), StoreError> {
    let applied = machine.applied();
    let installed: Option<LogId> = records::read(keyspace.database(), INSTALLED)?.flatten();
    if applied <= log.last().max(installed) {
        return Ok(());
    }
    let end = |id: Option<LogId>| id.map_or_else(|| "nothing".to_owned(), |id| id.to_string());
    Err(StoreError::Corrupt {
        file: format!("the Raft log in {}", path.display()),
        message: format!("it ends at {}, but {} is applied", end(log.last()), end(applied)),
    })
}

/// Takes forgotten versions off the disk: those of the last run, then whenever history is compacted.
async fn reclaim(store: RaftStore) {
    let mut compactions = store.keyspace.compactions();
    loop {
        compactions.mark_unchanged();
        loop {
            let keyspace = store.keyspace.clone();
            match store.blocking(move || keyspace.reclaim(RECLAIM_AT_ONCE)).await {
                Ok(true) => {}
                Ok(false) => break,
                Err(error) => {
                    tracing::error!(%error, "forgotten versions cannot be deleted");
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
            return self.reading(move |keyspace| keyspace.read_txn(&txn)).await;
        }
        match self.propose(Command::Txn(txn)).await? {
            Outcome::Txn(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    async fn range(&self, request: RangeRequest) -> Result<RangeResponse, StoreError> {
        self.reading(move |keyspace| keyspace.range(&request)).await
    }

    fn watch(&self, request: WatchRequest) -> Result<WatchStream, StoreError> {
        self.local.service.check()?;
        self.keyspace.watch(request)
    }

    fn serves(&self) -> Result<(), StoreError> {
        self.check_serving()
    }

    fn serving(&self) -> CancellationToken {
        self.serving.token()
    }

    async fn compact(&self, revision: u64) -> Result<(), StoreError> {
        self.propose(Command::Compact { revision }).await.map(|_| ())
    }

    fn revision(&self) -> u64 {
        self.keyspace.revision()
    }

    async fn current_revision(&self) -> Result<u64, StoreError> {
        self.catch_up().await?;
        Ok(self.keyspace.revision())
    }

    fn compacted_revision(&self) -> u64 {
        self.keyspace.compacted_revision()
    }

    async fn lease_grant(&self, ttl: Duration) -> Result<i64, StoreError> {
        self.grant(0, ttl).await.map(|lease| lease.id)
    }

    async fn lease_grant_as(&self, id: i64, ttl: Duration) -> Result<Lease, StoreError> {
        self.grant(id, ttl).await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<Duration, StoreError> {
        self.wish(id, Wish::KeepAlive).await
    }

    async fn lease_remaining(&self, id: i64) -> Result<Duration, StoreError> {
        self.wish(id, Wish::Remaining).await
    }

    async fn lease_revoke(&self, id: i64) -> Result<(), StoreError> {
        self.propose(Command::LeaseRevoke { id }).await.map(|_| ())
    }

    async fn set_alarm(&self, alarm: Alarm, raised: bool) -> Result<(), StoreError> {
        self.propose(Command::Alarm { alarm, raised }).await?;
        // Whoever asks here next has to see it.
        self.catch_up().await
    }
}
