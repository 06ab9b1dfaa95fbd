//! A cluster of Coracle on machines, made by the commands of the README.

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

/// Every step of forming or changing a cluster is done within this, on a slow machine too.
pub const PATIENCE: Duration = Duration::from_secs(90);
/// Ports of the machines of servers: from here on.
const FIRST_SERVER: Port = 1;
/// Ports of the machines of agents: from here on.
const FIRST_AGENT: Port = 51;
/// Where servers serve the API, and etcd's.
const PORT: u16 = 6443;
const ETCD_PORT: u16 = 2379;
/// Megabytes of a machine's disk.
const DISK_MB: u32 = 768;
/// Whether a server may end where its disk is full. It may not: reads and deletes work, and with room again it goes on.
const MAY_END_ON_A_FULL_DISK: bool = false;

/// A server, by its place: 0 is the first.
pub type Server = usize;

/// A cluster, its machines, and what runs on them.
#[derive(Debug)]
pub struct Cluster {
    folder: PathBuf,
    /// The programs that servers are started as, by turns; everything else is the first.
    versions: Vec<PathBuf>,
    /// How often each server was started.
    starts: Vec<AtomicUsize>,
    machines: Machines,
    servers: Vec<Mutex<Option<Arc<Process>>>>,
    agents: Vec<Mutex<Option<Arc<Process>>>>,
    kubeconfig: StdMutex<Option<Kubeconfig>>,
    /// How a client of etcd's API shows itself.
    etcd: OnceLock<Arc<ClientConfig>>,
    /// What ended by itself, and should not have.
    deaths: StdMutex<Vec<String>>,
}

type Outcome<T = ()> = Result<T, String>;

/// Between two questions that nobody answers by an event.
async fn pause() {
    tokio::time::sleep(Duration::from_millis(50)).await;
}

fn named<T>(what: &str, result: io::Result<T>) -> Outcome<T> {
    result.map_err(|error| format!("{what}: {error}"))
}

impl Cluster {
    /// Machines for this many servers and agents; nothing runs on them yet. A server is first started as the first of
    /// these `versions` of `coracle`, then as the next, and so on.
    ///
    /// # Errors
    /// As [`Machines::new`] fails.
    pub fn new(folder: &Path, versions: Vec<PathBuf>, servers: usize, agents: usize) -> Outcome<Self> {
        let ports: Vec<Port> = (0..servers).map(server_port).chain((0..agents).map(agent_port)).collect();
        Ok(Self {
            folder: folder.to_owned(),
            versions,
            starts: (0..servers).map(|_| AtomicUsize::default()).collect(),
            machines: named("the machines cannot be made", Machines::new(folder, &ports, DISK_MB))?,
            servers: (0..servers).map(|_| Mutex::default()).collect(),
            agents: (0..agents).map(|_| Mutex::default()).collect(),
            kubeconfig: StdMutex::default(),
            etcd: OnceLock::new(),
            deaths: StdMutex::default(),
        })
    }

    /// The machines.
    pub fn machines(&self) -> &Machines {
        &self.machines
    }

    /// How many machines are for servers, whether one runs there or not.
    pub fn places(&self) -> usize {
        self.servers.len()
    }

    /// How many nodes there are.
    pub fn nodes(&self) -> usize {
        self.agents.len()
    }

    /// Where the logs are.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Starts the first server, lets `count` minus one join it, and waits until all vote.
    ///
    /// # Errors
    /// What a server says that does not start, or who votes in the end.
    pub async fn form(&self, count: usize) -> Outcome {
        self.start(0, None).await?;
        self.ready(0).await?;
        let path = self.data(0).join("admin.kubeconfig");
        let text = named("the first server's kubeconfig cannot be read", fs::read_to_string(&path))?;
        for server in 0..self.places() {
            let text = text.replace(&self.url(0), &self.url(server));
            named("a kubeconfig cannot be kept", fs::write(self.admin(server), text))?;
        }
        let kubeconfig = Kubeconfig::from_yaml(&text).map_err(|error| format!("{}: {error}", path.display()))?;
        *self.kubeconfig.lock().unwrap_or_else(PoisonError::into_inner) = Some(kubeconfig);
        // Kept, because the disk may be wiped; all servers believe it.
        let etcd = dial::etcd_client(&self.data(0).join("etcd"))?;
        self.etcd.get_or_init(|| etcd);
        for server in 1..count {
            self.join(server, &[0]).await?;
        }
        self.until_voters(0, count).await
    }

    /// The data directory of a server.
    pub fn data(&self, server: Server) -> PathBuf {
        self.machines.at(server_port(server)).disk().join("data")
    }

    /// Starts a server, unless it runs; with a token's file it joins those servers.
    ///
    /// # Errors
    /// When it cannot be started at all.
    pub async fn start(&self, server: Server, join: Option<(&Path, &[Server])>) -> Outcome {
        let mut slot = self.servers[server].lock().await;
        if slot.as_ref().is_some_and(|process| process.runs()) {
            return Ok(());
        }
        self.bury(&format!("s{}", server + 1), server_port(server), slot.as_deref());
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
        let formed = self.kubeconfig.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        if join.is_none() && (formed || server != 0) && !self.data(server).exists() {
            return Err(format!(
                "s{} has no state: started without a token it would be a cluster of its own",
                server + 1
            ));
        }
        if let Some((token, servers)) = join {
            let servers: Vec<_> = servers.iter().map(|server| self.url(*server)).collect();
            command.arg("--token-file").arg(token).args(["--join", &servers.join(",")]);
        }
        let log = self.folder.join(format!("s{}.log", server + 1));
        let process = named("a server does not start", Process::start(command, &log, "Coracle serves"))?;
        if join.is_some() {
            // Nobody may be there to let it in, and then it is tried again.
            process.excuse();
        }
        *slot = Some(Arc::new(process));
        Ok(())
    }

    /// Waits until a server has said that it serves.
    ///
    /// # Errors
    /// When it does not, within [`PATIENCE`]: the end of its log.
    pub async fn ready(&self, server: Server) -> Outcome {
        // Waiting must not keep others from sending it signals.
        let process = self.servers[server].lock().await.clone();
        let process = process.ok_or_else(|| format!("s{} was not started", server + 1))?;
        process.ready_within(PATIENCE).await.map_err(|why| format!("s{}: {why}", server + 1))?;
        process.expect();
        Ok(())
    }

    /// Notes a process that ended by itself.
    fn bury(&self, name: &str, port: Port, process: Option<&Process>) {
        let Some(process) = process else { return };
        let Some(how) = process.ended_by_itself() else { return };
        let log = process.log_end();
        let full = self.machines.at(port).is_full() || log.contains("No space left on device");
        if MAY_END_ON_A_FULL_DISK && full {
            return;
        }
        let mut deaths = self.deaths.lock().unwrap_or_else(PoisonError::into_inner);
        deaths.push(format!("{name} ended by itself ({how}); its log ends:\n{log}"));
    }

    /// What ended by itself until now, and should not have: servers, agents, or the switch between them.
    pub async fn deaths(&self) -> Vec<String> {
        for (server, slot) in self.servers.iter().enumerate() {
            let mut slot = slot.lock().await;
            if slot.as_ref().is_some_and(|process| !process.runs()) {
                self.bury(&format!("s{}", server + 1), server_port(server), slot.take().as_deref());
            }
        }
        for (agent, slot) in self.agents.iter().enumerate() {
            let mut slot = slot.lock().await;
            if slot.as_ref().is_some_and(|process| !process.runs()) {
                self.bury(&format!("n{}", agent + 1), agent_port(agent), slot.take().as_deref());
            }
        }
        let mut deaths = std::mem::take(&mut *self.deaths.lock().unwrap_or_else(PoisonError::into_inner));
        deaths.extend(self.machines.failure());
        deaths
    }

    /// The administrator's kubeconfig for a server, outside its disk, which may be away.
    fn admin(&self, server: Server) -> PathBuf {
        self.folder.join(format!("s{}.kubeconfig", server + 1))
    }

    /// Where a server serves.
    pub fn url(&self, server: Server) -> String {
        format!("https://{}", self.api_address(server))
    }

    /// The same as an address.
    pub fn api_address(&self, server: Server) -> SocketAddr {
        SocketAddr::from((address(server_port(server)), PORT))
    }

    /// Where a server serves etcd's API.
    pub fn etcd_address(&self, server: Server) -> SocketAddr {
        SocketAddr::from((address(server_port(server)), ETCD_PORT))
    }

    /// A new client of one server, with connections of its own, as the administrator.
    ///
    /// # Panics
    /// Before the cluster was formed.
    pub fn client(&self, server: Server) -> Client {
        Client::try_from(self.config(server)).expect("the server's certificates are good")
    }

    /// How a client of any server's API shows itself as the administrator, where it speaks HTTP/2 by itself.
    ///
    /// # Panics
    /// Before the cluster was formed.
    pub fn api_client(&self) -> Arc<ClientConfig> {
        let mut config = self.config(0).rustls_client_config().expect("the server's certificates are good");
        config.alpn_protocols = vec![b"h2".to_vec()];
        Arc::new(config)
    }

    /// How a client of any server's etcd API shows itself.
    ///
    /// # Panics
    /// Before the cluster was formed.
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
        // All that it needs is in the kubeconfig, so nothing is waited for.
        let options = KubeConfigOptions::default();
        let config = Config::from_custom_kubeconfig(kubeconfig, &options);
        let mut config = futures::executor::block_on(config).expect("the server wrote a kubeconfig that is good");
        config.connect_timeout = Some(Duration::from_secs(2));
        // A request that was repeated unseen would be two, and the history tells of one.
        config.default_retry = false;
        config
    }

    /// `kill -9` of a server.
    pub async fn kill(&self, server: Server) {
        let mut slot = self.servers[server].lock().await;
        if let Some(process) = slot.take() {
            self.bury(&format!("s{}", server + 1), server_port(server), Some(&process));
            process.kill().await;
        }
    }

    /// Tells a server to end, as who manages services does, and waits until it has.
    ///
    /// # Errors
    /// When it has not after [`PATIENCE`], or did not end in peace.
    pub async fn stop(&self, server: Server) -> Outcome {
        // Waiting must not keep others from sending it signals: it may stand still.
        let process = self.servers[server].lock().await.clone();
        let Some(process) = process else { return Ok(()) };
        process.end_within(PATIENCE).await.map_err(|why| format!("s{}: {why}", server + 1))
    }

    /// Sends a server a signal.
    pub async fn signal(&self, server: Server, signal: Signal) {
        if let Some(process) = &*self.servers[server].lock().await {
            process.signal(signal);
        }
    }

    /// Throws away what a server that does not run has on its disk.
    ///
    /// # Errors
    /// When it is there and cannot be removed.
    pub fn wipe(&self, server: Server) -> Outcome {
        match fs::remove_dir_all(self.data(server)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            other => named("the disk cannot be wiped", other),
        }
    }

    /// Starts an agent, unless it runs; with a token's file it joins.
    ///
    /// # Errors
    /// When it is not ready within [`PATIENCE`].
    pub async fn start_agent(&self, agent: usize, token: Option<&Path>) -> Outcome {
        let mut slot = self.agents[agent].lock().await;
        if slot.as_ref().is_some_and(|process| process.runs()) {
            return Ok(());
        }
        self.bury(&format!("n{}", agent + 1), agent_port(agent), slot.as_deref());
        let machine = self.machines.at(agent_port(agent));
        let mut command = machine.command(&self.versions[0]);
        command.args(["agent", "--log", "info", "--node-name", &format!("n{}", agent + 1), "--data-dir"]);
        command.arg(machine.disk().join("agent"));
        if let Some(token) = token {
            command.arg("--token-file").arg(token).args(["--join", &self.url(0)]);
        }
        let log = self.folder.join(format!("n{}.log", agent + 1));
        let process = named("an agent does not start", Process::start(command, &log, "The agent runs"))?;
        let ready = process.ready_within(PATIENCE).await.map_err(|why| format!("n{}: {why}", agent + 1));
        *slot = Some(Arc::new(process));
        ready
    }

    /// `kill -9` of an agent; its runtime and its pods go on.
    pub async fn kill_agent(&self, agent: usize) {
        if let Some(process) = self.agents[agent].lock().await.take() {
            self.bury(&format!("n{}", agent + 1), agent_port(agent), Some(&process));
            process.kill().await;
        }
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for slot in self.servers.iter_mut().chain(&mut self.agents) {
            if let Some(process) = slot.get_mut() {
                process.excuse();
                process.signal(Signal::SIGKILL);
            }
        }
    }
}

/// The port of a server's machine.
pub fn server_port(server: Server) -> Port {
    FIRST_SERVER + Port::try_from(server).expect("few servers")
}

/// The port of an agent's machine.
pub fn agent_port(agent: usize) -> Port {
    FIRST_AGENT + Port::try_from(agent).expect("few agents")
}
