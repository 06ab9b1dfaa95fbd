//! Several servers, one cluster.

mod endings;
mod etcdctl;
mod formats;
mod membership;
mod with_nodes;

use std::{
    fs,
    path::PathBuf,
    process::{Child, Command, Output, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
        mpsc,
    },
    thread::JoinHandle,
    time::Instant,
};

use serde_json::Value;
use tempfile::TempDir;

use crate::{
    cluster::{DEADLINE, coracle, kubectl_path, start_and_wait},
    sharing::free_port,
};

/// Servers of one cluster, each with a folder and a port of its own.
struct Servers {
    folder: TempDir,
    ports: Vec<u16>,
    processes: Vec<Option<Child>>,
}

impl Servers {
    /// A cluster of `count` servers, formed as the README says.
    fn form(count: usize) -> Self {
        let mut servers =
            Self { folder: tempfile::tempdir().expect("a folder"), ports: Vec::new(), processes: Vec::new() };
        if count > 0 {
            servers.grow_to(count);
        }
        servers
    }

    /// Starts the first server, on whatever its folder holds, and lets others join until `count` vote.
    fn grow_to(&mut self, count: usize) {
        self.add(None);
        let token = self.token("server");
        for _ in 1..count {
            self.add(Some(&token));
        }
        self.until("all vote", |members| members.iter().filter(|member| member["voter"] == true).count() == count);
    }

    fn data(&self, server: usize) -> PathBuf {
        self.folder.path().join(format!("server-{server}"))
    }

    /// Starts one more; with a token it joins the first that runs.
    fn add(&mut self, token: Option<&str>) {
        self.ports.push(free_port());
        self.processes.push(None);
        self.start(self.ports.len() - 1, token);
    }

    fn command(&self, server: usize, token: Option<&str>) -> Command {
        let mut command = coracle();
        command.env("CORACLE_LOG", "info").args(["server", "--server-name", &format!("s{server}"), "--data-dir"]);
        command.arg(self.data(server)).args(["--listen", &format!("127.0.0.1:{}", self.ports[server])]);
        if let Some(token) = token {
            let file = self.folder.path().join("token");
            fs::write(&file, token).expect("written");
            let others = self.running().map(|other| format!("https://127.0.0.1:{}", self.ports[other]));
            command.arg("--token-file").arg(file).args(["--join", &others.collect::<Vec<_>>().join(",")]);
        }
        command
    }

    fn log(&self, server: usize) -> PathBuf {
        self.folder.path().join(format!("server-{server}.log"))
    }

    fn start(&mut self, server: usize, token: Option<&str>) {
        let child = start_and_wait(self.command(server, token), &self.log(server), "Coracle serves");
        self.processes[server] = Some(child);
    }

    fn running(&self) -> impl Iterator<Item = usize> {
        self.processes.iter().enumerate().filter(|(_, process)| process.is_some()).map(|(server, _)| server)
    }

    fn signal(&self, server: usize, signal: &str) {
        let pid = self.processes[server].as_ref().expect("it runs").id().to_string();
        assert!(Command::new("kill").args([signal, &pid]).status().expect("kill runs").success());
    }

    fn kill(&mut self, server: usize) {
        let mut process = self.processes[server].take().expect("it runs");
        process.kill().expect("killed");
        process.wait().expect("reaped");
    }

    fn verb(&self, server: usize, arguments: &[&str]) -> Output {
        coracle().args(arguments).arg("--data-dir").arg(self.data(server)).output().expect("it runs")
    }

    fn token(&self, role: &str) -> String {
        let output = self.verb(0, &["token", "create", "--role", role]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    /// The members as `server` knows them.
    fn members(&self, server: usize) -> Vec<Value> {
        let output = self.verb(server, &["member", "list", "-o", "json"]);
        let list: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        list["members"].as_array().cloned().unwrap_or_default()
    }

    /// Waits until what a server that runs knows of the members satisfies `condition`.
    fn until(&self, what: &str, condition: impl Fn(&[Value]) -> bool) {
        let server = self.running().next().expect("one runs");
        self.wait(|| {
            let members = self.members(server);
            if condition(&members) { Ok(()) } else { Err(format!("not: {what}: {members:?}")) }
        });
    }

    fn logs(&self) -> String {
        (0..self.ports.len()).fold(String::new(), |text, server| {
            let log = fs::read_to_string(self.log(server)).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            text + &format!("\n--- server {server}\n{}", lines[lines.len().saturating_sub(30)..].join("\n"))
        })
    }

    /// Which server leads, as one that runs knows.
    fn leader(&self) -> usize {
        self.wait(|| {
            let members = self.running().flat_map(|server| self.members(server)).collect::<Vec<_>>();
            let leader = members.iter().find(|member| member["leader"] == true);
            let name = leader.and_then(|leader| leader["server"]["name"].as_str());
            let server = name.and_then(|name| name.strip_prefix('s')?.parse::<usize>().ok());
            server.filter(|server| self.processes[*server].is_some()).ok_or_else(|| "nobody leads".to_owned())
        })
    }

    fn kubectl(&self, server: usize, arguments: &[&str]) -> Result<String, String> {
        let mut command = Command::new(kubectl_path());
        command.arg("--kubeconfig").arg(self.data(server).join("admin.kubeconfig")).args(arguments);
        let output = command.env("HOME", self.folder.path()).stdin(Stdio::null()).output().expect("kubectl runs");
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// Tries until it succeeds.
    fn wait<T>(&self, attempt: impl Fn() -> Result<T, String>) -> T {
        let started = Instant::now();
        loop {
            match attempt() {
                Ok(done) => return done,
                Err(why) => assert!(started.elapsed() < DEADLINE, "{why}\n{}", self.logs()),
            }
        }
    }

    /// Runs kubectl until it succeeds.
    fn eventually(&self, server: usize, arguments: &[&str]) -> String {
        self.wait(|| self.kubectl(server, arguments).map_err(|error| format!("{arguments:?}: {error}")))
    }

    /// Creates something through `server`. A try whose outcome stayed unknown, as in an election, may have done it.
    fn create(&self, server: usize, arguments: &[&str]) {
        self.wait(|| match self.kubectl(server, &[&["create"], arguments].concat()) {
            Err(why) if !why.contains("already exists") => Err(format!("{arguments:?}: {why}")),
            _ => Ok(()),
        });
    }

    /// Writes through `server` until told to stop; what was acknowledged.
    fn writer(&self, server: usize, prefix: &str, stop: &Arc<AtomicBool>) -> JoinHandle<Vec<String>> {
        let (kubeconfig, home) = (self.data(server).join("admin.kubeconfig"), self.folder.path().to_owned());
        let (prefix, stop) = (prefix.to_owned(), stop.clone());
        std::thread::spawn(move || {
            let mut acknowledged = Vec::new();
            for number in 0.. {
                let name = format!("{prefix}-{number}");
                let mut command = Command::new(kubectl_path());
                command.arg("--kubeconfig").arg(&kubeconfig).args(["create", "configmap", &name]);
                if command.env("HOME", &home).output().expect("kubectl runs").status.success() {
                    acknowledged.push(name);
                }
                if stop.load(Ordering::Relaxed) {
                    break;
                }
            }
            acknowledged
        })
    }

    /// That everything which was acknowledged is there, on all servers that run.
    fn has_all(&self, acknowledged: &[String]) {
        assert!(!acknowledged.is_empty());
        for server in self.running() {
            let there = self.eventually(server, &["get", "configmaps", "-o", "name"]);
            for name in acknowledged {
                assert!(there.contains(&format!("configmap/{name}\n")), "server {server} has lost {name}");
            }
        }
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        for process in self.processes.iter_mut().flatten() {
            // Errors mean that it has ended already.
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

/// How a process ends by itself.
fn end_of(process: Child) -> Output {
    let (id, (ended, end)) = (process.id(), mpsc::channel());
    std::thread::spawn(move || ended.send(process.wait_with_output()));
    let Ok(output) = end.recv_timeout(DEADLINE) else {
        panic!("it runs on, and is killed: {:?}", Command::new("kill").args(["-9", &id.to_string()]).status())
    };
    output.expect("reaped")
}

/// Why a server does not start.
fn refusal(mut command: Command) -> String {
    let output = end_of(command.stderr(Stdio::piped()).spawn().expect("it runs"));
    assert!(!output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn three_servers_lose_nothing_when_one_is_killed_paused_or_wiped() {
    let mut servers = Servers::form(3);
    for round in 0..9 {
        let name = format!("through-{round}");
        servers.create(round % 3, &["configmap", &name]);
        let there = servers.eventually((round + 1) % 3, &["get", "configmaps", "-o", "name"]);
        assert!(there.contains(&name), "who reads elsewhere sees what was acknowledged: {there}");
    }

    // The leader dies under load: the others go on, and so do the controllers.
    let leader = servers.leader();
    let other = (leader + 1) % 3;
    let stop = Arc::new(AtomicBool::new(false));
    let writer = servers.writer(other, "killed", &stop);
    servers.eventually(other, &["get", "configmap", "killed-3"]);
    servers.kill(leader);
    servers.create(other, &["deployment", "d", "--image=i", "--replicas=2"]);
    servers.eventually(other, &["wait", "--for=jsonpath={.status.replicas}=2", "deployment/d", "--timeout=30s"]);
    stop.store(true, Ordering::Relaxed);
    let acknowledged = writer.join().expect("no panic");
    servers.has_all(&acknowledged);
    servers.start(leader, None);
    servers.has_all(&acknowledged);

    // A leader that stands still is replaced, and answers nothing old when it wakes.
    let leader = servers.leader();
    let other = (leader + 1) % 3;
    servers.signal(leader, "-STOP");
    servers.create(other, &["configmap", "while-paused"]);
    servers.signal(leader, "-CONT");
    servers.eventually(leader, &["get", "configmap", "while-paused"]);

    // A server that has lost its disk is not let back in under its old number, and joins under a new one.
    let wiped = (servers.leader() + 1) % 3;
    servers.kill(wiped);
    fs::remove_dir_all(servers.data(wiped).join("server/store")).expect("wiped");
    let said = refusal(servers.command(wiped, None));
    assert!(said.contains("lost"), "{said}");
    fs::remove_dir_all(servers.data(wiped)).expect("wiped");
    let member = servers.leader();
    let id = servers
        .members(member)
        .iter()
        .find(|member| member["server"]["name"] == format!("s{wiped}"))
        .map(|m| m["id"].clone());
    let id = id.expect("it is a member still").to_string();
    servers.change(member, &["remove", &id]);
    let token = {
        let output = servers.verb(member, &["token", "create", "--role", "server"]);
        String::from_utf8(output.stdout).expect("text")
    };
    servers.start(wiped, Some(&token));
    servers.until("three vote", |members| members.iter().filter(|member| member["voter"] == true).count() == 3);
    servers.has_all(&acknowledged);
}

#[test]
fn a_server_that_waits_for_the_others_ends_in_peace_when_it_is_told_to() {
    let mut servers = Servers::form(3);
    (0..3).for_each(|server| servers.kill(server));
    for round in 0..5 {
        let log = servers.folder.path().join(format!("alone-{round}.log"));
        let mut command = servers.command(0, None);
        command.args(["--log", "openraft=info"]);
        let mut alone = command.stderr(fs::File::create(&log).expect("a log")).spawn().expect("it starts");
        let started = Instant::now();
        let said = || fs::read_to_string(&log).expect("readable");
        while !said().contains("trigger pre-vote") {
            assert!(started.elapsed() < DEADLINE, "it never asked for votes\n{}", said());
        }
        let told = Command::new("kill").arg(alone.id().to_string()).status().expect("kill runs");
        assert!(told.success());
        assert!(alone.wait().expect("it ends").success(), "{}", said());
    }
}

#[test]
fn who_has_no_good_token_does_not_join() {
    let mut servers = Servers::form(1);
    let (server, agent) = (servers.token("server"), servers.token("agent"));
    let mut other_cluster = server.trim().to_owned();
    let last = other_cluster.pop().expect("long");
    other_cluster.push(if last == '0' { '1' } else { '0' });
    let mut unknown: Vec<&str> = server.trim().split('.').collect();
    let secret = unknown[2].chars().rev().collect::<String>();
    unknown[2] = &secret;
    servers.ports.push(free_port());
    servers.processes.push(None);
    for (token, expected) in [
        ("nonsense", "is no token"),
        (agent.trim(), "is none for servers"),
        (&unknown.join("."), "the token is not known"),
        (&other_cluster, "authority"),
    ] {
        let said = refusal(servers.command(1, Some(token)));
        assert!(said.contains(expected), "{token}: {expected:?} is not in {said:?}");
    }
    assert_eq!(servers.members(0).len(), 1);

    // Who belongs to another cluster does not go on with that as if it had joined.
    let mut other = Servers::form(1);
    other.kill(0);
    let file = servers.folder.path().join("token");
    fs::write(&file, &server).expect("written");
    let mut command = other.command(0, None);
    command.args(["--join", &format!("https://127.0.0.1:{}", servers.ports[0]), "--token-file"]).arg(&file);
    let said = refusal(command);
    assert!(said.contains("of another cluster than the token"), "{said}");
}

#[test]
fn a_server_that_is_left_goes_on_alone_when_it_is_told_that_the_others_are_lost() {
    let mut servers = Servers::form(3);
    servers.create(0, &["configmap", "kept"]);
    servers.kubectl(2, &["get", "configmap", "kept"]).expect("it has come here");
    let reset = |servers: &Servers| {
        let output = servers.verb(2, &["member", "reset"]);
        (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
    };
    let (done, why) = reset(&servers);
    assert!(!done && why.contains("is in use by process"), "{why}");
    servers.kill(0);
    servers.kill(2);
    let (done, why) = reset(&servers);
    assert!(!done && why.contains("s1") && why.contains("answers"), "{why}");
    servers.kill(1);
    let (done, said) = reset(&servers);
    assert!(done && said.contains("removed s0, s1"), "{said}");

    servers.start(2, None);
    servers.kubectl(2, &["get", "configmap", "kept"]).expect("nothing is lost");
    servers.kubectl(2, &["create", "configmap", "after"]).expect("it leads");
    assert_eq!(servers.members(2).len(), 1);
    let (done, why) = {
        servers.kill(2);
        reset(&servers)
    };
    assert!(!done && why.contains("only one already"), "{why}");
}

#[test]
fn a_server_that_comes_back_at_another_address_is_found_there_by_the_leader_that_is() {
    let mut servers = Servers::form(3);
    let is_found_by_the_same_leader = |_| {
        let leader = servers.leader();
        let moved = (leader + 1) % 3;
        servers.kill(moved);
        servers.ports[moved] = free_port();
        servers.start(moved, None);
        let address = format!("127.0.0.1:{}", servers.ports[moved]);
        servers.wait(|| {
            let members = servers.members(leader);
            let found =
                members.iter().any(|member| member["server"]["peer_address"] == address && member["silent"] == false);
            if found { Ok(()) } else { Err(format!("{members:?}")) }
        });
        servers.leader() == leader
    };
    // A machine that stalls brings an election too, but not every time.
    assert!((0..3).any(is_found_by_the_same_leader), "it took another leader to find it");
}

#[test]
fn a_server_that_was_added_by_name_joins_once_and_no_other_in_its_place() {
    let mut servers = Servers::form(1);
    let added = servers.verb(0, &["member", "add", "s1"]);
    let (token, said) = (String::from_utf8_lossy(&added.stdout), String::from_utf8_lossy(&added.stderr));
    assert!(added.status.success() && token.starts_with("coracle1.") && token.lines().count() == 1, "{added:?}");
    let join = format!("--join https://127.0.0.1:{}", servers.ports[0]);
    assert!(said.contains("coracle server --server-name s1") && said.contains(&join), "{said}");
    assert!(said.contains("vote together with one more"), "{said}");
    assert_eq!(servers.members(0).len(), 1, "who belongs to the cluster is not told ahead");

    // Another server does not come in with it, whatever it has for an address.
    let refused = |servers: &Servers, server: usize, why: &str| {
        let said = refusal(servers.command(server, Some(&token)));
        assert!(said.contains(why), "{why:?} is not in {said:?}");
    };
    for _ in 0..2 {
        servers.ports.push(free_port());
        servers.processes.push(None);
    }
    refused(&servers, 2, "start it with --server-name s1");
    servers.start(1, Some(&token));
    servers.until("it is there", |members| members.len() == 2);
    refused(&servers, 2, "was used");
    let again = servers.verb(0, &["member", "add", "s1"]);
    assert!(String::from_utf8_lossy(&again.stderr).contains("there is a server \"s1\" already"), "{again:?}");
    let third = servers.verb(1, &["member", "add", "s2", "--ttl", "1h", "-o", "json"]);
    assert!(String::from_utf8_lossy(&third.stderr).contains("3 servers do then"), "{third:?}");
    let told: Value = serde_json::from_slice(&third.stdout).expect("JSON");
    assert_eq!((&told["name"], told["servers"].as_array().map(Vec::len)), (&"s2".into(), Some(2)), "{told}");
    servers.start(2, Some(told["token"].as_str().expect("a token")));
    servers.until("all vote", |members| members.iter().filter(|member| member["voter"] == true).count() == 3);
}

#[test]
fn verbs_turn_to_whichever_server_answers_and_people_to_the_one_they_choose() {
    let mut servers = Servers::form(3);
    let kubeconfig = servers.folder.path().join("admin.kubeconfig");
    let made =
        coracle().args(["kubeconfig", "--data-dir"]).arg(servers.data(0)).arg("--output").arg(&kubeconfig).output();
    let made = made.expect("it runs");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let kubectl = |arguments: &[&str]| {
        let mut command = Command::new(kubectl_path());
        command.arg("--kubeconfig").arg(&kubeconfig).args(arguments).env("HOME", servers.folder.path());
        let output = command.output().expect("kubectl runs");
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let until = |servers: &Servers, look: &dyn Fn() -> String, good: &dyn Fn(&str) -> bool| {
        servers.wait(|| {
            let text = look();
            if good(&text) { Ok(text) } else { Err(text) }
        })
    };
    for server in 0..3 {
        let url = format!("https://127.0.0.1:{}", servers.ports[server]);
        // kubectl keeps what it does not know, and each server's own kubeconfig names all.
        let path = servers.data(server).join("admin.kubeconfig");
        let own = until(&servers, &|| fs::read_to_string(&path).expect("a kubeconfig"), &|own| {
            own.matches("      - https://").count() == 3
        });
        assert!(own.contains(&format!("    server: {url}\n")), "{own}");
        kubectl(&["config", "use-context", &format!("coracle-s{server}")]);
        assert!(kubectl(&["cluster-info"]).contains(&url));
    }
    kubectl(&["config", "use-context", "coracle"]);
    let facts = ["get", "configmap", "-n", "kube-public", "coracle-cluster", "-o", "jsonpath={.data.servers}"];
    until(&servers, &|| kubectl(&facts), &|facts| facts.split(',').count() == 3);

    servers.kill(0);
    let started = Instant::now();
    for verb in [&["member", "list"][..], &["token", "create", "--role", "agent"], &["token", "list"]] {
        let output = coracle().args(verb).arg("--kubeconfig").arg(&kubeconfig).output().expect("it runs");
        assert!(output.status.success(), "{verb:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    assert!(started.elapsed() < DEADLINE / 2, "{:?}", started.elapsed());

    // The last one tells what it knew, and that it may be different by now.
    servers.kill(1);
    until(&servers, &|| String::from_utf8_lossy(&servers.verb(2, &["member", "list"]).stderr).into_owned(), &|said| {
        said.contains("knew last")
    });
}
