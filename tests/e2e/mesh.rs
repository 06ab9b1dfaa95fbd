//! The userspace datapath across two nodes: Linux and Wasm Pods reach each other over TCP and UDP, by IP and by Service, and
//! detect a lost node quickly.
//!
//! The simulated hosts come from `nemesis`. The first agent has full network privileges. The second lacks
//! `CAP_NET_ADMIN` and `CAP_NET_BIND_SERVICE`, like an agent run by an unprivileged user.

use std::{
    io::{Read, Write},
    net::{IpAddr, SocketAddr, TcpStream, UdpSocket},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use nemesis::{
    cluster::{Cluster, STEP_TIMEOUT, agent_port, server_port},
    machines::{
        CLIENTS, Machine, address,
        namespaces::{self, Network},
        rules::Link,
    },
    process::Process,
};
use tokio::runtime::Runtime;

use crate::{
    admin::Admin,
    cluster::guest,
    host_resources::{HostResources, kill_pods},
    http,
    network::lab::{Connection, enter, exchange_datagram},
    poll::{TIMEOUT, poll},
    registry::Registry,
};

const IMAGE: &str = "coracle.local/probe-http:v1";
/// Responds to datagrams with its name and the source IP, and sends datagrams on request.
const UDP_IMAGE: &str = "coracle.local/probe-sockets:v1";
/// A privileged port, which the unprivileged node must shift.
const UDP_PORT: u16 = 500;
/// Maximum time to detect that a node is unreachable.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// One server, two nodes and a registry that both nodes can reach.
struct Mesh {
    admin: Admin,
    cluster: Cluster,
    agents: Vec<Process>,
    registry: Registry,
}

impl Mesh {
    async fn start(dir: &Path) -> Self {
        let binary = PathBuf::from(env!("CARGO_BIN_EXE_coracle"));
        let cluster = Cluster::new(dir, vec![binary], 1, 2).expect("create simulated hosts");
        let registry = Registry::start_at(address(CLIENTS));
        cluster.form(1).await.expect("start server");
        let token = cluster.token(&[0], "agent").await.expect("get token");
        let logs = (0..2).flat_map(|agent| {
            let disk = cluster.machines().at(agent_port(agent)).disk();
            [dir.join(format!("n{}.log", agent + 1)), disk.join("agent/runtime/runtime.log")]
        });
        let admin = Admin::new(dir.join("s1.kubeconfig"), dir).with_logs(logs);
        let mut mesh = Self { admin, cluster, agents: Vec::new(), registry };
        mesh.start_agent(&["env"], &token).await;
        mesh.start_agent(&["setpriv", "--bounding-set", "-net_admin,-net_bind_service"], &token).await;
        mesh
    }

    /// Starts the next agent through the `wrapper` command.
    async fn start_agent(&mut self, wrapper: &[&str], token: &Path) {
        let node = format!("n{}", self.agents.len() + 1);
        let machine = self.machine(self.agents.len());
        let disk = machine.disk().to_str().expect("valid string");
        let mut command = machine.command(wrapper[0]);
        command.args(&wrapper[1..]).arg(env!("CARGO_BIN_EXE_coracle"));
        command.args(["agent", "--log", "info", "--node-name", &node, "--data-dir", &format!("{disk}/agent")]);
        command.args(["--insecure-registry", self.registry.host(), "--join", &self.cluster.url(0)]);
        command.arg("--token-file").arg(token);

        let log = self.cluster.dir().join(format!("{node}.log"));
        let agent = Process::start(command, &log, "The agent runs").expect("spawn process");
        agent.ready_within(STEP_TIMEOUT).await.expect("process becomes ready");
        for (file, image) in [(guest("probe-http.wasm"), IMAGE), (guest("probe-sockets.wasm"), UDP_IMAGE)] {
            let import = ["image", "import", file.to_str().expect("valid string"), "--name", image, "--data-dir", disk];
            self.cluster.local(&import).await.expect("import image");
        }
        self.agents.push(agent);
    }

    fn machine(&self, agent: usize) -> &Machine {
        self.cluster.machines().at(agent_port(agent))
    }

    fn address(&self, pod: &str) -> String {
        self.admin.field(&format!("pod/{pod}"), ".status.podIP")
    }

    /// Sends a GET request to a Pod from the first node.
    fn request(&self, pod: &str, path: &str) -> http::Response {
        let pod: SocketAddr = pod.parse().expect("valid address");
        let response = enter(self.machine(0).network(), || http::get(pod, path));
        response.unwrap_or_else(|error| panic!("{pod}{path}: {error}{}", self.admin.last_logs()))
    }

    /// Like [`Self::request`], but asserts status 200 and returns the body.
    fn get(&self, pod: &str, path: &str) -> String {
        let response = self.request(pod, path);
        assert_eq!(response.code, 200, "{pod}{path}: {}{}", response.body, self.admin.last_logs());
        response.body
    }

    /// Asserts that the network fails a request from `pod` to `target`, without leaving it to the guest's timeouts.
    fn assert_unreachable(&self, pod: &str, target: &str) {
        let response = self.request(pod, &format!("/fetch/http/{target}/"));
        assert_eq!(response.code, 502, "{}", response.body);
        assert!(response.body.starts_with("ErrorCode::") && !response.body.contains("Timeout"), "{}", response.body);
    }

    /// Sends datagrams from `network` until one gets a response, and returns the responder and the source IP that it saw.
    fn exchange(&self, network: &Network, target: SocketAddr, request: &[u8]) -> (String, IpAddr) {
        let exchange = || exchange_datagram(target, request, Duration::from_secs(1));
        let reply = enter(network, || poll(TIMEOUT, exchange));
        let reply = reply.unwrap_or_else(|error| panic!("{target}: {error}{}", self.admin.last_logs()));
        (reply.name, reply.source)
    }

    fn service_field(&self, name: &str, path: &str) -> String {
        self.admin.field(&format!("service/{name}"), path)
    }
}

/// Returns Pods pinned to their nodes, each with a Service.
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
    for (name, node, port) in [("udp-near", "n1", 5001), ("udp-far", "n2", 5002)] {
        all += &format!(
            "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}, labels: {{app: {name}}}}}\nspec:\n  nodeName: {node}\n  \
             containers:\n  - {{name: c, image: '{UDP_IMAGE}', args: [peer, {name}, '{UDP_PORT}', '8080'], \
             readinessProbe: {{tcpSocket: {{port: 8080}}, periodSeconds: 1}}}}\n\
             ---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}}}\nspec:\n  type: LoadBalancer\n  \
             selector: {{app: {name}}}\n  ports: [{{port: {port}, targetPort: {UDP_PORT}, protocol: UDP}}]\n---\n"
        );
    }
    if let Some(image) = linux {
        // Responds with the client's IP.
        let script = "mkdir /tmp/cgi-bin; cd /tmp/cgi-bin; printf '#!/bin/sh\\necho; echo $REMOTE_ADDR\\n' > who; \
                      chmod +x who; exec httpd -f -h /tmp -p 8080";
        let command = serde_json::to_string(&["sh", "-c", script]).expect("valid JSON");
        all += &pod("linux", "n1", &format!("image: '{image}', command: {command}"), 8080);
    }

    all
}

#[test]
fn pods_communicate_across_nodes_and_detect_node_loss() {
    if !namespaces::inside() {
        let test = "mesh::pods_communicate_across_nodes_and_detect_node_loss";
        let arguments = ["--exact", test, "--nocapture"];
        let status = if test_support::check_precondition(namespaces::is_root(), "its Linux containers require root") {
            namespaces::run_inside_as_root(arguments)
        } else {
            namespaces::run_inside(arguments)
        };
        let status = status.expect("run unshare");
        assert!(status.success(), "the re-executed test failed, see its output above: {status}");
        return;
    }

    let dir = tempfile::tempdir().expect("create directory");
    let runtime = Runtime::new().expect("create Tokio runtime");
    let mesh = runtime.block_on(Mesh::start(dir.path()));
    let image = namespaces::is_root().then(|| mesh.registry.image());
    mesh.admin.apply(&pods(image.as_deref()));
    mesh.admin.kubectl(&["wait", "--for", "condition=Ready", "pod", "--all", "--timeout=60s"]);
    let near = format!("{}:8080", mesh.address("near"));
    let far = format!("{}:80", mesh.address("far"));

    check_wasm_to_wasm(&mesh, &near, &far);
    if image.is_some() {
        check_linux_to_wasm(&mesh, &near, &far);
        check_udp_from_linux(&mesh);
    }
    check_udp_from_guests(&mesh);
    check_udp_from_hosts(&mesh);
    check_udp_port_conflict_is_reported(&mesh);
    check_redirect_survives_firewall_reload(&mesh, &far);
    check_tunnel_requires_node_certificate(&mesh, &far);
    check_node_loss_is_detected(&mesh, &runtime, &near, &far);

    for (number, agent) in mesh.agents.iter().enumerate() {
        runtime.block_on(agent.kill());
        kill_pods(mesh.machine(number).disk(), 64);
    }
}

fn check_wasm_to_wasm(mesh: &Mesh, near: &str, far: &str) {
    assert_eq!(mesh.get(far, "/"), "probe\n", "from the node itself");
    assert_eq!(mesh.get(near, &format!("/fetch/http/{far}/")), "probe\n", "to the other node");
    assert_eq!(mesh.get(near, &format!("/fetch/http/{far}/fetch/http/{near}/")), "probe\n", "round trip");
    assert_eq!(mesh.get(near, "/fetch/http/far/fetch/http/near/"), "probe\n", "by Services");
    let proxied = mesh.admin.kubectl(&["get", "--raw", "/api/v1/namespaces/default/pods/far:80/proxy/"]);
    assert_eq!(proxied, "probe\n", "from a server that runs no Pods");
    let payload = "x".repeat(3 << 20);
    assert!(mesh.get(near, &format!("/fetch/http/{far}/bytes/{}", payload.len())) == payload, "large response");
    mesh.assert_unreachable(near, &format!("{far}1"));
}

fn check_linux_to_wasm(mesh: &Mesh, near: &str, far: &str) {
    let wget = |from: &str| mesh.admin.kubectl(&["exec", "linux", "--", "wget", "-q", "-O", "-", from]);
    assert_eq!(wget(&format!("http://{far}/")), "probe\n", "from a Linux container");
    assert_eq!(wget("http://far/"), "probe\n", "by a Service");
    let linux = format!("{}:8080", mesh.address("linux"));
    let client = far.trim_end_matches(":80");
    let source = mesh.get(near, &format!("/fetch/http/{far}/fetch/http/{linux}/cgi-bin/who"));
    assert!(source.contains(client), "the source IP must be the guest's: {source}");
    let source = mesh.get(near, &format!("/fetch/http/{far}/fetch/http/linux/cgi-bin/who"));
    assert!(source.contains(client), "a Service must preserve the source IP: {source}");
}

/// Returns the addresses of a UDP Pod: its own, and that of its Service.
fn udp_targets(mesh: &Mesh, name: &str) -> [SocketAddr; 2] {
    let service =
        format!("{}:{}", mesh.service_field(name, ".spec.clusterIP"), mesh.service_field(name, ".spec.ports[0].port"));
    [format!("{}:{UDP_PORT}", mesh.address(name)), service].map(|address| address.parse().expect("valid address"))
}

fn check_udp_from_linux(mesh: &Mesh) {
    let processes = HostResources::new(mesh.machine(0).disk(), 64).expect("runtime has started").processes();
    let is_httpd =
        |pid: &u32| std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line.starts_with(b"httpd"));
    let pod = Network::of_process(processes.into_iter().find(is_httpd).expect("httpd runs")).expect("open namespace");
    let ip = mesh.address("linux").parse().expect("valid IP");

    for target in udp_targets(mesh, "udp-far") {
        assert_eq!(mesh.exchange(&pod, target, b"hello"), ("udp-far".to_owned(), ip), "{target}");
    }
}

/// The unprivileged node has no redirect, so its guest depends on the runtime's listener requests.
fn check_udp_from_guests(mesh: &Mesh) {
    for (node, source, destination) in [(0, "udp-near", "udp-far"), (1, "udp-far", "udp-near")] {
        let ip = mesh.address(source);
        let guest = format!("{ip}:8080").parse().expect("valid address");
        let mut guest = enter(mesh.machine(node).network(), || Connection::open(guest)).expect("connect");

        for target in udp_targets(mesh, destination) {
            let response = poll(TIMEOUT, || match guest.request(&format!("probe udp {target} 1000 -")) {
                Ok(response) if response.starts_with("reached") => Ok(response),
                other => Err(other),
            });
            let response =
                response.unwrap_or_else(|error| panic!("{source} to {target}: {error:?}{}", mesh.admin.last_logs()));
            assert_eq!(response, format!("reached {destination} {ip}"), "{source} to {target}");
        }
    }
}

fn check_udp_from_hosts(mesh: &Mesh) {
    let [pod, _] = udp_targets(mesh, "udp-far");
    for bytes in [0, 60_000] {
        assert_eq!(mesh.exchange(mesh.machine(0).network(), pod, &vec![b'x'; bytes]).0, "udp-far", "{bytes} bytes");
    }

    let client = Network::own().expect("open namespace");
    for (node, name) in [(0, "udp-far"), (1, "udp-near")] {
        let [_, service] = udp_targets(mesh, name);
        assert_eq!(mesh.exchange(mesh.machine(node).network(), service, b"hello").0, name, "cluster IP");

        let node_port = mesh.service_field(name, ".spec.ports[0].nodePort").parse().expect("valid port");
        for port in [node_port, service.port()] {
            let target = (address(agent_port(node)), port).into();
            assert_eq!(mesh.exchange(&client, target, b"hello").0, name, "from outside the cluster to {target}");
        }
    }
}

fn check_udp_port_conflict_is_reported(mesh: &Mesh) {
    let socket = enter(mesh.machine(0).network(), || UdpSocket::bind("0.0.0.0:5353")).expect("bind a socket");

    socket.send_to(b"hello", format!("{}:5353", mesh.address("udp-far"))).expect("send a datagram");

    mesh.admin.kubectl(&["wait", "--for", "condition=HostPortConflict", "node/n1", "--timeout=30s"]);
}

fn check_redirect_survives_firewall_reload(mesh: &Mesh, far: &str) {
    let flush = mesh.machine(0).network().command("nft").args(["flush", "ruleset"]).status();
    assert!(flush.expect("run nft").success());

    let host = mesh.machine(0).network();
    let far = far.parse().expect("valid address");
    enter(host, || poll(DETECTION_TIMEOUT, || http::get(far, "/"))).expect("TCP after the flush");
    assert_eq!(mesh.exchange(host, udp_targets(mesh, "udp-far")[0], b"hello").0, "udp-far");
}

fn check_tunnel_requires_node_certificate(mesh: &Mesh, far: &str) {
    let identity = mesh.machine(0).disk().join("agent/identity");
    let connect = |certificate: Option<PathBuf>| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--show-error", "--max-time", "10", "--proxytunnel", "--proxy"]);
        curl.arg(format!("https://{}:10250", address(agent_port(1))))
            .arg("--proxy-cacert")
            .arg(identity.join("kubelet-ca.crt"));
        if let Some(certificate) = certificate {
            curl.arg("--proxy-cert").arg(&certificate).arg("--proxy-key").arg(certificate.with_extension("key"));
        }
        curl.arg(format!("http://{far}/")).output().expect("run curl")
    };

    let own = mesh.cluster.dir().join("node.crt");
    std::fs::copy(identity.join("kubelet-client.pem"), &own).expect("copy certificate");
    std::fs::copy(&own, own.with_extension("key")).expect("copy key");
    let response = connect(Some(own));
    assert_eq!(String::from_utf8_lossy(&response.stdout), "probe\n", "{response:?}");

    // A certificate signed by the etcd client CA, not the cluster CA.
    let foreign = mesh.cluster.data(0).join("etcd/client.crt");
    assert!(foreign.exists());
    for certificate in [None, Some(foreign)] {
        let response = connect(certificate);
        assert!(!response.status.success() && response.stdout.is_empty(), "{response:?}");
    }
}

fn check_node_loss_is_detected(mesh: &Mesh, runtime: &Runtime, near: &str, far: &str) {
    let others = [server_port(0), agent_port(0), CLIENTS];
    let cut = || mesh.cluster.machines().rules().impair_both(&[agent_port(1)], &others, Link::CUT);

    // Check an established connection first, then a new one.
    let cut = enter(mesh.machine(0).network(), || {
        let mut pod = TcpStream::connect(far).expect("connect");
        pod.set_read_timeout(Some(DETECTION_TIMEOUT)).expect("valid time");
        write!(pod, "GET / HTTP/1.1\r\nHost: {far}\r\n\r\n").expect("send request");
        let length = pod.read(&mut [0; 9]).expect("get response");
        assert!(length > 0, "connection closed early");
        let cut = cut();
        let broken = pod.read_to_end(&mut Vec::new()).expect_err("the connection must be reset");
        assert_eq!(broken.kind(), std::io::ErrorKind::ConnectionReset, "{broken}");
        cut
    });

    mesh.assert_unreachable(near, far);

    drop(cut);
    poll(DETECTION_TIMEOUT, || match mesh.request(near, &format!("/fetch/http/{far}/")) {
        response if response.code == 200 => Ok(()),
        response => Err(response),
    })
    .expect("reach the Pod after the partition heals");
    runtime.block_on(mesh.agents[1].kill());
    mesh.assert_unreachable(near, far);
}
