//! A Coracle cluster on simulated machines, set up with the commands from the README.

mod members;

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex as StdMutex, OnceLock, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use kube::{
    Client, Config,
    client::ConfigExt,
    config::{KubeConfigOptions, Kubeconfig},
};
use nix::sys::signal::Signal;
use rustls::ClientConfig;
use tokio::sync::Mutex;

pub use self::members::Member;
use crate::{
    dial,
    machines::{Machines, address, switch::Port},
    process::Process,
};

/// Timeout for each step of forming or changing a cluster, with headroom for slow hosts.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(90);
/// The switch port of the first server.
const FIRST_SERVER: Port = 1;
/// The switch port of the first agent.
const FIRST_AGENT: Port = 51;
/// TCP ports of the Kubernetes API and the etcd API.
const PORT: u16 = 6443;
const ETCD_PORT: u16 = 2379;
/// Size of each machine's disk, in megabytes.
const DISK_MB: u32 = 768;
/// Whether a server may exit when its disk is full. It may not: reads and deletes must keep working, and writes must
/// resume once space is freed.
const MAY_EXIT_ON_FULL_DISK: bool = false;

/// The zero-based index of a server.
pub type Server = usize;

/// A cluster's machines and the server and agent processes on them.
#[derive(Debug)]
pub struct Cluster {
    dir: PathBuf,
    /// The binaries that a server cycles through on successive starts. Agents and CLI commands use the first.
    versions: Vec<PathBuf>,
    /// The number of times each server has been started.
    starts: Vec<AtomicUsize>,
    machines: Machines,
    servers: Vec<Mutex<Option<Arc<Process>>>>,
    agents: Vec<Mutex<Option<Arc<Process>>>>,
    kubeconfig: StdMutex<Option<Kubeconfig>>,
    /// TLS configuration for clients of the etcd API.
    etcd: OnceLock<Arc<ClientConfig>>,
    /// Reports of processes that exited unexpectedly.
    crashes: StdMutex<Vec<String>>,
}

type ClusterResult<T = ()> = Result<T, String>;

/// Sleeps for one polling interval.
async fn poll_delay() {
    tokio::time::sleep(Duration::from_millis(50)).await;
}

fn context<T>(action: &str, result: io::Result<T>) -> ClusterResult<T> {
    result.map_err(|error| format!("{action}: {error}"))
}

impl Cluster {
    /// Creates machines for the servers and agents without starting any process. Each start of a server uses the next
    /// `coracle` binary in `versions`.
    ///
    /// # Errors
    /// Fails if [`Machines::new`] fails.
    pub fn new(dir: &Path, versions: Vec<PathBuf>, servers: usize, agents: usize) -> ClusterResult<Self> {
        let ports: Vec<Port> = (0..servers).map(server_port).chain((0..agents).map(agent_port)).collect();
        Ok(Self {
            dir: dir.to_owned(),
            versions,
            starts: (0..servers).map(|_| AtomicUsize::default()).collect(),
            machines: context("failed to create the machines", Machines::new(dir, &ports, DISK_MB))?,
            servers: (0..servers).map(|_| Mutex::default()).collect(),
            agents: (0..agents).map(|_| Mutex::default()).collect(),
            kubeconfig: StdMutex::default(),
            etcd: OnceLock::new(),
            crashes: StdMutex::default(),
        })
    }

    /// The simulated machines, for injecting faults.
    pub fn machines(&self) -> &Machines {
        &self.machines
    }

    /// The number of server machines, including those without a running server.
    pub fn server_slots(&self) -> usize {
        self.servers.len()
    }

    /// The number of agent machines.
    pub fn nodes(&self) -> usize {
        self.agents.len()
    }

    /// The directory that holds the logs and kubeconfigs.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Starts the first server, joins `count - 1` more, and waits until all are voters.
    ///
    /// # Errors
    /// Fails if a server does not start or does not become a voter.
    pub async fn form(&self, count: usize) -> ClusterResult {
        self.start(0, None).await?;
        self.ready(0).await?;
        let path = self.data(0).join("admin.kubeconfig");
        let text = context("failed to read the first server's kubeconfig", fs::read_to_string(&path))?;
        for server in 0..self.server_slots() {
            let text = text.replace(&self.url(0), &self.url(server));
            context("failed to write a kubeconfig", fs::write(self.admin_kubeconfig(server), text))?;
        }

        let kubeconfig = Kubeconfig::from_yaml(&text).map_err(|error| format!("{}: {error}", path.display()))?;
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

    /// Starts a server unless it is running. `join` gives a token file and the servers to join through.
    ///
    /// # Errors
    /// Fails if the process cannot be spawned, or if it has no state and would bootstrap a second cluster.
    pub async fn start(&self, server: Server, join: Option<(&Path, &[Server])>) -> ClusterResult {
        let mut slot = self.servers[server].lock().await;
        if slot.as_ref().is_some_and(|process| process.is_running()) {
            return Ok(());
        }

        self.record_crash(&format!("s{}", server + 1), server_port(server), slot.as_deref());
        let machine = self.machines.at(server_port(server));
        let start = self.starts[server].fetch_add(1, Ordering::Relaxed);
        let mut command = machine.command(&self.versions[start % self.versions.len()]);
        command.args([
            "server",
            "--log",
            "info,openraft=info",
            "--server-name",
            &format!("s{}", server + 1),
            "--data-dir",
        ]);

        command.arg(self.data(server)).args(["--listen", &self.api_address(server).to_string()]);
        command.args(["--etcd-listen", &self.etcd_address(server).to_string()]);
        // Older versions do not have the flag.
        command.env("CORACLE_DATAPATH", "userspace");
        let formed = self.kubeconfig.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        if join.is_none() && (formed || server != 0) && !self.data(server).exists() {
            return Err(format!("s{} has no state and would bootstrap a new cluster without a join token", server + 1));
        }

        if let Some((token, servers)) = join {
            let servers: Vec<_> = servers.iter().map(|server| self.url(*server)).collect();
            command.arg("--token-file").arg(token).args(["--join", &servers.join(",")]);
        }

        let log = self.dir.join(format!("s{}.log", server + 1));
        let process = context("failed to start a server", Process::start(command, &log, "Coracle serves"))?;
        if join.is_some() {
            // The join fails if no server is reachable, and the caller then retries.
            process.allow_exit();
        }

        *slot = Some(Arc::new(process));
        Ok(())
    }

    /// Waits until a server prints its ready line.
    ///
    /// # Errors
    /// Returns the tail of the server's log if it exits or is not ready within [`STEP_TIMEOUT`].
    pub async fn ready(&self, server: Server) -> ClusterResult {
        // Release the lock before waiting, so that other faults can still signal the process.
        let process = self.servers[server].lock().await.clone();
        let process = process.ok_or_else(|| format!("s{} was not started", server + 1))?;
        process.ready_within(STEP_TIMEOUT).await.map_err(|cause| format!("s{}: {cause}", server + 1))?;
        process.forbid_exit();
        Ok(())
    }

    /// Records the process as crashed if it exited unexpectedly.
    fn record_crash(&self, name: &str, port: Port, process: Option<&Process>) {
        let Some(process) = process else { return };
        let Some(status) = process.unexpected_exit() else { return };
        let log = process.log_end();
        let full = self.machines.at(port).is_full() || log.contains("No space left on device");
        if MAY_EXIT_ON_FULL_DISK && full {
            return;
        }
        let mut crashes = self.crashes.lock().unwrap_or_else(PoisonError::into_inner);
        crashes.push(format!("{name} exited unexpectedly ({status}); log tail:\n{log}"));
    }

    /// Returns the unexpected exits of servers and agents since the last call, and any failure of the switch.
    pub async fn crashes(&self) -> Vec<String> {
        for (server, slot) in self.servers.iter().enumerate() {
            let mut slot = slot.lock().await;
            if slot.as_ref().is_some_and(|process| !process.is_running()) {
                self.record_crash(&format!("s{}", server + 1), server_port(server), slot.take().as_deref());
            }
        }

        for (agent, slot) in self.agents.iter().enumerate() {
            let mut slot = slot.lock().await;
            if slot.as_ref().is_some_and(|process| !process.is_running()) {
                self.record_crash(&format!("n{}", agent + 1), agent_port(agent), slot.take().as_deref());
            }
        }

        let mut crashes = std::mem::take(&mut *self.crashes.lock().unwrap_or_else(PoisonError::into_inner));
        crashes.extend(self.machines.failure());
        crashes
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

    /// Kills a server with SIGKILL and waits for it to exit.
    pub async fn kill(&self, server: Server) {
        let mut slot = self.servers[server].lock().await;
        if let Some(process) = slot.take() {
            self.record_crash(&format!("s{}", server + 1), server_port(server), Some(&process));
            process.kill().await;
        }
    }

    /// Stops a server with SIGTERM, as a service manager does, and waits for it to exit.
    ///
    /// # Errors
    /// Fails unless it exits cleanly within [`STEP_TIMEOUT`].
    pub async fn stop(&self, server: Server) -> ClusterResult {
        // Release the lock before waiting: the process may be paused and need a SIGCONT.
        let process = self.servers[server].lock().await.clone();
        let Some(process) = process else { return Ok(()) };
        process.terminate_within(STEP_TIMEOUT).await.map_err(|cause| format!("s{}: {cause}", server + 1))
    }

    /// Sends a signal to a server, if it is running.
    pub async fn signal(&self, server: Server, signal: Signal) {
        if let Some(process) = &*self.servers[server].lock().await {
            process.signal(signal);
        }
    }

    /// Deletes the data directory of a stopped server.
    ///
    /// # Errors
    /// Fails if the directory exists and cannot be removed.
    pub fn wipe(&self, server: Server) -> ClusterResult {
        match fs::remove_dir_all(self.data(server)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => context("failed to wipe the data directory", other),
        }
    }

    /// Starts an agent unless it is running. With a token file, the agent joins the cluster.
    ///
    /// # Errors
    /// Fails if it is not ready within [`STEP_TIMEOUT`].
    pub async fn start_agent(&self, agent: usize, token: Option<&Path>) -> ClusterResult {
        let mut slot = self.agents[agent].lock().await;
        if slot.as_ref().is_some_and(|process| process.is_running()) {
            return Ok(());
        }

        self.record_crash(&format!("n{}", agent + 1), agent_port(agent), slot.as_deref());
        let machine = self.machines.at(agent_port(agent));
        let mut command = machine.command(&self.versions[0]);
        command.args(["agent", "--log", "info", "--node-name", &format!("n{}", agent + 1), "--data-dir"]);
        command.arg(machine.disk().join("agent"));
        if let Some(token) = token {
            command.arg("--token-file").arg(token).args(["--join", &self.url(0)]);
        }

        let log = self.dir.join(format!("n{}.log", agent + 1));
        let process = context("failed to start an agent", Process::start(command, &log, "The agent runs"))?;
        let ready = process.ready_within(STEP_TIMEOUT).await.map_err(|cause| format!("n{}: {cause}", agent + 1));
        *slot = Some(Arc::new(process));
        ready
    }

    /// Kills an agent with SIGKILL. Its container runtime and Pods keep running.
    pub async fn kill_agent(&self, agent: usize) {
        if let Some(process) = self.agents[agent].lock().await.take() {
            self.record_crash(&format!("n{}", agent + 1), agent_port(agent), Some(&process));
            process.kill().await;
        }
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

/// The switch port of a server's machine.
pub fn server_port(server: Server) -> Port {
    FIRST_SERVER + Port::try_from(server).expect("few servers")
}

/// The switch port of an agent's machine.
pub fn agent_port(agent: usize) -> Port {
    FIRST_AGENT + Port::try_from(agent).expect("few agents")
}
