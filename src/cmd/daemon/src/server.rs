//! `coracle server`: a control-plane server.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use api_client::pool::{Address, DEFAULT_PORT, Servers};
use clap::{ArgAction, Args};
use cli_base::{CliError, heading, output::print_line, shutdown::Shutdown, values};
use cluster_network::node::FALLBACK_NODE_IP;
use component_base::{OsEntropy, SystemClock};
use fs_utils::{data_dir, disk_budget::DiskBudget};
use futures::FutureExt;
use server::{Config, FailoverConfig, Join};

use crate::{
    DaemonError,
    config::ConfigFile,
    lifecycle::{self, Exit, Role, systemd},
    network::{
        address_tracker::{AddressTracker, listen_ahead},
        host::Host,
        ip_source::{IpSource, loopback_towards},
    },
    node_name::host_name,
    options::{
        audit::AuditOptions, auth::AuthOptions, failover::FailoverOptions, guest_data::GuestDataOptions,
        hub::HubOptions, ingress::ControllerOptions, network::NetworkOptions, snapshots::SnapshotOptions,
    },
    upgrade::{UpgradeOptions, server_identity, trial},
};

/// Arguments of `coracle server`.
#[derive(Debug, Args)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub struct Server {
    #[command(flatten)]
    pub options: ServerOptions,
    #[command(flatten)]
    upgrades: UpgradeOptions,
    #[command(flatten)]
    _config: ConfigFile,
}

/// Server options shared by `coracle server` and `coracle up`.
#[derive(Debug, Args, Clone)]
#[expect(missing_docs, reason = "flattened options are documented by their types")]
pub struct ServerOptions {
    /// Directory for the cluster's state and keys
    #[arg(long, env = "CORACLE_DATA_DIR", default_value = data_dir::SERVER_DEFAULT, value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Address for the API and for Raft peers. Defaults to 127.0.0.1:6443, and in the kernel datapath the API is then
    /// also served on the node IP. With --join, defaults to port 6443 on the local IP of the route to those servers
    #[arg(long, env = "CORACLE_LISTEN", value_name = "IP:PORT", value_parser = values::address, help_heading = heading::API_SERVER)]
    pub listen: Option<SocketAddr>,
    /// Host name or IP at which clients and other servers reach this server, if it differs from --listen
    #[arg(long, env = "CORACLE_ADVERTISE_HOST", value_name = "HOST", value_parser = values::host, help_heading = heading::API_SERVER)]
    pub advertise_host: Option<String>,
    /// Find servers whose addresses have changed by UDP broadcast on the local subnets, on the API's port number
    #[arg(long, env = "CORACLE_LAN_DISCOVERY", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = true, default_missing_value = "true", value_name = "BOOL", help_heading = heading::MEMBERSHIP)]
    pub lan_discovery: bool,
    /// Name of this server. Defaults to the hostname
    #[arg(long, env = "CORACLE_SERVER_NAME", value_name = "NAME", help_heading = heading::MEMBERSHIP)]
    pub server_name: Option<String>,
    /// Server URLs of the cluster to join. Only used while this server has no state
    #[arg(long, env = "CORACLE_JOIN", value_name = "https://HOST:PORT", value_delimiter = ',', help_heading = heading::MEMBERSHIP)]
    pub join: Vec<Address>,
    /// File with a token from `coracle member add`. Not needed once the server has joined
    #[arg(long, env = "CORACLE_TOKEN_FILE", value_name = "FILE", help_heading = heading::MEMBERSHIP)]
    pub token_file: Option<PathBuf>,
    /// Also serve the etcd API on this address. Client credentials are written to etcd/ under --data-dir
    #[arg(long, env = "CORACLE_ETCD_LISTEN", value_name = "IP:PORT", value_parser = values::address, help_heading = heading::STORAGE)]
    pub etcd_listen: Option<SocketAddr>,
    /// Size limit of the store in bytes, including recent history; 0 is unlimited. Above it, writes are rejected until
    /// objects are deleted
    #[arg(long, env = "CORACLE_STORE_QUOTA", default_value_t = 2 << 30, value_name = "BYTES", help_heading = heading::STORAGE)]
    pub store_quota: u64,
    /// Concurrency limit of the API server, in seats. It is added to --max-mutating-requests-inflight, and the priority
    /// levels divide the sum
    #[arg(long, env = "CORACLE_MAX_REQUESTS_INFLIGHT", default_value_t = 400, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=100_000), help_heading = heading::API_SERVER)]
    pub max_requests_inflight: u32,
    /// Seats that are added to --max-requests-inflight
    #[arg(long, env = "CORACLE_MAX_MUTATING_REQUESTS_INFLIGHT", default_value_t = 200, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(0..=100_000), help_heading = heading::API_SERVER)]
    pub max_mutating_requests_inflight: u32,
    #[command(flatten)]
    pub guest_data: GuestDataOptions,
    /// Size limit of the cluster registry in bytes; 0 is unlimited. Above it, pushes are rejected until images are
    /// deleted
    #[arg(long, env = "CORACLE_REGISTRY_QUOTA", default_value_t = 8 << 30, value_name = "BYTES", help_heading = heading::STORAGE)]
    pub registry_quota: u64,
    /// Additional host names and IPs (subject alternative names) for the API server's certificate
    #[arg(long, env = "CORACLE_TLS_SAN", value_name = "NAME", value_delimiter = ',', value_parser = values::host, help_heading = heading::API_SERVER)]
    pub tls_san: Vec<String>,
    /// Ports for NodePort Services, inclusive. Give all servers the same range
    #[arg(long, env = "CORACLE_SERVICE_NODE_PORT_RANGE", default_value = "30000-32767", value_name = "FIRST-LAST", value_parser = values::port_range, help_heading = heading::NETWORKING)]
    pub service_node_port_range: (u16, u16),
    #[command(flatten)]
    pub auth: Box<AuthOptions>,
    #[command(flatten)]
    pub network: NetworkOptions,
    #[command(flatten)]
    pub failover: Box<FailoverOptions>,
    #[command(flatten)]
    pub ingress: Box<ControllerOptions>,
    #[command(flatten)]
    pub audit: AuditOptions,
    #[command(flatten)]
    pub snapshots: SnapshotOptions,
    #[command(flatten)]
    pub hub: Box<HubOptions>,
    /// Directory of manifests to apply at start and on change. Objects that are removed from it are deleted,
    /// unless they hold data
    #[arg(long, env = "CORACLE_MANIFESTS_DIR", value_name = "DIR", help_heading = None)]
    pub manifests_dir: Option<PathBuf>,
    /// Start only the API, without controllers and the node, so that an object that stops the server can be changed or
    /// deleted
    #[arg(long, env = "CORACLE_API_ONLY", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL", help_heading = heading::API_SERVER)]
    pub api_only: bool,
    /// Merge the admin kubeconfig into the user's kubeconfig and make it the current context
    #[arg(long, env = "CORACLE_MERGE_KUBECONFIG", action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false, default_missing_value = "true", value_name = "BOOL", help_heading = None)]
    pub merge_kubeconfig: bool,
}

impl ServerOptions {
    /// Builds the server configuration. `host` describes the node that runs beside the server.
    ///
    /// # Errors
    /// Fails if a server without state is given only one of `--join` and `--token-file`, or if another flag repeats
    /// `--virtual-ip`.
    pub fn config(&self, host: Host) -> Result<Config, CliError> {
        let join = self.join_config()?;
        let failover = self.failover_config(&host)?;
        let addresses = host.addresses.clone();
        let listen = match self.listen {
            Some(address) => addresses.configured_address("--listen", address),
            None => SocketAddr::new(self.default_listen_ip(&addresses), DEFAULT_PORT),
        };

        // A wildcard address cannot be advertised, so use the host's own IP. It is also tracked if a DNS name is
        // advertised, because the name is about to follow it.
        let own_ip = listen.ip().is_unspecified().then(|| addresses.select(IpSource::AnyIpv4)).flatten();
        let advertise = match self.advertise_host.as_deref().map(|host| (host, host.parse())) {
            Some((_, Ok(ip))) => Some(addresses.configured("--advertise-host", ip).to_string()),
            Some((name, Err(_))) => Some(name.to_owned()),
            None => own_ip.map(|ip| ip.to_string()),
        };
        let has_listen_address = self.listen.is_some() || !self.join.is_empty();
        let manifests_dir = self.manifests_dir.as_ref().map(std::path::absolute).transpose();
        Ok(Config {
            data_dir: self.data_dir.clone(),
            name: self.server_name.clone().unwrap_or_else(host_name),
            listen,
            advertise,
            etcd_listen: self.etcd_listen.map(|address| addresses.configured_address("--etcd-listen", address)),
            store_quota: self.store_quota,
            api_seats: self.max_requests_inflight + self.max_mutating_requests_inflight,
            node_ports: self.service_node_port_range,
            service_account_issuers: self.auth.service_account_issuer.clone(),
            keyvalue: self.guest_data.keyvalue_limits(),
            sqlite: self.guest_data.sqlite_limits(),
            registry_quota: self.registry_quota,
            feature_level_max: trial::feature_level_max(),
            disk_budget: Default::default(),
            compile_service: Some(crate::compile_service::new(&self.data_dir, None, Default::default())),
            join,
            ingress_controller: self.ingress.ingress_controller,
            ingress: self.ingress.settings()?,
            audit: self.audit.config()?,
            raft_runtime: crate::executor::raft_runtime()?,
            guest_raft_runtime: crate::executor::guest_raft_runtime,
            snapshots: self.snapshots.schedule(&self.data_dir)?,
            manifests_dir: manifests_dir.map_err(|source| CliError::OptionPath { flag: "--manifests-dir", source })?,
            leader_task: self.hub.leader_task(&self.data_dir)?,
            auth: AuthOptions::clone(&self.auth).into(),
            tls_sans: self.tls_san.clone(),
            network: (&self.network).into(),
            runs_node: host.runs_node,
            memory_bytes: kubelet::memory_capacity(),
            api_only: self.api_only,
            failover,
            host: Arc::new(Host { has_listen_address, lan_discovery: self.lan_discovery, ..host }),
            clock: Arc::new(SystemClock),
            entropy: Arc::new(OsEntropy),
        })
    }

    fn failover_config(&self, host: &Host) -> Result<FailoverConfig, CliError> {
        let config = FailoverConfig::from(&*self.failover);
        let Some(ip) = config.virtual_ip else { return Ok(config) };

        let own_ips = [
            ("--listen", self.listen.map(|address| address.ip())),
            ("--advertise-host", self.advertise_host.as_ref().and_then(|host| host.parse().ok())),
            ("--node-ip", host.node_ip),
        ];
        match own_ips.into_iter().find(|(_, own)| *own == Some(ip)) {
            Some((flag, _)) => {
                Err(CliError::Usage(format!("--virtual-ip {ip} moves between servers, so it must differ from {flag}")))
            }
            None => Ok(config),
        }
    }

    /// Returns the local IP of the route to the servers of `--join`, or a placeholder if there is none.
    fn default_listen_ip(&self, addresses: &AddressTracker) -> IpAddr {
        let localhost = Ipv4Addr::LOCALHOST.into();
        if self.join.is_empty() {
            return localhost;
        }

        // A member must also start once the network of `--join` no longer exists.
        let any_ipv4 = data_dir::has_server_state(&self.data_dir);
        let source =
            IpSource::RouteTo { servers: Arc::new(Servers::fixed(self.join.clone())), ipv4_only: false, any_ipv4 };
        match loopback_towards(&self.join).or_else(|| addresses.select(source)) {
            Some(ip) => ip,
            // The host has no address yet, and a member with remote peers may not listen on loopback.
            None if any_ipv4 => {
                listen_ahead((FALLBACK_NODE_IP, DEFAULT_PORT).into());
                FALLBACK_NODE_IP.into()
            }
            None => localhost,
        }
    }

    /// Returns the cluster to join, if any.
    fn join_config(&self) -> Result<Option<Join>, CliError> {
        let missing = match (&self.token_file, self.join.is_empty()) {
            (Some(token_file), false) => {
                let servers = self.join.iter().map(ToString::to_string).collect();
                return Ok(Some(Join { servers, token_file: token_file.clone(), node_name: None }));
            }
            (None, true) => return Ok(None),
            // A server that has already joined needs neither flag.
            _ if data_dir::has_server_state(&self.data_dir) => return Ok(None),
            (Some(_), true) => {
                "--token-file requires --join https://HOST:PORT; omit --token-file to create a new cluster"
            }
            (None, false) => {
                "--join requires --token-file, with a token from `coracle member add NAME` on an existing server"
            }
        };
        Err(CliError::Usage(missing.to_owned()))
    }
}

impl Server {
    /// Runs the role, and returns the exit code.
    ///
    /// # Errors
    /// Fails if an option is invalid or the role fails.
    pub fn run(self) -> Result<u8, DaemonError> {
        lifecycle::run(&self.options.data_dir, &self.upgrades, self.options.hub.check(), async |lifecycle| {
            let start = self.start(lifecycle.addresses.clone(), lifecycle.shutdown.clone());
            lifecycle.supervise(start).await
        })
    }

    async fn start(&self, addresses: AddressTracker, shutdown: Shutdown) -> Result<::server::Server, DaemonError> {
        let config = self.options.config(Host { addresses, ..Host::default() })?;
        let server = ::server::Server::start(config, shutdown.boxed()).await?;
        if self.options.merge_kubeconfig {
            cli_base::kubeconfig::merge(server.admin_kubeconfig())?;
        }
        Ok(server)
    }
}

impl Role for ::server::Server {
    async fn announce(&self) -> (upgrade::Identity, DiskBudget) {
        let api = self.local_api();
        api.wait_for_virtual_ip().await;

        print_line(&format!("Coracle serves at {}", self.url()));
        print_line(&format!("export KUBECONFIG={}", self.admin_kubeconfig().display()));
        systemd::ready();
        (server_identity(&api, self.admin_kubeconfig(), None), DiskBudget::default())
    }

    async fn ended(&self) -> Exit {
        self.failed().await.into()
    }

    async fn resign(&self) {
        self.local_api().resign().await;
    }

    async fn stop(self) {
        ::server::Server::stop(self).await;
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        server: Server,
    }

    fn config(args: &[&str]) -> Result<Config, CliError> {
        TestCli::try_parse_from([&["coracle"], args].concat())
            .expect("valid command line")
            .server
            .options
            .config(Host::default())
    }

    #[test]
    fn default_listen_address_is_reachable_by_joined_servers() {
        let listen = |args: &[&str]| config(args).expect("valid options").listen.to_string();
        assert_eq!(listen(&[]), "127.0.0.1:6443");
        let join = ["--token-file", "t", "--join", "https://127.0.0.1:7,https://127.0.0.2"];
        assert_eq!(listen(&join), "127.0.0.1:6443");
        assert_eq!(listen(&[&join[..], &["--listen", "10.0.0.1:1"]].concat()), "10.0.0.1:1");
        let servers = config(&join).expect("valid options").join.expect("join is configured").servers;
        assert_eq!(servers, ["https://127.0.0.1:7", "https://127.0.0.2:6443"]);
    }

    #[test]
    fn incomplete_join_flags_are_rejected_until_server_has_state() {
        let dir = tempfile::tempdir().expect("create temp dir");
        let data = dir.path().to_str().expect("UTF-8 path");
        let incomplete = [["--token-file", "t"], ["--join", "https://a:1"]];
        for (flags, expected) in incomplete.iter().zip(["--join https://HOST:PORT", "--token-file"]) {
            let args = [&flags[..], &["--data-dir", data]].concat();
            assert!(config(&args).err().expect("incomplete flags").to_string().contains(expected));
        }

        std::fs::create_dir(dir.path().join("server")).expect("create dir");
        std::fs::write(dir.path().join("server/identity.json"), "{}").expect("write succeeds");
        for flags in incomplete {
            assert!(config(&[&flags[..], &["--data-dir", data]].concat()).expect("server has state").join.is_none());
        }
    }
}
