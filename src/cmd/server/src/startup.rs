//! The start-up sequence of a server. [`run`] lists the steps in order.

use std::{
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use apiserver::{ApiServer, Parts, audit::Auditor};
use auth::keyring::KeyName;
use cluster_network::{Backend, Datapath};
use cluster_pki::{ClockTime, ISSUER, Pki, RotatingCert, Rotation, tls};
use component_base::{Tasks, metrics::Metrics};
use event_recorder::{Broadcaster, Recorder};
use fs_utils::files;
use guest_store::GuestStore;
use net_utils::listen;
use raft::RaftStore;
use registry::Registry;
use rustls::ServerConfig;
use secret_encryption::Encryption;
use storage::{DataDir, StoreError};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::context::TokioContext;

use crate::{
    Config, Network, NodeSetup, Server, ServerError, alarms,
    cluster_api::{self, Cluster},
    etcd_endpoint::{self, EtcdMembers},
    failover::{
        self,
        holder::{self, Holder},
    },
    identity::{self, Identity},
    image_registry,
    join::{self, JoinNetworkOptions},
    kubeconfig::{self, AdminKubeconfig},
    leader,
    listener::{Dispatcher, listen_freely},
    loopback_client,
    network::{cluster_info, migration, record::Record},
    peer_discovery::PeerDiscovery,
    peers::{ENCRYPTION_ALPN, GUEST_STORE_ALPN, KEYRING_ALPN, Peers, REGISTRY_ALPN},
    reachability, subject_alt_names,
};

/// Disk space reserved for when the disk fills up. A small disk gets a smaller reserve.
const BALLAST_BYTES: u64 = 64 << 20;
/// Delay before a store that found no space is opened again. There is no notification of free space.
const DISK_FULL_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The NodePort range, inclusive.
const NODE_PORTS: (u16, u16) = (30_000, 32_767);
/// Delay before the cluster info is read again from an unavailable store.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Everything that must be shut down if start-up fails or is cancelled.
#[derive(Default)]
pub struct Cleanup {
    tasks: Tasks,
    /// The store, once it is open, and the lock on its directory.
    store: OnceLock<(RaftStore, Arc<DataDir>)>,
    guest_store: OnceLock<Arc<GuestStore>>,
}

impl Cleanup {
    /// Stops the tasks, then closes the stores.
    pub async fn shut_down(&self) {
        self.tasks.drain().await;
        if let Some(guest_store) = self.guest_store.get() {
            guest_store.close().await;
        }
        if let Some((store, _)) = self.store.get() {
            store.close().await;
        }
    }
}

/// Starts a server, and registers what it starts with `cleanup`. See [`Server::start_with_node`] for `on_waiting`.
pub async fn run(
    config: Config,
    cleanup: &Cleanup,
    on_waiting: Box<dyn FnOnce(NodeSetup) + Send>,
) -> Result<Server, ServerError> {
    let plugins = Arc::new(auth_plugins::Plugins::load(&config.auth, ISSUER)?);

    // Bind first, so that nothing on disk is touched if another process has the port.
    let (listener, addresses) = bind(&config).await?;
    let auditor = config.audit.as_ref().map(|audit| Auditor::open(audit, config.clock.clone(), config.entropy.clone()));
    let auditor = auditor.transpose()?;

    backup::finish_interrupted_restore(&config.data_dir.join(identity::SERVER_DIR))?;
    let is_new_cluster = config.join.is_none() && !identity::has_state(&config.data_dir);
    let new_network = is_new_cluster.then(|| config.network.choose(&*config.host)).transpose()?;
    if let Some(network) = &new_network {
        holder::check_cidrs(&config, network)?;
    }
    let holder =
        config.failover.virtual_ip.map(|ip| Holder::open(ip, identity::has_state(&config.data_dir))).transpose()?;

    let dirs = Directories::open(&config)?;
    let mut identity = load_or_create_identity(&config, &dirs, &addresses, new_network).await?;
    identity.check_store(&dirs.store.database())?;
    let record = Record::read(&dirs.server);
    if let Some(record) = &record {
        config.network.adopt(record.network.clone())?;
    }
    let pki = Pki::open(&dirs.pki, &config.clock, config.entropy.clone())?;
    let peers = Arc::new(Peers::new(&pki, identity.id)?);

    let store = open_store(&config, &dirs, &addresses, &identity, &peers).await?;
    cleanup.store.get_or_init(|| (store.clone(), dirs.store.clone()));
    check_reachable(&store, &addresses, &identity)?;
    peers.follow(store.membership());
    identity.mark_store_opened(&dirs.server)?;
    let key_peers = peers.connector(ENCRYPTION_ALPN);
    let encryption = Encryption::open(&dirs.server, store.clone(), key_peers, config.entropy.clone())?;
    let rotation = Rotation::new(pki.clone(), store.clone(), peers.connector(KEYRING_ALPN));

    let metrics = Metrics::new();
    store.register(&metrics);
    let guest_store = GuestStore::start(guest_store::Config {
        cluster_store: store.clone(),
        store_quota: config.store_quota,
        namespaces_prefix: apiserver::keys::prefix("", "namespaces"),
        encryption: encryption.clone(),
        data_dir: dirs.store.clone(),
        cluster: identity.cluster.clone(),
        server: addresses.member(&config),
        connect: peers.connector(GUEST_STORE_ALPN),
        runtime: config.raft_runtime.clone(),
        keyvalue: config.keyvalue,
        sqlite: config.sqlite,
        disk_budget: config.disk_budget,
        entropy: config.entropy.clone(),
        metrics: metrics.clone(),
    });
    cleanup.guest_store.get_or_init(|| guest_store.clone());

    // Raft peers share the port with API clients, so it is served before the API server exists.
    let startup = Startup {
        config,
        plugins,
        addresses,
        dirs,
        identity,
        pki,
        peers,
        rotation,
        store,
        guest_store,
        encryption,
        metrics,
        auditor,
        tasks: cleanup.tasks.clone(),
    };
    let (api_ready, pending_api) = watch::channel(None);
    let registry = startup.open_registry();
    let (api_tls, pending_api_tls) = watch::channel(None);
    let dispatcher = startup.accept_connections(listener, pending_api.clone(), pending_api_tls, registry.clone());
    let record = match record {
        Some(record) => record,
        None => startup.recover_network().await?,
    };
    let network = &record.network;
    let node_address = startup.listen_on_node_ip(network, dispatcher.clone())?;
    startup.listen_on_virtual_ip(network, dispatcher.clone())?;
    let lan_address = node_address.unwrap_or_else(|| startup.addresses.lan());
    startup.tasks.spawn("lan-discovery", dispatcher.discovery.clone().respond_on_lan(lan_address));
    api_tls.send_replace(Some(startup.api_tls(network, node_address)?));

    // During a migration, the node must not see Services and Nodes before they are renumbered.
    if startup.store.members().len() > 1 && record.migrating_from.is_none() {
        on_waiting(startup.node_setup(network));
    }

    startup.wait_for_leader().await;
    startup.tasks.spawn("keyring", startup.rotation.clone().catch_up());
    startup.start_encryption().await?;
    let snapshots = startup.snapshot_source(network, registry.clone(), pending_api.clone());
    let api = startup.start_api_server(network, node_address, pending_api, snapshots.clone()).await?;
    migration::reconcile(&record, &startup.dirs.server, &api, &startup.store).await?;
    api_ready.send_replace(Some(image_registry::mount(&api, &registry)));
    startup.tasks.spawn("registry", registry.run_maintenance());
    startup.start_failover(&api, holder, is_new_cluster);

    startup.serve_etcd_api(network).await?;
    let kubeconfig = startup.write_admin_kubeconfig()?;
    startup.run_controllers_while_leader(api.clone(), network, node_address);
    startup.schedule_snapshots(&api, snapshots);
    startup.apply_manifests(&api)?;
    Ok(startup.into_server(api, kubeconfig, record.network, is_new_cluster))
}

/// The addresses of the server's main port.
struct Addresses {
    /// The bound address, with the actual port.
    local: SocketAddr,
    /// The `HOST:PORT` that clients and peers connect to.
    advertised: String,
}

impl Addresses {
    /// The address at which hosts of the local subnet connect. It is a wildcard if a DNS name is advertised for one.
    fn lan(&self) -> SocketAddr {
        self.advertised.parse().ok().filter(|_| self.local.ip().is_unspecified()).unwrap_or(self.local)
    }

    /// This server's entry in a Raft membership.
    fn member(&self, config: &Config) -> raft::Server {
        raft::Server {
            name: config.name.clone(),
            peer_address: self.advertised.clone(),
            api_address: self.advertised.clone(),
            ..raft::Server::default()
        }
    }
}

async fn bind(config: &Config) -> Result<(TcpListener, Addresses), ServerError> {
    let (listener, local) = listen(config.listen, "the API", "--listen").await?;
    let host = config.advertise.clone().unwrap_or_else(|| local.ip().to_string());
    let host = if host.contains(':') { format!("[{host}]") } else { host };
    Ok((listener, Addresses { local, advertised: format!("{host}:{}", local.port()) }))
}

/// The server's directories under `--data-dir`.
struct Directories {
    server: PathBuf,
    pki: PathBuf,
    /// Locked for as long as it is held.
    store: Arc<DataDir>,
}

impl Directories {
    fn open(config: &Config) -> Result<Self, ServerError> {
        let server = config.data_dir.join(identity::SERVER_DIR);
        // The directory may exist but belong to another user, so check that it is readable too.
        files::create_private_dir(&server)
            .and_then(|()| std::fs::read_dir(&server))
            .map_err(|source| ServerError::DataDirAccess { path: config.data_dir.clone(), source })?;
        let store = Arc::new(DataDir::open(server.join("store"))?);
        backup::remove_incomplete_restore(&server);
        Ok(Self { pki: server.join("pki"), server, store })
    }
}

/// Loads the stored identity. Without one, joins the configured cluster or bootstraps a new one with `new_network`.
async fn load_or_create_identity(
    config: &Config,
    dirs: &Directories,
    addresses: &Addresses,
    new_network: Option<Network>,
) -> Result<Identity, ServerError> {
    if let Some(identity) = Identity::read(&dirs.server)? {
        // The operator wants to join one cluster, so do not start a member of another.
        if config.join.as_ref().is_some_and(|join| join.targets_other_cluster(&dirs.pki, &*config.clock)) {
            return Err(ServerError::ForeignDataDir { path: config.data_dir.clone() });
        }
        return Ok(identity);
    }

    match &config.join {
        Some(join) => {
            let request = join::JoinRequest {
                name: config.name.clone(),
                address: addresses.advertised.clone(),
                level: raft::LEVEL,
                network: None,
                node_name: join.node_name.clone(),
                network_options: Some(JoinNetworkOptions::new(
                    &config.network,
                    config.host.check_kernel_datapath().err().map(|error| error.to_string()),
                )),
            };
            join::join(join, &request, &dirs.server, &dirs.pki).await
        }
        None => {
            // Written first, because an identity without a record is taken for that of an earlier release.
            if let Some(network) = new_network {
                Record::from(network).write(&dirs.server)?;
            }
            let identity = Identity::bootstrap(&*config.entropy);
            identity.write(&dirs.server)?;
            Ok(identity)
        }
    }
}

async fn open_store(
    config: &Config,
    dirs: &Directories,
    addresses: &Addresses,
    identity: &Identity,
    peers: &Arc<Peers>,
) -> Result<RaftStore, ServerError> {
    let options = raft::Options {
        id: identity.id,
        cluster: identity.cluster.clone(),
        server: addresses.member(config),
        connect: peers.clone(),
        bootstrap: identity.bootstrapped,
        promotes_learners: true,
        guard: raft::GuardOptions {
            quota_bytes: config.store_quota,
            ballast_bytes: storage::Ballast::capped_size(dirs.store.path(), BALLAST_BYTES),
            is_deletion: apiserver::keys::is_deletion,
            ..raft::GuardOptions::default()
        },
    };
    let limits = raft::Limits { lazy_prefixes: apiserver::keys::LAZY_PREFIXES, ..raft::Limits::DEFAULT };
    let mut has_logged = false;
    let path = dirs.store.database();
    loop {
        let opening = RaftStore::open_with_limits(&path, options.clone(), limits);
        match TokioContext::new(opening, config.raft_runtime.clone()).await {
            Err(error @ StoreError::DiskFull(_)) => {
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::error!(%error, "waiting for free space");
                }
                tokio::time::sleep(DISK_FULL_RETRY_DELAY).await;
            }
            opened => return Ok(opened?),
        }
    }
}

/// Rejects a loopback address if another member is on a different host.
fn check_reachable(store: &RaftStore, addresses: &Addresses, identity: &Identity) -> Result<(), ServerError> {
    let members = store.members();
    let others = members.iter().filter(|member| member.id != identity.id);
    Ok(reachability::check(&addresses.advertised, others.map(|member| member.server.peer_address.as_str()))?)
}

/// The state shared by the steps that follow the opening of the store.
struct Startup {
    config: Config,
    plugins: Arc<auth_plugins::Plugins>,
    addresses: Addresses,
    dirs: Directories,
    identity: Identity,
    pki: Arc<Pki>,
    peers: Arc<Peers>,
    rotation: Arc<Rotation>,
    store: RaftStore,
    guest_store: Arc<GuestStore>,
    encryption: Arc<Encryption>,
    metrics: Metrics,
    auditor: Option<Arc<Auditor>>,
    tasks: Tasks,
}

impl Startup {
    fn open_registry(&self) -> Arc<Registry> {
        Registry::open(registry::Config {
            dir: self.dirs.server.join("registry"),
            quota_bytes: self.config.registry_quota,
            disk_budget: self.config.disk_budget,
            store: Arc::new(self.store.clone()),
            workload_prefixes: image_registry::workload_prefixes(),
            member_id: self.identity.id,
            peers: Arc::new(image_registry::RaftPeers {
                membership: self.store.membership(),
                connector: self.peers.connector(REGISTRY_ALPN),
            }),
            clock: self.config.clock.clone(),
            entropy: self.config.entropy.clone(),
            tasks: self.tasks.clone(),
        })
    }

    /// Starts serving the main port. API clients wait until `api_tls` and `api` are set.
    fn accept_connections(
        &self,
        listener: TcpListener,
        api: watch::Receiver<Option<ApiServer>>,
        api_tls: watch::Receiver<Option<Arc<ServerConfig>>>,
        registry: Arc<Registry>,
    ) -> Arc<Dispatcher> {
        let discovery = Arc::new(PeerDiscovery {
            store: self.store.clone(),
            peers: self.peers.clone(),
            host: self.config.host.clone(),
            advertised: self.addresses.advertised.clone(),
        });
        self.tasks.spawn("peer-discovery", discovery.clone().run());

        let dispatcher = Arc::new(Dispatcher {
            store: self.store.clone(),
            guest_store: self.guest_store.clone(),
            registry,
            encryption: self.encryption.clone(),
            rotation: self.rotation.clone(),
            discovery,
            api_tls,
            peer_tls: self.peers.server.clone(),
            api,
            connections: Default::default(),
            raft_runtime: self.config.raft_runtime.clone(),
            tasks: self.tasks.clone(),
        });
        self.tasks.spawn_graceful("listener", dispatcher.clone().run(listener));
        dispatcher
    }

    /// Replaces a missing `network.json` with the configuration that the cluster has published.
    async fn recover_network(&self) -> Result<Record, ServerError> {
        self.wait_for_leader().await;
        let data = loop {
            let read = tokio::select! {
                read = cluster_info::read(&self.store) => read,
                error = self.store.failed() => return Err(error.into()),
            };
            match read {
                Err(error @ StoreError::Unavailable(_)) => tracing::warn!(%error, "waiting for the cluster info"),
                read => break read?,
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };

        let options = &self.config.network;
        let record =
            Record::from(cluster_info::network(&data).map_or_else(|| options.legacy(), |it| options.adopt(it))?);
        record.write_or_warn(&self.dirs.server);
        Ok(record)
    }

    /// In the kernel datapath, also serves the API on an IP that Pods can reach, and returns that address.
    fn listen_on_node_ip(
        &self,
        network: &Network,
        dispatcher: Arc<Dispatcher>,
    ) -> Result<Option<SocketAddr>, ServerError> {
        let local = self.addresses.local;
        let is_needed = network.cluster.datapath() == Datapath::Kernel && local.ip().is_loopback();
        let ip = is_needed.then(|| self.config.host.api_ip()).flatten();
        let Some(ip) = ip.filter(|ip| *ip != local.ip()) else { return Ok(None) };

        let address = SocketAddr::new(ip, local.port());
        let listener = listen_freely(address).map_err(|source| ServerError::ListenOnNodeIp { address, source })?;
        self.tasks.spawn_graceful("listener", dispatcher.run(listener));
        Ok(Some(address))
    }

    /// The API's address on the virtual IP.
    fn virtual_address(&self) -> Option<SocketAddr> {
        self.config.failover.virtual_ip.map(|ip| SocketAddr::new(ip, self.addresses.local.port()))
    }

    /// Every server listens, whether or not it holds the IP.
    fn listen_on_virtual_ip(&self, network: &Network, dispatcher: Arc<Dispatcher>) -> Result<(), ServerError> {
        let Some(address) = self.virtual_address() else { return Ok(()) };
        holder::check_cidrs(&self.config, network)?;

        // A wildcard listener already covers its own family, and `[::]` covers both.
        let local = self.addresses.local;
        if local.ip().is_unspecified() && (local.is_ipv6() || address.is_ipv4()) {
            return Ok(());
        }

        let listener = listen_freely(address)
            .map_err(|error| ServerError::VirtualIp { ip: address.ip(), source: virtual_ip::Error::Io(error) })?;
        self.tasks.spawn_graceful("listener", dispatcher.run(listener));
        Ok(())
    }

    fn start_failover(&self, api: &ApiServer, holder: Option<Holder>, is_new_cluster: bool) {
        if let Some(holder) = holder {
            self.tasks.spawn_graceful("virtual-ip", holder.run(self.store.clone(), self.tasks.clone()));
        }
        if let Some(is_enabled) = self.config.failover.fast_failover.or(is_new_cluster.then_some(true)) {
            self.tasks.spawn("fast-failover", failover::set_fast_failover(loopback_client(api), is_enabled));
        }
    }

    fn api_tls(&self, network: &Network, node_address: Option<SocketAddr>) -> Result<Arc<ServerConfig>, ServerError> {
        let addresses = node_address.into_iter().chain([self.addresses.local]).chain(self.virtual_address());
        let sans = subject_alt_names(&self.config, network, addresses);
        let certificate = self.pki.leaf("apiserver", KeyName::Cluster, move |ca, keyring, now| {
            let mut leaf = ca.server("kube-apiserver", &sans, now)?;
            leaf.certificate.push_str(&keyring.joinable_cas());
            Ok(leaf)
        })?;
        let mut api_tls = apiserver::serve::rotating_server_config(certificate, self.pki.trust(KeyName::Cluster));
        api_tls.time_provider = Arc::new(ClockTime(self.config.clock.clone()));
        Ok(Arc::new(api_tls))
    }

    fn node_setup(&self, network: &Network) -> NodeSetup {
        NodeSetup {
            pki: self.pki.clone(),
            servers: kubeconfig::urls(&self.addresses.advertised, &self.store.members()),
            clock: self.config.clock.clone(),
            network: network.clone(),
            first_blocks: None,
        }
    }

    /// Waits until Raft has a leader. Nothing can be read before that.
    async fn wait_for_leader(&self) {
        let mut leader = self.store.leader();
        if leader.borrow().is_none() {
            tracing::warn!("waiting for a quorum of the cluster's servers");
        }
        // An error means that the store is closed, which the next step reports.
        let _ = leader.wait_for(Option::is_some).await;
    }

    /// Loads the keys that the API server needs to read Secrets, and spawns the task that rotates them.
    async fn start_encryption(&self) -> Result<(), ServerError> {
        let load = async {
            // A member with a full disk may stay out of service for long. An error means that the store is closed.
            let _ = self.store.out_of_service().wait_for(Option::is_none).await;
            self.encryption.load_keys().await
        };
        tokio::select! {
            loaded = load => loaded?,
            error = self.store.failed() => return Err(error.into()),
        }
        self.tasks.spawn("encryption", self.encryption.clone().run());
        Ok(())
    }

    /// Starts the API server. Coracle's own routes call back into it through `api` once it is ready.
    async fn start_api_server(
        &self,
        network: &Network,
        node_address: Option<SocketAddr>,
        api: watch::Receiver<Option<ApiServer>>,
        snapshots: Arc<backup::Source>,
    ) -> Result<ApiServer, ServerError> {
        let Self { config, pki, store, .. } = self;
        let kubelet_client =
            self.client_certificate("apiserver-kubelet-client", "kube-apiserver-kubelet-client", &["system:masters"])?;
        let front_proxy = pki.leaf("front-proxy-client", KeyName::FrontProxy, |ca, _, now| {
            ca.client(apiserver::aggregator::FRONT_PROXY, &[], now)
        })?;

        let forwarder = self.client_certificate("keyvalue-forwarder", "system:apiserver", &["system:masters"])?;
        let guests = guest_api::routes(guest_api::Config {
            cluster_store: store.clone(),
            guest_store: self.guest_store.clone(),
            api: api.clone(),
            tls: tls::client(forwarder, pki.trust(KeyName::Cluster), &[b"h2"], &config.clock),
            tasks: self.tasks.clone(),
        });

        let pending_api = api.clone();
        let client = move || pending_api.borrow().as_ref().map(loopback_client);
        let certificates = cluster_pki::routes(self.rotation.clone(), client);

        let cluster = Cluster {
            store: store.clone(),
            guest_store: self.guest_store.clone(),
            cluster: self.identity.cluster.clone(),
            keys: self.dirs.pki.clone(),
            network: network.clone(),
            loopback_address: Some(self.addresses.advertised.clone())
                .filter(|advertised| node_address.is_some() && reachability::is_loopback(advertised)),
            api,
            clock: config.clock.clone(),
            peers: self.peers.clone(),
        };

        let parts = Parts {
            config: apiserver::Config {
                advertised: self.addresses.local,
                service_cidrs: network.cluster.services,
                datapath: network.cluster.datapath(),
                node_ports: NODE_PORTS,
                seats: config.api_seats,
                default_toleration_seconds: config.failover.default_toleration_seconds,
                issuer: ISSUER.to_owned(),
                kubelet_tls: Some(tls::client(kubelet_client, pki.trust(KeyName::KubeletServing), &[], &config.clock)),
                has_kubelet_relays: network.cluster.backend == Backend::Tls,
                plugins: self.plugins.clone(),
                front_proxy: Some(front_proxy),
                audit: self.auditor.clone(),
                client_cas: pki.client_cas.clone(),
            },
            store: self.encryption.wrap(Arc::new(store.clone())),
            clock: config.clock.clone(),
            entropy: config.entropy.clone(),
            tasks: self.tasks.clone(),
            metrics: self.metrics.clone(),
            tokens: pki.tokens.clone(),
            extra_routes: cluster_api::routes(cluster)
                .merge(alarms::routes(store.clone(), self.guest_store.clone()))
                .merge(secret_encryption::routes(self.encryption.clone()))
                .merge(backup::routes(snapshots))
                .merge(certificates)
                .merge(guests),
        };

        // The API server waits for a quorum, which a failed store never reaches.
        tokio::select! {
            api = ApiServer::start(parts) => Ok(api?),
            error = store.failed() => Err(error.into()),
        }
    }

    /// Serves the etcd API if `--etcd-listen` is set.
    async fn serve_etcd_api(&self, network: &Network) -> Result<(), ServerError> {
        let Some(address) = self.config.etcd_listen else { return Ok(()) };
        let members = EtcdMembers::new(self.store.clone(), self.guest_store.clone(), &self.identity.cluster);
        etcd_endpoint::serve(address, &self.config, network, &self.pki, members, &self.tasks).await
    }

    /// Writes the admin kubeconfig, spawns the task that keeps it current, and returns its path.
    fn write_admin_kubeconfig(&self) -> Result<PathBuf, ServerError> {
        let path = self.config.data_dir.join("admin.kubeconfig");
        let file = AdminKubeconfig {
            path: path.clone(),
            virtual_address: self.virtual_address(),
            advertised: self.addresses.advertised.clone(),
            pki: self.pki.clone(),
            admin: self.client_certificate("admin", "kubernetes-admin", &["system:masters"])?,
        };
        let written = kubeconfig::or_keep_existing(file.write(&self.store.members(), ""), &path)?;
        self.tasks.spawn("admin-kubeconfig", file.keep_updated(written, self.store.clone(), self.config.clock.clone()));
        Ok(path)
    }

    fn run_controllers_while_leader(&self, api: ApiServer, network: &Network, node_address: Option<SocketAddr>) {
        let store = self.store.clone();
        let config = Config { listen: self.addresses.local, ..self.config.clone() };
        let pki = self.pki.clone();
        let raft = store.clone();
        let encryption = self.encryption.clone();
        let fenced_api = move |term| api.with_store(encryption.wrap(raft.fenced(term)));
        let task = leader::run(fenced_api, store, config, network.clone(), node_address, pki, self.tasks.clone());
        self.tasks.spawn_graceful("leader", task);
    }

    fn snapshot_source(
        &self,
        network: &Network,
        registry: Arc<Registry>,
        api: watch::Receiver<Option<ApiServer>>,
    ) -> Arc<backup::Source> {
        Arc::new(backup::Source {
            api: Box::new(move || api.borrow().as_ref().map(loopback_client)),
            store: self.store.clone(),
            guest_store: self.guest_store.clone(),
            encryption: self.encryption.clone(),
            registry,
            pki: self.pki.clone(),
            network: serde_json::json!(network),
            clock: self.config.clock.clone(),
            entropy: self.config.entropy.clone(),
        })
    }

    fn schedule_snapshots(&self, api: &ApiServer, source: Arc<backup::Source>) {
        let Some(schedule) = self.config.snapshots.clone() else { return };
        let server = format!("{}-{}", self.identity.short_cluster_id(), self.identity.id);
        let task = schedule.run(
            source,
            server,
            self.config.disk_budget,
            self.event_recorder(api, "snapshots"),
            self.tasks.stopping(),
        );
        self.tasks.spawn_graceful("snapshots", task);
    }

    fn apply_manifests(&self, api: &ApiServer) -> Result<(), ServerError> {
        let Some(dir) = self.config.manifests_dir.clone() else { return Ok(()) };
        let cluster = self.identity.short_cluster_id();
        let events = self.event_recorder(api, "manifests");
        let controller = manifests::Controller::new(dir, loopback_client(api), self.store.clone(), cluster, events);
        self.tasks.spawn("manifests", controller?.run());
        Ok(())
    }

    fn event_recorder(&self, api: &ApiServer, component: &'static str) -> Recorder {
        let (broadcaster, writer) = Broadcaster::new(self.config.clock.clone());
        self.tasks.spawn("events", writer);
        let source = event_recorder::Source { component, host: Some(self.config.name.clone()) };
        broadcaster.recorder(loopback_client(api), source)
    }

    /// Issues a rotating client certificate from the cluster CA. `name` identifies it in logs.
    fn client_certificate(
        &self,
        name: &'static str,
        user: &'static str,
        groups: &'static [&'static str],
    ) -> Result<Arc<RotatingCert>, ServerError> {
        Ok(self.pki.leaf(name, KeyName::Cluster, move |ca, _, now| ca.client(user, groups, now))?)
    }

    fn into_server(self, api: ApiServer, kubeconfig: PathBuf, network: Network, is_new_cluster: bool) -> Server {
        Server {
            tasks: self.tasks,
            store: self.store,
            guest_store: self.guest_store,
            api,
            pki: self.pki,
            config: self.config,
            advertised: self.addresses.advertised,
            kubeconfig,
            network,
            is_new_cluster,
            _data_dir: self.dirs.store,
        }
    }
}
