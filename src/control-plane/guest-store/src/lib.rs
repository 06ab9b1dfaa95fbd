//! The guest store: a second Raft group on the same servers, for the key-value and SQLite data of Wasm guests.
//!
//! It has its own log, RocksDB database and leader, so an API write never waits behind a guest's. It does not exist
//! until a guest first writes.
//!
//! ```text
//!  api          the endpoints for key-value stores, SQLite and topics
//!  records      the keys in the cluster's store that create the group and hold its encryption key
//!  activation   the cluster's leader writes those records
//!  replica      opens this server's replica, and opens it again after a failure
//!  migration    moves key-value data out of the cluster's store
//!  membership   the group's leader mirrors the cluster's membership
//!  reset        the offline part of `coracle member reset`
//!  snapshot     finds the data in a snapshot
//! ```
//!
//! An error of the guest store, or a panic of its services, does not stop the server.

#![forbid(unsafe_code)]

mod activation;
pub mod api;
mod membership;
mod metrics;
mod migration;
mod records;
mod replica;
mod reset;
mod snapshot;

use std::{io, sync::Arc, time::Duration};

use apiserver::keys;
use component_base::{SharedClock, SharedEntropy, Tasks, metrics::Metrics};
use fs_utils::disk_budget::DiskBudget;
use guest_data::{Containers, Namespaces, Replica};
use raft::{PeerError, PeerStream, RaftStore};
use secret_encryption::Encryption;
use serde::{Deserialize, Serialize};
use storage::{Alarm, DataDir, Store, StoreError, keyspace::PinnedSnapshot};
use tokio::{runtime::Handle, sync::watch, time::timeout};

pub use self::{records::PREFIX, reset::Survivor, snapshot::replica_of_snapshot};

/// How long a request or a peer waits for a replica that is starting.
const START_TIMEOUT: Duration = Duration::from_secs(2);
/// A server is out of space once it has less than this to spare, which is what the largest Raft entry needs.
const ALARM_SPARE_BYTES: u64 = 2 << 20;

/// The configuration and dependencies of a server's part of the guest store.
pub struct Config {
    /// This server's replica of the cluster's store.
    pub cluster_store: RaftStore,
    /// Protects the data encryption key.
    pub encryption: Arc<Encryption>,
    /// The directory of both stores.
    pub data_dir: Arc<DataDir>,
    /// The cluster ID.
    pub cluster: String,
    /// This server's name and addresses.
    pub server: raft::Server,
    /// Connects to the other servers' [`GuestStore::serve_peer`].
    pub connect: Arc<dyn raft::Connect>,
    /// Returns the runtime for Raft, which it may start on the first call.
    pub runtime: fn() -> io::Result<Handle>,
    /// The limits of the key-value service.
    pub keyvalue: keyvalue::Limits,
    /// The quotas of SQLite databases.
    pub sqlite: sqlite_store::Limits,
    /// The free space that guests' writes must leave.
    pub disk_budget: DiskBudget,
    /// The time against which key-value entries expire.
    pub clock: SharedClock,
    /// The source of keys, nonces and session IDs.
    pub entropy: SharedEntropy,
    /// The registry for the metrics of the store and its services.
    pub metrics: Metrics,
}

/// One server's part of the guest store.
pub struct GuestStore {
    config: Config,
    state: watch::Sender<State>,
    /// Set once a request has needed the store.
    is_requested: watch::Sender<bool>,
    /// The counters of the key-value service.
    keyvalue_metrics: keyvalue::ServiceMetrics,
    /// The counters of the page store.
    sqlite_metrics: sqlite_store::ServiceMetrics,
    /// The logs of apps' topics, while this server is the cluster's leader.
    topics: Arc<topic_log::Broker>,
    tasks: Tasks,
}

/// The life cycle of this server's replica.
#[derive(Clone)]
enum State {
    /// The group does not exist, or the replica is being opened or has been closed.
    Closed,
    /// The replica takes part in Raft. Its services wait for the encryption key and the migration.
    Open(RaftStore),
    Serving(Arc<Services>),
    /// The replica is opened again after a delay.
    Failed {
        cause: String,
        is_disk_full: bool,
        /// Whether the replica has lost data, so that only a rebuild or a restore helps.
        is_damaged: bool,
    },
}

impl State {
    fn store(&self) -> Option<&RaftStore> {
        match self {
            Self::Open(store) => Some(store),
            Self::Serving(services) => Some(&services.store),
            Self::Closed | Self::Failed { .. } => None,
        }
    }
}

/// The services on an open replica.
struct Services {
    store: RaftStore,
    keyvalue: Arc<keyvalue::Service>,
    sqlite: Arc<sqlite_store::Service>,
}

/// The health of the guest store, as one server sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The IDs of the servers that count towards the quorum.
    pub voters: Vec<u64>,
    /// The ID of the leader.
    pub leader: Option<u64>,
    /// The reason that this server's replica is unusable.
    pub error: Option<String>,
}

impl GuestStore {
    /// Starts following the cluster's store. Call [`Self::close`] before that store is closed.
    pub fn start(config: Config) -> Arc<Self> {
        let this = Arc::new(Self {
            state: watch::Sender::new(State::Closed),
            is_requested: watch::Sender::new(false),
            keyvalue_metrics: keyvalue::ServiceMetrics::register(&config.metrics),
            sqlite_metrics: sqlite_store::ServiceMetrics::register(&config.metrics),
            topics: topic_log::Broker::new(config.entropy.clone()),
            tasks: component_base::tasks::process().child(),
            config,
        });
        metrics::register(&this.config.metrics, this.state.subscribe());
        this.tasks.spawn("guest-store-activation", activation::run(this.clone()));
        this.tasks.spawn_graceful("guest-store", replica::run(this.clone()));
        this
    }

    /// Whether the group exists, according to this server's replica of the cluster's store.
    fn exists(&self) -> Result<bool, StoreError> {
        Ok(self.store().is_some() || records::exist(&self.config.cluster_store, None)?)
    }

    /// Has the group created as soon as this server is the cluster's leader.
    fn request(&self) {
        self.is_requested.send_replace(true);
    }

    /// Returns the services, after a short wait if they are starting.
    async fn services(&self) -> Result<Arc<Services>, StoreError> {
        match self.wait_for(|state| matches!(state, State::Serving(_))).await {
            State::Serving(services) => Ok(services),
            state => Err(unavailable(&state)),
        }
    }

    /// Returns this server's replica, if it is open.
    pub fn store(&self) -> Option<RaftStore> {
        self.state.borrow().store().cloned()
    }

    /// Resolves with the cause once this server's replica turns out to be missing or corrupt.
    pub async fn damaged(&self) -> String {
        let mut state = self.state.subscribe();
        loop {
            if let State::Failed { cause, is_damaged: true, .. } = &*state.borrow_and_update() {
                return cause.clone();
            }
            // The sender lives as long as `self`.
            let _ = state.changed().await;
        }
    }

    /// Returns the reason that this server's replica is unusable, unless that is the lack of a leader.
    fn local_failure(&self) -> Option<String> {
        match &*self.state.borrow() {
            State::Failed { cause, .. } => Some(cause.clone()),
            state => state.store()?.out_of_service().borrow().as_deref().map(str::to_owned),
        }
    }

    /// Returns the IDs of the servers whose lack of disk space makes the group reject writes, or keeps this replica
    /// closed.
    pub async fn servers_without_space(&self) -> Result<Vec<u64>, StoreError> {
        if matches!(*self.state.borrow(), State::Failed { is_disk_full: true, .. }) {
            return Ok(vec![self.config.cluster_store.id()]);
        }
        let Some(store) = self.store() else { return Ok(Vec::new()) };
        store.voters_without_space(ALARM_SPARE_BYTES).await
    }

    /// Returns `None` if the group does not exist.
    pub fn status(&self) -> Option<Status> {
        let error = self.local_failure();
        let Some(store) = self.store() else {
            return error.map(|error| Status { voters: Vec::new(), leader: None, error: Some(error) });
        };

        let voters = store.members().into_iter().filter(|member| member.voter).map(|member| member.id).collect();
        let leader = store.leader().borrow().as_ref().map(|leader| leader.id);
        Some(Status {
            voters,
            leader,
            error: error.or_else(|| store.check_serving().err().map(|error| error.to_string())),
        })
    }

    /// Pins the guests' data for a backup of the cluster's store at `cluster_revision`. Returns `None` if that has no
    /// guest store.
    pub async fn pin(&self, cluster_revision: u64) -> Result<Option<PinnedSnapshot>, StoreError> {
        if !records::exist(&self.config.cluster_store, Some(cluster_revision))? {
            return Ok(None);
        }

        let store = self.open_store().await?;
        store.current_revision().await?;
        if store.keyspace().is_alarmed(Alarm::CLUSTER_CORRUPT) {
            return Err(StoreError::ClusterCorrupt);
        }
        Ok(Some(store.keyspace().pin(Vec::new())))
    }

    /// Promotes a server in the cluster, and then in the group.
    ///
    /// The group would follow the cluster by itself. But only a success here shows that its promotion has committed
    /// too, so that another server may be lost.
    pub async fn promote_member(&self, id: u64, force: bool) -> Result<(), StoreError> {
        self.config.cluster_store.promote(id, force).await?;
        if let Some(store) = self.store_for_change().await? {
            store.promote(id, true).await.map_err(in_guest_store)?;
        }
        Ok(())
    }

    /// Removes a server from the group, and then from the cluster.
    ///
    /// The group would follow the cluster by itself. But it may still need the server's vote for that, or have data
    /// only there.
    pub async fn remove_member(&self, id: u64) -> Result<(), StoreError> {
        if let Some(store) = self.store_for_change().await? {
            // A replica that has not joined the group yet knows no members.
            store.current_revision().await?;
            if store.members().iter().any(|member| member.id == id) {
                store.remove(id).await.map_err(in_guest_store)?;
            }
        }
        self.config.cluster_store.remove(id).await
    }

    /// Returns the runtime on which [`Self::serve_peer`] should run.
    pub fn runtime(&self) -> io::Result<Handle> {
        (self.config.runtime)()
    }

    /// Serves a Raft connection from a peer that was authenticated as member `from`.
    pub async fn serve_peer(&self, stream: impl PeerStream + 'static, from: u64) -> Result<(), PeerError> {
        self.open_store().await.map_err(|_| PeerError::Closing)?.serve_peer(stream, from).await
    }

    /// Transfers the group's leadership away, if this server has it.
    pub async fn resign(&self) {
        if let Some(store) = self.store() {
            store.resign().await;
        }
    }

    /// Stops the services, and returns once the replica is closed.
    pub async fn close(&self) {
        self.tasks.drain().await;
    }

    /// Returns the replica through which to change the membership, or `None` if the group does not exist.
    async fn store_for_change(&self) -> Result<Option<RaftStore>, StoreError> {
        if let Some(cause) = self.local_failure() {
            return Err(StoreError::Invalid(format!("send the change to another server: {cause}")));
        }
        if self.exists()? { self.open_store().await.map(Some) } else { Ok(None) }
    }

    async fn open_store(&self) -> Result<RaftStore, StoreError> {
        let state = self.wait_for(|state| state.store().is_some()).await;
        state.store().cloned().ok_or_else(|| unavailable(&state))
    }

    /// Returns the state once it is ready or has failed, or after [`START_TIMEOUT`].
    async fn wait_for(&self, is_ready: fn(&State) -> bool) -> State {
        let mut state = self.state.subscribe();
        let is_final = |state: &State| is_ready(state) || matches!(state, State::Failed { .. });
        let _ = timeout(START_TIMEOUT, state.wait_for(is_final)).await;
        state.borrow().clone()
    }
}

impl Config {
    fn cluster_replica(&self) -> Replica {
        Replica { keyspace: self.cluster_store.keyspace().clone(), cipher: None }
    }

    fn namespaces(&self) -> Namespaces {
        Namespaces { store: Arc::new(self.cluster_store.clone()), prefix: keys::prefix("", "namespaces") }
    }

    fn containers(&self) -> Containers {
        Containers {
            store: Arc::new(self.cluster_store.clone()),
            pods_prefix: keys::prefix("", "pods"),
            nodes_prefix: keys::prefix("", "nodes"),
        }
    }
}

/// Names the group in a rejected membership change.
fn in_guest_store(error: StoreError) -> StoreError {
    match error {
        StoreError::Invalid(reason) => StoreError::Invalid(format!("in the guest store, {reason}")),
        error => error,
    }
}

fn unavailable(state: &State) -> StoreError {
    StoreError::Unavailable(match state {
        State::Failed { cause, .. } => cause.clone(),
        _ => "the guest store is starting".to_owned(),
    })
}

/// Runs `work` during each term that this server leads, until the future is dropped.
async fn while_leader<F: Future<Output = ()>>(store: &RaftStore, work: impl Fn(u64) -> F) {
    let mut leadership = store.leadership();
    // An error means that the store is closed.
    while let Ok(Some(term)) = leadership.wait_for(Option::is_some).await.map(|term| *term) {
        let working = async {
            work(term).await;
            std::future::pending().await
        };
        tokio::select! {
            () = working => {}
            _ = leadership.wait_for(|now| *now != Some(term)) => {}
        }
    }
}

/// Repeats `attempt` until it succeeds. `action` completes "failed to".
async fn retry<T, F: Future<Output = Result<T, StoreError>>>(action: &str, attempt: impl Fn() -> F) -> T {
    let backoff = component_base::Backoff::new(Duration::from_millis(50), Duration::from_secs(5));
    backoff.retry(attempt, |error| tracing::warn!(%error, "failed to {action}; retrying")).await
}
