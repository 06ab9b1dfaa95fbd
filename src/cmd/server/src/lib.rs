//! The control plane in one process: PKI, Raft store, API server, controllers and scheduler.
//!
//! This crate starts the components and connects them. Besides [`apiserver`], [`controller_manager`], [`scheduler`] and
//! [`raft`], they are [`cluster_pki`], [`secret_encryption`], [`backup`], [`manifests`], [`registry`],
//! [`guest_store`] and [`fleet_hub`].
//!
//! ```text
//!  startup           the start-up sequence
//!  listener          the port shared by API clients and Raft peers
//!  identity          the persisted cluster ID and member ID
//!  network           the cluster's CIDRs, and their migration
//!  migrations        one-time rewrites of the objects of earlier releases
//!  join              the joining server's side of a join
//!  cluster_api       the join and membership routes; `single_use_token` enforces `coracle member add` tokens
//!  alarms            the routes that list and disarm store alarms
//!  image_registry    connects the cluster registry to the API server's access control
//!  node_service      routes that only nodes may use, such as the compile service
//!  peers             mutual TLS between servers; `reachability` rejects unreachable addresses
//!  peer_discovery    finds servers whose address has changed
//!  stored_time       a lower bound of the time for the next boot
//!  kubeconfig        keeps the admin credentials on disk current
//!  etcd_endpoint     the optional etcd API
//!  leader            controllers and scheduler, which run on the Raft leader
//!  failover          this server's candidacy for the virtual IP, and the fast failover setting
//!  local_node        the interface to the node of `coracle up`
//!  rebuild           replaces a damaged server's replicas from its peers
//!  reset             recovery from a permanent loss of quorum
//!  snapshot          the server's part of a restore
//! ```
//!
//! The controllers and the scheduler call the API server's router in-process, each as its own user. There is no socket
//! or TLS in between, but RBAC still applies.

#![forbid(unsafe_code)]

mod alarms;
mod cluster_api;
mod credentials;
mod etcd_endpoint;
mod failover;
mod identity;
mod image_registry;
mod join;
mod kubeconfig;
mod leader;
mod listener;
mod local_node;
mod migrations;
mod network;
mod node_role;
mod node_service;
mod peer_discovery;
mod peers;
mod reachability;
mod rebuild;
mod reset;
mod single_use_token;
pub mod snapshot;
mod startup;
mod stored_time;

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
};

use apiserver::ApiServer;
use auth::UserInfo;
use cluster_pki::{OpenError, Pki, key_files::KeyFilesError};
use component_base::{SharedClock, SharedEntropy, Tasks};
use futures::{FutureExt, future::BoxFuture};
use guest_store::GuestStore;
use net_utils::ListenError;
use raft::RaftStore;

pub use admission::DefaultTolerationSeconds;
pub use alarms::Alarms;
pub use apiserver::audit::{Config as AuditConfig, Rotation as AuditRotation};
pub use cluster_api::Members;
pub use cluster_pki::{CertificateList, KeyInfo, LeafInfo, RotateRequest};
pub use controller_manager::NodeGracePeriods;
pub use credentials::{NodeCredentials, issue_node_credentials};
pub use failover::FailoverConfig;
pub use guest_store::Status as GuestStoreStatus;
pub use ingress_controller::{AcmeSettings, Settings as IngressSettings};
pub use join::{Join, JoinError};
pub use keyvalue::Limits as KeyValueLimits;
pub use leader::{LeaderContext, LeaderTask};
pub use local_node::{LocalApi, NodeSetup};
pub use network::{
    HostNetwork, Network, NetworkError, NetworkOptions, migration::migrate_network, parse_cluster_cidr,
    parse_service_cidr,
};
pub use node_service::NodeService;
pub use raft::Member;
pub use reachability::is_loopback;
pub use rebuild::RebuildError;
pub use reset::{ResetError, reset_members};
pub use secret_encryption::{EncryptionError, EncryptionStatus, Phase as RotationPhase};
pub use sqlite_store::Limits as SqliteLimits;
pub use storage::DataDirError;

/// The configuration of a server.
#[derive(Clone)]
pub struct Config {
    /// The directory for the store and the keys.
    pub data_dir: PathBuf,
    /// The member name shown to operators.
    pub name: String,
    /// The address for API clients and Raft peers. Port 0 picks a free port.
    pub listen: SocketAddr,
    /// The host that clients and peers connect to, if it differs from the listen address.
    pub advertise: Option<String>,
    /// The address of the etcd API, or `None` to disable it.
    pub etcd_listen: Option<SocketAddr>,
    /// The store's size limit in bytes, including history and before compression. 0 means unlimited.
    pub store_quota: u64,
    /// The API server's concurrency limit, which the priority levels divide among themselves.
    pub api_seats: u32,
    /// The NodePort range, inclusive.
    pub node_ports: (u16, u16),
    /// The issuers of ServiceAccount tokens, besides the built-in one. The first one signs.
    pub service_account_issuers: Vec<String>,
    /// The quotas and rate limits of the key-value service.
    pub keyvalue: KeyValueLimits,
    /// The quotas of replicated SQLite databases.
    pub sqlite: SqliteLimits,
    /// The size limit of the cluster registry's blobs on this server, in bytes. 0 means unlimited.
    pub registry_quota: u64,
    /// Limits the [`raft::LEVEL`] that this server advertises, which keeps the cluster from using newer formats.
    pub feature_level_max: Option<u32>,
    /// The free space that the registry and snapshots must leave.
    pub disk_budget: fs_utils::disk_budget::DiskBudget,
    /// The service that compiles Wasm binaries for nodes. Without it, they compile for themselves.
    pub compile_service: Option<NodeService>,
    /// The cluster to join. Without it, a server with no stored identity bootstraps a new cluster.
    pub join: Option<Join>,
    /// Additional subject alternative names for the serving certificate.
    pub tls_sans: Vec<String>,
    /// The external authenticators and authorizers.
    pub auth: auth_plugins::Options,
    /// The requested network configuration. An existing cluster keeps its own, and rejects options that differ.
    pub network: NetworkOptions,
    /// The host's privileges, routes and addresses.
    pub host: Arc<dyn HostNetwork>,
    /// Whether a node runs in this process.
    pub runs_node: bool,
    /// The host's memory, if it is known.
    pub memory_bytes: Option<u64>,
    /// Whether to run no controllers and apply no manifests.
    pub api_only: bool,
    /// The virtual IP, and the response to failed nodes.
    pub failover: FailoverConfig,
    /// Whether to run the ingress controller while this server is the leader.
    pub ingress_controller: bool,
    /// The options of the ingress controller.
    pub ingress: IngressSettings,
    /// The audit policy and log, or `None` to disable audit logging.
    pub audit: Option<AuditConfig>,
    /// The schedule of snapshots.
    pub snapshots: snapshot::Scheduling,
    /// The absolute path of a directory of manifests to apply.
    pub manifests_dir: Option<PathBuf>,
    /// Another task of the leader. That of a site is one, since this crate does not link the client.
    pub leader_task: Option<LeaderTask>,
    /// The wall clock.
    pub clock: SharedClock,
    /// The source of randomness.
    pub entropy: SharedEntropy,
    /// The runtime for Raft and its connections. On a shared one, heartbeats wait behind API requests and controllers,
    /// and a slow host loses its leadership as soon as it starts those.
    pub raft_runtime: tokio::runtime::Handle,
    /// Returns the same for the guest store. It is not called before that exists.
    pub guest_raft_runtime: fn() -> std::io::Result<tokio::runtime::Handle>,
}

/// The reason a server failed to start or stopped.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// Keys or certificates could not be loaded or issued.
    #[error(transparent)]
    Pki(#[from] auth::PkiError),
    /// The authentication or authorization configuration is invalid.
    #[error(transparent)]
    Auth(#[from] auth_plugins::ConfigError),
    /// A long-lived task panicked.
    #[error(transparent)]
    Panic(#[from] component_base::Panic),
    /// The store failed.
    #[error(transparent)]
    Store(#[from] storage::StoreError),
    /// The store's directory could not be opened or locked.
    #[error(transparent)]
    DataDir(#[from] storage::DataDirError),
    /// The keys that encrypt Secrets could not be loaded.
    #[error(transparent)]
    Encryption(#[from] EncryptionError),
    /// An interrupted restore could not be completed.
    #[error("failed to complete the restore of a snapshot: {0}")]
    Restore(#[from] snapshot::SnapshotError),
    /// No inotify instance is available for the manifests directory.
    #[error(transparent)]
    WatchManifests(#[from] manifests::WatchError),
    /// The audit policy or log could not be opened.
    #[error(transparent)]
    Audit(#[from] apiserver::audit::AuditError),
    /// The API server failed to start.
    #[error("failed to start the API server: {0}")]
    Api(#[from] apiserver::StartError),
    /// A CA bundle is invalid.
    #[error(transparent)]
    Trust(net_utils::tls::TrustError),
    /// A serving or client certificate could not be issued.
    #[error(transparent)]
    Certificate(#[from] cluster_pki::RenewalError),
    /// A CIDR is invalid, or the network configuration has changed.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// A migration could not publish the new network configuration.
    #[error("failed to publish the network configuration: {0}")]
    ClusterInfo(#[source] Box<kube::Error>),
    /// The API's second address, on the node IP, could not be bound.
    #[error("failed to listen on {address} for the API: {source}; choose a single address with --listen")]
    ListenOnNodeIp {
        /// The node IP and the API's port.
        address: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// This host cannot hold the virtual IP, or listen on it.
    #[error("failed to use --virtual-ip {ip}: {source}")]
    VirtualIp {
        /// The rejected IP.
        ip: IpAddr,
        /// The underlying error.
        source: virtual_ip::Error,
    },
    /// The virtual IP is in a Pod or Service CIDR.
    #[error("failed to use --virtual-ip {ip}: it is in the cluster's CIDR {cidr}; choose an IP outside it")]
    VirtualIpInCidr {
        /// The rejected IP.
        ip: IpAddr,
        /// The CIDR that contains it.
        cidr: ipnet::IpNet,
    },
    /// A port could not be bound.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The data directory could not be created or read.
    #[error("failed to use data directory {}: {source}; choose a writable directory with --data-dir", path.display())]
    DataDirAccess {
        /// The data directory.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The server once had a store, and it is missing.
    #[error("server {id} has lost its store: no database in {}", path.display())]
    StoreLost {
        /// The missing database directory.
        path: PathBuf,
        /// The member ID.
        id: u64,
    },
    /// The server has stopped in order to be rebuilt from its peers. The next start continues that.
    #[error("restarting to rebuild the store from the other servers: {0}")]
    Rebuilding(String),
    /// The server is damaged, and its peers cannot rebuild it.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// Joining the cluster failed.
    #[error("failed to join the cluster: {0}")]
    Join(#[from] JoinError),
    /// Other servers cannot reach the advertised address.
    #[error(transparent)]
    UnreachableAddress(#[from] reachability::UnreachableAddress),
    /// The data directory and the join token belong to different clusters.
    #[error(
        "{} belongs to a different cluster than the token in --token-file; join with an empty --data-dir, or omit \
        --join and --token-file",
        path.display()
    )]
    ForeignDataDir {
        /// The data directory.
        path: PathBuf,
    },
    /// Shutdown was requested during start-up. This is not a failure.
    #[error("start-up was cancelled")]
    Cancelled,
    /// A file could not be read or parsed.
    #[error("{}: {source}", path.display())]
    File {
        /// The file's path.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
}

impl ServerError {
    /// Whether the store has stopped because a write found no space. Starting the server again recovers from that.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Store(storage::StoreError::DiskFull(_)))
    }
}

// Callers decide by the variant whether to start the server again, so these are sorted by cause rather than by origin.
impl From<OpenError> for ServerError {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Pki(error) => Self::Pki(error),
            OpenError::Trust(error) => Self::Trust(error),
        }
    }
}

impl From<KeyFilesError> for ServerError {
    fn from(error: KeyFilesError) -> Self {
        match error {
            KeyFilesError::Io { path, source } => Self::File { path, source },
            KeyFilesError::Write(error) => Self::Pki(error),
        }
    }
}

/// See [`Server::start_with_node`].
pub type OnWaiting = Box<dyn Fn(Option<NodeSetup>) + Send + Sync>;

/// A running server.
pub struct Server {
    tasks: Tasks,
    store: RaftStore,
    guest_store: Arc<GuestStore>,
    api: ApiServer,
    pki: Arc<Pki>,
    config: Config,
    advertised: String,
    node_fallback: Option<SocketAddr>,
    kubeconfig: PathBuf,
    network: Network,
    /// Whether this start created the cluster.
    is_new_cluster: bool,
    /// Also keeps the directory locked for as long as the store is open.
    rebuild: Arc<rebuild::Rebuild>,
}

impl Server {
    /// Starts every component and returns once the API is served. Start-up can wait for other servers indefinitely, so
    /// it gives up when `cancel` resolves.
    ///
    /// # Errors
    /// Fails if a component cannot start, or with [`ServerError::Cancelled`]. Components that already started are
    /// stopped.
    // Boxed because an `async fn` would be compiled again in every crate that awaits it.
    pub fn start(config: Config, cancel: BoxFuture<'static, ()>) -> BoxFuture<'static, Result<Self, ServerError>> {
        Self::start_with_node(config, cancel, Box::new(|_| {}))
    }

    /// Like [`Self::start`]. A server that is one of several calls `on_waiting` before it waits for a quorum, so that
    /// the node in its process can start without one. It passes `None` while its own state is incomplete.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn start_with_node(
        config: Config,
        cancel: BoxFuture<'static, ()>,
        on_waiting: OnWaiting,
    ) -> BoxFuture<'static, Result<Self, ServerError>> {
        async move {
            let cleanup = startup::Cleanup::default();
            let started = tokio::select! {
                started = startup::run(config, &cleanup, on_waiting) => started,
                panic = cleanup.tasks.role_failed() => Err(panic.into()),
                error = cleanup.store_failed() => Err(error),
                () = cancel => Err(ServerError::Cancelled),
            };
            match started {
                Ok(server) => Ok(server),
                Err(error) => Err(cleanup.shut_down(error).await),
            }
        }
        .boxed()
    }

    /// The advertised URL of the API.
    pub fn url(&self) -> String {
        format!("https://{}", self.advertised)
    }

    /// The path of the admin kubeconfig.
    pub fn admin_kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// The inputs for the node that runs in this process.
    pub fn node_setup(&self) -> NodeSetup {
        NodeSetup {
            pki: self.pki.clone(),
            servers: kubeconfig::urls(&self.advertised, &self.store.members()),
            fallback: self.node_fallback,
            clock: self.config.clock.clone(),
            network: self.network.clone(),
            first_blocks: self.network.first_blocks().filter(|_| self.is_new_cluster),
        }
    }

    /// In-process access to the API, for the node that runs in this process.
    pub fn local_api(&self) -> LocalApi {
        LocalApi {
            api: self.api.clone(),
            store: self.store.clone(),
            guest_store: self.guest_store.clone(),
            tasks: self.tasks.clone(),
            virtual_ip: self.config.failover.virtual_ip,
        }
    }

    /// The cluster's network configuration.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Resolves with the error if the store fails permanently or must be rebuilt, or a long-lived task panics.
    pub async fn failed(&self) -> ServerError {
        tokio::select! {
            error = self.store.failed() => self.rebuild.after_failure(error.into()),
            error = self.rebuild.watch(&self.store, &self.guest_store) => error,
            panic = self.tasks.role_failed() => panic.into(),
        }
    }

    /// Gives up leadership, stops every component and closes the stores.
    pub async fn stop(self) {
        self.local_api().resign().await;
        self.tasks.drain().await;
        self.api.flush_audit_log().await;
        self.guest_store.close().await;
        self.store.close().await;
    }
}

/// An in-process API client that acts as `system:apiserver` with full privileges.
fn loopback_client(api: &ApiServer) -> kube::Client {
    let user = UserInfo {
        name: "system:apiserver".to_owned(),
        groups: vec!["system:masters".to_owned(), "system:authenticated".to_owned()],
        ..UserInfo::default()
    };
    kube::Client::new(api.client_for(user), "default")
}

/// The subject alternative names of the server's serving certificates.
fn subject_alt_names(
    config: &Config,
    network: &Network,
    addresses: impl IntoIterator<Item = SocketAddr>,
) -> Vec<String> {
    let mut names: Vec<String> =
        ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(str::to_owned).to_vec();
    names.push(format!("kubernetes.default.svc.{}", network.domain));
    names.push("127.0.0.1".to_owned());
    names.extend(addresses.into_iter().map(|address| address.ip().to_string()));
    names.extend(config.advertise.clone());
    names.push(network.api_ip().to_string());
    names.extend(config.tls_sans.iter().cloned());
    names.sort();
    names.dedup();
    names
}

#[cfg(test)]
mod tests;
