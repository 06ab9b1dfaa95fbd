//! The server: everything a cluster's control plane needs, in the order it needs it: keys, store, API server, controllers
//! and scheduler.
//!
//! ```text
//!  door          the one port: clients of the API, and other servers
//!  identity      which server of which cluster this is; `join` asks for one, `cluster_api` gives it, to whom an
//!                `invitation` is for where it is for one server alone
//!  peers         how servers know one another, and `reach` whether they can
//!  certificates  what a server shows, renewed while it runs; `kubeconfig` keeps the administrator's files current
//!  reset         makes a server that is left a cluster of its own
//!  etcd_door     etcd's API, where it is asked for
//!  alarms        what is wrong with the store, for people
//!  leading       controllers and scheduler, where the leader is
//! ```
//!
//! Controllers and scheduler enter the API server's own router in this process, each under its own identity: there is no
//! socket and no TLS between them, and RBAC sees them all the same.

mod alarms;
mod certificates;
mod cluster_api;
mod credentials;
mod door;
mod etcd_door;
mod identity;
mod invitation;
mod join;
mod kubeconfig;
mod leading;
mod network;
mod peers;
mod reach;
mod reset;
mod startup;
mod tls;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use apiserver::ApiServer;
use auth::{ClusterCa, UserInfo};
use component_base::{SharedClock, SharedEntropy, Tasks};
use futures::{
    FutureExt,
    future::{BoxFuture, pending},
};
use net_utils::ListenError;
use raft::RaftStore;
use storage::DataDir;

pub use alarms::Alarms;
pub use auth::pki::SERVERS_EXTENSION;
pub use cluster_api::Members;
pub use credentials::{NodeCredentials, issue_node_credentials};
pub use identity::has_state;
pub use join::{Join, JoinError};
pub use kubeconfig::servers_of;
pub use network::{Network, NetworkError, nth_address};
pub use raft::Member;
pub use reach::is_local;
pub use reset::{ResetError, reset_members};

/// What the server needs to know.
#[derive(Clone)]
pub struct Config {
    /// Where state and keys are kept.
    pub data_dir: PathBuf,
    /// This server's name, for people.
    pub name: String,
    /// Where clients and other servers come in; port 0 takes a free one.
    pub listen: SocketAddr,
    /// Under which host they reach it, where that is not the address it listens on.
    pub advertise: Option<String>,
    /// Where etcd's API is served, if it is.
    pub etcd_listen: Option<SocketAddr>,
    /// How many bytes the store may hold, with its history and before they are compressed; 0 is no bound.
    pub store_quota: u64,
    /// How it finds its cluster; without it, a server without an identity begins one.
    pub join: Option<Join>,
    /// Further names and addresses of this server.
    pub names: Vec<String>,
    /// Addresses and names inside the cluster.
    pub network: Network,
    /// What time it is.
    pub clock: SharedClock,
    /// Randomness.
    pub entropy: SharedEntropy,
}

/// Why the server cannot run.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// Keys and certificates.
    #[error(transparent)]
    Pki(#[from] auth::PkiError),
    /// The store.
    #[error(transparent)]
    Store(#[from] storage::StoreError),
    /// The store's folder.
    #[error(transparent)]
    DataDir(#[from] storage::DataDirError),
    /// The API server.
    #[error("the API server cannot start: {0}")]
    Api(#[from] apiserver::StartError),
    /// TLS.
    #[error(transparent)]
    Tls(#[from] tls::TlsError),
    /// A certificate to show.
    #[error(transparent)]
    Certificate(#[from] certificates::RenewalError),
    /// The network's ranges.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The address is not to be had.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The data directory cannot be made or entered.
    #[error("the data directory {} cannot be used: {source}: choose one that this user may write to with --data-dir", path.display())]
    DataFolder {
        /// Which.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// Keys of etcd's API.
    #[error("etcd's API: {0}")]
    Etcd(#[from] net_utils::tls::ServingError),
    /// The store is gone.
    #[error(
        "server {id} has lost its store: there is none in {}. It must not come back as who it was: `coracle member remove \
         {id}` on another server, then start this one with an empty data directory and --join; a cluster's only server needs \
         its store back",
        path.display()
    )]
    StoreLost {
        /// Where it was.
        path: PathBuf,
        /// Which server this is.
        id: u64,
    },
    /// The cluster cannot be joined.
    #[error("cannot join the cluster: {0}")]
    Join(#[from] JoinError),
    /// The others do not find it.
    #[error(transparent)]
    OutOfReach(#[from] reach::OutOfReach),
    /// The data directory is of another cluster than the token.
    #[error(
        "{} holds a server of another cluster than the token of --token-file: join with an empty --data-dir, or leave --join \
         and --token-file away",
        path.display()
    )]
    OtherDirectory {
        /// The directory.
        path: PathBuf,
    },
    /// Nothing is wrong: it was told to end before it served.
    #[error("the server was told to end before it served")]
    ToldToEnd,
    /// A file that cannot be used.
    #[error("{}: {source}", path.display())]
    File {
        /// Which file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
}

/// A server that runs.
pub struct Server {
    tasks: Tasks,
    store: RaftStore,
    ca: Arc<ClusterCa>,
    config: Config,
    advertised: String,
    kubeconfig: PathBuf,
    /// Whether it began the cluster, and did not join it.
    began: bool,
    // Held for as long as the store is open: the lock ends with it.
    _data_dir: Arc<DataDir>,
}

impl Server {
    /// Starts all parts; returns when the API answers.
    ///
    /// # Errors
    /// When a part cannot start. What had started is stopped.
    // Boxed: an `async fn` is compiled anew in every crate that awaits it.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, ServerError>> {
        Self::start_unless(config, pending().boxed())
    }

    /// The same, unless it is `told` to end before: it may wait for other servers for as long as it takes.
    ///
    /// # Errors
    /// As [`Server::start`]; [`ServerError::ToldToEnd`] when it was.
    pub fn start_unless(config: Config, told: BoxFuture<'static, ()>) -> BoxFuture<'static, Result<Self, ServerError>> {
        async move {
            let cleanup = startup::Cleanup::default();
            let started = tokio::select! {
                started = startup::run(config, &cleanup) => started,
                () = told => Err(ServerError::ToldToEnd),
            };
            if started.is_err() {
                cleanup.shut_down().await;
            }
            started
        }
        .boxed()
    }

    /// The API's URL.
    pub fn url(&self) -> String {
        format!("https://{}", self.advertised)
    }

    /// The administrator's kubeconfig.
    pub fn admin_kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// What a node called `name` needs to join.
    ///
    /// # Errors
    /// When the name cannot stand in a certificate.
    pub fn node_credentials(&self, name: &str) -> Result<NodeCredentials, ServerError> {
        let servers = kubeconfig::urls(&self.advertised, &self.store.members());
        credentials::issue(&self.ca, &servers, name, self.config.clock.now())
    }

    /// The addresses of the first node's pods, if this server began the cluster: a node beside it need not wait to be told them.
    ///
    /// # Errors
    /// When the cluster's range is none.
    pub fn pod_cidr_of_first_node(&self) -> Result<Option<String>, ServerError> {
        Ok(self.began.then(|| self.config.network.node_range(0)).transpose()?)
    }

    /// Returns when the store has failed for good, with the reason.
    pub async fn failed(&self) -> ServerError {
        self.store.failed().await.into()
    }

    /// Stops all parts, the store last.
    pub async fn stop(self) {
        self.store.resign().await;
        self.tasks.drain().await;
        self.store.close().await;
    }
}

/// A client of the API in this process, as the server itself, which may do everything.
fn own_client(api: &ApiServer) -> kube::Client {
    let own = UserInfo {
        name: "system:apiserver".to_owned(),
        groups: vec!["system:masters".to_owned(), "system:authenticated".to_owned()],
        ..UserInfo::default()
    };
    kube::Client::new(api.client_for(own), "default")
}

/// All names under which clients reach this server.
fn names(config: &Config, address: SocketAddr) -> Result<Vec<String>, ServerError> {
    let mut names: Vec<String> =
        ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"].map(str::to_owned).to_vec();
    names.push(format!("kubernetes.default.svc.{}", config.network.domain));
    names.push("127.0.0.1".to_owned());
    names.push(address.ip().to_string());
    names.extend(config.advertise.clone());
    names.push(nth_address(&config.network.service_cidr, 1)?.to_string());
    names.extend(config.names.iter().cloned());
    names.sort();
    names.dedup();
    Ok(names)
}

#[cfg(test)]
mod tests;
