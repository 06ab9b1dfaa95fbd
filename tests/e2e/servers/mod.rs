//! Clusters with multiple servers.

mod agent;
mod backup_docs;
mod certificates;
mod damaged_store;
mod encryption;
mod etcdctl;
pub mod formats;
mod guest_store;
mod manifests;
mod membership;
mod partial_restore;
mod registry;
mod shutdown;
mod snapshots;
mod with_nodes;

use std::{
    fs,
    path::PathBuf,
    process::{Command, Output},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
};

use rustix::process::Signal;
use serde_json::Value;
use tempfile::TempDir;
use test_support::Process;

use crate::{
    admin::Admin,
    cluster::coracle,
    poll::{TIMEOUT, poll},
    ports::free_port,
    process::{log_tail, start_and_wait, startup_error, stdout_or_stderr, succeeded},
};

/// The servers of one cluster, each with its own data directory and port.
struct Servers {
    processes: Vec<Option<Process>>,
    dir: TempDir,
    ports: Vec<u16>,
    /// Extra arguments for every server.
    arguments: Vec<String>,
}

impl Servers {
    /// Forms a cluster of `count` servers, following the steps in the README.
    fn form(count: usize) -> Self {
        let mut servers = Self {
            dir: tempfile::tempdir().expect("create directory"),
            ports: Vec::new(),
            processes: Vec::new(),
            arguments: Vec::new(),
        };
        if count > 0 {
            servers.grow_to(count);
        }
        servers
    }

    /// Starts the first server on any existing data, then joins others until there are `count` voters.
    fn grow_to(&mut self, count: usize) {
        self.add(None);
        let token = self.token("server");
        for _ in 1..count {
            self.add(Some(&token));
        }
        self.wait_for_members("all members are voters", |members| {
            members.iter().filter(|member| member["voter"] == true).count() == count
        });
    }

    fn data(&self, server: usize) -> PathBuf {
        self.dir.path().join(format!("server-{server}"))
    }

    /// Starts another server. With a token, it joins through the running servers.
    fn add(&mut self, token: Option<&str>) {
        self.allocate();
        self.start(self.ports.len() - 1, token);
    }

    /// Allocates the port of another server, without starting it.
    fn allocate(&mut self) {
        self.ports.push(free_port());
        self.processes.push(None);
    }

    fn command(&self, server: usize, token: Option<&str>) -> Command {
        let mut command = coracle();
        command.env("CORACLE_LOG", "info").args(["server", "--server-name", &format!("s{server}"), "--data-dir"]);
        command.arg(self.data(server)).args(["--listen", &format!("127.0.0.1:{}", self.ports[server])]);
        command.args(&self.arguments);
        if let Some(token) = token {
            let file = self.dir.path().join("token");
            fs::write(&file, token).expect("write data");
            let others = self.running().map(|other| format!("https://127.0.0.1:{}", self.ports[other]));
            command.arg("--token-file").arg(file).args(["--join", &others.collect::<Vec<_>>().join(",")]);
        }
        command
    }

    fn log(&self, server: usize) -> PathBuf {
        self.dir.path().join(format!("server-{server}.log"))
    }

    fn start(&mut self, server: usize, token: Option<&str>) {
        self.start_command(server, self.command(server, token));
    }

    fn start_command(&mut self, server: usize, command: Command) {
        self.processes[server] = Some(start_and_wait(command, &self.log(server), "Coracle serves"));
    }

    fn running(&self) -> impl Iterator<Item = usize> {
        self.processes.iter().enumerate().filter(|(_, process)| process.is_some()).map(|(server, _)| server)
    }

    fn signal(&self, server: usize, signal: Signal) {
        self.processes[server].as_ref().expect("process is running").signal(signal);
    }

    fn kill(&mut self, server: usize) {
        drop(self.processes[server].take().expect("process is running"));
    }

    fn subcommand(&self, server: usize, arguments: &[&str]) -> Output {
        coracle().args(arguments).arg("--data-dir").arg(self.data(server)).output().expect("run command")
    }

    fn token(&self, role: &str) -> String {
        succeeded(self.subcommand(0, &["token", "create", "--role", role])).0
    }

    /// Returns the member list that `server` reports; empty if the request fails.
    fn members(&self, server: usize) -> Vec<Value> {
        let output = self.subcommand(server, &["member", "list", "-o", "json"]);
        let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        list["members"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until the member list of the first running server satisfies `condition`.
    fn wait_for_members(&self, what: &str, condition: impl Fn(&[Value]) -> bool) {
        let server = self.running().next().expect("a server is running");
        self.poll(|| {
            let members = self.members(server);
            if condition(&members) { Ok(()) } else { Err(format!("expected that {what}: {members:?}")) }
        });
    }

    fn logs(&self) -> String {
        (0..self.ports.len()).map(|server| log_tail(&self.log(server))).collect()
    }

    /// Waits until a running server is reported as the leader, and returns its index.
    fn leader(&self) -> usize {
        self.poll(|| {
            let members = self.running().flat_map(|server| self.members(server)).collect::<Vec<_>>();
            let leader = members.iter().find(|member| member["leader"] == true);
            let name = leader.and_then(|leader| leader["server"]["name"].as_str());
            let server = name.and_then(|name| name.strip_prefix('s')?.parse::<usize>().ok());
            server.filter(|server| self.processes[*server].is_some()).ok_or_else(|| "no leader".to_owned())
        })
    }

    fn admin(&self, server: usize) -> Admin {
        Admin::new(self.data(server).join("admin.kubeconfig"), self.dir.path())
    }

    fn kubectl(&self, server: usize, arguments: &[&str]) -> Result<String, String> {
        stdout_or_stderr(&self.admin(server).try_kubectl(arguments))
    }

    /// Retries `attempt` until it succeeds. Panics with its last error and the logs after [`TIMEOUT`].
    fn poll<T>(&self, attempt: impl Fn() -> Result<T, String>) -> T {
        poll(TIMEOUT, attempt).unwrap_or_else(|error| panic!("timed out: {error}\n{}", self.logs()))
    }

    /// Retries kubectl until it succeeds.
    fn retry_kubectl(&self, server: usize, arguments: &[&str]) -> String {
        self.poll(|| self.kubectl(server, arguments).map_err(|error| format!("{arguments:?}: {error}")))
    }

    /// Retries `kubectl create` through `server`. "Already exists" counts as success, because an attempt that failed
    /// during an election may have been committed.
    fn create(&self, server: usize, arguments: &[&str]) {
        self.poll(|| match self.kubectl(server, &[&["create"], arguments].concat()) {
            Err(message) if !message.contains("already exists") => Err(format!("{arguments:?}: {message}")),
            _ => Ok(()),
        });
    }

    /// Spawns a thread that creates ConfigMaps through `server` until `stop` is set. It returns the acknowledged names.
    fn writer(&self, server: usize, prefix: &str, stop: &Arc<AtomicBool>) -> JoinHandle<Vec<String>> {
        let admin = self.admin(server);
        let prefix = prefix.to_owned();
        let stop = stop.clone();
        std::thread::spawn(move || {
            let mut acknowledged = Vec::new();
            for number in 0.. {
                let name = format!("{prefix}-{number}");
                if admin.try_kubectl(&["create", "configmap", &name]).status.success() {
                    acknowledged.push(name);
                }
                if stop.load(Ordering::Relaxed) {
                    break;
                }
            }

            acknowledged
        })
    }

    /// Asserts that every running server has all the acknowledged ConfigMaps.
    fn assert_all_exist(&self, acknowledged: &[String]) {
        assert!(!acknowledged.is_empty());
        for server in self.running() {
            let listed = self.retry_kubectl(server, &["get", "configmaps", "-o", "name"]);
            for name in acknowledged {
                assert!(listed.contains(&format!("configmap/{name}\n")), "server {server} has lost {name}");
            }
        }
    }
}

#[test]
fn no_data_is_lost_when_one_of_three_servers_is_killed_paused_or_wiped() {
    let mut servers = Servers::form(3);
    for round in 0..9 {
        let name = format!("through-{round}");
        servers.create(round % 3, &["configmap", &name]);
        let listed = servers.retry_kubectl((round + 1) % 3, &["get", "configmaps", "-o", "name"]);
        assert!(listed.contains(&name), "another server must see the acknowledged write: {listed}");
    }

    // Kill the leader under load. The other servers and the controllers keep working.
    let leader = servers.leader();
    let other = (leader + 1) % 3;
    let stop = Arc::new(AtomicBool::new(false));
    let writer = servers.writer(other, "killed", &stop);
    servers.retry_kubectl(other, &["get", "configmap", "killed-3"]);
    servers.kill(leader);
    servers.create(other, &["deployment", "d", "--image=i", "--replicas=2"]);
    servers.retry_kubectl(other, &["wait", "--for=jsonpath={.status.replicas}=2", "deployment/d", "--timeout=30s"]);
    stop.store(true, Ordering::Relaxed);

    let acknowledged = writer.join().expect("join thread");
    servers.assert_all_exist(&acknowledged);
    servers.start(leader, None);
    servers.assert_all_exist(&acknowledged);

    // A paused leader is replaced, and serves no stale reads after it resumes.
    let leader = servers.leader();
    let other = (leader + 1) % 3;
    servers.signal(leader, Signal::STOP);
    servers.create(other, &["configmap", "while-paused"]);
    servers.signal(leader, Signal::CONT);
    servers.retry_kubectl(leader, &["get", "configmap", "while-paused"]);

    // A server that lost its disk joins with a new member ID.
    let wiped = (servers.leader() + 1) % 3;
    servers.kill(wiped);
    fs::remove_dir_all(servers.data(wiped).join("server")).expect("remove directory");
    let stderr = startup_error(servers.command(wiped, None));
    assert!(stderr.contains("identity.json is missing") && stderr.contains("coracle member remove"), "{stderr}");

    fs::remove_dir_all(servers.data(wiped)).expect("remove directory");
    let member = servers.leader();
    let id = servers
        .members(member)
        .iter()
        .find(|member| member["server"]["name"] == format!("s{wiped}"))
        .map(|m| m["id"].clone());
    let id = id.expect("the wiped server is still a member").to_string();
    servers.change_membership(member, &["remove", &id]);

    let (token, _) = succeeded(servers.subcommand(member, &["token", "create", "--role", "server"]));
    servers.start(wiped, Some(&token));
    servers.wait_for_members("three members are voters", |members| {
        members.iter().filter(|member| member["voter"] == true).count() == 3
    });
    servers.assert_all_exist(&acknowledged);
}

#[test]
fn server_waiting_for_quorum_exits_cleanly_on_sigterm() {
    let mut servers = Servers::form(3);
    (0..3).for_each(|server| servers.kill(server));

    for round in 0..5 {
        let log = servers.dir.path().join(format!("alone-{round}.log"));
        let mut command = servers.command(0, None);
        command.args(["--log", "openraft=info"]);
        let alone = Process::spawn(command.stderr(fs::File::create(&log).expect("open log")));
        let read_log = || fs::read_to_string(&log).expect("read log");
        poll(TIMEOUT, || if read_log().contains("trigger pre-vote") { Ok(()) } else { Err(read_log()) })
            .unwrap_or_else(|log| panic!("the server never started a pre-vote\n{log}"));
        assert!(alone.stop_with(Signal::TERM).success(), "{}", read_log());
    }
}

#[test]
fn server_with_invalid_token_cannot_join() {
    let mut servers = Servers::form(1);
    let server = servers.token("server");
    let agent = servers.token("agent");
    let mut other_cluster = server.trim().to_owned();
    let last = other_cluster.pop().expect("token is not empty");
    other_cluster.push(if last == '0' { '1' } else { '0' });
    let mut unknown: Vec<&str> = server.trim().split('.').collect();
    let secret = unknown[2].chars().rev().collect::<String>();
    unknown[2] = &secret;
    servers.allocate();

    for (token, expected) in [
        ("nonsense", "invalid join token"),
        (agent.trim(), "is not a server token"),
        (&unknown.join("."), "the token is unknown"),
        (&other_cluster, "expected a CA certificate with hash"),
    ] {
        let stderr = startup_error(servers.command(1, Some(token)));
        assert!(stderr.contains(expected), "{token}: {expected:?} is not in {stderr:?}");
    }

    assert_eq!(servers.members(0).len(), 1);

    // A server with data from another cluster must fail instead of appearing to have joined.
    let mut other = Servers::form(1);
    other.kill(0);
    let file = servers.dir.path().join("token");
    fs::write(&file, &server).expect("write data");
    let mut command = other.command(0, None);
    command.args(["--join", &format!("https://127.0.0.1:{}", servers.ports[0]), "--token-file"]).arg(&file);
    let stderr = startup_error(command);
    assert!(stderr.contains("a different cluster than the token"), "{stderr}");
}

#[test]
fn member_reset_recovers_the_last_server_after_quorum_loss() {
    let mut servers = Servers::form(3);
    servers.create(0, &["configmap", "kept"]);
    servers.kubectl(2, &["get", "configmap", "kept"]).expect("the write has replicated");
    let reset = |servers: &Servers| {
        let output = servers.subcommand(2, &["member", "reset"]);
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let (succeeded, message) = reset(&servers);
    assert!(!succeeded && message.contains("is in use by process"), "{message}");

    servers.kill(0);
    servers.kill(2);
    let (succeeded, message) = reset(&servers);
    assert!(!succeeded && message.contains("s1") && message.contains("is reachable"), "{message}");
    servers.kill(1);
    let (succeeded, stderr) = reset(&servers);
    assert!(succeeded && stderr.contains("removed s0, s1"), "{stderr}");

    servers.start(2, None);
    servers.kubectl(2, &["get", "configmap", "kept"]).expect("data survives the reset");
    servers.kubectl(2, &["create", "configmap", "after"]).expect("write after the reset");
    assert_eq!(servers.members(2).len(), 1);

    let (succeeded, message) = {
        servers.kill(2);
        reset(&servers)
    };
    assert!(!succeeded && message.contains("already the only member"), "{message}");
}

#[test]
fn current_leader_finds_server_restarted_at_new_address() {
    let mut servers = Servers::form(3);
    let is_found_by_the_same_leader = |_| {
        let leader = servers.leader();
        let moved = (leader + 1) % 3;
        servers.kill(moved);
        servers.ports[moved] = free_port();
        servers.start(moved, None);

        let address = format!("127.0.0.1:{}", servers.ports[moved]);
        servers.poll(|| {
            let members = servers.members(leader);
            let found =
                members.iter().any(|member| member["server"]["peer_address"] == address && member["silent"] == false);
            if found { Ok(()) } else { Err(format!("{members:?}")) }
        });
        servers.leader() == leader
    };

    // A stalled host can also cause an election, so allow three attempts.
    assert!((0..3).any(is_found_by_the_same_leader), "the new address was found only after a leader change");
}

#[test]
fn member_add_token_is_single_use_and_bound_to_the_server_name() {
    let mut servers = Servers::form(1);
    let added = servers.subcommand(0, &["member", "add", "s1"]);
    let token = String::from_utf8_lossy(&added.stdout);
    let stderr = String::from_utf8_lossy(&added.stderr);
    assert!(added.status.success() && token.starts_with("coracle1.") && token.lines().count() == 1, "{added:?}");
    let join = format!("--join https://127.0.0.1:{}", servers.ports[0]);
    assert!(stderr.contains("coracle server --server-name s1") && stderr.contains(&join), "{stderr}");
    assert!(stderr.contains("until one more server joins"), "{stderr}");
    assert_eq!(servers.members(0).len(), 1, "membership must not change before the join");

    // A server with a different name cannot use the token, regardless of its address.
    let assert_rejected = |servers: &Servers, server: usize, message: &str| {
        let stderr = startup_error(servers.command(server, Some(&token)));
        assert!(stderr.contains(message), "{message:?} is not in {stderr:?}");
    };
    for _ in 0..2 {
        servers.allocate();
    }

    assert_rejected(&servers, 2, "start this server with --server-name s1");
    servers.start(1, Some(&token));
    servers.wait_for_members("the server has joined", |members| members.len() == 2);
    assert_rejected(&servers, 2, "already used");

    let again = servers.subcommand(0, &["member", "add", "s1"]);
    assert!(String::from_utf8_lossy(&again.stderr).contains("server \"s1\" already exists"), "{again:?}");
    let third = servers.subcommand(1, &["member", "add", "s2", "--ttl", "1h", "-o", "json"]);
    assert!(String::from_utf8_lossy(&third.stderr).contains("a total of 3 voters"), "{third:?}");

    let result: Value = serde_json::from_slice(&third.stdout).expect("valid JSON");
    assert_eq!((&result["name"], result["servers"].as_array().map(Vec::len)), (&"s2".into(), Some(2)), "{result}");
    servers.start(2, Some(result["token"].as_str().expect("get token")));
    servers.wait_for_members("all members are voters", |members| {
        members.iter().filter(|member| member["voter"] == true).count() == 3
    });
}

#[test]
fn cli_fails_over_between_servers_and_kubeconfig_has_a_context_for_each() {
    let mut servers = Servers::form(3);
    let kubeconfig = servers.dir.path().join("admin.kubeconfig");
    let mut export = coracle();
    export.args(["kubeconfig", "--data-dir"]).arg(servers.data(0)).arg("--output").arg(&kubeconfig);
    succeeded(export.output().expect("run command"));

    let admin = Admin::new(kubeconfig.clone(), servers.dir.path());
    let kubectl = |arguments: &[&str]| admin.kubectl(arguments);

    let wait_for_text = |servers: &Servers, read: &dyn Fn() -> String, is_expected: &dyn Fn(&str) -> bool| {
        servers.poll(|| {
            let text = read();
            if is_expected(&text) { Ok(text) } else { Err(text) }
        })
    };

    for server in 0..3 {
        let url = format!("https://127.0.0.1:{}", servers.ports[server]);
        // Each server's kubeconfig lists all servers, in an extension that kubectl preserves.
        let path = servers.data(server).join("admin.kubeconfig");
        let own = wait_for_text(&servers, &|| fs::read_to_string(&path).expect("read kubeconfig"), &|own| {
            own.matches("      - https://").count() == 3
        });
        assert!(own.contains(&format!("    server: {url}\n")), "{own}");
        kubectl(&["config", "use-context", &format!("coracle-s{server}")]);
        assert!(kubectl(&["cluster-info"]).contains(&url));
    }

    kubectl(&["config", "use-context", "coracle"]);
    let server_list = ["get", "configmap", "-n", "kube-public", "coracle-cluster", "-o", "jsonpath={.data.servers}"];
    wait_for_text(&servers, &|| kubectl(&server_list), &|server_list| server_list.split(',').count() == 3);

    servers.kill(0);
    for subcommand in [&["member", "list"][..], &["token", "create", "--role", "agent"], &["token", "list"]] {
        succeeded(coracle().args(subcommand).arg("--kubeconfig").arg(&kubeconfig).output().expect("run command"));
    }

    // Without quorum, the last server returns its last known member list with a warning.
    servers.kill(1);
    wait_for_text(
        &servers,
        &|| String::from_utf8_lossy(&servers.subcommand(2, &["member", "list"]).stderr).into_owned(),
        &|stderr| stderr.contains("may be out of date"),
    );
}
