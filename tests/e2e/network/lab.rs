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
    fs,
    io::Write,
    net::IpAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    thread,
};

use nemesis::machines::namespaces;
use serde_json::Value;
use tempfile::TempDir;

pub use self::{
    host::Host,
    pod::{Kind, PORTS, Pod, PodSpec},
    protocol::{Connection, Outcome, Protocol, Reply, Source, exchange_datagram},
};
use crate::{
    cluster::{guest, isolate_from_host, kubectl_path, start_and_wait},
    host_resources::HostResources,
    poll::{TIMEOUT, poll},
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
    nodes: Vec<Node>,
    server_flags: Vec<String>,
    registry: Registry,
    dir: TempDir,
}

struct Node {
    host: Host,
    process: Option<Child>,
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
        let nodes = (1..)
            .zip(segments)
            .map(|(number, segment)| Node {
                host: router.attach(&format!("n{number}"), *segment, number),
                process: None,
            })
            .collect();
        Some(Self {
            client: router.attach("client", 10, 100),
            registry: router.enter(|| Registry::start_at(router.ipv4)),
            router,
            node_flags: Vec::new(),
            sets_listen_address: true,
            sets_node_name: true,
            servers: 1,
            setup_script: None,
            nodes,
            server_flags: Vec::new(),
            dir: tempfile::tempdir().expect("create directory"),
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
        let mut process = self.nodes[node].process.take().expect("process is running");
        assert!(Command::new("kill").arg(process.id().to_string()).status().expect("run kill").success());
        assert!(process.wait().expect("wait for process").success(), "{}", self.last_logs());
    }

    /// Sends a node's process a signal, given as a `kill` flag such as `-STOP`.
    pub fn signal_node(&self, node: usize, signal: &str) {
        let pid = self.nodes[node].process.as_ref().expect("process is running").id().to_string();
        assert!(Command::new("kill").args([signal, &pid]).status().expect("run kill").success());
    }

    /// Waits until a node's process exits by itself.
    pub fn wait_for_exit(&mut self, node: usize) -> std::process::ExitStatus {
        let process = self.nodes[node].process.as_mut().expect("process is running");
        let status = poll(TIMEOUT, || process.try_wait().expect("check process").ok_or(()));
        status.unwrap_or_else(|()| panic!("the process is still running{}", self.last_logs()))
    }

    /// Sends SIGKILL to a node's process. The runtime and its Pods keep running.
    pub fn kill_node(&mut self, node: usize) {
        let mut process = self.nodes[node].process.take().expect("process is running");
        process.kill().expect("kill process");
        process.wait().expect("wait for process");
    }

    /// Kills a node's process, its runtime and its containers.
    pub fn power_off(&mut self, node: usize) {
        self.kill_node(node);
        self.kill_pods(node);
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

    /// Imports a Wasm guest on every node as the image `name`.
    pub fn import(&self, guest_file: &str, name: &str) {
        let path = guest(guest_file);
        for node in 0..self.nodes.len() {
            self.coracle(node, &["image", "import", path.to_str().expect("valid string"), "--name", name]);
        }
    }

    /// Returns a command for the binary under test on a node.
    pub fn coracle_command(&self, node: usize) -> Command {
        let coracle = env!("CARGO_BIN_EXE_coracle");
        let Some(script) = &self.setup_script else { return isolate_from_host(self.node(node).command(coracle)) };

        let mut command = self.node(node).command("unshare");
        command.args(["--mount", "--uts", "sh", "-ec", &format!("{script}; exec \"$0\" \"$@\""), coracle]);
        isolate_from_host(command)
    }

    /// Runs a subcommand on a node's data directory, asserts success and returns stdout.
    pub fn coracle(&self, node: usize, arguments: &[&str]) -> String {
        let output =
            self.coracle_command(node).args(arguments).arg("--data-dir").arg(self.data_dir_flag(node)).output();
        self.stdout(arguments, &output.expect("run coracle"))
    }

    /// Returns a kubectl command that runs on `n1` with the admin kubeconfig.
    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        let mut command = self.node(0).command(kubectl_path());
        command.arg("--kubeconfig").arg(self.data(0).join("admin.kubeconfig")).args(arguments).env("HOME", self.dir());
        command
    }

    /// Runs kubectl with `input` on stdin, without checking its exit status.
    pub fn try_kubectl_with(&self, arguments: &[&str], input: &str) -> Output {
        let mut command = self.kubectl_command(arguments);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("run kubectl");
        child.stdin.take().expect("stdio is piped").write_all(input.as_bytes()).expect("write data");
        child.wait_with_output().expect("wait for kubectl")
    }

    /// Runs kubectl, asserts success and returns stdout.
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        self.stdout(arguments, &self.try_kubectl_with(arguments, ""))
    }

    /// Runs `kubectl apply` on a manifest in YAML or JSON.
    pub fn apply(&self, manifest: &str) -> String {
        let arguments = ["apply", "--validate=false", "-f", "-"];
        self.stdout(&arguments, &self.try_kubectl_with(&arguments, manifest))
    }

    /// Runs `kubectl get` and returns the object or list.
    pub fn get(&self, arguments: &[&str]) -> Value {
        serde_json::from_str(&self.kubectl(&[&["get", "-o", "json"], arguments].concat())).expect("valid JSON")
    }

    /// Returns the value at a JSONPath of `object`.
    pub fn field(&self, object: &str, path: &str) -> String {
        self.kubectl(&["get", object, "-o", &format!("jsonpath={{{path}}}")])
    }

    /// Returns the primary cluster IP of a Service in the default namespace.
    pub fn cluster_ip(&self, service: &str) -> IpAddr {
        self.field(&format!("service/{service}"), ".spec.clusterIP").parse().expect("valid IP")
    }

    /// Runs `kubectl wait --for condition`.
    pub fn wait_for(&self, condition: &str, object: &str) {
        self.kubectl(&["wait", "--for", condition, object, &format!("--timeout={}s", TIMEOUT.as_secs())]);
    }

    /// Retries `attempt` until it succeeds. Panics with its last error and the logs after [`TIMEOUT`].
    pub fn poll<T>(&self, attempt: impl FnMut() -> Result<T, String>) -> T {
        poll(TIMEOUT, attempt).unwrap_or_else(|error| panic!("timed out: {error}{}", self.last_logs()))
    }

    /// Probes `target` until a peer replies.
    pub fn reach(&self, source: &dyn Source, protocol: Protocol, target: std::net::SocketAddr) -> Reply {
        self.poll(|| match source.probe(protocol, target, protocol::RETRY_TIMEOUT) {
            Outcome::Reached(reply) => Ok(reply),
            outcome => Err(format!("{} to {target} over {protocol:?}: {outcome:?}", source.name())),
        })
    }

    /// Returns the tail of each log, for failure messages.
    pub fn last_logs(&self) -> String {
        let mut text = String::new();
        for node in 0..self.nodes.len() {
            for path in [self.log_path(node), self.data(node).join("agent/runtime/runtime.log")] {
                let log = fs::read_to_string(&path).unwrap_or_default();
                let lines: Vec<_> = log.lines().collect();
                text += &format!("\n--- {}\n{}", path.display(), lines[lines.len().saturating_sub(20)..].join("\n"));
            }
        }
        text
    }

    /// Returns the path of a node's log.
    pub fn log_path(&self, node: usize) -> PathBuf {
        self.dir().join(format!("{}.log", self.node(node).name))
    }

    /// An agent uses the subdirectory in which `coracle up` keeps the state of its own agent, so that all nodes have one layout.
    pub fn data_dir_flag(&self, node: usize) -> PathBuf {
        if node < self.servers { self.data(node) } else { self.data(node).join("agent") }
    }

    fn kill_pods(&self, node: usize) {
        if let Ok(pid) = fs::read_to_string(self.data(node).join("agent/runtime/runtime.pid")) {
            let _ = Command::new("kill").args(["-9", pid.trim()]).output();
        }
        self.host_resources(node).inspect(|resources| resources.clear());
    }

    fn host_resources(&self, node: usize) -> Option<HostResources> {
        HostResources::new(&self.data(node), 0)
    }

    fn stdout(&self, arguments: &[&str], output: &Output) -> String {
        let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert!(output.status.success(), "{arguments:?}: {out}{err}{}", self.last_logs());
        out.into_owned()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        for mut process in self.nodes.iter_mut().filter_map(|node| node.process.take()) {
            // The process may already have exited.
            let _ = process.kill();
            let _ = process.wait();
        }

        // The runtime outlives the agent, and Linux containers outlive both.
        let lab = &*self;
        thread::scope(|scope| {
            for node in 0..lab.nodes.len() {
                scope.spawn(move || lab.kill_pods(node));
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
