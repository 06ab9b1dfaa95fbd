//! The agent role. It starts, in order: the node's [`identity`] and its connection pool to the servers, its claim
//! on the Node, the offline cache, its socket for the runtime's calls, the tunnel to other nodes, the runtime process,
//! DNS, the service proxy and the kubelet.

mod claim;
mod connectivity;
mod guest_data;
mod ipc;
mod kubelet_tunnel;
mod local_server;
mod network;
mod registry_relay;
mod repair_report;
mod runtime_process;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use api_client::node_liveness::NameInUse;
use apimachinery::load_balancer::{Offer, port_name};
use cluster_network::{ClusterNetwork, Datapath};
use component_base::{SharedClock, SharedEntropy, Tasks, metrics::Metrics};
use component_helpers::{wasm_isolation, wasm_only};
use fs_utils::{data_dir, state_files};
use futures::{FutureExt, future::BoxFuture};
use node_client::offline_cache::{self, LineCodec, OfflineCache, SERVER_WAIT};
use node_peers::Peers;
use runtime_ipc::{RuntimeConfig, rpc};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use claim::HostId;
use claim::{Claimant, Gate};
pub use local_server::LocalServer;
pub use network::{
    ingress::IngressConfig,
    teardown::{HostNetwork, TeardownError},
};
pub use node_client::{
    DataDir, DataDirError,
    identity::{self, Credentials, Identity, JoinConfig, JoinError},
};
pub use repair_report::REPAIRS_ANNOTATION;
pub use runtime_process::{RuntimeCommand, RuntimeProcess, RuntimeProcessError};

/// How long [`check_copied_data_dir`] waits for a server. It is spent once per copy.
const COPY_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The agent's configuration.
#[derive(Clone)]
pub struct Config {
    /// The locked data directory.
    pub data_dir: Arc<DataDir>,
    /// The node's credentials and API client.
    pub identity: Arc<Identity>,
    /// The server in the same process, if there is one.
    pub local_server: Option<LocalServer>,
    /// The kubelet's settings. For the built-in runtime, `image_archive_dir` defaults to `images` in the data
    /// directory.
    pub kubelet: kubelet::Options,
    /// The `coracle` binary, which is started again as the runtime.
    pub executable: PathBuf,
    /// Whether this process is the trial of an upgrade, which must write nothing that the previous release cannot use.
    pub is_trial: bool,
    /// Overrides the Node's `spec.podCIDR`.
    pub pod_cidr: Option<String>,
    /// The IP on which NodePorts listen.
    pub node_ip: IpAddr,
    /// The second IP of a dual-stack node.
    pub node_ipv6: Option<Ipv6Addr>,
    /// The cluster's CIDRs and network backend.
    pub network: ClusterNetwork,
    /// The IP of the cluster DNS.
    pub dns_address: IpAddr,
    /// The cluster domain.
    pub cluster_domain: String,
    /// The CRI socket of an external runtime, used instead of the built-in one.
    pub runtime_endpoint: Option<PathBuf>,
    /// The settings of the built-in runtime. The agent adds the Pod CIDR and the MTU.
    pub runtime: RuntimeConfig,
    /// Whether the node downloads the machine code of large Wasm binaries from the servers.
    pub remote_compilation: bool,
    /// Enables the offline cache, which lets Pods start without an API server.
    pub remember_cluster: bool,
    /// Whether the node searches the local subnets for servers when it reaches none.
    pub lan_discovery: bool,
    /// Whether the node serves Services of type LoadBalancer.
    pub load_balancer: bool,
    /// The `--virtual-ip` of the server in the same process. Without it, the node uses that of the cluster info.
    pub server_virtual_ip: Option<IpAddr>,
    /// The options of the ingress proxy, or `None` if it is disabled.
    pub ingress: Option<IngressConfig>,
    /// Whether the node probes silent peers and avoids their endpoints.
    pub peer_health: bool,
    /// The time that the Pods get to stop when the node shuts down.
    pub shutdown_grace_period: Duration,
    /// Whether stopping the agent also stops the runtime and all Pods, and removes the node's network.
    pub end_runtime: bool,
    /// The host's `resolv.conf`.
    pub resolv_conf: PathBuf,
    /// The wall clock.
    pub clock: SharedClock,
    /// The source of randomness.
    pub entropy: SharedEntropy,
}

/// Errors from starting the agent.
#[derive(Debug, thiserror::Error)]
pub enum AgentError {
    /// The data directory cannot be opened.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The node cannot join the cluster.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// Another host runs as the Node.
    #[error(transparent)]
    NameInUse(#[from] NameInUse),
    /// A long-lived task panicked.
    #[error(transparent)]
    Panic(#[from] component_base::Panic),
    /// Shutdown was requested during start-up. This is not a failure.
    #[error("start-up was cancelled")]
    Cancelled,
    /// The host cannot run the kernel datapath.
    #[error(transparent)]
    NodeNetwork(#[from] node_network::Error),
    /// The runtime does not start.
    #[error(transparent)]
    Runtime(#[from] RuntimeProcessError),
    /// The cluster domain is invalid.
    #[error(transparent)]
    ClusterDomain(#[from] dns::InvalidDomain),
    /// The DNS server cannot be bound.
    #[error("failed to listen for cluster DNS: {0}")]
    DnsListen(#[source] std::io::Error),
    /// The kubelet does not start.
    #[error(transparent)]
    Kubelet(#[from] kubelet::KubeletError),
}

/// A running agent.
pub struct Agent {
    tasks: Tasks,
    identity: Arc<Identity>,
    /// `None` until all components have started.
    kubelet: Option<kubelet::Kubelet>,
    peers: Peers,
    node_state: watch::Sender<network::virtual_ip::NodeState>,
    shutdown_grace_period: Duration,
    ends_runtime: bool,
    /// Makes the supervisor terminate the runtime when it stops.
    terminate_runtime: CancellationToken,
    /// Whether stopping also removes the kernel datapath from the host.
    tears_down_network: bool,
    gate: Gate,
    cri_socket: PathBuf,
    data_dir: Arc<DataDir>,
}

impl Agent {
    /// Starts all components. The Node registers in the background. Start-up may have to wait for a server or for
    /// another host's Lease, and gives up if `cancel` resolves meanwhile.
    ///
    /// # Errors
    /// If another host runs as the Node or a component fails to start, or with [`AgentError::Cancelled`]. Components
    /// that have started are stopped.
    // Boxed, because an `async fn` is recompiled in every crate that awaits it.
    pub fn start(config: Config, cancel: BoxFuture<'static, ()>) -> BoxFuture<'static, Result<Self, AgentError>> {
        async move {
            let api = client_selector(&config).into_client();
            let claimant = Claimant::new(
                api.clone(),
                config.identity.node_name(),
                Some(config.node_ip),
                config.data_dir.path(),
                config.local_server.clone(),
                &*config.entropy,
            );
            let annotations = claimant.annotations();

            let agent = Self {
                tasks: Tasks::new(),
                identity: config.identity.clone(),
                kubelet: None,
                peers: Peers::default(),
                node_state: watch::Sender::default(),
                shutdown_grace_period: config.shutdown_grace_period,
                ends_runtime: config.end_runtime,
                terminate_runtime: CancellationToken::new(),
                tears_down_network: config.end_runtime && config.network.datapath() == Datapath::Kernel,
                gate: claimant.gate(),
                cri_socket: config
                    .runtime_endpoint
                    .clone()
                    .unwrap_or_else(|| config.data_dir.path().join(data_dir::CRI_SOCKET)),
                data_dir: config.data_dir.clone(),
            };
            let is_cold_start = network::host::lacks_kernel_datapath(config.network);
            network::virtual_ip::start(&config, agent.node_state.subscribe(), &agent.tasks);
            let started = async {
                tokio::select! {
                    claimed = agent.claim_node(claimant, config.lan_discovery) => claimed?,
                    panic = agent.tasks.role_failed() => return Err(panic.into()),
                    () = cancel => return Err(AgentError::Cancelled),
                }
                agent.start_components(config, agent.gate.client(api), annotations).await
            };

            match started.await {
                Ok((kubelet, peers)) => Ok(Self { kubelet: Some(kubelet), peers, ..agent }),
                // Peers would take a leftover Pod network for that of a stopped agent, and send traffic to it.
                Err(error) if is_cold_start => {
                    Self { ends_runtime: true, tears_down_network: true, ..agent }.stop().await;
                    Err(error)
                }
                Err(error) => {
                    agent.stop().await;
                    Err(error)
                }
            }
        }
        .boxed()
    }

    /// Returns once the node is admitted, or has to start offline.
    async fn claim_node(&self, claimant: Claimant, lan_discovery: bool) -> Result<(), NameInUse> {
        // Reaching a server may take a renewed certificate or a new address.
        self.identity.clone().spawn_maintenance(self.gate.client(self.identity.client()), &self.tasks);
        if lan_discovery {
            self.tasks.spawn("lan-discovery", self.identity.clone().discover_servers());
        }

        let offline_after = claimant.may_start_offline().then_some(SERVER_WAIT);
        if offline_after.is_none() {
            tracing::warn!("another host had this node's name at the last start; waiting for a server to check again");
        }
        self.tasks.spawn("claim", claimant.run());
        self.gate.wait_for_start(offline_after).await
    }

    async fn start_components(
        &self,
        config: Config,
        api: kube::Client,
        initial_annotations: BTreeMap<String, String>,
    ) -> Result<(kubelet::Kubelet, Peers), AgentError> {
        let tasks = &self.tasks;
        config.data_dir.warn_if_noexec();
        let node_name = config.identity.node_name().to_owned();
        let server_wait = if self.gate.is_offline() { Duration::ZERO } else { SERVER_WAIT };
        let connectivity = Arc::new(connectivity::Connectivity::default());
        let api = connectivity.observe(api);
        let cache = open_offline_cache(&config, api.clone(), server_wait, tasks);
        let client = cache.as_ref().map_or_else(|| api.clone(), OfflineCache::client);
        let uncached = client_selector(&config);
        tasks.spawn("connectivity", connectivity.clone().run(uncached.clone().into_client(), node_name.clone()));
        let serving = config.identity.serving();
        let offer = watch::Sender::new(offer(&config));
        let network = network::Context::start(&config, client.clone(), tasks);
        network::host::start(&network, tasks).await?;
        let runtime_root = config.data_dir.path().join(data_dir::RUNTIME);
        let agent_socket = ipc::start(&runtime_root, uncached, connectivity, config.entropy.clone(), tasks);
        let tunnel = network::tunnel::start(&network, &config, agent_socket.clone(), tasks);

        if let Err(error) = kubelet::prepare_tmpfs(&config.data_dir.path().join(data_dir::KUBELET)) {
            tracing::error!(%error, "failed to set up the tmpfs for secret volumes");
        }
        let runtime_socket = match config.runtime_endpoint {
            Some(_) => None,
            None => {
                let registry_socket = runtime_root.join(registry_relay::SOCKET);
                if let Err(error) = registry_relay::start(&registry_socket, &config, self.gate.clone(), tasks) {
                    tracing::error!(%error, "this node cannot pull from the cluster registry");
                }
                tasks.spawn("ingress-ips", network::ingress_ips::publish(network.clone(), runtime_root.clone()));
                let command = RuntimeCommand {
                    executable: config.executable.clone(),
                    socket: self.cri_socket.clone(),
                    registry_socket,
                    root: runtime_root,
                    end_containers: config.end_runtime,
                    config: RuntimeConfig {
                        pod_cidr: config.pod_cidr.clone(),
                        kernel_pod_mtu: network.kernel_pod_mtu(),
                        ..config.runtime.clone()
                    },
                };
                let process = RuntimeProcess::ensure(command).await?;
                tasks.spawn_graceful(
                    "runtime-process",
                    process.supervise(tasks.stopping(), self.terminate_runtime.clone()),
                );
                Some(rpc::runtime_socket(&self.cri_socket))
            }
        };

        let runtime_dir = config.data_dir.path().join(data_dir::RUNTIME);
        tasks.spawn("repair-report", repair_report::run(kube::Api::all(api), node_name.clone(), runtime_dir));

        let dns = network::cluster_dns::start(&network, &config, tasks)?;

        let metrics = Metrics::new();
        metrics.register_process(apimachinery::VERSION);
        config.identity.pool().metrics().register(&metrics);

        let load_balancer = config.load_balancer.then(|| offer.subscribe());
        network::services::start(
            &network,
            dns,
            offer,
            runtime_socket,
            network::tunnel::proxy_mesh(&tunnel),
            &metrics,
            tasks,
        );

        if let Some(cache) = cache.clone() {
            tasks.spawn("ingress-keys", network::erase_ingress_keys(cache, network.serves_ingress.clone()));
        }
        let ingress = config.ingress.clone().map(|ingress| {
            network::ingress::start(&network, ingress, &tunnel, self.node_state.subscribe(), &metrics, tasks)
        });

        let has_listed_pods = Arc::new(move || cache.as_ref().is_none_or(|cache| cache.has_listed_pods()));
        let network_policy = network::policy::start(&network, config.dns_address, has_listed_pods.clone(), tasks);

        let serves_ingress = if ingress.is_some() { network.serves_ingress.clone() } else { watch::channel(false).1 };
        let image_archive_dir = image_archive_dir(&config);
        let mut options = kubelet::Options { image_archive_dir, ..config.kubelet };
        if config.runtime_endpoint.is_none() && confinement::has_mount_namespaces() {
            options.registration.labels.insert(wasm_isolation::LABEL.to_owned(), wasm_isolation::VALUE.to_owned());
        }
        if config.runtime_endpoint.is_none() && !rustix::process::geteuid().is_root() {
            options.registration.labels.insert(wasm_only::LABEL.to_owned(), wasm_only::VALUE.to_owned());
        }

        let kubelet = kubelet::Config {
            options,
            node_name,
            node_ip: config.node_ip,
            node_ipv6: config.node_ipv6,
            root_dir: config.data_dir.path().join(data_dir::KUBELET),
            is_trial: config.is_trial,
            volumes_dir: config.data_dir.path().join("volumes"),
            client,
            watches: network.watches.clone(),
            has_listed_pods,
            cri_socket: self.cri_socket.clone(),
            agent_socket,
            tls: serving,
            cluster_dns: vec![config.dns_address],
            cluster_domain: config.cluster_domain,
            host_dns: network::cluster_dns::host_dns(config.resolv_conf),
            load_balancer,
            ingress,
            initial_annotations,
            listen_port: cni::listen_port,
            tunnel: network::tunnel::kubelet_handler(tunnel),
            network_policy,
            traffic: network.traffic.clone(),
            peer_report: network.peers.report(),
            version: apimachinery::VERSION.to_owned(),
            log_bytes_max: kubelet::config::LOG_BYTES_MAX,
            log_files_max: kubelet::config::LOG_FILES_MAX,
            clock: config.clock,
            entropy: config.entropy,
            metrics,
        };
        let kubelet = kubelet::start(kubelet, tasks).await?;
        // A host with a server accepts connections anyway.
        if config.local_server.is_none() {
            let pool = config.identity.pool().clone();
            tasks.spawn(
                "kubelet-tunnel",
                kubelet_tunnel::maintain(pool, kubelet.address, self.gate.clone(), tasks.clone()),
            );
        }
        self.node_state.send_modify(|node| node.serves_ingress = Some(serves_ingress));
        Ok((kubelet, network.peers))
    }

    /// Lets this host take the virtual IP from another one, if its server is the leader.
    pub fn set_ready(&self) {
        self.node_state.send_modify(|node| node.is_ready = true);
    }

    /// Waits until the Pods that stopped with the node are no longer shown as ready. See
    /// [`kubelet::Kubelet::readiness_reported`].
    pub async fn readiness_reported(&self) {
        if let Some(kubelet) = &self.kubelet {
            kubelet.readiness_reported().await;
        }
    }

    /// Resolves with the error if another host has taken over the Node, or a long-lived task has panicked. The agent
    /// must then be stopped.
    pub async fn failed(&self) -> AgentError {
        tokio::select! {
            rejection = self.gate.rejected() => rejection.into(),
            panic = self.tasks.role_failed() => panic.into(),
        }
    }

    /// Takes the Pods out of their Services and stops them gracefully. They restart with the next agent.
    pub async fn shut_down_pods(&self) {
        self.node_state.send_replace(network::virtual_ip::NodeState::draining());
        let has_peers = self.peers.nodes().borrow().iter().count() > 1;
        if let Some(kubelet) = &self.kubelet {
            kubelet.shut_down_pods(self.shutdown_grace_period, has_peers).await;
        }
    }

    /// Stops all components, but leaves the runtime, the Pods and the network to the next agent.
    pub async fn detach(self) {
        Self { ends_runtime: false, tears_down_network: false, ..self }.stop().await;
    }

    /// Stops all components and waits for them. If another host runs as the Node, it stops the Pods too.
    pub async fn stop(self) {
        if self.ends_runtime {
            self.terminate_runtime.cancel();
        }
        self.tasks.drain().await;
        self.identity.disconnect();
        if self.gate.rejection().is_some() {
            kubelet::stop_all_pods(&self.cri_socket).await;
            if let Err(error) = offline_cache::delete(&self.data_dir.path().join(data_dir::OFFLINE_CACHE)) {
                tracing::warn!(%error, "failed to delete the offline cache");
            }
        }
        if !self.tears_down_network {
            return;
        }

        match node_network::teardown().await {
            // This agent failed to start because the network belongs to another one.
            Ok(()) | Err(node_network::Error::AlreadyRunning) => {}
            Err(error) => tracing::error!(%error, "failed to remove the node's network; run `coracle network reset`"),
        }
    }
}

/// Fails if `data_dir` was copied from a host that is still running. [`Agent::start`] checks that too, but `coracle up`
/// has to know before its server starts with the other host's member ID.
///
/// # Errors
/// With [`AgentError::NameInUse`], or if the directory is in use.
pub async fn check_copied_data_dir(data_dir: &Path, join: JoinConfig) -> Result<(), AgentError> {
    if !claim::is_copy(data_dir) || cached_network(data_dir).is_none() {
        return Ok(());
    }

    let entropy = join.entropy.clone();
    let data_dir = DataDir::open(data_dir)?;
    // A damaged identity is replaced once the server runs.
    let Ok(identity) = Identity::open(&data_dir, join).await else { return Ok(()) };
    let claimant = Claimant::new(identity.client(), identity.node_name(), None, data_dir.path(), None, &*entropy);
    let gate = claimant.gate();

    let tasks = Tasks::new();
    tasks.spawn("claim", claimant.run());
    let checked = gate.wait_for_start(Some(COPY_CHECK_TIMEOUT)).await;
    tasks.drain().await;
    identity.disconnect();
    Ok(checked?)
}

fn client_selector(config: &Config) -> local_server::ClientSelector {
    local_server::ClientSelector { local: config.local_server.clone(), remote: config.identity.client() }
}

/// The ports that the node can serve for LoadBalancer Services. The cluster's own ports are excluded, because they are
/// briefly free while a component restarts.
fn offer(config: &Config) -> Offer {
    let is_local = |host: &str| host.parse().map_or(true, |ip: IpAddr| ip == config.node_ip || ip.is_loopback());
    let servers = config.identity.servers().all();
    let servers = servers.iter().filter(|server| is_local(&server.host)).map(|server| server.port);
    let own = servers.chain([config.kubelet.listen.port()]).filter(|port| *port > 0);
    let refused = own.map(|port| (port_name("TCP", port), "the cluster itself uses it".to_owned())).collect();
    Offer { first_port: if cni::listen_port(1) == 1 { 1 } else { 1024 }, refused }
}

/// Returns the directory of image archives. The default one is created, so that operators find it.
fn image_archive_dir(config: &Config) -> Option<PathBuf> {
    if config.kubelet.image_archive_dir.is_some() || config.runtime_endpoint.is_some() {
        return config.kubelet.image_archive_dir.clone();
    }

    let dir = config.data_dir.path().join("images");
    if !dir.exists()
        && let Err(error) = fs_utils::files::create_private_dir(&dir)
    {
        tracing::warn!(%error, dir = %dir.display(), "failed to create the image archive directory");
    }
    Some(dir)
}

/// Returns the network configuration that the node in `data_dir` last received, if it is readable.
pub fn cached_network(data_dir: &Path) -> Option<ClusterNetwork> {
    identity::ClusterInfo::load(&Identity::cluster_info_file(data_dir)).ok()??.network().ok()
}

/// Deletes what a stopped agent has cached of the cluster's addresses, so that its next start waits for a server and
/// uses a new network configuration.
///
/// # Errors
/// If a file cannot be deleted.
pub fn clear_cached_network(data_dir: &DataDir) -> std::io::Result<()> {
    offline_cache::delete(&data_dir.path().join(data_dir::OFFLINE_CACHE))?;
    state_files::remove(&Identity::cluster_info_file(data_dir.path())).map_err(std::io::Error::other)
}

/// Opens the offline cache, or deletes it if it is disabled. Without it the node still works while a server is
/// reachable.
fn open_offline_cache(
    config: &Config,
    client: kube::Client,
    server_wait: Duration,
    tasks: &Tasks,
) -> Option<Arc<OfflineCache>> {
    let dir = config.data_dir.path().join(data_dir::OFFLINE_CACHE);
    let opened = if config.remember_cluster {
        let codec = LineCodec::open(config.data_dir.path().join(encryption::KEY_FILE), config.entropy.clone());
        OfflineCache::open(&dir, codec, client, config.identity.node_name(), server_wait, config.clock.clone(), tasks)
            .map(Some)
    } else {
        offline_cache::delete(&dir).map(|()| None)
    };
    opened.unwrap_or_else(|error| {
        tracing::error!(%error, dir = %dir.display(), "failed to open the offline cache");
        None
    })
}
