//! Three `coracle up` nodes with a virtual IP, on the nemesis's machines. Nodes are indexed from 0.
//!
//! A userspace switch connects them. In a power cut, it drops a node's frames and the node's processes are killed. In a partition, they keep
//! running.

use std::{
    fs,
    io::{self, Write},
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use http::Method;
use kube::Client;
use nemesis::{
    machines::{
        self, CLIENTS, Machine, Machines,
        namespaces::Network,
        rules::{Impairment, Link},
        switch::Port,
    },
    process::Process,
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use crate::{
    Arguments, cluster,
    command::{self, Log},
    deadline::{DEADLINE, poll},
    error::BenchError,
    testbed::{on_new_thread, shell},
};

pub const NODES: usize = 3;
pub const NAMES: [&str; NODES] = ["n1", "n2", "n3"];
pub const VIRTUAL_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
/// A node that starts while this [file](Site::file) exists accepts the upgrades that it verifies.
pub const UPGRADE_KEY: &str = "upgrade-key.pub";
const PORTS: [Port; NODES] = [1, 2, 3];
const API_PORT: u16 = 6443;
const DISK_MB: u32 = 2048;

pub struct Site {
    /// The namespace of outside clients, on the nodes' segment.
    pub outside: Network,
    machines: Machines,
    nodes: Vec<Node>,
    /// A client for each node's own API server.
    clients: Vec<Client>,
    flags: &'static [&'static str],
    dir: TempDir,
}

struct Node {
    process: Process,
    log: Log,
    upgrades: usize,
}

pub fn node_address(node: usize, port: u16) -> SocketAddr {
    (machines::address(PORTS[node]), port).into()
}

fn api_url(node: usize) -> String {
    format!("https://{}", node_address(node, API_PORT))
}

/// Runs `work` in the outside namespace of a new site, whose nodes get the additional `flags`.
pub fn with_site(
    arguments: &Arguments,
    flags: &'static [&'static str],
    work: impl AsyncFnOnce(&mut Site) -> Result<(), BenchError> + Send,
) -> Result<(), BenchError> {
    on_new_thread(async move || {
        let site = Site::new(arguments.temp_dir()?, flags);
        let mut site = site.map_err(|error| BenchError::Other(format!("failed to create the machines: {error}")))?;
        let mut result = site.form_cluster(arguments).await;
        if result.is_ok() {
            result = work(&mut site).await;
        }
        if let Some(failure) = site.machines.failure() {
            result = Err(BenchError::Other(failure));
        }

        for node in &site.nodes {
            result = result.map_err(|error| node.log.explain(error));
        }
        for node in 0..NODES {
            result = result.and(site.power_off(node).await);
        }
        result
    })
}

impl Site {
    fn new(dir: TempDir, flags: &'static [&'static str]) -> io::Result<Self> {
        let outside = Network::new()?;
        outside.enter()?;
        let machines = Machines::new(dir.path(), &PORTS, DISK_MB)?;
        Ok(Self { outside, machines, nodes: Vec::new(), clients: Vec::new(), flags, dir })
    }

    async fn form_cluster(&mut self, arguments: &Arguments) -> Result<(), BenchError> {
        fs::copy(&arguments.coracle, self.version(0)).map_err(BenchError::file(&arguments.coracle))?;
        for (node, name) in NAMES.into_iter().enumerate() {
            // A connection to a cluster IP needs a route before DNAT applies.
            shell(self.network(node), format!("ip route add default via {}", machines::address(CLIENTS))).await?;
            self.install(node, 0).map_err(BenchError::file(self.binary(node)))?;
            if node > 0 {
                let token = command::output(&mut self.coracle(0, &["token", "create", "--role", "server"])).await?;
                fs::write(self.file("token"), token).map_err(BenchError::file(self.file("token")))?;
            }

            let (log, _) = Log::create(arguments, self.dir.path(), name)?;
            let process = self.spawn(node, &log)?;
            process.ready_within(DEADLINE).await?;
            self.nodes.push(Node { process, log, upgrades: 0 });

            let mut config = cluster::load_config(Some(&self.kubeconfig())).await?;
            let admin = cluster::client(config.clone())?;
            poll("the API on the virtual IP", async || Ok(Some(admin.apiserver_version().await?))).await?;
            config.cluster_url = api_url(node).parse().expect("an IP and a port form a valid URL");
            self.clients.push(cluster::client(config)?);
        }
        poll("three voters", async || self.leader(0).await).await.map(drop)
    }

    fn spawn(&self, node: usize, log: &Log) -> Result<Process, BenchError> {
        let mut command = self.coracle(node, &["up", "--datapath", "kernel", "--log", "info"]).into_std();
        command.args(["--node-name", NAMES[node], "--server-name", NAMES[node]]);
        command.args(["--listen", &node_address(node, API_PORT).to_string()]);
        command.args(["--virtual-ip", &VIRTUAL_IP.to_string()]).args(self.flags);
        if self.file(UPGRADE_KEY).exists() {
            command.arg("--upgrade-key-file").arg(self.file(UPGRADE_KEY));
        }
        if node > 0 {
            command.args(["--join", &api_url(0), "--token-file"]).arg(self.file("token"));
        }

        Process::start(command, log.path(), "Coracle is up").map_err(BenchError::spawn("nsenter"))
    }

    /// Starts a node that has stopped or lost power.
    pub async fn restart(&mut self, node: usize) -> Result<(), BenchError> {
        self.boot(node)?;
        Ok(self.process(node).ready_within(DEADLINE).await?)
    }

    /// Like [`Self::restart`], but does not wait for the node's server.
    pub fn boot(&mut self, node: usize) -> Result<(), BenchError> {
        self.nodes[node].process = self.spawn(node, &self.nodes[node].log)?;
        Ok(())
    }

    /// Kills all processes of a node. Its kernel still responds, unless the node is isolated.
    pub async fn power_off(&self, node: usize) -> Result<(), BenchError> {
        self.machine(node).power_off().await.map_err(BenchError::file(self.data_dir(node)))?;
        // The network namespace survives, but a host would boot without this address.
        shell(self.network(node), format!("ip address flush dev eth0 to {VIRTUAL_IP}/32")).await
    }

    /// Drops all frames to and from a node until the result is dropped.
    pub fn isolate(&self, node: usize) -> [Impairment; 2] {
        let all = [&PORTS[..], &[CLIENTS]].concat();
        self.machines.rules().impair_both(&[PORTS[node]], &all, Link::CUT)
    }

    /// Impairs the links between the nodes until the result is dropped.
    pub fn impair(&self, link: Link) -> Impairment {
        self.machines.rules().impair(&PORTS, &PORTS, link)
    }

    /// Like [`Self::impair`], for the links of one node.
    pub fn impair_node(&self, node: usize, link: Link) -> [Impairment; 2] {
        self.machines.rules().impair_both(&[PORTS[node]], &PORTS, link)
    }

    /// Replaces a node's binary with one that differs in a trailing byte.
    pub fn replace_binary(&mut self, node: usize) -> Result<(), BenchError> {
        self.nodes[node].upgrades += 1;
        self.install(node, self.nodes[node].upgrades % 2).map_err(BenchError::file(self.binary(node)))
    }

    fn install(&self, node: usize, version: usize) -> io::Result<()> {
        let source = self.version(version);
        if !source.exists() {
            fs::copy(self.version(0), &source)?;
            fs::File::options().append(true).open(&source)?.write_all(&[0])?;
        }

        fs::hard_link(source, self.file("staged"))?;
        fs::rename(self.file("staged"), self.binary(node))
    }

    /// Imports `file` as `image` on every node.
    pub async fn import(&self, file: &Path, image: &str) -> Result<(), BenchError> {
        for node in 0..NODES {
            command::output(self.coracle(node, &["image", "import", "--local", "--name", image]).arg(file)).await?;
        }
        Ok(())
    }

    /// Sends a request without a body to the API server of the node `through`.
    pub async fn request(&self, through: usize, method: Method, path: &str) -> Result<Value, BenchError> {
        Ok(serde_json::from_str(&cluster::send(&self.clients[through], method, path, None).await?)?)
    }

    /// Returns the Raft leader, if there is one and all nodes are voters.
    pub async fn leader(&self, through: usize) -> Result<Option<usize>, BenchError> {
        let list = self.request(through, Method::GET, "/coracle/v1/members").await?;
        let members = list["members"].as_array().into_iter().flatten();
        let voters: Vec<&Value> = members.filter(|member| member["voter"] == true).collect();
        let leader = voters.iter().find(|member| member["leader"] == true && voters.len() == NODES);
        Ok(leader.and_then(|leader| NAMES.iter().position(|name| leader["server"]["name"] == *name)))
    }

    pub fn runtime_pid(&self, node: usize) -> Result<u32, BenchError> {
        let path = self.data_dir(node).join("agent/runtime/runtime.pid");
        let pid = fs::read_to_string(&path).and_then(|text| text.trim().parse::<u32>().map_err(io::Error::other));
        pid.map_err(BenchError::file(path))
    }

    pub fn process(&self, node: usize) -> &Process {
        &self.nodes[node].process
    }

    pub fn network(&self, node: usize) -> &Network {
        self.machine(node).network()
    }

    /// The admin kubeconfig, which points at the virtual IP.
    pub fn kubeconfig(&self) -> PathBuf {
        self.data_dir(0).join("admin.kubeconfig")
    }

    /// A path in the site's temporary directory.
    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn coracle(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = Command::from(self.machine(node).command(self.binary(node)));
        command.args(arguments).arg("--data-dir").arg(self.data_dir(node));
        command.env("CORACLE_POD_LOGS_DIR", "data-dir");
        command
    }

    pub fn machine(&self, node: usize) -> &Machine {
        self.machines.at(PORTS[node])
    }

    pub fn data_dir(&self, node: usize) -> PathBuf {
        self.machine(node).disk().join("data")
    }

    pub fn binary(&self, node: usize) -> PathBuf {
        self.file(&format!("coracle-{}", NAMES[node]))
    }

    fn version(&self, version: usize) -> PathBuf {
        self.file(&format!("version-{version}"))
    }
}
