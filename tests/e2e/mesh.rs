//! Pods of two machines: whatever runs them and however they are addressed, they reach one another, and notice soon when
//! they no longer do.
//!
//! The machines are those of `nemesis`. On the first the agent may tell the kernel what it likes; on the second it is as
//! an ordinary user's, who may not, nor bind a port below 1024.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

use nemesis::{
    cluster::{Cluster, PATIENCE, agent_port, server_port},
    machines::{CLIENTS, Machine, address, namespaces, rules::Link},
    process::Process,
};
use tokio::runtime::Runtime;

use crate::{
    cluster::{guest, kubectl_path},
    http,
    registry::Registry,
    traces::Traces,
};

const IMAGE: &str = "coracle.local/probe-http:v1";
/// Within this time it shows that a machine is gone.
const SOON: Duration = Duration::from_secs(10);

/// A cluster of a server and two nodes, and a registry for both.
struct Mesh {
    cluster: Cluster,
    agents: Vec<Process>,
    registry: Registry,
}

impl Mesh {
    async fn start(folder: &Path) -> Self {
        let binary = PathBuf::from(env!("CARGO_BIN_EXE_coracle"));
        let cluster = Cluster::new(folder, vec![binary], 1, 2).expect("machines");
        let registry = Registry::start_at(address(CLIENTS));
        cluster.form(1).await.expect("a server");
        let token = cluster.token(&[0], "agent").await.expect("a token");
        let mut mesh = Self { cluster, agents: Vec::new(), registry };
        mesh.start_agent(&["env"], &token).await;
        mesh.start_agent(&["setpriv", "--bounding-set", "-net_admin,-net_bind_service"], &token).await;
        mesh
    }

    /// Starts the next agent, by a command that starts others.
    async fn start_agent(&mut self, by: &[&str], token: &Path) {
        let node = format!("n{}", self.agents.len() + 1);
        let machine = self.machine(self.agents.len());
        let (disk, guest) = (machine.disk().to_str().expect("text"), guest("probe-http.wasm"));
        let mut command = machine.command(by[0]);
        command.args(&by[1..]).arg(env!("CARGO_BIN_EXE_coracle"));
        command.args(["agent", "--log", "info", "--node-name", &node, "--data-dir", &format!("{disk}/agent")]);
        command.args(["--insecure-registry", self.registry.host(), "--join", &self.cluster.url(0)]);
        command.arg("--token-file").arg(token);
        let log = self.cluster.folder().join(format!("{node}.log"));
        let agent = Process::start(command, &log, "The agent runs").expect("it starts");
        agent.ready_within(PATIENCE).await.expect("it runs");
        let import = ["image", "import", guest.to_str().expect("text"), "--name", IMAGE, "--data-dir", disk];
        self.cluster.local(&import).await.expect("imported");
        self.agents.push(agent);
    }

    fn machine(&self, agent: usize) -> &Machine {
        self.cluster.machines().at(agent_port(agent))
    }

    /// Runs kubectl, which must succeed; what it prints.
    fn kubectl(&self, arguments: &[&str], input: &str) -> String {
        let mut command = Command::new(kubectl_path());
        command.arg("--kubeconfig").arg(self.cluster.folder().join("s1.kubeconfig")).args(arguments);
        let output = run(command.env("HOME", self.cluster.folder()), input);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let (out, error) = (text(&output.stdout), text(&output.stderr));
        assert!(output.status.success(), "kubectl {arguments:?}: {out}{error}{}", self.logs());
        out
    }

    fn address(&self, pod: &str) -> String {
        self.kubectl(&["get", "pod", pod, "-o", "jsonpath={.status.podIP}"], "")
    }

    /// What a pod answers to a program of the first node's.
    fn ask(&self, pod: &str, path: &str) -> http::Answer {
        let pod: SocketAddr = pod.parse().expect("an address");
        let asked = on(self.machine(0), || http::get(pod, path));
        asked.unwrap_or_else(|error| panic!("{pod}{path}: {error}{}", self.logs()))
    }

    /// What it answers where all is well.
    fn get(&self, pod: &str, path: &str) -> String {
        let answer = self.ask(pod, path);
        assert_eq!(answer.code, 200, "{pod}{path}: {}{}", answer.body, self.logs());
        answer.body
    }

    fn logs(&self) -> String {
        let log = |(agent, process): (usize, &Process)| {
            let runtime = self.machine(agent).disk().join("agent/runtime/runtime.log");
            let runtime = std::fs::read_to_string(runtime).unwrap_or_default();
            format!("\n--- n{}\n{}\n--- its runtime\n{runtime}", agent + 1, process.log_end())
        };
        self.agents.iter().enumerate().map(log).collect()
    }
}

/// Does `work` in a machine's network.
fn on<T: Send>(machine: &Machine, work: impl FnOnce() -> T + Send) -> T {
    let inside = || {
        machine.network().enter().expect("entered");
        work()
    };
    thread::scope(|scope| scope.spawn(inside).join().expect("no panic"))
}

fn run(command: &mut Command, input: &str) -> Output {
    let piped = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = piped.expect("it starts");
    child.stdin.take().expect("piped").write_all(input.as_bytes()).expect("written");
    child.wait_with_output().expect("it ends")
}

/// Pods that each stay on their node, with a Service each.
fn pods(linux: Option<&str>) -> String {
    let pod = |name: &str, node: &str, container: &str, port: u16| {
        format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: {name}}}}}\nspec:\n  nodeName: {node}\n  \
             terminationGracePeriodSeconds: 1\n  containers:\n  \
             - {{name: c, ports: [{{containerPort: {port}}}], readinessProbe: {{tcpSocket: {{port: {port}}}, periodSeconds: 1}}, {container}}}\n\
             ---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec:\n  selector: {{app: {name}}}\n  \
             ports: [{{port: 80, targetPort: {port}}}]\n---\n"
        )
    };
    let wasm = format!("image: '{IMAGE}'");
    let mut all = pod("near", "n1", &wasm, 8080) + &pod("far", "n2", &wasm, 80);
    if let Some(image) = linux {
        // Says who asks.
        let script = "mkdir /tmp/cgi-bin; cd /tmp/cgi-bin; printf '#!/bin/sh\\necho; echo $REMOTE_ADDR\\n' > who; \
                      chmod +x who; exec httpd -f -h /tmp -p 8080";
        let command = serde_json::to_string(&["sh", "-c", script]).expect("JSON");
        all += &pod("linux", "n1", &format!("image: '{image}', command: {command}"), 8080);
    }
    all
}

#[test]
fn pods_of_two_machines_reach_one_another_and_notice_when_one_is_gone() {
    if !namespaces::inside() {
        let test = "mesh::pods_of_two_machines_reach_one_another_and_notice_when_one_is_gone";
        let arguments = ["--exact", test, "--nocapture"];
        let status = if test_support::check_precondition(namespaces::is_root(), "its Linux containers require root") {
            namespaces::run_inside_as_root(arguments)
        } else {
            namespaces::run_inside(arguments)
        };
        let status = status.expect("unshare runs");
        assert!(status.success(), "it failed inside, see above: {status}");
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let runtime = Runtime::new().expect("a runtime");
    let mesh = runtime.block_on(Mesh::start(folder.path()));
    let image = namespaces::is_root().then(|| mesh.registry.image());
    mesh.kubectl(&["apply", "-f", "-"], &pods(image.as_deref()));
    mesh.kubectl(&["wait", "--for", "condition=Ready", "pod", "--all", "--timeout=60s"], "");
    let (near, far) = (format!("{}:8080", mesh.address("near")), format!("{}:80", mesh.address("far")));

    guests_reach_one_another(&mesh, &near, &far);
    if image.is_some() {
        processes_and_guests_reach_one_another(&mesh, &near, &far);
    }
    only_nodes_of_the_cluster_may_ask(&mesh, &far);
    who_is_gone_is_noticed(&mesh, &runtime, &near, &far);

    for (number, agent) in mesh.agents.iter().enumerate() {
        let disk = mesh.machine(number).disk();
        // The runtime lives on without its agent, and Linux containers without both.
        runtime.block_on(agent.kill());
        let pid = std::fs::read_to_string(disk.join("agent/runtime/runtime.pid")).expect("the runtime's pid");
        assert!(Command::new("kill").args(["-9", pid.trim()]).status().expect("kill runs").success());
        Traces::of(disk, 64).expect("it had a runtime").clear();
    }
}

fn guests_reach_one_another(mesh: &Mesh, near: &str, far: &str) {
    assert_eq!(mesh.get(far, "/"), "probe\n", "from the node itself");
    assert_eq!(mesh.get(near, &format!("/fetch/http/{far}/")), "probe\n", "there");
    assert_eq!(mesh.get(near, &format!("/fetch/http/{far}/fetch/http/{near}/")), "probe\n", "and back");
    assert_eq!(mesh.get(near, "/fetch/http/far/fetch/http/near/"), "probe\n", "by Services");
    let proxied = mesh.kubectl(&["get", "--raw", "/api/v1/namespaces/default/pods/far:80/proxy/"], "");
    assert_eq!(proxied, "probe\n", "for a server, where no pods are");
    let many = "x".repeat(3 << 20);
    assert!(mesh.get(near, &format!("/fetch/http/{far}/bytes/{}", many.len())) == many, "much at once");
    let begun = Instant::now();
    assert_eq!(mesh.ask(near, &format!("/fetch/http/{far}1/")).code, 502, "where nobody listens");
    assert!(begun.elapsed() < SOON, "it took {:?}", begun.elapsed());
}

fn processes_and_guests_reach_one_another(mesh: &Mesh, near: &str, far: &str) {
    let wget = |from: &str| mesh.kubectl(&["exec", "linux", "--", "wget", "-q", "-O", "-", from], "");
    assert_eq!(wget(&format!("http://{far}/")), "probe\n", "from a process");
    assert_eq!(wget("http://far/"), "probe\n", "by a Service");
    let linux = format!("{}:8080", mesh.address("linux"));
    let client = far.trim_end_matches(":80");
    let who = mesh.get(near, &format!("/fetch/http/{far}/fetch/http/{linux}/cgi-bin/who"));
    assert!(who.contains(client), "the process sees the guest: {who}");
    let who = mesh.get(near, &format!("/fetch/http/{far}/fetch/http/linux/cgi-bin/who"));
    assert!(who.contains(client), "by a Service too: {who}");
}

fn only_nodes_of_the_cluster_may_ask(mesh: &Mesh, far: &str) {
    let identity = mesh.machine(0).disk().join("agent/identity");
    let connect = |certificate: Option<PathBuf>| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--max-time", "10", "--proxytunnel", "--proxy"]);
        curl.arg(format!("https://{}:10250", address(agent_port(1))))
            .arg("--proxy-cacert")
            .arg(identity.join("ca.crt"));
        if let Some(certificate) = certificate {
            curl.arg("--proxy-cert").arg(&certificate).arg("--proxy-key").arg(certificate.with_extension("key"));
        }
        run(curl.arg(format!("http://{far}/")), "")
    };
    let own = mesh.cluster.folder().join("node.crt");
    std::fs::copy(identity.join("kubelet-client.pem"), &own).expect("its certificate");
    std::fs::copy(&own, own.with_extension("key")).expect("its key");
    let answer = connect(Some(own));
    assert_eq!(String::from_utf8_lossy(&answer.stdout), "probe\n", "{answer:?}");
    // Of the authority that etcd's clients have.
    let foreign = mesh.cluster.data(0).join("etcd/client.crt");
    assert!(foreign.exists());
    for stranger in [None, Some(foreign)] {
        let answer = connect(stranger);
        assert!(!answer.status.success() && answer.stdout.is_empty(), "{answer:?}");
    }
}

fn who_is_gone_is_noticed(mesh: &Mesh, runtime: &Runtime, near: &str, far: &str) {
    let noticed = || {
        let begun = Instant::now();
        assert_eq!(mesh.ask(near, &format!("/fetch/http/{far}/")).code, 502);
        assert!(begun.elapsed() < SOON, "it took {:?}", begun.elapsed());
    };
    let others = [server_port(0), agent_port(0), CLIENTS];
    let cut = || mesh.cluster.machines().lines().impair_both(&[agent_port(1)], &others, Link::CUT);
    // Who speaks with it, and who comes later.
    let cut = on(mesh.machine(0), || {
        let mut pod = TcpStream::connect(far).expect("connected");
        pod.set_read_timeout(Some(SOON)).expect("a time");
        write!(pod, "GET / HTTP/1.1\r\nHost: {far}\r\n\r\n").expect("asked");
        let answered = pod.read(&mut [0; 9]).expect("an answer");
        assert!(answered > 0, "it hung up");
        let cut = cut();
        let broken = pod.read_to_end(&mut Vec::new()).expect_err("a connection that broke");
        assert_eq!(broken.kind(), std::io::ErrorKind::ConnectionReset, "{broken}");
        cut
    });
    noticed();
    drop(cut);
    let begun = Instant::now();
    while mesh.ask(near, &format!("/fetch/http/{far}/")).code != 200 {
        assert!(begun.elapsed() < SOON, "it is not reached again");
    }
    runtime.block_on(mesh.agents[1].kill());
    noticed();
}
