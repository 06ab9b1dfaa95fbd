//! Tasks that run only on the Raft leader: controllers, the scheduler and cluster-wide housekeeping.
//!
//! Their writes are fenced by the Raft term in which they started, and are rejected as soon as this server is no longer
//! the leader in that term. So two instances never act at once, and no leader-election Lease is needed.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use apiserver::ApiServer;
use auth::{UserInfo, keyring::KeyName};
use cluster_network::Datapath;
use cluster_pki::Pki;
use component_base::Tasks;
use controller_manager::{
    CertificateSigner, PodRange, SignError,
    framework::{Clients, WorkqueueMetrics},
};
use fs_utils::disk_budget::DiskBudget;
use futures::future::BoxFuture;
use raft::{Member, RaftStore};
use scheduler::SchedulerMetrics;
use tokio::{net::lookup_host, sync::watch};

use crate::{
    Config, Network,
    failover::workloads::{self, Role},
    is_loopback, loopback_client,
    network::{cluster_info, dns_service},
};

/// Delay before retrying a failed lookup or write.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Interval at which the DNS names of servers are resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(60);

/// Starts a task that runs for one term.
pub type LeaderTask = Arc<dyn Fn(LeaderContext) -> BoxFuture<'static, ()> + Send + Sync>;

/// The argument of a [`LeaderTask`].
pub struct LeaderContext {
    /// The API server, whose writes of objects are fenced by the term, with the registry mounted.
    pub api: ApiServer,
    /// The cluster's store.
    pub store: RaftStore,
    /// The tasks of the term.
    pub tasks: Tasks,
    /// See [`Config::disk_budget`].
    pub disk_budget: DiskBudget,
}

/// Runs the leader's tasks during each term that this server leads, until `tasks` stop. `node_address` is this
/// server's second address, if it has one. `fenced_api` returns the API server whose writes are fenced by a term.
pub async fn run(
    fenced_api: impl Fn(u64) -> ApiServer,
    store: RaftStore,
    config: Config,
    network: Network,
    node_address: Option<SocketAddr>,
    pki: Arc<Pki>,
    tasks: Tasks,
) {
    let stopping = tasks.stopping();
    let mut leadership = store.leadership();
    let mut metrics = None;
    loop {
        let term = tokio::select! {
            term = leadership.wait_for(Option::is_some) => term.ok().and_then(|term| *term),
            () = stopping.cancelled() => None,
        };
        let Some(term) = term else { return };
        tracing::info!(term, "became the leader");

        let term_tasks = tasks.child();
        let rotated = wait_for_rotation(&pki);
        let fenced = fenced_api(term);
        let role = Role::of(&config, &network);
        let virtual_ip =
            workloads::virtual_ip(role, config.failover.virtual_ip, &store, loopback_client(&fenced)).await;
        let awaits_server_node = role == Role::NoNode && config.failover.virtual_ip.is_some() && virtual_ip.is_none();
        fenced.spawn_event_expiry(&term_tasks);
        term_tasks.spawn("advertise", advertise(fenced.clone(), store.clone(), node_address));
        let cluster_info =
            publish_cluster_info(fenced.clone(), store.clone(), network.clone(), virtual_ip, pki.clone());
        term_tasks.spawn("cluster-info", cluster_info);
        term_tasks.spawn("dns-service", create_dns_service(fenced.clone(), network.dns_ip()));
        let upgrades = upgrade::controller::run(loopback_client(&fenced), store.membership(), config.clock.clone());
        term_tasks.spawn("upgrade", upgrades);

        let register = || (WorkqueueMetrics::new(fenced.metrics()), SchedulerMetrics::new(fenced.metrics()));
        let metrics = metrics.get_or_insert_with(register).clone();
        start_controllers(&fenced, &config, &network, virtual_ip, &pki, metrics, &term_tasks).await;
        if let Some(start) = &config.leader_task {
            let api = fenced.clone();
            let context =
                LeaderContext { api, store: store.clone(), tasks: term_tasks.clone(), disk_budget: config.disk_budget };
            term_tasks.spawn("site", start(context));
        }
        tokio::select! {
            // An error means that the store is closed.
            _ = leadership.wait_for(|now| *now != Some(term)) => tracing::info!(term, "no longer the leader"),
            () = rotated => tracing::info!(term, "restarting the leader's tasks to publish rotated certificates"),
            () = workloads::wait_for_server_node(loopback_client(&fenced)), if awaits_server_node => {
                tracing::info!(term, "restarting the leader's tasks to publish the virtual IP");
            }
            () = stopping.cancelled() => {}
        }
        term_tasks.drain().await;
    }
}

/// Resolves when the cluster CAs or the generation of the leaf certificates differ from those at the time of the call.
fn wait_for_rotation(pki: &Pki) -> impl Future<Output = ()> {
    let published = move || {
        let keyring = pki.keyring();
        (keyring.generation(), keyring.bundle(KeyName::Cluster))
    };
    let mut installed = pki.subscribe();
    let before = published();
    // `pki` owns the sender, so there is no error.
    async move { drop(installed.wait_for(|()| published() != before).await) }
}

/// Keeps the endpoints of the `kubernetes` Service pointed at the healthy servers.
async fn advertise(api: ApiServer, store: RaftStore, node_address: Option<SocketAddr>) {
    let mut changes = store.membership();
    let mut alarms = store.keyspace().alarm_changes();
    loop {
        changes.mark_unchanged();
        alarms.mark_unchanged();

        let mut addresses = Vec::new();
        let mut failed = false;
        let mut has_names = false;
        for Member { id, server, .. } in store.members().into_iter().filter(|member| !member.silent && !member.corrupt)
        {
            if let Some(address) = node_address.filter(|_| id == store.id() && is_loopback(&server.api_address)) {
                addresses.push(address);
                continue;
            }

            // A server may advertise a host name, but endpoints need IPs.
            has_names |= server.api_address.parse::<SocketAddr>().is_err();
            match lookup_host(&server.api_address).await {
                Ok(resolved) => addresses.extend(resolved.min_by_key(SocketAddr::is_ipv6)),
                Err(error) => {
                    tracing::warn!(server = server.api_address, %error, "failed to resolve server address");
                    failed = true;
                }
            }
        }

        // Keep the old endpoints instead of leaving the Service with none.
        if !addresses.is_empty()
            && let Err(error) = api.advertise(&addresses).await
        {
            tracing::warn!(%error, "failed to update the kubernetes Service");
            failed = true;
        }

        tokio::select! {
            store_open = wait_for_change(&mut changes, failed) => if !store_open { return },
            () = api.wait_for_service_deletion(), if !failed => {}
            () = tokio::time::sleep(RESOLVE_INTERVAL), if has_names => {}
            // An error means that the store is closed, which the first branch also detects.
            Ok(()) = alarms.changed() => {}
        }
    }
}

/// Waits for a membership change, or for the retry delay if `failed`. Returns `false` once the store is closed.
async fn wait_for_change(changes: &mut watch::Receiver<Vec<Member>>, failed: bool) -> bool {
    tokio::select! {
        changed = changes.changed() => changed.is_ok(),
        () = tokio::time::sleep(RETRY_DELAY), if failed => true,
    }
}

/// Publishes the network settings, server URLs and keyring version in a ConfigMap that joining hosts may read.
async fn publish_cluster_info(
    api: ApiServer,
    store: RaftStore,
    network: Network,
    virtual_ip: Option<IpAddr>,
    pki: Arc<Pki>,
) {
    let mut changes = store.membership();
    let mut published = None;
    loop {
        let mut data = cluster_info::data(&network, &changes.borrow_and_update());
        data.insert(cluster_info::KEYRING_VERSION_KEY.to_owned(), pki.keyring().version().to_string());
        data.insert(api_client::node_liveness::METERED_LEASES_KEY.to_owned(), "true".to_owned());
        data.extend(virtual_ip.map(|ip| (cluster_info::VIRTUAL_IP_KEY.to_owned(), ip.to_string())));
        let mut failed = false;
        if published.as_ref() != Some(&data) {
            match cluster_info::publish(&api, &data).await {
                Ok(()) => published = Some(data),
                Err(error) => {
                    tracing::warn!(%error, "failed to publish the cluster info");
                    failed = true;
                }
            }
        }

        if !wait_for_change(&mut changes, failed).await {
            return;
        }
    }
}

async fn create_dns_service(api: ApiServer, dns_ip: IpAddr) {
    while let Err(error) = dns_service::ensure(&api, dns_ip).await {
        tracing::warn!(%error, "failed to create the kube-dns Service; retrying");
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Starts the controllers and the scheduler as in-process clients of the API server.
async fn start_controllers(
    api: &ApiServer,
    config: &Config,
    network: &Network,
    virtual_ip: Option<IpAddr>,
    pki: &Arc<Pki>,
    (workqueues, scheduling): (WorkqueueMetrics, SchedulerMetrics),
    tasks: &Tasks,
) {
    let server = api.clone();
    let as_user = move |name: String, groups: Vec<String>| {
        kube::Client::new(server.client_for(UserInfo { name, groups, ..UserInfo::default() }), "default")
    };
    let authenticated = vec!["system:authenticated".to_owned()];
    let client = as_user("system:kube-scheduler".to_owned(), authenticated.clone());
    let ingress = ingress_controller::Config {
        client: as_user(ingress_controller::USER.to_owned(), authenticated),
        clock: config.clock.clone(),
        enabled: config.ingress_controller,
        settings: config.ingress.clone(),
        virtual_ip,
    };

    let controllers = controller_manager::Config {
        clients: Clients::new(move |identity| as_user(identity.name, identity.groups)),
        clock: config.clock.clone(),
        entropy: config.entropy.clone(),
        metrics: workqueues,
        root_ca: pki.keyring().bundle(KeyName::Cluster),
        network: network.cluster,
        pod_range: Some(PodRange {
            cidrs: network.cluster.pods,
            node_mask: network.node_mask,
            on_demand: network.cluster.datapath() == Datapath::Kernel,
        }),
        signer: Some(Arc::new(Signer(pki.clone()))),
        node_grace_periods: config.failover.node_grace_periods,
        virtual_ip: virtual_ip.map(|ip| SocketAddr::new(ip, config.listen.port())),
        memory_bytes: config.memory_bytes,
    };
    controller_manager::run(controllers, tasks).await;
    scheduler::run(
        scheduler::Config { client, clock: config.clock.clone(), entropy: config.entropy.clone(), metrics: scheduling },
        tasks,
    )
    .await;
    ingress_controller::start(ingress, tasks);
}

/// Signs CSRs for the certificate controllers.
struct Signer(Arc<Pki>);

impl CertificateSigner for Signer {
    fn sign(
        &self,
        signer_name: &str,
        request: &str,
        usages: &[String],
        seconds: Option<i64>,
    ) -> Result<String, SignError> {
        let name =
            if signer_name == "kubernetes.io/kubelet-serving" { KeyName::KubeletServing } else { KeyName::Cluster };
        let ca = self.0.keyring().ca(name).map_err(SignError::new)?;
        ca.sign_request(request, usages, seconds, self.0.clock.now()).map_err(SignError::new)
    }
}
