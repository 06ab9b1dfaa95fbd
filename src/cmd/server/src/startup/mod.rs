//! The start-up sequence of a server. [`run`] lists the steps in order.

mod api;
mod components;
mod listeners;
mod store;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use apiserver::{ApiServer, audit::Auditor};
use auth::keyring::KeyName;
use cluster_pki::{Pki, Rotation};
use component_base::{Clock, SystemClock, Tasks, metrics::Metrics};
use fs_utils::data_dir;
use futures::FutureExt;
use guest_store::GuestStore;
use raft::RaftStore;
use reverse_tunnel::Tunnels;
use secret_encryption::Encryption;
use storage::StoreError;
use tokio::sync::{SetOnce, watch};

use self::{
    listeners::{Addresses, bind},
    store::{Directories, check_reachable, load_or_create_identity, open_or_rebuild_store, recover_keyring},
};
use crate::{
    Config, Network, NodeSetup, OnWaiting, Server, ServerError,
    failover::holder::{self, Holder},
    identity::Identity,
    image_registry, kubeconfig, migrations,
    network::{cluster_info, migration, record::Record},
    peers::{ENCRYPTION_ALPN, GUEST_STORE_ALPN, KEYRING_ALPN, Peers},
    rebuild::{Rebuild, roster},
    stored_time::StoredTime,
};

/// Delay before the cluster info is read again from an unavailable store.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often a server whose clock is not synchronized requests the time of the others.
const TIME_INTERVAL: Duration = Duration::from_secs(60);

/// Everything that must be shut down if start-up fails or is cancelled.
#[derive(Default)]
pub struct Cleanup {
    pub tasks: Tasks,
    /// The store, once it is open, and the lock on its directory.
    store: OnceLock<(RaftStore, Arc<Rebuild>)>,
    guest_store: SetOnce<Arc<GuestStore>>,
}

impl Cleanup {
    /// Resolves if a store fails or must be rebuilt. Start-up would otherwise wait for it indefinitely.
    pub async fn store_failed(&self) -> ServerError {
        let guest_store = self.guest_store.wait().await;
        let Some((store, rebuild)) = self.store.get() else { return std::future::pending().await };
        tokio::select! {
            error = store.failed() => error.into(),
            error = rebuild.watch(store, guest_store) => error,
        }
    }

    /// Stops the tasks, then closes the stores. Returns the error to report for the start-up that `error` has ended.
    pub async fn shut_down(&self, error: ServerError) -> ServerError {
        self.tasks.drain().await;
        if let Some(guest_store) = self.guest_store.get() {
            guest_store.close().await;
        }

        let Some((store, rebuild)) = self.store.get() else { return error };
        store.close().await;
        rebuild.after_failure(error)
    }
}

/// Starts a server, and registers what it starts with `cleanup`. See [`Server::start_with_node`] for `on_waiting`.
pub async fn run(config: Config, cleanup: &Cleanup, on_waiting: OnWaiting) -> Result<Server, ServerError> {
    let issuers = cluster_pki::issuers(&config.service_account_issuers);
    let plugins = Arc::new(auth_plugins::Plugins::load(&config.auth, &issuers)?);

    // Bind first, so that nothing on disk is touched if another process has the port.
    let (listener, addresses) = bind(&config).await?;
    let auditor = config.audit.as_ref().map(|audit| Auditor::open(audit, config.clock.clone(), config.entropy.clone()));
    let auditor = auditor.transpose()?;

    backup::finish_interrupted_restore(&config.data_dir.join(data_dir::SERVER))?;
    let is_new_cluster = config.join.is_none() && !data_dir::has_server_state(&config.data_dir);
    let new_network = is_new_cluster.then(|| config.network.choose(&*config.host)).transpose()?;
    if let Some(network) = &new_network {
        holder::check_cidrs(&config, network)?;
    }
    let holder = config
        .failover
        .virtual_ip
        .map(|ip| Holder::open(ip, data_dir::has_server_state(&config.data_dir)))
        .transpose()?;

    let dirs = Directories::open(&config)?;
    let identity = load_or_create_identity(&config, &dirs, &addresses, new_network).await?;
    let record = Record::read(&dirs.server);
    if let Some(record) = &record {
        config.network.adopt(record.network.clone())?;
    }
    let stored_time = StoredTime::read(&dirs.server);
    server_time::start_server(identity.id, stored_time.lower_bound(SystemClock.now(), &dirs.store.database()));
    let pki = Pki::open(&dirs.pki, &issuers, &config.clock, config.entropy.clone())?;

    let (store, peers, rebuild) =
        open_or_rebuild_store(&config, &dirs, &addresses, &pki, identity, &on_waiting).await?;
    cleanup.store.get_or_init(|| (store.clone(), rebuild.clone()));
    let mut identity = rebuild.identity.clone();
    check_reachable(&store, &addresses, &identity)?;
    peers.follow(store.membership());
    identity.mark_store_opened(&dirs.server)?;
    cleanup.tasks.spawn("roster", roster::keep_updated(dirs.server.clone(), identity.clone(), store.membership()));
    let key_peers = peers.connector(ENCRYPTION_ALPN);
    let encryption = Encryption::open(&dirs.server, store.clone(), key_peers, config.entropy.clone())?;
    let rotation = Rotation::new(pki.clone(), store.clone(), peers.connector(KEYRING_ALPN));
    recover_keyring(&dirs, &identity, &pki, &store, rotation.clone()).await?;
    let tunnels = Arc::new(Tunnels::with_peers(peers.tunnel_dialer(identity.id)));

    let metrics = Metrics::new();
    store.register(&metrics);
    let guest_store = GuestStore::start(guest_store::Config {
        cluster_store: store.clone(),
        encryption: encryption.clone(),
        data_dir: dirs.store.clone(),
        cluster: identity.cluster.clone(),
        server: addresses.member(&config),
        connect: peers.connector(GUEST_STORE_ALPN),
        runtime: config.guest_raft_runtime,
        keyvalue: config.keyvalue,
        sqlite: config.sqlite,
        disk_budget: config.disk_budget,
        clock: config.clock.clone(),
        entropy: config.entropy.clone(),
        metrics: metrics.clone(),
    });
    // This is the only call.
    let _ = cleanup.guest_store.set(guest_store.clone());

    // Raft peers share the port with API clients, so it is served before the API server exists.
    let startup = Startup {
        config,
        plugins,
        addresses,
        dirs,
        identity,
        rebuild,
        pki,
        peers,
        tunnels,
        rotation,
        store,
        guest_store,
        encryption,
        metrics,
        auditor,
        tasks: cleanup.tasks.clone(),
    };
    startup.keep_time(stored_time);
    let (api_ready, pending_api) = watch::channel(None);
    let registry = startup.open_registry();
    let (api_tls, pending_api_tls) = watch::channel(None);
    let dispatcher = startup.accept_connections(listener, pending_api.clone(), pending_api_tls, registry.clone());

    // A learner that has no log yet knows no members.
    let needs_peers = startup.store.members().len() != 1;
    if needs_peers && record.is_none() {
        on_waiting(None);
    }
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
    if needs_peers && record.migrating_from.is_none() {
        on_waiting(Some(startup.node_setup(network)));
    }

    startup.wait_for_leader().await;
    startup.tasks.spawn("keyring", startup.rotation.clone().catch_up().map(drop));
    startup.start_encryption().await?;
    startup.migrate_objects().await;
    let snapshots = startup.snapshot_source(network, registry.clone(), pending_api.clone());
    let api = startup.start_api_server(network, node_address, pending_api, snapshots.clone()).await?;
    migration::reconcile(&record, &startup.dirs.server, &api, &startup.store).await?;
    let api = image_registry::mount(&api, &registry, startup.config.compile_service.clone());
    let hub = dispatcher.hub.get_or_init(|| startup.hub(&api, registry.clone())).clone();
    api_ready.send_replace(Some(api.with_mount(fleet::protocol::PROXY_PATH, hub.proxy())));
    startup.tasks.spawn("registry", registry.run_maintenance());
    startup.start_failover(&api, network, holder, is_new_cluster);

    startup.serve_etcd_api(network).await?;
    let kubeconfig = startup.write_admin_kubeconfig()?;
    if startup.config.api_only {
        tracing::warn!("running only the API; no workload is started, replaced or scaled until --api-only is removed");
    } else {
        startup.run_controllers_while_leader(api.clone(), network, node_address);
        startup.apply_manifests(&api)?;
    }
    startup.schedule_snapshots(&api, snapshots);
    Ok(startup.into_server(api, kubeconfig, record.network, is_new_cluster))
}

/// The state shared by the steps that follow the opening of the store.
struct Startup {
    config: Config,
    plugins: Arc<auth_plugins::Plugins>,
    addresses: Addresses,
    dirs: Directories,
    identity: Identity,
    rebuild: Arc<Rebuild>,
    pki: Arc<Pki>,
    peers: Arc<Peers>,
    tunnels: Arc<Tunnels>,
    rotation: Arc<Rotation>,
    store: RaftStore,
    guest_store: Arc<GuestStore>,
    encryption: Arc<Encryption>,
    metrics: Metrics,
    auditor: Option<Arc<Auditor>>,
    tasks: Tasks,
}

impl Startup {
    /// Follows the time of the other servers, and stores it for the next boot.
    fn keep_time(&self, stored_time: StoredTime) {
        let store = self.store.clone();
        let peers = self.peers.clone();
        let id = self.identity.id;
        let others = move || {
            let others = store.members().into_iter().filter(|member| member.id != id);
            let urls = others.map(|member| format!("https://{}", peers.address(member.id, &member.server)));
            urls.filter_map(|url| url.parse().ok()).collect()
        };
        let follow = server_time::follow(others, self.pki.trust(KeyName::Cluster), TIME_INTERVAL);
        self.tasks.spawn("server-time", follow.map(drop));
        self.tasks.spawn("stored-time", stored_time.keep_updated(self.store.clone()));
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

    /// Continues in the background after a failure, because the API is needed to repair a store that rejects writes.
    async fn migrate_objects(&self) {
        if let Err(error) = migrations::run(&self.store).await {
            tracing::warn!(%error, "failed to migrate the stored objects; retrying");
            self.tasks.spawn("migrations", migrations::retry(self.store.clone()));
        }
    }

    fn node_setup(&self, network: &Network) -> NodeSetup {
        NodeSetup {
            pki: self.pki.clone(),
            servers: kubeconfig::urls(&self.addresses.advertised, &self.store.members()),
            fallback: self.addresses.node_fallback(),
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

    fn into_server(self, api: ApiServer, kubeconfig: PathBuf, network: Network, is_new_cluster: bool) -> Server {
        Server {
            tasks: self.tasks,
            store: self.store,
            guest_store: self.guest_store,
            api,
            pki: self.pki,
            config: self.config,
            node_fallback: self.addresses.node_fallback(),
            advertised: self.addresses.advertised,
            kubeconfig,
            network,
            is_new_cluster,
            rebuild: self.rebuild,
        }
    }
}
