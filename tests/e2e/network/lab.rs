//! Test fixture: a cluster of real `coracle` processes in network namespaces. The test's own namespace is not changed.
//!
//! ```text
//!   n1 192.168.10.1     (`coracle up`)    ─┐
//!   n2 192.168.10.2     (`coracle agent`) ─┼─ 192.168.10.254 router 192.168.20.254 ── n3 192.168.20.3 (`coracle agent`)
//!   client 192.168.10.100                 ─┘
//! ```
//!
//! Every host also has the IPv6 address `fd00:SEGMENT::HOST`, default routes via the router, and strict reverse path
//! filtering. The router has no routes to Pods or Services. Nodes are indexed from 0, so `lab.node(2)` is `n3`.

mod host;
mod pod;
mod protocol;

use std::{
    fmt::Display,
    fs,
    net::IpAddr,
    ops::Deref,
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    thread,
};

use nemesis::machines::namespaces;
use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use test_support::{Process, tool};

pub use self::{
    host::{Host, enter},
    pod::{Kind, PORTS, Pod, PodSpec},
    protocol::{Connection, Outcome, Protocol, Reply, Source, exchange_datagram},
};
use crate::{
    admin::Admin,
    cluster::{guest, isolate_from_host, shared_code},
    host_resources::kill_pods,
    process::{start_and_wait, wait_for_exit},
    registry::Registry,
};

/// The server flags of a dual-stack cluster.
pub const DUAL_STACK: [&str; 4] =
    ["--cluster-cidr", "10.32.0.0/12,fd00:32::/48", "--service-cidr", "10.96.0.0/16,fd00:96::/112"];

/// The hosts and their cluster. Dropping it kills all processes and containers, which frees the namespaces.
pub struct Lab {
    /// Connects the two segments, and serves the Linux image.
    pub router: Host,
    /// A host outside the cluster, on the segment of `n1` and `n2`.
    pub client: Host,
    /// The binary that the nodes run. Defaults to the one under test.
    pub binary: PathBuf,
    /// Extra arguments for every node, whether it runs `coracle up` or `coracle agent`.
    pub node_flags: Vec<String>,
    /// Whether `n1` gets `--listen` with its IP.
    pub sets_listen_address: bool,
    /// Whether nodes get `--node-name`.
    pub sets_node_name: bool,
    /// The number of nodes that run `coracle up`. The others run `coracle agent`.
    pub servers: usize,
    /// A shell script that runs before every `coracle` command, in private mount and UTS namespaces.
    pub setup_script: Option<String>,
    /// The path at which [`Self::setup_script`] mounts the data directory of `coracle up`.
    pub mounted_data_dir: Option<PathBuf>,
    admin: Admin,
    nodes: Vec<Node>,
    server_flags: Vec<String>,
    registry: Registry,
    dir: TempDir,
}

struct Node {
    host: Host,
    process: Option<Process>,
}

impl Lab {
    /// Starts a cluster of one to three nodes, with extra arguments for `coracle up`. Returns `None`, and reports the
    /// test as skipped, without root.
    pub fn up(nodes: usize, server_flags: &[&str]) -> Option<Self> {
        let mut lab = Self::new(nodes)?;
        lab.start(server_flags);
        Some(lab)
    }

    /// Like [`Self::up`], but only creates the hosts, so that a test can prepare them before [`Self::start`].
    pub fn new(nodes: usize) -> Option<Self> {
        Self::on_segments(&[10, 10, 20][..nodes])
    }

    /// Like [`Self::new`], with one node on each of the given segments.
    pub fn on_segments(segments: &[u8]) -> Option<Self> {
        if !test_support::check_precondition(namespaces::is_root(), "the kernel datapath requires root") {
            return None;
        }

        let router = Host::router();
        let nodes: Vec<_> = (1..)
            .zip(segments)
            .map(|(number, segment)| Node {
                host: router.attach(&format!("n{number}"), *segment, number),
                process: None,
            })
            .collect();

        let dir = tempfile::tempdir().expect("create directory");
        let names = nodes.iter().map(|node| &node.host.name);
        let logs = names.flat_map(|name| [format!("{name}.log"), format!("{name}/agent/runtime/runtime.log")]);
        let admin = Admin::new(dir.path().join("n1/admin.kubeconfig"), dir.path())
            .in_network(&nodes[0].host.network)
            .with_logs(logs.map(|log| dir.path().join(log)));
        Some(Self {
            client: router.attach("client", 10, 100),
            registry: router.enter(|| Registry::start_at(router.ipv4)),
            router,
            binary: env!("CARGO_BIN_EXE_coracle").into(),
            node_flags: Vec::new(),
            sets_listen_address: true,
            sets_node_name: true,
            servers: 1,
            setup_script: None,
            mounted_data_dir: None,
            admin,
            nodes,
            server_flags: Vec::new(),
            dir,
        })
    }

    /// Starts all nodes and waits until they are ready.
    pub fn start(&mut self, server_flags: &[&str]) {
        self.server_flags = server_flags.iter().map(|flag| (*flag).to_owned()).collect();
        self.start_node(0);

        let roles = [("server", "server-token", self.servers > 1), ("agent", "token", self.nodes.len() > self.servers)];
        for (role, file, _) in roles.into_iter().filter(|(.., is_needed)| *is_needed) {
            let token = self.coracle(0, &["token", "create", "--role", role]);
            fs::write(self.dir().join(file), token).expect("write token");
        }
        (1..self.nodes.len()).for_each(|node| self.start_node(node));

        self.import("probe-sockets.wasm", pod::WASM_IMAGE);
        self.poll(|| {
            let nodes = self.get(&["nodes"]);
            let ready = items(&nodes).iter().filter(|node| has_condition(node, "Ready")).count();
            if ready == self.nodes.len() { Ok(()) } else { Err(format!("nodes are not ready: {nodes}")) }
        });
        self.wait_for("create", "serviceaccount/default");
    }

    /// Returns the command that runs a node, for tests that expect it to fail.
    pub fn node_command(&self, node: usize) -> Command {
        let mut command = self.coracle_command(node);
        let server = format!("{}:6443", self.node(0).ipv4);
        if node == 0 {
            command.arg("up").args(&self.server_flags);
            if self.sets_listen_address {
                command.args(["--listen", &server]);
            }
        } else if node < self.servers {
            command.arg("up").args(&self.server_flags).args(["--server-name", &self.node(node).name]);
            command.args(["--join", &format!("https://{server}"), "--token-file"]).arg(self.dir().join("server-token"));
        } else {
            command
                .args(["agent", "--join", &format!("https://{server}"), "--token-file"])
                .arg(self.dir().join("token"));
        }

        if self.sets_node_name {
            command.args(["--node-name", &self.node(node).name]);
        }
        command.args(["--log", "info", "--data-dir"]).arg(self.data_dir_flag(node));
        command.args(["--insecure-registry", self.registry.host()]).args(&self.node_flags);
        command
    }

    /// Starts or restarts a node's process on the same data directory.
    pub fn start_node(&mut self, node: usize) {
        let line = if node < self.servers { "Coracle is up" } else { "The agent runs" };
        self.start_node_until(node, line);
    }

    /// Like [`Self::start_node`], but returns at the first line of output that starts with `line`.
    pub fn start_node_until(&mut self, node: usize, line: &'static str) {
        self.nodes[node].process = Some(start_and_wait(self.node_command(node), &self.log_path(node), line));
    }

    /// Sends SIGTERM to a node's process and asserts that it exits successfully. An agent leaves its Pods running.
    pub fn stop_node(&mut self, node: usize) {
        let process = self.nodes[node].process.take().expect("process is running");
        assert!(process.stop_with(Signal::TERM).success(), "{}", self.last_logs());
    }

    pub fn signal_node(&self, node: usize, signal: Signal) {
        self.nodes[node].process.as_ref().expect("process is running").signal(signal);
    }

    pub fn pid(&self, node: usize) -> u32 {
        self.nodes[node].process.as_ref().expect("process is running").id()
    }

    /// Waits until a node's process exits by itself.
    pub fn wait_for_exit(&mut self, node: usize) -> ExitStatus {
        let process = self.nodes[node].process.as_mut().expect("process is running");
        wait_for_exit(process).unwrap_or_else(|| panic!("the process is still running{}", self.last_logs()))
    }

    /// Sends SIGKILL to a node's process. The runtime and its Pods keep running.
    pub fn kill_node(&mut self, node: usize) {
        drop(self.nodes[node].process.take().expect("process is running"));
    }

    /// Kills a node's process, its runtime and its containers.
    pub fn power_off(&mut self, node: usize) {
        self.kill_node(node);
        kill_pods(&self.data(node), 0);
    }

    /// Returns a node's host.
    pub fn node(&self, node: usize) -> &Host {
        &self.nodes[node].host
    }

    /// Returns the lab's temporary directory.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns a node's data directory.
    pub fn data(&self, node: usize) -> PathBuf {
        self.dir().join(&self.node(node).name)
    }

    /// Returns the reference of the busybox image.
    pub fn linux_image(&self) -> String {
        self.registry.image()
    }

    /// Starts Mosquitto on the router, with unlimited queues. It does not wait for the listener.
    pub fn start_broker(&self, port: u16) -> Process {
        let config = self.dir().join("mosquitto.conf");
        let ip = self.router.ipv4;
        let settings = format!("user root\nallow_anonymous true\nmax_queued_messages 0\nlistener {port} {ip}\n");
        fs::write(&config, settings).expect("write configuration");
        Process::spawn(self.router.command(tool("mosquitto")).arg("-c").arg(&config).stderr(Stdio::null()))
    }

    /// Imports a Wasm guest on every node as the image `name`.
    pub fn import(&self, guest_file: &str, name: &str) {
        let path = guest(guest_file);
        for node in 0..self.nodes.len() {
            let code = shared_code(guest_file, &self.data(node));
            self.coracle(node, &["image", "import", path.to_str().expect("valid string"), "--name", name]);
            code.save();
        }
    }

    /// Returns a command for [`Self::binary`] on a node.
    pub fn coracle_command(&self, node: usize) -> Command {
        let coracle = &self.binary;
        let Some(script) = &self.setup_script else { return isolate_from_host(self.node(node).command(coracle)) };

        let mut command = self.node(node).command("unshare");
        command.args(["--mount", "--uts", "sh", "-ec", &format!("{script}; exec \"$0\" \"$@\"")]).arg(coracle);
        isolate_from_host(command)
    }

    /// Runs a subcommand on a node's data directory, asserts success and returns stdout.
    pub fn coracle(&self, node: usize, arguments: &[&str]) -> String {
        let output =
            self.coracle_command(node).args(arguments).arg("--data-dir").arg(self.data_dir_flag(node)).output();
        self.expect_success(arguments, &output.expect("run coracle"))
    }

    /// Like [`Admin::apply`], without validation.
    pub fn apply(&self, manifest: &(impl Display + ?Sized)) -> String {
        self.kubectl_with(&["apply", "--validate=false", "-f", "-"], &manifest.to_string())
    }

    /// Returns the primary cluster IP of a Service in the default namespace.
    pub fn cluster_ip(&self, service: &str) -> IpAddr {
        self.field(&format!("service/{service}"), ".spec.clusterIP").parse().expect("valid IP")
    }

    /// Probes `target` until a peer replies.
    pub fn reach(&self, source: &dyn Source, protocol: Protocol, target: std::net::SocketAddr) -> Reply {
        self.poll(|| match source.probe(protocol, target, protocol::RETRY_TIMEOUT) {
            Outcome::Reached(reply) => Ok(reply),
            outcome => Err(format!("{} to {target} over {protocol:?}: {outcome:?}", source.name())),
        })
    }

    /// Returns the path of a node's log.
    pub fn log_path(&self, node: usize) -> PathBuf {
        self.dir().join(format!("{}.log", self.node(node).name))
    }

    /// An agent uses the subdirectory in which `coracle up` keeps the state of its own agent, so that all nodes have one layout.
    pub fn data_dir_flag(&self, node: usize) -> PathBuf {
        let data = self.mounted_data_dir.clone().unwrap_or_else(|| self.data(node));
        if node < self.servers { data } else { data.join("agent") }
    }
}

/// kubectl runs on `n1`.
impl Deref for Lab {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            node.process = None;
        }

        thread::scope(|scope| {
            for data in (0..self.nodes.len()).map(|node| self.data(node)) {
                scope.spawn(move || kill_pods(&data, 0));
            }
        });
    }
}

/// Returns the items of a list.
pub fn items(list: &Value) -> &[Value] {
    list["items"].as_array().map_or(&[], Vec::as_slice)
}

/// Whether an object's condition is `True`.
pub fn has_condition(object: &Value, kind: &str) -> bool {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == kind && condition["status"] == "True")
}
