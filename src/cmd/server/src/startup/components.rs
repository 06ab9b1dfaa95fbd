//! The steps that start the components around the API server.

use std::{net::SocketAddr, sync::Arc};

use apiserver::ApiServer;
use auth::keyring::KeyName;
use event_recorder::{Broadcaster, Recorder};
use fleet_hub::Hub;
use registry::Registry;
use tokio::sync::watch;

use super::Startup;
use crate::{
    Config, Network, ServerError,
    failover::{self, holder::Holder, workloads::Role},
    image_registry, leader, loopback_client,
    peers::REGISTRY_ALPN,
    snapshot::Scheduling,
};

impl Startup {
    pub(super) fn open_registry(&self) -> Arc<Registry> {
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

    /// Loads the keys that the API server needs to read Secrets, and spawns the task that rotates them.
    pub(super) async fn start_encryption(&self) -> Result<(), ServerError> {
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

    pub(super) fn start_failover(
        &self,
        api: &ApiServer,
        network: &Network,
        holder: Option<Holder>,
        is_new_cluster: bool,
    ) {
        if let Some(holder) = holder {
            let role = Role::of(&self.config, network);
            let task = holder.run(role, self.store.clone(), loopback_client(api), self.tasks.clone());
            self.tasks.spawn_graceful("virtual-ip", task);
        }
        if let Some(is_enabled) = self.config.failover.fast_failover.or(is_new_cluster.then_some(true)) {
            self.tasks.spawn("fast-failover", failover::set_fast_failover(loopback_client(api), is_enabled));
        }
    }

    pub(super) fn run_controllers_while_leader(
        &self,
        api: ApiServer,
        network: &Network,
        node_address: Option<SocketAddr>,
    ) {
        let store = self.store.clone();
        let config = Config { listen: self.addresses.local, ..self.config.clone() };
        let pki = self.pki.clone();
        let raft = store.clone();
        let encryption = self.encryption.clone();
        let fenced_api = move |term| api.with_store(encryption.wrap(raft.fenced(term)));
        let task = leader::run(fenced_api, store, config, network.clone(), node_address, pki, self.tasks.clone());
        self.tasks.spawn_graceful("leader", task);
    }

    pub(super) fn snapshot_source(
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

    pub(super) fn snapshot_routes(&self, source: Arc<backup::Source>) -> axum::Router {
        let dir = match &self.config.snapshots {
            Scheduling::Off => self.config.data_dir.join(backup::DEFAULT_DIR),
            Scheduling::Configured(schedule) | Scheduling::Default(schedule) => schedule.dir.clone(),
        };
        let server = self.snapshot_name();
        let on_site =
            backup::on_site_routes(source.clone(), dir, &server, self.config.disk_budget, self.tasks.stopping());
        backup::routes(source).merge(on_site)
    }

    /// Identifies this server in the names of its snapshots.
    fn snapshot_name(&self) -> String {
        format!("{}-{}", self.identity.short_cluster_id(), self.identity.id)
    }

    pub(super) fn schedule_snapshots(&self, api: &ApiServer, source: Arc<backup::Source>) {
        let server = self.snapshot_name();
        let budget = self.config.disk_budget;
        let events = || self.event_recorder(api, "snapshots");
        let stopping = self.tasks.stopping();
        let task = match self.config.snapshots.clone() {
            Scheduling::Off => return,
            Scheduling::Configured(schedule) => schedule.run(source, server, budget, events(), stopping),
            Scheduling::Default(schedule) => schedule.run_by_default(source, server, budget, events(), stopping),
        };
        self.tasks.spawn_graceful("snapshots", task);
    }

    pub(super) fn hub(&self, api: &ApiServer, registry: Arc<Registry>) -> Arc<Hub> {
        let pki = self.pki.clone();
        Hub::new(fleet_hub::Config {
            api: api.clone(),
            store: self.store.clone(),
            registry,
            tunnels: self.tunnels.clone(),
            rotations: pki.subscribe(),
            cas: Box::new(move || pki.keyring().bundle(KeyName::Cluster)),
            clock: self.config.clock.clone(),
            entropy: self.config.entropy.clone(),
            tasks: self.tasks.clone(),
        })
    }

    pub(super) fn apply_manifests(&self, api: &ApiServer) -> Result<(), ServerError> {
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
}
