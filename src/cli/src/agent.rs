//! `coracle agent`: a node's agent, which joins a cluster whose servers are elsewhere.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket},
    path::{Path, PathBuf},
    sync::Arc,
};

use ::agent::{AgentError, Credentials, DataDir, Identity, JoinConfig, pool::Address};
use bootstrap_token::JoinToken;
use clap::{ArgAction, Args};
use component_base::{OsEntropy, SystemClock};

use crate::{
    CliError,
    cluster::Reached,
    config::ConfigFile,
    context::{host_name, own_executable, resolv_conf, resolvers, say, told_to_end},
    eviction::EvictionOptions,
    service, values,
};

/// Runs a node's agent.
#[derive(Debug, Args)]
pub struct Agent {
    /// Servers of the cluster: any one will do, and the others become known by themselves. A restart knows them
    #[arg(long, env = "CORACLE_JOIN", value_name = "https://HOST:PORT", value_delimiter = ',')]
    join: Vec<Address>,
    /// A file with a token of `coracle token create --role agent`. A node that has joined needs none
    #[arg(long, env = "CORACLE_TOKEN_FILE", value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Instead of joining: a folder that `coracle node credentials` wrote
    #[arg(long, env = "CORACLE_CREDENTIALS", value_name = "DIR", conflicts_with_all = ["join", "token_file"])]
    credentials: Option<PathBuf>,
    /// Where the agent keeps its state
    #[arg(long, env = "CORACLE_DATA_DIR", default_value = "coracle-agent", value_name = "DIR")]
    data_dir: PathBuf,
    /// The addresses of this node's pods; what the cluster gives the node unless given
    #[arg(long, env = "CORACLE_POD_CIDR", value_name = "CIDR")]
    pod_cidr: Option<String>,
    /// The cluster's name server; what the cluster says unless given
    #[arg(long, env = "CORACLE_CLUSTER_DNS", value_name = "ADDRESS")]
    cluster_dns: Option<IpAddr>,
    /// The cluster's domain; what the cluster says unless given
    #[arg(long, env = "CORACLE_CLUSTER_DOMAIN", value_name = "DOMAIN", value_parser = values::name)]
    cluster_domain: Option<String>,
    /// Keep on the disk what the node's pods need of the API, Secrets too, so that a node that starts without a server starts them
    #[arg(long, env = "CORACLE_REMEMBER_CLUSTER", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL")]
    remember_cluster: bool,
    #[command(flatten)]
    options: AgentOptions,
    #[command(flatten)]
    _config: ConfigFile,
}

/// What `agent` and `up` have in common.
#[derive(Debug, Args, Clone)]
pub struct AgentOptions {
    /// The node's name; the machine's unless given
    #[arg(long, env = "CORACLE_NODE_NAME", value_name = "NAME", value_parser = values::name)]
    pub node_name: Option<String>,
    /// The node's address, by which servers and other nodes reach it; unless given, the one from which it reaches the servers
    #[arg(long, env = "CORACLE_NODE_IP", value_name = "ADDRESS")]
    pub node_ip: Option<IpAddr>,
    /// Where the kubelet serves logs and metrics: port 10250 of the node's address unless given; port 0 takes a free one
    #[arg(long, env = "CORACLE_KUBELET_LISTEN", value_name = "ADDRESS", value_parser = values::address)]
    pub kubelet_listen: Option<SocketAddr>,
    /// The most pods of this node
    #[arg(long, env = "CORACLE_MAX_PODS", default_value_t = 11_000, value_name = "COUNT")]
    pub max_pods: u32,
    /// The most processes of a pod; as many as the node has unless given
    #[arg(long, env = "CORACLE_POD_MAX_PIDS", value_name = "COUNT")]
    pub pod_max_pids: Option<u32>,
    /// Settings of the kernel that pods may have though they are not safe: names, or their beginnings and a *
    #[arg(long, env = "CORACLE_ALLOWED_UNSAFE_SYSCTLS", value_name = "SYSCTL", value_delimiter = ',')]
    pub allowed_unsafe_sysctls: Vec<String>,
    /// A folder of manifests, or one: static pods, which run on this node whether there is a server or not
    #[arg(long, env = "CORACLE_POD_MANIFEST_PATH", value_name = "PATH")]
    pub pod_manifest_path: Option<PathBuf>,
    /// Answer at the node's address for Services of type LoadBalancer, at their own ports
    #[arg(long, env = "CORACLE_LOAD_BALANCER", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL")]
    pub load_balancer: bool,
    /// Make volumes on this node's disk for claims that have none: folders in the data directory
    #[arg(long, env = "CORACLE_LOCAL_VOLUMES", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL")]
    pub local_volumes: bool,
    #[command(flatten)]
    pub eviction: EvictionOptions,
    /// Use another container runtime: its CRI socket
    #[arg(long, env = "CORACLE_CONTAINER_RUNTIME_ENDPOINT", value_name = "SOCKET")]
    pub container_runtime_endpoint: Option<PathBuf>,
    /// Have CNI plug-ins make the networks of pods: where their programs are. Services need a range outside of 127.0.0.0/8
    #[arg(long, env = "CORACLE_NETWORK_PLUGIN_DIR", value_name = "DIR")]
    pub network_plugin_dir: Option<PathBuf>,
    /// What CNI plug-ins are told
    #[arg(long, env = "CORACLE_NETWORK_PLUGIN_CONF_DIR", value_name = "DIR", default_value = "/etc/cni/net.d")]
    pub network_plugin_conf_dir: PathBuf,
    /// Registries that are spoken to without TLS, as host or host:port
    #[arg(long, env = "CORACLE_INSECURE_REGISTRY", value_name = "REGISTRY", value_delimiter = ',', value_parser = values::registry)]
    pub insecure_registry: Vec<String>,
    /// A further authority that registries' certificates may come from, PEM
    #[arg(long, env = "CORACLE_REGISTRY_CA", value_name = "FILE", value_delimiter = ',')]
    pub registry_ca: Vec<PathBuf>,
}

impl Agent {
    pub(crate) async fn run(self) -> Result<(), CliError> {
        let mut told = std::pin::pin!(told_to_end());
        let config = tokio::select! {
            told = &mut told => return told,
            config = self.config() => config?,
        };
        let agent = ::agent::Agent::start(config).await?;
        say("The agent runs");
        service::ready();
        let told = told.await;
        service::stopping();
        agent.stop().await;
        told
    }

    async fn config(&self) -> Result<::agent::Config, CliError> {
        let mut join = join();
        join.servers.clone_from(&self.join);
        join.node_name.clone_from(&self.options.node_name);
        // A node that has joined needs none any more: it may be gone.
        let gone = |path: &&Path| !path.exists() && Identity::exists(&self.data_dir);
        join.token = self.token_file.as_deref().filter(|path| !gone(path)).map(read_token).transpose()?;
        if let Some(folder) = &self.credentials {
            let credentials = credentials(&::server::NodeCredentials::read(folder)?)?;
            if let Some(name) = self.options.node_name.as_ref().filter(|name| **name != credentials.node_name) {
                return Err(CliError::Usage(format!(
                    "{} is for the node {:?}, not {name:?}: leave --node-name away, or make others with `coracle node \
                     credentials {name}`",
                    folder.display(),
                    credentials.node_name
                )));
            }
            join.credentials = Some(credentials);
        }
        let mut config = config(&self.options, &self.data_dir, join).await?;
        config.pod_cidr.clone_from(&self.pod_cidr);
        config.remember_cluster = self.remember_cluster;
        config.dns_address = self.cluster_dns.unwrap_or(config.dns_address);
        if let Some(domain) = &self.cluster_domain {
            config.cluster_domain.clone_from(domain);
        }
        Ok(config)
    }
}

/// A node that knows nothing yet of how it joins.
fn join() -> JoinConfig {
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

/// What a server signed ahead, as the agent takes it.
fn credentials(signed: &::server::NodeCredentials) -> Result<Credentials, CliError> {
    let own = Reached::of(&signed.kubeconfig);
    let own =
        own.ok_or_else(|| CliError::Usage("the node's kubeconfig is not as a server of Coracle writes it".to_owned()))?;
    Ok(Credentials {
        node_name: signed.node_name.clone(),
        ca: signed.cluster_ca.clone(),
        certificate: own.certificate,
        key: own.key,
        serving_certificate: signed.serving_certificate.clone(),
        serving_key: signed.serving_key.clone(),
        servers: own.servers,
    })
}

fn read_token(path: &Path) -> Result<JoinToken, CliError> {
    let failed = |why: String| CliError::Usage(format!("--token-file {}: {why}", path.display()));
    let text = std::fs::read_to_string(path).map_err(|error| failed(error.to_string()))?;
    text.parse().map_err(|error: bootstrap_token::ParseTokenError| failed(error.to_string()))
}

/// The socket of an endpoint, which Kubernetes' own kubelet is told as a URL.
fn socket_path(endpoint: &Path) -> PathBuf {
    endpoint.to_str().and_then(|text| text.strip_prefix("unix://")).map_or_else(|| endpoint.to_owned(), PathBuf::from)
}

/// The address of this machine from which it speaks to the servers, which is where they find it. Nothing is sent.
pub fn address_towards(servers: &[Address]) -> IpAddr {
    let towards = |server: &Address| {
        let to = (server.host.as_str(), server.port).to_socket_addrs().ok()?.next()?;
        let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(to).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    servers.iter().find_map(towards).unwrap_or(Ipv4Addr::LOCALHOST.into())
}

/// The configuration of the agent of a node whose credentials the server in this process has signed.
pub async fn config_of_own(
    options: &AgentOptions,
    data_dir: &Path,
    signed: &::server::NodeCredentials,
) -> Result<::agent::Config, CliError> {
    let join = JoinConfig { credentials: Some(credentials(signed)?), ..join() };
    config(options, data_dir, join).await
}

/// The configuration of an agent whose node joins, or has joined before.
async fn config(options: &AgentOptions, data_dir: &Path, join: JoinConfig) -> Result<::agent::Config, CliError> {
    let (eviction, image_gc) = options.eviction.read()?;
    let data_dir = Arc::new(DataDir::open(data_dir).map_err(AgentError::from)?);
    let identity = Arc::new(Identity::open(&data_dir, join).await.map_err(AgentError::from)?);
    let node_ip = options.node_ip.unwrap_or_else(|| address_towards(&identity.servers()));
    let facts = identity.cluster_info().clone();
    let mut runtime_arguments = Vec::new();
    for registry in &options.insecure_registry {
        runtime_arguments.extend(["--insecure-registry".to_owned(), registry.clone()]);
    }
    for authority in &options.registry_ca {
        // The runtime would say so only when an image is pulled.
        std::fs::File::open(authority)
            .map_err(|error| CliError::Usage(format!("--registry-ca {}: {error}", authority.display())))?;
        runtime_arguments.extend(["--registry-ca".to_owned(), authority.to_string_lossy().into_owned()]);
    }
    if let Some(folder) = &options.network_plugin_dir {
        let folders =
            [("--network-plugin-dir", folder), ("--network-plugin-conf-dir", &options.network_plugin_conf_dir)];
        runtime_arguments.extend(
            folders.into_iter().flat_map(|(name, path)| [name.to_owned(), path.to_string_lossy().into_owned()]),
        );
    }
    Ok(::agent::Config {
        data_dir,
        identity,
        kubelet_address: options.kubelet_listen.unwrap_or(SocketAddr::new(node_ip, kubelet::config::PORT)),
        executable: own_executable()?,
        pod_cidr: None,
        node_ip,
        service_cidr: facts.service_cidr,
        dns_address: facts.dns,
        cluster_domain: facts.domain,
        upstream_dns: resolvers(),
        runtime_endpoint: options.container_runtime_endpoint.as_deref().map(socket_path),
        runtime_arguments,
        max_pods: options.max_pods,
        pod_pids_max: options.pod_max_pids,
        allowed_unsafe_sysctls: options.allowed_unsafe_sysctls.clone(),
        static_pod_path: options
            .pod_manifest_path
            .as_ref()
            .map(std::path::absolute)
            .transpose()
            .map_err(|error| CliError::Usage(format!("--pod-manifest-path: {error}")))?,
        // Where the server is in the same process there is no start without it.
        remember_cluster: false,
        load_balancer: options.load_balancer,
        local_volumes: options.local_volumes,
        eviction,
        image_gc,
        end_runtime: false,
        resolv_conf: resolv_conf(),
        clock: Arc::new(SystemClock),
        entropy: Arc::new(OsEntropy),
    })
}
