//! A Coracle cluster on simulated machines, set up with the commands from the README.
//!
//! Each host has its own network namespace, wall clock and disk of 1 GiB.

mod error;
mod host;
mod lifecycle;
mod members;
mod metrics;

use std::{
    fs::{self, File},
    io::Write,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{Arc, Mutex as StdMutex, OnceLock, PoisonError, atomic::AtomicUsize},
    time::{Duration, Instant},
};

use http::Method;
use kube::{
    Client, Config,
    client::ConfigExt,
    config::{KubeConfigOptions, Kubeconfig},
};
use nix::sys::signal::Signal;
use rustls::ClientConfig;
use serde_json::Value;
use tokio::sync::{Mutex, watch};

pub use self::{
    error::ClusterError,
    host::{Host, Server, agent_port, server_port},
    members::Member,
    metrics::Metrics,
};
use crate::{
    dial,
    machines::{
        CLIENTS, Machine, Machines, address,
        rules::{Impairment, Link},
        switch::Port,
    },
    process::Process,
};

/// Timeout for each step of forming or changing a cluster, with headroom for slow hosts. It counts from the last fault:
/// while a server is replaced, any fault on one of the two remaining voters stops all progress.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// Timeout for [`Cluster::request`].
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// TCP ports of the Kubernetes API and the etcd API.
const PORT: u16 = 6443;
const ETCD_PORT: u16 = 2379;
/// Size of each machine's disk, in megabytes. It must hold both stores and their Raft logs. A larger one takes seconds to
/// fill.
const DISK_MB: u32 = 1024;

/// A cluster's machines and the server and agent processes on them.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    /// The binaries that a server cycles through on successive starts. Agents and CLI commands use the first.
    versions: Vec<PathBuf>,
    /// The number of times each server has been started.
    starts: Vec<AtomicUsize>,
    /// How many of the first servers are also nodes.
    server_nodes: usize,
    machines: Machines,
    servers: Vec<Mutex<Option<Arc<Process>>>>,
    agents: Vec<Mutex<Option<Arc<Process>>>>,
    kubeconfig: StdMutex<Option<Kubeconfig>>,
    /// TLS configuration for clients of the etcd API.
    etcd: OnceLock<Arc<ClientConfig>>,
    /// Reports of processes that exited unexpectedly.
    crashes: StdMutex<Vec<String>>,
    /// When a fault last began or ended.
    last_fault: watch::Sender<Instant>,
}

/// Sleeps for one polling interval.
async fn poll_delay() {
    tokio::time::sleep(Duration::from_millis(50)).await;
}

impl Cluster {
    /// Creates machines for the servers and agents without starting any process. Each start of a server uses the next
    /// `coracle` binary in `versions`.
    ///
    /// # Errors
    /// Fails if [`Machines::new`] fails.
    pub fn new(dir: &Path, versions: Vec<PathBuf>, servers: usize, agents: usize) -> Result<Self, ClusterError> {
        let ports: Vec<Port> = (0..servers).map(server_port).chain((0..agents).map(agent_port)).collect();
        Ok(Self {
            dir: dir.to_owned(),
            versions,
            starts: (0..servers).map(|_| AtomicUsize::default()).collect(),
            server_nodes: 0,
            machines: Machines::new(dir, &ports, DISK_MB).map_err(ClusterError::io("create the machines"))?,
            servers: (0..servers).map(|_| Mutex::default()).collect(),
            agents: (0..agents).map(|_| Mutex::default()).collect(),
            kubeconfig: StdMutex::default(),
            etcd: OnceLock::new(),
            crashes: StdMutex::default(),
            last_fault: watch::Sender::new(Instant::now()),
        })
    }

    /// Makes the first `count` servers whole nodes, which run `coracle up`.
    #[must_use]
    pub fn with_server_nodes(mut self, count: usize) -> Self {
        self.server_nodes = count;
        self
    }

    /// Logs that a fault begins or ends, and restarts the [`STEP_TIMEOUT`] of the steps in progress.
    pub fn record_fault(&self, text: &str) {
        self.annotate_logs(text);
        self.last_fault.send_replace(Instant::now());
    }

    /// The rest of the [`STEP_TIMEOUT`] of a step.
    fn time_left(&self, started: Instant) -> Duration {
        STEP_TIMEOUT.saturating_sub(started.max(*self.last_fault.borrow()).elapsed())
    }

    /// The machine of a host.
    pub fn machine(&self, host: Host) -> &Machine {
        self.machines.at(host.port())
    }

    /// The simulated machines, for injecting faults.
    pub fn machines(&self) -> &Machines {
        &self.machines
    }

    /// The number of server machines, including those without a running server.
    pub fn server_slots(&self) -> usize {
        self.servers.len()
    }

    /// The hosts that run `coracle agent`.
    pub fn agents(&self) -> Vec<Host> {
        (0..self.agents.len()).map(Host::Agent).collect()
    }

    /// The hosts that run Pods.
    pub fn nodes(&self) -> Vec<Host> {
        self.all_hosts().filter(|host| self.is_node(*host)).collect()
    }

    /// The first `servers` servers, and all agents.
    pub fn hosts(&self, servers: usize) -> Vec<Host> {
        (0..servers).map(Host::Server).chain(self.agents()).collect()
    }

    /// Whether a server switches binaries when it restarts, which makes its node replace a running runtime.
    pub fn has_mixed_versions(&self) -> bool {
        self.versions.len() > 1
    }

    fn all_hosts(&self) -> impl Iterator<Item = Host> + use<> {
        self.hosts(self.server_slots()).into_iter()
    }

    fn is_node(&self, host: Host) -> bool {
        match host {
            Host::Server(server) => server < self.server_nodes,
            Host::Agent(_) => true,
        }
    }

    fn is_formed(&self) -> bool {
        self.kubeconfig.lock().unwrap_or_else(PoisonError::into_inner).is_some()
    }

    /// The directory that holds the logs and kubeconfigs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Starts the first server, joins `count - 1` more, and waits until all are voters.
    ///
    /// # Errors
    /// Fails if a server does not start or does not become a voter.
    pub async fn form(&self, count: usize) -> Result<(), ClusterError> {
        self.start(Host::Server(0), None).await?;
        self.ready(Host::Server(0)).await?;
        let path = self.data(0).join("admin.kubeconfig");
        let text = fs::read_to_string(&path).map_err(ClusterError::io("read the first server's kubeconfig"))?;
        for server in 0..self.server_slots() {
            let text = text.replace(&self.url(0), &self.url(server));
            fs::write(self.admin_kubeconfig(server), text).map_err(ClusterError::io("write a kubeconfig"))?;
        }

        let kubeconfig =
            Kubeconfig::from_yaml(&text).map_err(|error| ClusterError::Kubeconfig { path, source: Box::new(error) })?;
        *self.kubeconfig.lock().unwrap_or_else(PoisonError::into_inner) = Some(kubeconfig);

        // Load the client certificate now, because this disk may be wiped. All servers trust it.
        let etcd = dial::etcd_client(&self.data(0).join("etcd"))?;
        self.etcd.get_or_init(|| etcd);
        for server in 1..count {
            self.join(server, &[0]).await?;
        }
        self.wait_for_voters(0, count).await
    }

    /// The data directory of a server.
    pub fn data(&self, server: Server) -> PathBuf {
        self.machines.at(server_port(server)).disk().join("data")
    }

    /// The data directory of a node's agent.
    fn agent_data(&self, host: Host) -> PathBuf {
        match host {
            Host::Server(server) => self.data(server).join("agent"),
            Host::Agent(_) => self.machine(host).disk().join("agent"),
        }
    }

    fn log(&self, host: Host) -> PathBuf {
        self.dir.join(format!("{host}.log"))
    }

    /// Appends a line to the log of every host. Unlike a timestamp, its position is unaffected by shifted clocks.
    pub fn annotate_logs(&self, text: &str) {
        let line = format!("NEMESIS {text}\n");
        for host in self.all_hosts() {
            // A host that has never started has no log.
            let _ =
                File::options().append(true).open(self.log(host)).and_then(|mut log| log.write_all(line.as_bytes()));
        }
    }

    /// Saves what would be lost with the disks next to the logs: the runtimes' logs, and the objects that describe Pods.
    pub async fn save_diagnostics(&self) {
        // After a failure, any of these may be unavailable.
        for node in self.nodes() {
            let log = self.agent_data(node).join("runtime/runtime.log");
            let _ = fs::copy(log, self.dir.join(format!("{node}-runtime.log")));
        }
        for resource in ["nodes", "pods", "endpoints", "events"] {
            let Ok(list) = self.request(0, Method::GET, &format!("/api/v1/{resource}"), None).await else { break };
            let _ = fs::write(self.dir.join(format!("{resource}.json")), format!("{list:#}"));
        }
    }

    /// Cuts the power of `hosts`. Their links stay down until the result is dropped, so that peers get no TCP reset.
    ///
    /// # Errors
    /// See [`Self::power_off`].
    pub async fn cut_power(&self, hosts: &[Host]) -> Result<[Impairment; 2], ClusterError> {
        let ports: Vec<Port> = hosts.iter().map(|host| host.port()).collect();
        let all: Vec<Port> = self.all_hosts().map(Host::port).chain([CLIENTS]).collect();
        let unplugged = self.machines.rules().impair_both(&ports, &all, Link::CUT);
        futures::future::try_join_all(hosts.iter().map(|host| self.power_off(*host))).await?;
        Ok(unplugged)
    }

    /// Sends one request to a server as admin. The body of a PATCH is a merge patch.
    ///
    /// # Errors
    /// Fails if the request fails or times out.
    pub async fn request(
        &self,
        server: Server,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, ClusterError> {
        let body = body.map(Value::to_string).unwrap_or_default().into_bytes();
        let mut request = http::Request::builder().method(&method).uri(path);
        if method == Method::PATCH {
            request = request.header("content-type", "application/merge-patch+json");
        }
        let request = request.body(body).expect("a request");
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.client(server).request(request)).await;

        let host = Host::Server(server);
        let path = path.to_owned();
        match response {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(ClusterError::Request { host, method, path, source: Box::new(error) }),
            Err(_) => Err(ClusterError::RequestTimeout { host, method, path }),
        }
    }

    /// The path of a server's admin kubeconfig. It is outside the server's disk, which may be wiped.
    fn admin_kubeconfig(&self, server: Server) -> PathBuf {
        self.dir.join(format!("s{}.kubeconfig", server + 1))
    }

    /// The URL of a server's Kubernetes API.
    pub fn url(&self, server: Server) -> String {
        format!("https://{}", self.api_address(server))
    }

    /// The socket address of a server's Kubernetes API.
    pub fn api_address(&self, server: Server) -> SocketAddr {
        SocketAddr::from((address(server_port(server)), PORT))
    }

    /// The socket address of a server's etcd API.
    pub fn etcd_address(&self, server: Server) -> SocketAddr {
        SocketAddr::from((address(server_port(server)), ETCD_PORT))
    }

    /// Creates an admin client for one server, with its own connection pool.
    ///
    /// # Panics
    /// Panics if the cluster has not been formed.
    pub fn client(&self, server: Server) -> Client {
        Client::try_from(self.config(server)).expect("the server's certificates are valid")
    }

    /// The admin's TLS configuration for raw HTTP/2 clients of any server's Kubernetes API.
    ///
    /// # Panics
    /// Panics if the cluster has not been formed.
    pub fn api_client(&self) -> Arc<ClientConfig> {
        let mut config = self.config(0).rustls_client_config().expect("the server's certificates are valid");
        config.alpn_protocols = vec![b"h2".to_vec()];
        Arc::new(config)
    }

    /// The TLS configuration for clients of any server's etcd API.
    ///
    /// # Panics
    /// Panics if the cluster has not been formed.
    pub fn etcd_client(&self) -> Arc<ClientConfig> {
        self.etcd.get().expect("the cluster is formed").clone()
    }

    fn config(&self, server: Server) -> Config {
        let kubeconfig = self.kubeconfig.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut kubeconfig = kubeconfig.expect("the cluster is formed");
        for cluster in &mut kubeconfig.clusters {
            if let Some(cluster) = &mut cluster.cluster {
                cluster.server = Some(self.url(server));
            }
        }

        // The kubeconfig is self-contained, so `block_on` returns immediately.
        let options = KubeConfigOptions::default();
        let config = Config::from_custom_kubeconfig(kubeconfig, &options);
        let mut config = futures::executor::block_on(config).expect("the server wrote a valid kubeconfig");
        config.connect_timeout = Some(Duration::from_secs(2));

        // A hidden retry would send two requests where the history records one.
        config.default_retry = false;
        config
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for slot in self.servers.iter_mut().chain(&mut self.agents) {
            if let Some(process) = slot.get_mut() {
                process.allow_exit();
                process.signal(Signal::SIGKILL);
            }
        }
    }
}
