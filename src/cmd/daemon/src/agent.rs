//! `coracle agent`: a worker node that joins a cluster whose servers run elsewhere.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use agent::{AgentError, Credentials, DataDir, Identity, JoinConfig};
use api_client::pool::{Address, Servers};
use bootstrap_token::JoinToken;
use clap::{ArgAction, Args};
use cli_base::{
    CliError, cluster::ConnectionSettings, heading, output::print_line, process::current_executable,
    shutdown::Shutdown, values,
};
use cluster_network::{ClusterNetwork, Datapath};
use component_base::{OsEntropy, SystemClock};
use fs_utils::{data_dir, disk_budget::DiskBudget};
use futures::FutureExt;
use runtime::{HostLimits, PoolSize};
use runtime_ipc::{NetworkPlugins, RuntimeConfig};

use crate::{
    DaemonError,
    config::ConfigFile,
    lifecycle::{self, Exit, Role, systemd},
    network::{
        address_tracker::AddressTracker,
        cidr_claim::CidrClaim,
        host::{self, Host},
    },
    node_name::{self, host_name},
    options::{
        capacity::{self, CapacityOptions},
        eviction::EvictionOptions,
        images::ImageOptions,
        registration::RegistrationOptions,
    },
    upgrade::{UpgradeOptions, agent_identity, trial},
};

/// How long start-up waits for the kubelet to correct the status of existing Pods.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);

/// Arguments of `coracle agent`.
#[derive(Debug, Args)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub struct Agent {
    /// Server URLs to join. One is enough: the others are discovered and remembered across restarts
    #[arg(long, env = "CORACLE_JOIN", value_name = "https://HOST:PORT", value_delimiter = ',', help_heading = heading::MEMBERSHIP)]
    join: Vec<Address>,
    /// File with a token from `coracle token create --role agent`. Not needed once the node has joined
    #[arg(long, env = "CORACLE_TOKEN_FILE", value_name = "FILE", help_heading = heading::MEMBERSHIP)]
    token_file: Option<PathBuf>,
    /// Directory written by `coracle node credentials`, as an alternative to --join and --token-file
    #[arg(long, env = "CORACLE_CREDENTIALS", value_name = "DIR", conflicts_with_all = ["join", "token_file"], help_heading = heading::MEMBERSHIP)]
    credentials: Option<PathBuf>,
    /// Directory for the agent's state
    #[arg(long, env = "CORACLE_DATA_DIR", default_value = data_dir::AGENT_DEFAULT, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Find servers whose addresses have changed by UDP broadcast on the local subnets, on the API's port number
    #[arg(long, env = "CORACLE_LAN_DISCOVERY", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL", help_heading = heading::MEMBERSHIP)]
    lan_discovery: bool,
    /// CIDR for this node's Pod IPs. Defaults to the one that the cluster allocates
    #[arg(long, env = "CORACLE_POD_CIDR", value_name = "CIDR", help_heading = heading::NETWORKING)]
    pod_cidr: Option<String>,
    /// IP of the cluster DNS server. Defaults to the cluster's setting
    #[arg(long, env = "CORACLE_CLUSTER_DNS", value_name = "IP", help_heading = heading::NETWORKING)]
    cluster_dns: Option<IpAddr>,
    /// DNS domain of the cluster. Defaults to the cluster's setting
    #[arg(long, env = "CORACLE_CLUSTER_DOMAIN", value_name = "DOMAIN", value_parser = values::name, help_heading = heading::NETWORKING)]
    cluster_domain: Option<String>,
    #[command(flatten)]
    pub options: AgentOptions,
    #[command(flatten)]
    upgrades: UpgradeOptions,
    #[command(flatten)]
    _config: ConfigFile,
}

/// Node options shared by `coracle agent` and `coracle up`.
#[derive(Debug, Args, Clone)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub struct AgentOptions {
    /// Name of the node. Defaults to the name stored in --data-dir, and on the first start to the hostname
    #[arg(long, env = "CORACLE_NODE_NAME", value_name = "NAME", value_parser = node_name::parse, help_heading = heading::NODE)]
    pub node_name: Option<String>,
    /// IP at which servers and other nodes reach this node; for dual-stack, IPV4,IPV6. Defaults to the local IP of the
    /// route to the servers or, if that is a loopback IP in the kernel datapath, of the default route
    #[arg(long, env = "CORACLE_NODE_IP", value_name = "IP", value_delimiter = ',', help_heading = heading::NODE)]
    pub node_ip: Vec<IpAddr>,
    #[command(flatten)]
    pub registration: RegistrationOptions,
    /// Address of the kubelet API (logs, exec, metrics). Defaults to port 10250 on the node IP, and in the kernel
    /// datapath also on 127.0.0.1; port 0 picks a free port
    #[arg(long, env = "CORACLE_KUBELET_LISTEN", value_name = "IP:PORT", value_parser = values::address, help_heading = heading::NODE)]
    pub kubelet_listen: Option<SocketAddr>,
    /// Resolver configuration with the upstream DNS servers and the search domains for Pods
    #[arg(long, env = "CORACLE_RESOLV_CONF", value_name = "FILE", default_value = "/etc/resolv.conf", help_heading = heading::NETWORKING)]
    pub resolv_conf: PathBuf,
    #[command(flatten)]
    pub capacity: CapacityOptions,
    /// Maximum number of processes per Pod. Defaults to the node's limit
    #[arg(long, env = "CORACLE_POD_MAX_PIDS", value_name = "COUNT", help_heading = heading::CAPACITY)]
    pub pod_max_pids: Option<u32>,
    /// Unsafe sysctls that Pods may set, as names or as prefixes ending in `*`
    #[arg(long, env = "CORACLE_ALLOWED_UNSAFE_SYSCTLS", value_name = "SYSCTL", value_delimiter = ',', help_heading = heading::NODE)]
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Directory or file of static Pod manifests. Static Pods run even when no server is reachable
    #[arg(long, env = "CORACLE_POD_MANIFEST_PATH", value_name = "PATH", help_heading = heading::NODE)]
    pub pod_manifest_path: Option<PathBuf>,
    /// Serve Services of type LoadBalancer on the node IP, at the Service's ports. Defaults to true, unless
    /// --cloud-provider is set
    #[arg(long, env = "CORACLE_LOAD_BALANCER", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", help_heading = heading::INGRESS)]
    pub load_balancer: Option<bool>,
    #[command(flatten)]
    pub ingress: Box<crate::options::ingress::ProxyOptions>,
    /// Provision PersistentVolumes for unbound PVCs as directories under --data-dir
    #[arg(long, env = "CORACLE_LOCAL_VOLUMES", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL", help_heading = heading::STORAGE)]
    pub local_volumes: bool,
    /// Directory in which device plugins, CSI drivers and DRA drivers register, and CSI drivers mount volumes
    #[arg(long, env = "CORACLE_KUBELET_DIR", default_value = "/var/lib/kubelet", value_name = "DIR", help_heading = heading::STORAGE)]
    pub kubelet_dir: PathBuf,
    /// Directory for container logs: an absolute path, `data-dir`, or `auto`, which is /var/log/pods for root and
    /// otherwise `data-dir`
    #[arg(long, env = "CORACLE_POD_LOGS_DIR", default_value = "auto", value_name = "DIR", help_heading = heading::STORAGE)]
    pub pod_logs_dir: kubelet::PodLogsDir,
    /// Keep this node's Pods bound to it while it is offline or not ready, instead of evicting them after five minutes
    #[arg(long, env = "CORACLE_AUTONOMOUS", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL", help_heading = heading::NODE)]
    pub autonomous: bool,
    /// Minimize the traffic to the servers. A failure of this node is then detected after up to five minutes
    #[arg(long, env = "CORACLE_METERED", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL", help_heading = heading::NODE)]
    pub metered: bool,
    /// Probe nodes that stop responding to traffic, avoid their endpoints, and report them for fast failover
    #[arg(long, env = "CORACLE_PEER_HEALTH", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL", help_heading = heading::NETWORKING)]
    pub peer_health: bool,
    /// Limit on the Pods' termination grace periods when `coracle up` stops or the host shuts down
    #[arg(long, env = "CORACLE_SHUTDOWN_GRACE_PERIOD", default_value = "30s", value_name = "DURATION", value_parser = apimachinery::duration::parse, help_heading = heading::NODE)]
    pub shutdown_grace_period: Duration,
    /// Cache the API objects that this node's Pods need on disk, including Secrets, so that the node can restart its
    /// Pods when no server is reachable
    #[arg(long, env = "CORACLE_REMEMBER_CLUSTER", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL", help_heading = heading::NODE)]
    pub remember_cluster: bool,
    #[command(flatten)]
    pub eviction: EvictionOptions,
    /// CRI socket of an external container runtime to use instead of the built-in one
    #[arg(long, env = "CORACLE_CONTAINER_RUNTIME_ENDPOINT", value_name = "SOCKET", help_heading = heading::NODE)]
    pub container_runtime_endpoint: Option<PathBuf>,
    /// Directory of CNI plugin binaries. Enables CNI Pod networking, which needs a Service CIDR outside 127.0.0.0/8
    #[arg(long, env = "CORACLE_NETWORK_PLUGIN_DIR", value_name = "DIR", help_heading = heading::NETWORKING)]
    pub network_plugin_dir: Option<PathBuf>,
    /// Directory of CNI configuration files
    #[arg(long, env = "CORACLE_NETWORK_PLUGIN_CONF_DIR", value_name = "DIR", default_value = "/etc/cni/net.d", help_heading = heading::NETWORKING)]
    pub network_plugin_conf_dir: PathBuf,
    #[command(flatten)]
    pub images: ImageOptions,
}

/// The reason that a node cannot be configured from valid options.
#[derive(Debug, thiserror::Error)]
pub enum NodeConfigError {
    /// The content of `--token-file` is not a token.
    #[error("--token-file {path}: {source}")]
    InvalidToken { path: PathBuf, source: bootstrap_token::ParseTokenError },
    /// The kubeconfig in `--credentials` lacks embedded certificates or a direct connection.
    #[error("the node's kubeconfig was not written by a Coracle server")]
    ForeignKubeconfig,
    /// The configuration of the image credential providers is unreadable or invalid.
    #[error("--image-credential-provider-config: {0}")]
    CredentialProviders(#[source] kubelet::ConfigError),
    /// This version does not support the cluster's network configuration.
    #[error(transparent)]
    ClusterNetwork(::agent::identity::InvalidNetwork),
    /// This host cannot run the cluster's datapath.
    #[error("failed to start the node: the cluster uses the kernel datapath, but {0}")]
    KernelDatapath(#[source] host::KernelDatapathError),
}

impl AgentOptions {
    /// Returns the instance pool of the built-in runtime, or `None` with an external runtime.
    ///
    /// # Errors
    /// Fails if the pool does not fit, or is configured for an external runtime.
    pub fn wasm_pool(&self, host: &HostLimits) -> Result<Option<PoolSize>, DaemonError> {
        match self.container_runtime_endpoint {
            None => self.capacity.pool(host).map(Some),
            Some(_) if self.capacity.sets_pool() => Err(CliError::Usage(
                "--wasm-max-instances and --wasm-max-memory do not apply with --container-runtime-endpoint".to_owned(),
            )
            .into()),
            Some(_) => Ok(None),
        }
    }

    /// Returns the settings for the Node object.
    ///
    /// # Errors
    /// Fails if the options contradict each other.
    pub fn registration(&self) -> Result<kubelet::Registration, CliError> {
        self.registration.read(!self.node_ip.is_empty())
    }

    /// Describes this node to the server that runs beside it.
    ///
    /// # Errors
    /// Fails if `--node-ip` is invalid.
    pub fn host(&self) -> Result<Host, CliError> {
        Ok(Host {
            runs_node: true,
            uses_cni_plugins: self.container_runtime_endpoint.is_some() || self.network_plugin_dir.is_some(),
            node_ip: host::split_node_ips(&self.node_ip)?.0,
            ..Host::default()
        })
    }
}

impl Agent {
    /// Runs the role, and returns the exit code.
    ///
    /// # Errors
    /// Fails if an option is invalid or the role fails.
    pub fn run(self) -> Result<u8, DaemonError> {
        if self.options.metered {
            api_client::metered::enable();
        }
        lifecycle::run(&self.data_dir, &self.upgrades, None, async |lifecycle| {
            let start = self.start(lifecycle.addresses.clone(), lifecycle.shutdown.clone());
            lifecycle.supervise(start).await
        })
    }

    async fn start(&self, addresses: AddressTracker, shutdown: Shutdown) -> Result<RunningAgent, DaemonError> {
        crate::version_skew::check_runtime(&self.data_dir, &self.options).await?;
        let config = tokio::select! {
            () = shutdown.clone() => return Err(AgentError::Cancelled.into()),
            config = self.config(&addresses) => config?,
        };
        let identity = config.identity.clone();
        let disk_budget = config.kubelet.eviction.disk_budget();
        let cidrs = CidrClaim::acquire(&config)?;
        let agent = ::agent::Agent::start(config, shutdown.boxed()).await?;
        Ok(RunningAgent { agent, identity, disk_budget, _cidrs: cidrs })
    }

    async fn config(&self, addresses: &AddressTracker) -> Result<::agent::Config, DaemonError> {
        // Validate before the node joins.
        host::split_node_ips(&self.options.node_ip)?;

        let mut join = default_join_config();
        join.servers.clone_from(&self.join);
        join.node_name.clone_from(&self.options.node_name);

        // Once the node has joined, the token file may have been deleted.
        let is_obsolete = |path: &&Path| !path.exists() && Identity::exists(&self.data_dir);
        join.token = self.token_file.as_deref().filter(|path| !is_obsolete(path)).map(read_token).transpose()?;

        if let Some(dir) = &self.credentials {
            let credentials = credentials(&::server::NodeCredentials::read(dir)?)?;
            if let Some(name) = self.options.node_name.as_ref().filter(|name| **name != credentials.node_name) {
                return Err(CliError::Usage(format!(
                    "the credentials in {} are for node {:?}, not {name:?}; omit --node-name, or issue new ones with \
                    `coracle node credentials {name}`",
                    dir.display(),
                    credentials.node_name
                ))
                .into());
            }
            join.credentials = Some(credentials);
        }

        let mut config = config(&self.options, &self.data_dir, join, None, addresses).await?;
        config.pod_cidr.clone_from(&self.pod_cidr);
        config.lan_discovery = self.lan_discovery;
        config.dns_address = self.cluster_dns.unwrap_or(config.dns_address);
        if let Some(domain) = &self.cluster_domain {
            config.cluster_domain.clone_from(domain);
        }
        Ok(config)
    }
}

struct RunningAgent {
    agent: ::agent::Agent,
    identity: Arc<Identity>,
    disk_budget: DiskBudget,
    _cidrs: CidrClaim,
}

impl Role for RunningAgent {
    async fn announce(&self) -> (upgrade::Identity, DiskBudget) {
        print_line("The agent runs");
        systemd::ready();
        wait_for_pod_statuses(&self.agent).await;
        (agent_identity(self.identity.clone()), self.disk_budget)
    }

    async fn ended(&self) -> Exit {
        self.agent.failed().await.into()
    }

    async fn drain(&self) {
        if systemd::is_host_stopping().await {
            lifecycle::unless_repeated(self.agent.shut_down_pods()).await;
        }
    }

    async fn stop(self) {
        self.agent.stop().await;
    }
}

/// Waits until the store no longer has the Pod statuses from before the node stopped.
pub async fn wait_for_pod_statuses(agent: &::agent::Agent) {
    if tokio::time::timeout(STATUS_TIMEOUT, agent.readiness_reported()).await.is_err() {
        tracing::warn!("the status of some Pods is not up to date yet");
    }
}

/// A join configuration with no servers, token or credentials yet.
pub fn default_join_config() -> JoinConfig {
    JoinConfig {
        servers: Vec::new(),
        token: None,
        credentials: None,
        node_name: None,
        host_name: host_name(),
        clock: Arc::new(SystemClock),
        entropy: Arc::new(OsEntropy),
    }
}

/// Converts credentials issued by a server into the agent's form.
fn credentials(issued: &::server::NodeCredentials) -> Result<Credentials, DaemonError> {
    let kubeconfig =
        ConnectionSettings::from_kubeconfig(&issued.kubeconfig).ok_or(NodeConfigError::ForeignKubeconfig)?;
    Ok(Credentials {
        node_name: issued.node_name.clone(),
        ca: issued.cluster_ca.clone(),
        certificate: kubeconfig.certificate,
        key: kubeconfig.key,
        serving_certificate: issued.serving_certificate.clone(),
        serving_key: issued.serving_key.clone(),
        servers: kubeconfig.servers,
        is_fresh: false,
    })
}

fn read_token(path: &Path) -> Result<JoinToken, DaemonError> {
    let unreadable = |source| CliError::OptionFile { flag: "--token-file", path: path.to_owned(), source };
    let text = fs_utils::text::read(path).map_err(unreadable)?;
    Ok(text.parse().map_err(|source| NodeConfigError::InvalidToken { path: path.to_owned(), source })?)
}

/// Returns the socket path of a CRI endpoint, which may be a `unix://` URL as for the upstream kubelet.
fn socket_path(endpoint: &Path) -> PathBuf {
    endpoint.to_str().and_then(|text| text.strip_prefix("unix://")).map_or_else(|| endpoint.to_owned(), PathBuf::from)
}

/// Builds the agent configuration for the node `name` of `coracle up`. Without `setup` from the in-process server, it
/// uses the stored identity.
pub async fn in_process_config(
    options: &AgentOptions,
    data_dir: &Path,
    name: &str,
    setup: Option<&::server::NodeSetup>,
    addresses: &AddressTracker,
) -> Result<::agent::Config, DaemonError> {
    let Some(setup) = setup else {
        let join = JoinConfig { node_name: Some(name.to_owned()), ..default_join_config() };
        return config(options, data_dir, join, None, addresses).await;
    };

    let credentials = Credentials { is_fresh: true, ..credentials(&setup.credentials(name)?)? };
    let join = JoinConfig { credentials: Some(credentials), ..default_join_config() };
    let mut config = config(options, data_dir, join, Some(setup.network.cluster), addresses).await?;
    config.dns_address = setup.network.dns_ip();
    config.cluster_domain.clone_from(&setup.network.domain);
    config.pod_cidr = setup.first_blocks.map(|blocks| blocks.to_string());
    Ok(config)
}

/// Joins the cluster, or loads the identity of an earlier join, and builds the agent configuration. `network`
/// overrides the cluster info.
async fn config(
    options: &AgentOptions,
    data_dir: &Path,
    join: JoinConfig,
    network: Option<ClusterNetwork>,
    addresses: &AddressTracker,
) -> Result<::agent::Config, DaemonError> {
    let (eviction, image_gc) = options.eviction.read()?;
    let reservation = options.capacity.reservation()?;
    let mut runtime = RuntimeConfig {
        disk_budget: eviction.disk_budget(),
        container_open_files: options.capacity.container_open_files,
        ..options.images.runtime_config()?
    };
    let credential_providers = options.images.credential_providers()?;
    let registration = options.registration()?;
    let host_limits = capacity::host_limits();
    let pool = options.wasm_pool(&host_limits)?;
    let issuers = join.credentials.as_ref().map(|issued| issued.servers.clone()).filter(|_| network.is_some());
    let data_dir = Arc::new(DataDir::open(data_dir).map_err(AgentError::from)?);
    let identity = Arc::new(Identity::open(&data_dir, join).await.map_err(AgentError::from)?);
    let cluster_info = identity.cluster_info().clone();

    let network = network.map_or_else(|| cluster_info.network(), Ok).map_err(NodeConfigError::ClusterNetwork)?;
    options.registration.check_network(&network)?;
    let is_kernel_datapath = network.datapath() == Datapath::Kernel;
    if is_kernel_datapath {
        host::check_kernel_datapath().map_err(NodeConfigError::KernelDatapath)?;
    }

    // The known servers of `coracle up` include its node IP of the previous run.
    let servers = issuers.map_or_else(|| identity.servers().clone(), |issuers| Arc::new(Servers::fixed(issuers)));
    let (node_ip, node_ipv6) = host::node_ips(&options.node_ip, servers, &network, addresses)?;
    let mut kubelet_listen = SocketAddr::new(node_ip, kubelet::config::PORT);
    match options.kubelet_listen {
        Some(address) => kubelet_listen = addresses.configured_address("--kubelet-listen", address),
        None => addresses.prepare_listener(kubelet_listen),
    }

    let mut extended_resources = BTreeMap::new();
    if let Some(pool) = pool {
        runtime.max_guests = Some(pool.slots);
        runtime.max_guest_memory = Some(pool.slot_bytes);
        extended_resources.insert(capacity::WASM_COMMANDS.to_owned(), pool.commands_max());
    }

    if rustix::process::geteuid().is_root()
        && let Err(error) = ::runtime::check_cgroups()
    {
        tracing::warn!("Linux containers cannot have all limits: {error}");
    }

    if let Some(dir) = &options.network_plugin_dir {
        runtime.network_plugins =
            Some(NetworkPlugins { bin_dir: dir.clone(), conf_dir: options.network_plugin_conf_dir.clone() });
    }

    let kubelet = kubelet::Options {
        listen: kubelet_listen,
        listen_on_localhost: is_kernel_datapath && options.kubelet_listen.is_none() && !node_ip.is_loopback(),
        registration,
        autonomous: options.autonomous,
        metered: options.metered,
        max_pods: options.capacity.max_pods(&host_limits),
        reservation,
        extended_resources,
        pod_pids_max: options.pod_max_pids,
        allowed_unsafe_sysctls: options.allowed_unsafe_sysctls.clone(),
        static_pod_path: options
            .pod_manifest_path
            .as_ref()
            .map(std::path::absolute)
            .transpose()
            .map_err(|source| CliError::OptionPath { flag: "--pod-manifest-path", source })?,
        local_volumes: options.local_volumes,
        kubelet_dir: std::path::absolute(&options.kubelet_dir)
            .map_err(|source| CliError::System { action: "resolve --kubelet-dir", source })?,
        pod_logs_dir: options.pod_logs_dir.clone(),
        eviction,
        image_gc,
        image_archive_dir: options.images.archive_dir()?,
        credential_providers,
    };
    Ok(::agent::Config {
        data_dir,
        identity,
        executable: current_executable()?,
        is_trial: trial::is_running(),
        pod_cidr: None,
        node_ip,
        node_ipv6,
        network,
        dns_address: cluster_info.dns,
        cluster_domain: cluster_info.domain,
        runtime_endpoint: options.container_runtime_endpoint.as_deref().map(socket_path),
        runtime,
        remote_compilation: options.images.remote_compilation.unwrap_or(!options.metered),
        remember_cluster: options.remember_cluster,
        lan_discovery: false,
        load_balancer: options.load_balancer.unwrap_or(kubelet.registration.cloud_provider.is_none()),
        kubelet,
        ingress: options.ingress.config(),
        peer_health: options.peer_health,
        shutdown_grace_period: options.shutdown_grace_period,
        end_runtime: false,
        local_server: None,
        server_virtual_ip: None,
        resolv_conf: options.resolv_conf.clone(),
        clock: Arc::new(SystemClock),
        entropy: Arc::new(OsEntropy),
    })
}
