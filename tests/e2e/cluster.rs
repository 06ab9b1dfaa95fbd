//! Test fixture: a cluster with a temporary data directory.

use std::{
    env,
    ops::Deref,
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
};

use rustix::process::{Signal, geteuid};
use tempfile::TempDir;
use test_support::{Process, SharedCode, Slot};

use crate::{
    admin::Admin,
    host_resources::{HostResources, kill_pods, runtime_pid, workers},
    ports::free_port,
    process::{signal, start_and_wait, succeeded},
    small_disk::SmallDisk,
};

/// A running single-node cluster. Dropping it kills its processes and containers.
pub struct Cluster {
    admin: Admin,
    /// Mounted on `data`, and unmounted before that is removed.
    disk: Option<SmallDisk>,
    data: TempDir,
    port: u16,
    kubelet_port: u16,
    /// Selects this cluster's Pod and Service CIDRs within `127.0.0.0/8`.
    slot: Slot,
    /// `coracle up`, or `coracle server` if the agent is a separate process.
    process: Option<Process>,
    agent: Option<Process>,
    split: bool,
    /// Extra arguments for `coracle up` or `coracle agent`.
    arguments: Vec<String>,
    /// Shell script that runs before `coracle`; see [`coracle_after_script`].
    script: Option<String>,
    /// Extra environment variables for the server, the agent and the runtime.
    environment: Vec<(String, String)>,
}

/// Returns the path of the binary under test. `CORACLE_TEST_BINARY` selects another than this build's.
fn binary() -> PathBuf {
    env::var_os("CORACLE_TEST_BINARY").map_or_else(|| env!("CARGO_BIN_EXE_coracle").into(), PathBuf::from)
}

/// Returns a command for the binary under test that ignores the host's config file.
pub fn coracle() -> Command {
    in_shared_namespace(Command::new(binary()))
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

/// Like [`coracle`], but first runs `script`. Root gets a new mount namespace, and only root's script can mount.
pub fn coracle_after_script(script: &str) -> Command {
    let mut command = Command::new("sh");
    let mut script = format!("{script}; exec \"$0\" \"$@\"");
    if geteuid().is_root() {
        command = Command::new("unshare");
        command.args(["--mount", "sh"]);
        // `unshare` makes the mounts private, so they are then shared only within the new namespace.
        script.insert_str(0, "mount --make-rshared /; ");
    }

    command.args(["-c", &script]).arg(binary());
    in_shared_namespace(command)
}

/// Returns the path of a Wasm guest from `wasm-examples`, built by `make guests`.
pub fn guest(name: &str) -> PathBuf {
    let path = root().join("wasm-examples/target/guests").join(name);
    assert!(path.exists(), "{} is missing: `make guests` builds it", path.display());
    path
}

/// Restores the machine code of a guest on the node whose `agent` directory is in `data`.
pub fn shared_code(guest_file: &str, data: &Path) -> SharedCode {
    SharedCode::restore(&binary(), &guest(guest_file), &data.join("agent/runtime/images"))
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
        let data = tempfile::tempdir().expect("create directory");
        let logs = ["coracle.log", "agent.log", "agent/runtime/runtime.log"].map(|log| data.path().join(log));
        Self {
            admin: Admin::new(data.path().join("admin.kubeconfig"), data.path()).with_logs(logs),
            disk: None,
            data,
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
        Self::up_with_environment(arguments, &[])
    }

    /// Like [`Self::up_with`], with extra environment variables.
    pub fn up_with_environment(arguments: &[&str], environment: &[(&str, &str)]) -> Self {
        let mut cluster = Self::new(false);
        cluster.environment =
            environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        cluster.add_arguments(arguments);
        cluster.start();
        cluster.wait_until_ready();
        cluster
    }

    /// Like [`Self::up_with`], but first runs `script`, as [`coracle_after_script`] does.
    pub fn up_after_script(script: &str, arguments: &[&str]) -> Self {
        let mut cluster = Self::new(false);
        cluster.script = Some(script.to_owned());
        cluster.add_arguments(arguments);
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
        cluster.add_arguments(arguments);
        cluster.start();

        let credentials = cluster.data().join("credentials");
        let mut command = coracle();
        command.args(["node", "credentials", "node", "--data-dir"]).arg(cluster.data());
        succeeded(command.arg("--output").arg(credentials).output().expect("run command"));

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

    /// Removes the extra arguments from later starts.
    pub fn clear_arguments(&mut self) {
        self.arguments.clear();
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
        drop(self.agent.take().expect("process is running"));
    }

    pub fn signal_agent(&self, signal: Signal) {
        self.agent.as_ref().expect("process is running").signal(signal);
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

    fn terminate(&self, process: Option<Process>) {
        let status = process.expect("process is running").stop_with(Signal::TERM);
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
        runtime_pid(self.data()).expect("read runtime PID file")
    }

    /// Returns the PID of the worker that Wasm Pods share by default.
    pub fn worker_pid(&self) -> u32 {
        workers(self.data()).into_iter().find(|(_, name)| name == "shared").expect("the shared worker runs").0
    }

    /// Kills the runtime after deleting its copy of the Service variables, so that the kubelet has to restart the HTTP containers
    /// that have any.
    pub fn crash_runtime_without_resuming(&self) {
        std::fs::remove_dir_all(self.data().join("agent/runtime/service-env"))
            .expect("a container has Service variables");
        self.kill_runtime();
    }

    /// Sends SIGKILL to the runtime, and waits until its Wasm workers have followed it.
    pub fn kill_runtime(&self) {
        let workers = workers(self.data());
        signal(self.runtime_pid(), Signal::KILL).expect("kill the runtime");

        // A process that is exiting has no command line.
        let is_running = |pid: u32| std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
        self.poll(|| match workers.iter().find(|(pid, _)| is_running(*pid)) {
            Some((_, name)) => Err(format!("the worker {name} has outlived its runtime")),
            None => Ok(()),
        });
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
        drop(self.process.take().expect("process is running"));
    }

    /// Imports a Wasm guest as the image `name`.
    pub fn import(&self, guest_file: &str, name: &str) {
        let code = shared_code(guest_file, self.data());
        let mut command = coracle();
        command.args(["image", "import"]).arg(guest(guest_file)).args(["--name", name, "--data-dir"]).arg(self.data());
        succeeded(command.output().expect("run command"));
        code.save();
    }
}

impl Deref for Cluster {
    type Target = Admin;

    fn deref(&self) -> &Admin {
        &self.admin
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.agent = None;
        self.process = None;
        kill_pods(self.data(), 64 + self.slot.number);
    }
}

/// Returns the resident anonymous memory of a process.
pub fn anonymous_memory_mib(pid: u32) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    line.trim_end_matches("kB").trim().parse::<u64>().unwrap() / 1024
}
