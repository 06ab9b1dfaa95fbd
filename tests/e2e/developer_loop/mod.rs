//! `coracle new` and `coracle run`, the examples and the tutorial.

mod adapter_http;
mod build_errors;
mod client_binary;
mod database_servers;
mod engines;
mod examples;
mod existing_projects;
mod fleet_tutorial;
mod frameworks;
mod home;
mod host_cluster;
mod javascript_platform;
mod laptop_access;
mod linux_target;
mod migrations;
mod model;
mod notes;
mod notes_api;
mod ownership;
mod project_file;
pub mod projects;
mod python_frameworks;
mod readme;
mod rollouts;
mod run;
mod secrets;
mod static_files;
mod tasks;
pub mod traffic;
mod tutorial;
mod verbs;
mod watch;

use std::{
    fs,
    io::{self, BufRead, BufReader},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use nemesis::machines::namespaces::Network;
use rustix::process::{Signal, geteuid};

use crate::{
    cluster::{Cluster, coracle},
    http,
    ports::free_node_port,
};

/// How long a step that may include a cold build can stay silent. Only a hang should reach it.
const BUILD_TIMEOUT: Duration = Duration::from_secs(600);

/// Returns a subcommand against `cluster`.
pub fn cli(cluster: &Cluster, arguments: &[&str]) -> Command {
    let mut command = coracle();
    command.env("KUBECONFIG", cluster.data().join("admin.kubeconfig")).stdin(Stdio::null()).args(arguments);
    command
}

/// Returns `coracle run PATH` against `cluster`.
pub fn run(cluster: &Cluster, path: &Path, arguments: &[&str]) -> Command {
    let mut command = cli(cluster, &["run"]);
    command.arg(path).args(arguments);
    command
}

/// Like [`run`], with a node port that no other test cluster uses.
pub fn serve(cluster: &Cluster, path: &Path, arguments: &[&str]) -> Command {
    run(cluster, path, &[&["--node-port", &free_node_port().to_string()], arguments].concat())
}

/// Asserts the exit code, and returns stdout and stderr.
pub fn expect_exit(code: i32, command: &mut Command) -> (String, String) {
    let Output { status, stdout, stderr } = command.output().expect("run command");
    let [stdout, stderr] = [stdout, stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert_eq!(status.code(), Some(code), "{command:?}\n{stdout}{stderr}");
    (stdout, stderr)
}

/// Runs with `--detach` and returns the address in the URL, which is all of stdout.
pub fn deploy(cluster: &Cluster, path: &Path, arguments: &[&str]) -> SocketAddr {
    address(&expect_exit(0, &mut serve(cluster, path, &[&["--detach"], arguments].concat())).0)
}

fn address(url: &str) -> SocketAddr {
    let address = url.trim_end().split_once("://").and_then(|(_, address)| address.parse().ok());
    address.unwrap_or_else(|| panic!("expected a URL, got {url:?}"))
}

/// Sends one GET and returns the body. There are no retries, because a printed URL must work at once.
pub fn get(address: SocketAddr, path: &str) -> String {
    let response = http::get(address, path).expect("get response");
    assert_eq!(response.code, 200, "{response:?}");
    response.body
}

/// Returns a directory that outlives the test run.
///
/// Each user has their own, because a test that drops root's capabilities cannot write to another user's files.
fn persistent_dir(name: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("uid-{}", geteuid().as_raw())).join(name);
    fs::create_dir_all(&dir).expect("create directory");
    dir
}

/// Returns a [`persistent_dir`], locked against other tests and clones.
fn cache_dir(name: &str) -> (PathBuf, fs::File) {
    let dir = persistent_dir(name);
    let lock = fs::File::create(dir.join("lock")).expect("create lock file");
    lock.lock().expect("lock file");
    (dir, lock)
}

/// Enters a new network namespace. This thread's children inherit it.
fn enter_own_network() {
    Network::new().and_then(|network| network.enter()).expect("enter a new network namespace");
    expect_exit(0, Command::new("ip").args(["link", "set", "lo", "up"]));
}

/// Like [`enter_own_network`], with an address other than loopback, which it returns.
pub fn enter_own_lan() -> &'static str {
    const ADDRESS: &str = "192.0.2.1";
    enter_own_network();
    expect_exit(0, Command::new("ip").args(["link", "add", "lan", "up", "type", "bridge"]));
    expect_exit(0, Command::new("ip").args(["address", "add", &format!("{ADDRESS}/24"), "dev", "lan"]));
    ADDRESS
}

/// A running process whose stdout and stderr are read by line. Dropping it kills the process.
pub struct Process {
    child: test_support::Process,
    lines: mpsc::Receiver<String>,
}

impl Process {
    pub fn spawn(mut command: Command) -> Self {
        let (reader, writer) = io::pipe().expect("create pipe");
        let child =
            test_support::Process::spawn(command.stdout(writer.try_clone().expect("clone pipe")).stderr(writer));
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || BufReader::new(reader).lines().map_while(Result::ok).try_for_each(|it| sender.send(it)));
        Self { child, lines }
    }

    /// Returns the lines up to and including the next one that matches.
    fn read_until(&self, matches: impl Fn(&str) -> bool) -> Vec<String> {
        let mut seen = Vec::new();
        while let Ok(line) = self.lines.recv_timeout(BUILD_TIMEOUT) {
            let found = matches(&line);
            seen.push(line);
            if found {
                return seen;
            }
        }
        panic!("the expected line is missing from:\n{}", seen.join("\n"));
    }

    /// Returns the next line that contains `part`.
    pub fn wait_for(&self, part: &str) -> String {
        self.read_until(|line| line.contains(part)).pop().expect("the matching line")
    }

    /// Sends SIGINT and returns the exit code.
    fn interrupt(self) -> Option<i32> {
        self.child.stop_with(Signal::INT).code()
    }
}
