//! Clients on several nodes, through node ports, the ingress and a Gateway.

use std::{
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    path::Path,
    process::Stdio,
    sync::Arc,
};

use rustls::{
    ClientConfig, ClientConnection, RootCertStore, StreamOwned,
    pki_types::{CertificateDer, pem::PemObject},
};
use serde_json::json;
use test_support::{Process, tool};

use super::{Socket, connect, items, publish, publish_body, subscribe};
use crate::{
    cluster::{guest, root},
    developer_loop::projects::{build_caches, copy},
    network::{gateway, lab::Lab},
    process::succeeded,
};

const HOST: &str = "chat.test";
const NODE_PORT: u16 = 30080;

/// Starts three servers, and runs one replica of `project` on each.
fn start(project: &Path, arguments: &[&str]) -> Option<Lab> {
    let mut lab = Lab::on_segments(&[10, 10, 10])?;
    lab.servers = 3;
    lab.start(&[]);

    let mut command = lab.coracle_command(0);
    command.env("KUBECONFIG", lab.data(0).join("admin.kubeconfig")).envs(build_caches()).arg("run").arg(project);
    command.args(["--detach", "--name", "chat", "--replicas", "3", "--host", HOST]).args(arguments);
    succeeded(command.output().expect("run coracle"));
    let nodes = lab.kubectl(&["get", "pods", "--sort-by=.spec.nodeName", "-o", "jsonpath={.items[*].spec.nodeName}"]);
    assert_eq!(nodes, "n1 n2 n3");

    let selector = lab.get(&["service/chat"])["spec"]["selector"].clone();
    for (name, policy, node_port) in [("any", "Cluster", NODE_PORT), ("own", "Local", NODE_PORT + 1)] {
        let ports = json!([{"port": 8080, "nodePort": node_port}]);
        let spec = json!({"type": "NodePort", "externalTrafficPolicy": policy, "selector": selector, "ports": ports});
        lab.apply(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec}));
    }
    for node in 0..3 {
        let url = format!("http://{}/", own_replica(&lab, node));
        lab.poll(|| lab.client.try_sh(&format!("curl -fsS --max-time 5 --noproxy '*' {url}")));
    }
    Some(lab)
}

/// Returns an address that reaches only the replica on `node`.
fn own_replica(lab: &Lab, node: usize) -> SocketAddr {
    (lab.node(node).ipv4, NODE_PORT + 1).into()
}

#[test]
fn clients_of_all_nodes_and_routes_get_every_message_or_a_reconnection() {
    let Some(mut lab) = start(&guest("probe-live.wasm"), &["--health", "/"]) else { return };
    let replicas = [0, 1, 2].map(|node| own_replica(&lab, node));

    gateway::class_appears_with_the_crds(&lab);
    let listeners = "listeners: [{name: tls, port: 8443, protocol: HTTPS, tls: {certificateRefs: [{name: gateway}]}}]";
    let certificate = rcgen::generate_simple_self_signed([HOST.to_owned()]).expect("a certificate");
    let data = json!({"tls.crt": certificate.cert.pem(), "tls.key": certificate.signing_key.serialize_pem()});
    let metadata = json!({"name": "gateway"});
    lab.apply(&json!({"apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls", "metadata": metadata, "stringData": data}));
    gateway::apply(&lab, "Gateway", "default/chat", &format!("gatewayClassName: coracle\n{listeners}"));
    gateway::apply(
        &lab,
        "HTTPRoute",
        "default/chat",
        "parentRefs: [{name: chat}]\nrules: [{backendRefs: [{name: any, port: 8080}]}]",
    );

    let mut roots = RootCertStore::empty();
    let local_ca = CertificateDer::from_pem_slice(lab.coracle(0, &["local-ca"]).as_bytes()).expect("a certificate");
    roots.add_parsable_certificates([local_ca, certificate.cert.der().clone()]);
    let provider = Arc::new(net_utils::tls::crypto_provider());
    let tls = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().expect("versions");
    let tls = Arc::new(tls.with_root_certificates(roots).with_no_client_auth());
    let ip = lab.node(0).ipv4;
    for port in [443, 8443] {
        let resolve = format!("--resolve {HOST}:{port}:{ip}");
        lab.poll(|| {
            lab.client.try_sh(&format!("curl -fksS --max-time 5 --noproxy '*' {resolve} https://{HOST}:{port}/"))
        });
    }

    let mut direct = lab.client.enter(|| {
        let mut direct = replicas.map(|replica| Socket::open(replica, "/room"));
        let mut stream = subscribe(replicas[1], "room", &[]);
        let mut secure = [443, 8443].map(|port| {
            let session = ClientConnection::new(tls.clone(), HOST.try_into().expect("a name")).expect("a session");
            let stream = StreamOwned::new(session, connect((ip, port).into()));
            Socket::handshake(stream, &format!("wss://{HOST}:{port}/room"), &[]).expect("the handshake succeeds")
        });

        (0..30).for_each(|number| publish(replicas[number % 3], "room", &number.to_string()));
        for number in (0..30).map(|number| number.to_string()) {
            assert!(direct.iter_mut().all(|socket| socket.next().as_ref() == Ok(&number)));
            assert!(secure.iter_mut().all(|socket| socket.next().as_ref() == Ok(&number)));
            assert_eq!(stream.line().trim_end(), number);
        }
        assert!(secure.iter_mut().all(|socket| socket.ask("echo") == "echo"));
        direct
    });

    // The first server is the leader, and has the log.
    lab.power_off(0);
    lab.client.enter(|| {
        assert!(direct[1..].iter_mut().all(|socket| socket.next() == Err(1013)));
        let delivered = crate::poll::poll(crate::poll::TIMEOUT, || {
            let mut socket = Socket::open(replicas[1], "/room");
            match publish_body(replicas[2], &items("room", "after")) {
                200 => socket.next(),
                status => Err(status),
            }
        });
        assert_eq!(delivered.as_deref(), Ok("after"));
    });
}

#[test]
fn chat_survives_a_rollout_and_the_loss_of_a_node_in_chromium() {
    let project = tempfile::tempdir().expect("create directory");
    copy(&root().join("wasm-examples/chat-js"), project.path());
    // The lab has no route to a package registry.
    crate::developer_loop::projects::build(project.path());
    let Some(mut lab) = start(project.path(), &[]) else { return };

    let any = |node: usize| format!("http://{}:{NODE_PORT}", lab.node(node).ipv4);
    let mut command = lab.client.command("node");
    command.arg(root().join("tests/e2e/live/chat.mjs")).env("TEST_CHROMIUM", tool("chromium"));
    command.args([any(0), any(0), any(1), any(1), format!("https://{HOST}"), format!("https://{HOST}")]);
    let mut browser = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let mut input = browser.stdin.take().expect("a pipe");
    let mut output = BufReader::new(browser.stdout.take().expect("a pipe")).lines();
    let mut check = || {
        writeln!(input).expect("write to the script");
        output.next().expect("the script has not failed").expect("read a line")
    };

    assert!(check().ends_with("reconnections 0,0,0,0,0,0"));
    lab.kubectl(&["rollout", "restart", "deployment/chat"]);
    lab.kubectl(&["rollout", "status", "deployment/chat"]);
    lab.poll(|| {
        Some(()).filter(|()| lab.kubectl(&["get", "pods", "-o", "name"]).lines().count() == 3).ok_or(String::new())
    });
    assert!(!check().rsplit(' ').next().expect("counts").split(',').any(|count| count == "0"));

    lab.power_off(2);
    check();
}
