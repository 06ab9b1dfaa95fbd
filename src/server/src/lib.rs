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
mod tls;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use apiserver::{ApiServer, Parts};
use auth::{ClusterCa, TokenSigner, UserInfo};
use component_base::{SharedClock, SharedEntropy, Tasks, metrics::Metrics};
use fs_utils::files;
use futures::{
    FutureExt,
    future::{BoxFuture, pending},
};
use net_utils::{ListenError, listen};
use raft::RaftStore;
use storage::DataDir;
use tokio::sync::watch;

pub use alarms::Alarms;
pub use auth::pki::SERVERS_EXTENSION;
use certificates::{ClockTime, Renewed};
use cluster_api::Cluster;
pub use cluster_api::Members;
pub use credentials::{NodeCredentials, issue_node_credentials};
use door::Door;
use identity::Identity;
pub use identity::has_state;
pub use join::{Join, JoinError};
use kubeconfig::AdminKubeconfig;
pub use kubeconfig::servers_of;
pub use network::{Network, NetworkError, nth_address};
use peers::Peers;
pub use raft::Member;
pub use reach::is_local;
pub use reset::{ResetError, reset_members};

/// Who issues service-account tokens.
const ISSUER: &str = "https://kubernetes.default.svc.cluster.local";
/// How much of the disk is kept for when it is full, where that is not more than its part of the disk.
const BALLAST_BYTES: u64 = 64 << 20;
/// The range of node ports.
const NODE_PORTS: (u16, u16) = (30_000, 32_767);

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

/// What has to be ended of a server that does not come to run.
#[derive(Default)]
struct Begun {
    tasks: Tasks,
    store: OnceLock<(RaftStore, Arc<DataDir>)>,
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
            let begun = Begun::default();
            let started = tokio::select! {
                started = Self::begin(config, &begun) => started,
                () = told => Err(ServerError::ToldToEnd),
            };
            if started.is_err() {
                begun.tasks.drain().await;
                if let Some((store, _)) = begun.store.get() {
                    store.close().await;
                }
            }
            started
        }
        .boxed()
    }

    async fn begin(config: Config, begun: &Begun) -> Result<Self, ServerError> {
        // The address first: nothing is touched when another process has it.
        let (listener, address) = listen(config.listen, "the API", "--listen").await?;
        let host = config.advertise.clone().unwrap_or_else(|| address.ip().to_string());
        let advertised = format!("{}:{}", if host.contains(':') { format!("[{host}]") } else { host }, address.port());
        let tasks = begun.tasks.clone();
        let server_dir = config.data_dir.join(identity::FOLDER);
        let pki_dir = server_dir.join("pki");
        // One that another user made can be there and be closed.
        let entered = files::create_private_dir(&server_dir).and_then(|()| std::fs::read_dir(&server_dir));
        entered.map_err(|source| ServerError::DataFolder { path: config.data_dir.clone(), source })?;
        let data_dir = Arc::new(DataDir::open(server_dir.join("store"))?);
        let mut identity = identify(&config, &server_dir, &pki_dir, &advertised).await?;
        identity.check_store(&data_dir.database())?;
        config.network.hold(&server_dir)?;
        let ca = Arc::new(ClusterCa::open_or_create(&pki_dir, &*config.clock)?);
        let tokens = TokenSigner::open_or_create(&pki_dir.join("service-account.key"), ISSUER, config.entropy.clone())?;
        // Whoever joins gets it, whether it is used or not.
        ClusterCa::open_or_create(&pki_dir.join(etcd_door::AUTHORITY), &*config.clock)?;
        let peers = Arc::new(Peers::new(&pki_dir.join(join::PEERS), identity.id, &config.clock)?);
        let options = raft::Options {
            id: identity.id,
            cluster: identity.cluster.clone(),
            server: raft::Server {
                name: config.name.clone(),
                peer_address: advertised.clone(),
                api_address: advertised.clone(),
                ..raft::Server::default()
            },
            connect: peers.clone(),
            bootstrap: identity.began,
            guard: raft::GuardOptions {
                quota_bytes: config.store_quota,
                ballast_bytes: storage::Ballast::capped_size(data_dir.path(), BALLAST_BYTES),
                ..raft::GuardOptions::default()
            },
        };
        let store = RaftStore::open(&data_dir.database(), options).await?;
        let (store, _) = begun.store.get_or_init(|| (store, data_dir.clone())).clone();
        let members = store.members();
        let others = members.iter().filter(|member| member.id != identity.id);
        reach::check(&advertised, others.map(|member| member.server.peer_address.as_str()))?;
        peers.follow(store.membership());
        identity.promise(&server_dir)?;
        let (issuer, names) = (ca.clone(), names(&config, address)?);
        // With its authority: who joins knows that one by its hash, and has to be shown it.
        let serving = Renewed::new("of the API", &config.clock, Some(ca.certificate_pem()), move |now| {
            issuer.server("kube-apiserver", &names, now)
        })?;
        let mut clients =
            apiserver::serve::rotating_server_config(serving, ca.certificate_pem()).map_err(tls::TlsError::from)?;
        clients.time_provider = Arc::new(ClockTime(config.clock.clone()));
        let (ready, api) = watch::channel(None);
        let door = Door {
            store: store.clone(),
            clients: Arc::new(clients),
            peers: peers.server.clone(),
            api: api.clone(),
            tasks: tasks.clone(),
        };
        tasks.spawn_graceful("door", door.open(listener));
        await_leader(&store).await;
        let issuer = ca.clone();
        let kubelet_client = Renewed::new("to kubelets", &config.clock, None, move |now| {
            issuer.client("kube-apiserver-kubelet-client", &["system:masters"], now)
        })?;
        let issuer = ca.clone();
        let front_proxy = Renewed::new("to other servers of the API", &config.clock, None, move |now| {
            issuer.client(apiserver::aggregator::FRONT_PROXY, &[], now)
        })?;
        let metrics = Metrics::new();
        store.register(&metrics);
        let own = Cluster {
            store: store.clone(),
            cluster: identity.cluster.clone(),
            keys: pki_dir.clone(),
            network: config.network.clone(),
            api,
            clock: config.clock.clone(),
            peers: peers.clone(),
        };
        let parts = Parts {
            config: apiserver::Config {
                advertised: address,
                service_range: config.network.service_range()?,
                node_ports: NODE_PORTS,
                issuer: ISSUER.to_owned(),
                kubelet_tls: Some(tls::client(kubelet_client, ca.certificate_pem(), &[], &config.clock)?),
                front_proxy: Some(front_proxy),
                cluster_ca: ca.certificate_pem().to_owned(),
            },
            store: Arc::new(store.clone()),
            clock: config.clock.clone(),
            entropy: config.entropy.clone(),
            tasks: tasks.clone(),
            metrics,
            tokens: Arc::new(tokens),
            client_ca: tls::der(ca.certificate_pem())?,
            extra_routes: cluster_api::paths(own).merge(alarms::paths(store.clone())),
        };
        // It waits for a quorum, which a store that has failed never has.
        let api = tokio::select! {
            api = ApiServer::start(parts) => api?,
            failed = store.failed() => return Err(failed.into()),
        };
        ready.send_replace(Some(api.clone()));
        if let Some(address) = config.etcd_listen {
            etcd_door::serve(address, &config, &pki_dir, &store, &identity.cluster, &tasks).await?;
        }
        let issuer = ca.clone();
        let admin = Renewed::new("of the administrator", &config.clock, None, move |now| {
            issuer.client("kubernetes-admin", &["system:masters"], now)
        })?;
        let kubeconfig = config.data_dir.join("admin.kubeconfig");
        let (path, authority) = (kubeconfig.clone(), ca.certificate_pem().to_owned());
        let own = AdminKubeconfig { path, own: advertised.clone(), authority, admin };
        let written = kubeconfig::or_as_before(own.write(&store.members(), ""), &own.path)?;
        tasks.spawn("admin-kubeconfig", own.keep(written, store.clone(), config.clock.clone()));
        let leading = leading::lead(api, store.clone(), config.clone(), ca.clone(), tasks.clone());
        tasks.spawn_graceful("leading", leading);
        Ok(Self { tasks, store, ca, config, advertised, kubeconfig, began: identity.began, _data_dir: data_dir })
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

/// Which server of which cluster this is: as it was before, or as the cluster that it joins says, or the first of a new one.
async fn identify(config: &Config, folder: &Path, keys: &Path, address: &str) -> Result<Identity, ServerError> {
    if let Some(identity) = Identity::read(folder)? {
        // Whoever wants to join a cluster does not want to run another.
        if config.join.as_ref().is_some_and(|join| join.is_elsewhere(keys)) {
            return Err(ServerError::OtherDirectory { path: config.data_dir.clone() });
        }
        return Ok(identity);
    }
    match &config.join {
        Some(join) => {
            let application = join::Application {
                name: config.name.clone(),
                address: address.to_owned(),
                level: raft::LEVEL,
                network: Some(config.network.clone()),
            };
            join::join(join, &application, folder, keys, &*config.entropy).await
        }
        None => {
            let identity = Identity::first(&*config.entropy);
            identity.write(folder)?;
            Ok(identity)
        }
    }
}

/// Waits until the servers of the cluster have found one another: nothing can be read before.
async fn await_leader(store: &RaftStore) {
    let mut leader = store.leader();
    if leader.borrow().is_none() {
        tracing::warn!("waiting for a quorum of the cluster's servers");
    }
    // An error would mean that the store is closed, and what comes next says so.
    let _ = leader.wait_for(Option::is_some).await;
}

#[cfg(test)]
mod tests;
