//! Test fixture: a cluster with a temporary data directory.

use std::{
    collections::BTreeSet,
    env,
    fmt::Debug,
    fs::{self, File},
    io::{BufRead, BufReader},
    path::{Path, PathBuf},
    process::{Child, Command, Output, Stdio},
    sync::{LazyLock, mpsc},
    thread,
    time::Instant,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use test_support::Slot;

use crate::{
    host_resources::HostResources,
    poll::{TIMEOUT, poll},
    ports::free_port,
    small_disk::SmallDisk,
};

/// As in Kubernetes, a new CRD has `conditions: null`, on which `kubectl wait --for=condition` fails. Wait for this first.
pub const CRD_HAS_STATUS: &str = "jsonpath={.status.acceptedNames.listKind}";

/// A running single-node cluster. Dropping it kills its processes and containers.
pub struct Cluster {
    /// Mounted on `data`, and unmounted before that is removed.
    disk: Option<SmallDisk>,
    data: TempDir,
    port: u16,
    kubelet_port: u16,
    /// Selects this cluster's Pod and Service CIDRs within `127.0.0.0/8`.
    slot: Slot,
    /// `coracle up`, or `coracle server` if the agent is a separate process.
    process: Option<Child>,
    agent: Option<Child>,
    split: bool,
    /// Extra arguments for `coracle up` or `coracle agent`.
    arguments: Vec<String>,
    /// Shell script that runs before `coracle`, in a private mount namespace.
    script: Option<String>,
    /// Extra environment variables for the server, the agent and the runtime.
    environment: Vec<(String, String)>,
}

/// Returns a command for the binary under test that ignores the host's config file.
pub fn coracle() -> Command {
    in_shared_namespace(Command::new(env!("CARGO_BIN_EXE_coracle")))
}

/// Selects the userspace datapath, because the kernel datapath would change the host's links, routes and firewall.
fn in_shared_namespace(mut command: Command) -> Command {
    command.env("CORACLE_DATAPATH", "userspace");
    isolate_from_host(command)
}

/// Ignores the host's config file, keeps logs out of its `/var/log`, and disables disk-based eviction and image GC so that a full
/// host disk has no effect.
pub fn isolate_from_host(mut command: Command) -> Command {
    command.env("CORACLE_CONFIG", "/dev/null").env("CORACLE_POD_LOGS_DIR", "data-dir");
    // This cannot be created, so only the tests that pass a kubelet directory have one.
    command.env("CORACLE_KUBELET_DIR", "/dev/null/kubelet");
    command.env("CORACLE_EVICTION_HARD", "memory.available<100Mi").env("CORACLE_IMAGE_GC_HIGH_THRESHOLD", "100");
    command
}

/// Like [`coracle`], but first runs `script` in a new mount namespace. Requires root.
pub fn coracle_after_script(script: &str) -> Command {
    let mut command = Command::new("unshare");
    // `unshare` makes the mounts private, so they are then shared only within the new namespace.
    let script = format!("mount --make-rshared /; {script}; exec \"$0\" \"$@\"");
    command.args(["--mount", "sh", "-c", &script, env!("CARGO_BIN_EXE_coracle")]);
    in_shared_namespace(command)
}

/// Returns the path of a Wasm guest from `wasm-examples`, built by `make guests`.
pub fn guest(name: &str) -> PathBuf {
    let path = root().join("wasm-examples/target/guests").join(name);
    assert!(path.exists(), "{} is missing: `make guests` builds it", path.display());
    path
}

/// Returns the repository root. It is resolved at run time so that a cached test binary works in any clone.
pub fn root() -> &'static Path {
    static ROOT: LazyLock<PathBuf> = LazyLock::new(|| match env::var_os("CARGO_MANIFEST_DIR") {
        Some(dir) => dir.into(),
        None => env::current_dir().expect("get current directory"),
    });
    &ROOT
}

impl Cluster {
    fn new(split: bool) -> Self {
        Self {
            disk: None,
            data: tempfile::tempdir().expect("create directory"),
            port: free_port(),
            kubelet_port: free_port(),
            slot: Slot::claim("network"),
            process: None,
            agent: None,
            split,
            arguments: Vec::new(),
            script: None,
            environment: Vec::new(),
        }
    }

    /// Starts `coracle up` and waits until Pods can be created.
    pub fn up() -> Self {
        Self::up_with(&[])
    }

    /// Like [`Self::up`], with extra arguments.
    pub fn up_with(arguments: &[&str]) -> Self {
        let mut cluster = Self::new(false);
        cluster.arguments = arguments.iter().map(|word| (*word).to_owned()).collect();
        cluster.start();
        cluster.wait_until_ready();
        cluster
    }

    /// Like [`Self::up_with`], but first runs `script` in the cluster's own mount namespace. Requires root.
    pub fn up_after_script(script: &str, arguments: &[&str]) -> Self {
        let mut cluster = Self::new(false);
        cluster.script = Some(script.to_owned());
        cluster.arguments = arguments.iter().map(|word| (*word).to_owned()).collect();
        cluster.start();
        cluster.wait_until_ready();
        cluster
    }

    /// Like [`Self::up_with`], with the data directory on a [`SmallDisk`]. Requires root.
    pub fn up_on_small_disk(tmpfs_options: &str, arguments: &[&str]) -> Self {
        let mut cluster = Self::new(false);
        cluster.disk = Some(SmallDisk::mount(cluster.data(), tmpfs_options));
        cluster.add_arguments(arguments);
        cluster.start();
        cluster.wait_until_ready();
        cluster
    }

    /// Starts `coracle server` and `coracle agent` as separate processes.
    pub fn split() -> Self {
        Self::split_with(&[])
    }

    /// Like [`Self::split`], with extra agent arguments.
    pub fn split_with(arguments: &[&str]) -> Self {
        Self::split_with_environment(arguments, &[])
    }

    /// Like [`Self::split_with`], with extra environment variables for all processes.
    pub fn split_with_environment(arguments: &[&str], environment: &[(&str, &str)]) -> Self {
        let mut cluster = Self::new(true);
        cluster.environment =
            environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        cluster.arguments = arguments.iter().map(|word| (*word).to_owned()).collect();
        cluster.start();

        let credentials = cluster.data().join("credentials");
        let output = coracle()
            .args(["node", "credentials", "node", "--data-dir"])
            .arg(cluster.data())
            .arg("--output")
            .arg(&credentials)
            .output()
            .expect("run command");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        cluster.start_agent();
        cluster.wait_until_ready();
        cluster
    }

    /// Waits for the Node and the default ServiceAccount. As in Kubernetes, they appear shortly after the API starts
    /// serving.
    pub fn wait_until_ready(&self) {
        for object in ["serviceaccount/default", "node/node"] {
            self.wait_for("create", object);
        }
    }

    /// Starts `coracle server` without an agent.
    pub fn server() -> Self {
        let mut cluster = Self::new(true);
        cluster.start();
        cluster
    }

    /// Returns the agent command without credentials or join flags.
    pub fn agent_command(&self) -> Command {
        let mut command = coracle();
        command.args(["agent", "--log", "info", "--data-dir"]).arg(self.data().join("agent"));
        command.args(["--kubelet-listen", &format!("127.0.0.1:{}", self.kubelet_port)]);
        command
    }

    /// Runs `command` as this cluster's agent and waits until it is ready.
    pub fn run_agent(&mut self, command: Command) {
        self.agent = Some(start_and_wait(command, &self.data().join("agent.log"), "The agent runs"));
    }

    /// Starts or restarts the main process on the same data directory.
    pub fn start(&mut self) {
        self.start_until(if self.split { "Coracle serves" } else { "Coracle is up" });
    }

    /// Like [`Self::start`], but returns at the first line of output that starts with `line`.
    pub fn start_until(&mut self, line: &'static str) {
        let mut command = self.script.as_deref().map_or_else(coracle, coracle_after_script);
        command
            .arg(if self.split { "server" } else { "up" })
            .arg("--data-dir")
            .arg(self.data())
            .args(["--listen", &format!("127.0.0.1:{}", self.port)]);
        self.configure(&mut command);

        for (flag, first) in [("--cluster-cidr", 64), ("--service-cidr", 96)] {
            if !self.arguments.iter().any(|word| word == flag) {
                command.args([flag, &format!("127.{}.0.0/16", first + self.slot.number)]);
            }
        }

        if !self.split {
            command
                .args(["--node-name", "node"])
                .args(["--kubelet-listen", &format!("127.0.0.1:{}", self.kubelet_port)])
                .args(&self.arguments);
        }
        self.process = Some(start_and_wait(command, &self.data().join("coracle.log"), line));
    }

    /// Starts or restarts the agent on the same data directory.
    pub fn start_agent(&mut self) {
        self.start_agent_with(coracle());
    }

    /// Like [`Self::start_agent`], with another binary or environment.
    pub fn start_agent_with(&mut self, mut command: Command) {
        command
            .args(["agent", "--credentials"])
            .arg(self.data().join("credentials"))
            .arg("--data-dir")
            .arg(self.data().join("agent"))
            .args(["--kubelet-listen", &format!("127.0.0.1:{}", self.kubelet_port)])
            .args(["--pod-cidr", &format!("127.{}.0.0/18", 64 + self.slot.number)])
            .args(["--cluster-dns", &format!("127.{}.0.10", 96 + self.slot.number)])
            .args(&self.arguments);
        self.configure(&mut command);
        self.agent = Some(start_and_wait(command, &self.data().join("agent.log"), "The agent runs"));
    }

    /// Adds arguments to later starts of `coracle up` or `coracle agent`.
    pub fn add_arguments(&mut self, arguments: &[&str]) {
        self.arguments.extend(arguments.iter().map(|word| (*word).to_owned()));
    }

    /// Adds the extra environment, and the default log filter unless that has one.
    fn configure(&self, command: &mut Command) {
        if self.environment.iter().all(|(name, _)| name != "CORACLE_LOG") {
            command.args(["--log", "info"]);
        }
        command.envs(self.environment.iter().cloned());
    }

    /// Sends SIGKILL to the agent only.
    pub fn kill_agent(&mut self) {
        let mut agent = self.agent.take().expect("process is running");
        agent.kill().expect("kill process");
        agent.wait().expect("wait for process");
    }

    /// Sends the agent a signal, given as a `kill` flag such as `-STOP`.
    pub fn signal_agent(&self, signal: &str) {
        let pid = self.agent.as_ref().expect("process is running").id().to_string();
        assert!(Command::new("kill").args([signal, &pid]).status().expect("run kill").success());
    }

    /// Sends SIGTERM to the agent and asserts that it exits successfully.
    pub fn stop_agent(&mut self) {
        let agent = self.agent.take();
        self.terminate(agent);
    }

    /// Sends SIGTERM to the main process and asserts that it exits successfully.
    pub fn stop(&mut self) {
        let process = self.process.take();
        self.terminate(process);
    }

    fn terminate(&self, process: Option<Child>) {
        let mut process = process.expect("process is running");
        kill_process(Pid::from_child(&process), Signal::TERM).expect("send SIGTERM");
        let status = process.wait().expect("wait for process");
        assert!(status.success(), "{status}\n{}", self.last_logs());
    }

    /// Simulates a node shutdown by stopping the agent, the runtime and all containers.
    pub fn shut_down_node(&mut self) {
        self.stop_agent();
        self.kill_runtime();
        if let Some(host_resources) = self.host_resources() {
            host_resources.clear();
        }
    }

    /// Returns the data directory, which holds all cluster state.
    pub fn data(&self) -> &Path {
        self.data.path()
    }

    /// Returns the host resources of this cluster's Pods, or `None` if the runtime has never started.
    pub fn host_resources(&self) -> Option<HostResources> {
        HostResources::new(self.data(), 64 + self.slot.number)
    }

    /// Returns the PID of the main process.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("process is running").id()
    }

    /// Returns the PID from the runtime's PID file.
    pub fn runtime_pid(&self) -> u32 {
        let path = self.data().join("agent/runtime/runtime.pid");
        fs::read_to_string(path).expect("read runtime PID file").trim().parse().expect("valid number")
    }

    /// Returns a command that prints every version of `object` (`KIND/NAME`) in the format `output`. It watches a list, because for a
    /// single object kubectl drops an update that falls between its get and its watch.
    pub fn watch_command(&self, object: &str, output: &str) -> Command {
        let (kind, name) = object.split_once('/').expect("KIND/NAME");
        let selector = format!("--field-selector=metadata.name={name}");
        self.kubectl_command(&["get", kind, &selector, "--watch", "--request-timeout=60s", "-o", output])
    }

    /// Kills the runtime after deleting its copy of the Service variables, so that the kubelet has to restart the HTTP containers
    /// that have any.
    pub fn crash_runtime_without_resuming(&self) {
        std::fs::remove_dir_all(self.data().join("agent/runtime/service-env"))
            .expect("a container has Service variables");
        self.kill_runtime();
    }

    /// Sends SIGKILL to the runtime.
    pub fn kill_runtime(&self) {
        let killed = Command::new("kill").args(["-9", &self.runtime_pid().to_string()]).status();
        assert!(killed.expect("run kill").success());
    }

    /// Returns the API server's base URL.
    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    /// Returns the kubelet's base URL.
    pub fn kubelet_url(&self) -> String {
        format!("https://127.0.0.1:{}", self.kubelet_port)
    }

    /// Sends SIGKILL to the main process.
    pub fn kill(&mut self) {
        let mut process = self.process.take().expect("process is running");
        process.kill().expect("kill process");
        process.wait().expect("wait for process");
    }

    /// Imports a Wasm guest as the image `name`.
    pub fn import(&self, guest_file: &str, name: &str) {
        let output = coracle()
            .args(["image", "import"])
            .arg(guest(guest_file))
            .args(["--name", name, "--data-dir"])
            .arg(self.data())
            .output()
            .expect("run command");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    /// Returns a kubectl command that uses the admin kubeconfig.
    pub fn kubectl_command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(kubectl_path());
        command.arg("--kubeconfig").arg(self.data().join("admin.kubeconfig")).args(arguments);
        command.env("HOME", self.data());
        command
    }

    /// Runs kubectl without checking its exit status.
    pub fn try_kubectl(&self, arguments: &[&str]) -> Output {
        self.kubectl_command(arguments).stdin(Stdio::null()).output().expect("run kubectl")
    }

    /// Runs kubectl, asserts success and returns stdout.
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        let output = self.try_kubectl(arguments);
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "kubectl {arguments:?}: {out}{err}{}", self.last_logs());
        out.into_owned()
    }

    /// Like [`Self::kubectl`], with `input` on stdin.
    pub fn kubectl_with(&self, arguments: &[&str], input: &str) -> String {
        let output = self.try_kubectl_with(arguments, input);
        let out = String::from_utf8_lossy(&output.stdout);
        let err = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "kubectl {arguments:?}: {out}{err}{}", self.last_logs());
        out.into_owned()
    }

    /// Like [`Self::try_kubectl`], with `input` on stdin.
    pub fn try_kubectl_with(&self, arguments: &[&str], input: &str) -> Output {
        let mut command = self.kubectl_command(arguments);
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("run kubectl");
        std::io::Write::write_all(&mut child.stdin.take().expect("stdio is piped"), input.as_bytes())
            .expect("write data");
        child.wait_with_output().expect("wait for kubectl")
    }

    /// Runs `kubectl apply` on a manifest.
    pub fn apply(&self, manifest: &str) -> String {
        self.kubectl_with(&["apply", "-f", "-"], manifest)
    }

    /// Returns the value at a JSONPath of `object`.
    pub fn field(&self, object: &str, path: &str) -> String {
        self.kubectl(&["get", object, "-o", &format!("jsonpath={{{path}}}")])
    }

    /// Runs `kubectl wait --for condition`, and panics with the object's description and the logs on failure.
    pub fn wait_for(&self, condition: &str, object: &str) {
        let timeout = format!("--timeout={}s", TIMEOUT.as_secs());
        let output = self.try_kubectl(&["wait", "--for", condition, object, &timeout]);
        if !output.status.success() {
            let state = self.try_kubectl(&["describe", object]);
            panic!(
                "{object} did not become {condition}: {}\n{}\n{}",
                String::from_utf8_lossy(&output.stderr),
                String::from_utf8_lossy(&state.stdout),
                self.last_logs()
            );
        }
    }

    /// Waits until `crd/NAME` is served.
    pub fn wait_until_established(&self, crd: &str) {
        self.wait_for(CRD_HAS_STATUS, crd);
        self.wait_for("condition=Established", crd);
    }

    /// Waits until each string is a substring of some event, formatted as `OBJECT REASON: MESSAGE`.
    ///
    /// Events are written asynchronously, after the change that they report, so a single list could miss them.
    pub fn wait_for_events(&self, events: &[&str]) {
        self.watch_events(events.iter().copied().collect(), |event, line| line.contains(*event));
    }

    /// Watches events until every item of `missing` has matched one, formatted as `OBJECT REASON: MESSAGE`.
    pub fn watch_events<T: Debug + Ord>(&self, mut missing: BTreeSet<T>, matches: impl Fn(&T, &str) -> bool) {
        let template = "jsonpath={.involvedObject.name} {.reason}: {.message}{\"\\n\"}";
        let timeout = format!("--request-timeout={}s", TIMEOUT.as_secs());
        let mut watch = self
            .kubectl_command(&["get", "events", "--watch", &timeout, "-o", template])
            .stdout(Stdio::piped())
            .spawn()
            .expect("run kubectl");

        let mut lines = BufReader::new(watch.stdout.take().expect("stdio is piped")).lines().map_while(Result::ok);
        let mut received = Vec::new();
        while !missing.is_empty() {
            let Some(line) = lines.next() else { break };
            missing.retain(|event| !matches(event, &line));
            received.push(line);
        }

        watch.kill().expect("kill process");
        watch.wait().expect("wait for process");
        assert!(
            missing.is_empty(),
            "missing events {missing:?}, received:\n{}{}",
            received.join("\n"),
            self.last_logs()
        );
    }

    /// Retries `attempt` until it succeeds. Panics with its last error and the logs after [`TIMEOUT`].
    pub fn poll<T>(&self, attempt: impl FnMut() -> Result<T, String>) -> T {
        poll(TIMEOUT, attempt).unwrap_or_else(|error| panic!("timed out: {error}{}", self.last_logs()))
    }

    /// Returns the tail of each log, for failure messages.
    pub fn last_logs(&self) -> String {
        let mut text = String::new();
        for file in ["coracle.log", "agent.log", "agent/runtime/runtime.log"] {
            let log = fs::read_to_string(self.data().join(file)).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            text += &format!("\n--- {file}\n{}", lines[lines.len().saturating_sub(40)..].join("\n"));
        }
        text
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let pid_file = self.data().join("agent/runtime/runtime.pid");
        for mut process in self.agent.take().into_iter().chain(self.process.take()) {
            // The process may already have exited.
            let _ = process.kill();
            let _ = process.wait();
        }

        if let Ok(pid) = fs::read_to_string(pid_file) {
            let _ = Command::new("kill").args(["-9", pid.trim()]).output();
        }

        // Linux containers outlive the runtime.
        if let Some(host_resources) = self.host_resources() {
            host_resources.clear();
        }
    }
}

/// Returns the path of the kubectl that `scripts/setup.sh test` installs.
pub fn kubectl_path() -> PathBuf {
    let path = root().join(".tools/bin/kubectl");
    assert!(path.exists(), "{} is missing: `scripts/setup.sh test` fetches it", path.display());
    path
}

/// Spawns `command` with stderr appended to `log`, and waits for a stdout line that starts with `line`.
pub fn start_and_wait(mut command: Command, log: &Path, line: &'static str) -> Child {
    let log_file = File::options().create(true).append(true).open(log).expect("open log");
    let mut child = command.stdout(Stdio::piped()).stderr(log_file).spawn().expect("spawn process");
    let output = child.stdout.take().expect("stdio is piped");
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        for text in BufReader::new(output).lines().map_while(Result::ok) {
            // The receiver is dropped once the expected line has arrived.
            let _ = sender.send(text);
        }
    });

    let started = Instant::now();
    let mut seen = Vec::new();
    while let Ok(text) = receiver.recv_timeout(TIMEOUT.saturating_sub(started.elapsed())) {
        let found = text.starts_with(line);
        seen.push(text);
        if found {
            return child;
        }
    }

    // The process may already have exited. Its log is more useful than its exit status.
    let _ = child.kill();
    let _ = child.wait();
    panic!("expected {line:?} on stdout, got {seen:?}\n{}", fs::read_to_string(log).unwrap_or_default());
}

/// Returns the resident anonymous memory of a process.
pub fn anonymous_memory_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<u64>().unwrap() / 1024
}
