//! Protobuf responses, decoded by kubectl's client-go.

use std::{
    io::{self, BufReader, Write},
    net::{SocketAddr, TcpStream},
    process::Command,
    sync::{Arc, Mutex},
    thread,
};

use super::{
    client::{Client, Message},
    mock,
};
use crate::{admin::kubectl_path, cluster::Cluster, process::StdoutLines};

const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// A relay that removes the JSON fallback from requests that accept protobuf.
struct Relay {
    address: SocketAddr,
    /// The request line and response type of each such request.
    exchanges: Arc<Mutex<Vec<(String, String)>>>,
}

impl Relay {
    fn start(server: SocketAddr) -> Self {
        let exchanges = Arc::<Mutex<Vec<_>>>::default();
        let record = exchanges.clone();
        let address = mock::listen(move |mut client| {
            let mut from_client = BufReader::new(client.try_clone()?);
            let mut to_server = TcpStream::connect(server)?;
            let mut from_server = BufReader::new(to_server.try_clone()?);
            let mut request = Message::read_head(&mut from_client)?;
            let accept = format!("Accept: {PROTOBUF}");
            let is_narrowed =
                request.head.iter_mut().find(|line| line.starts_with(&accept)).map(|line| *line = accept.clone());
            write!(to_server, "{}\r\nConnection: close\r\n\r\n", request.head.join("\r\n"))?;
            thread::spawn(move || io::copy(&mut from_client, &mut to_server));

            let response = Message::read_head(&mut from_server)?;
            if is_narrowed.is_some() {
                let exchange = (request.head[0].clone(), response.headers("content-type").concat());
                record.lock().expect("lock").push(exchange);
            }
            write!(client, "{}\r\n\r\n", response.head.join("\r\n"))?;
            io::copy(&mut from_server, &mut client)?;
            client.shutdown(std::net::Shutdown::Both)
        });
        Self { address, exchanges }
    }

    fn kubectl(&self, cluster: &Cluster, arguments: &[&str]) -> Command {
        let mut command = Command::new(kubectl_path());
        command.args(["--kubeconfig=/dev/null", &format!("--server=http://{}", self.address)]).args(arguments);
        command.env("HOME", cluster.data());
        command
    }
}

#[test]
fn client_go_decodes_protobuf_objects_lists_errors_and_watches() {
    let cluster = Cluster::server();
    let client = Client::new(&cluster);
    let relay = Relay::start(client.address);
    let run = |arguments: &[&str]| {
        let output = relay.kubectl(&cluster, arguments).output().expect("run kubectl");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };

    let create = ["create", "deployment", "d", "--image=example.test/a:v1", "--port=80", "--replicas=0"];
    assert_eq!(run(&create), "deployment.apps/d created\n");
    assert!(run(&create).contains("deployments.apps \"d\" already exists"));
    assert_eq!(run(&["auth", "can-i", "get", "pods"]), "yes\n");
    cluster.wait_for("condition=Available", "deployment/d");
    let template = |description: String| description.split("Conditions:").next().map(str::to_owned);
    assert_eq!(template(run(&["describe", "deployment/d"])), template(cluster.kubectl(&["describe", "deployment/d"])));

    let watch = ["events", "--for=deployment/d", "--watch", "--request-timeout=60s"];
    let mut lines = StdoutLines::spawn(relay.kubectl(&cluster, &watch));
    let is_watching = |(request, _): &(String, String)| request.contains("watch=true");
    cluster.poll(|| {
        relay.exchanges.lock().expect("lock").iter().any(is_watching).then_some(()).ok_or_else(|| "no watch".into())
    });
    cluster.kubectl(&["scale", "deployment/d", "--replicas=1"]);
    assert!(lines.any(|line| line.contains("Scaled up replica set")));
    drop(lines);

    let exchanges = relay.exchanges.lock().expect("lock");
    for expected in
        ["POST /apis/apps/", "GET /apis/apps/v1/namespaces/default/replicasets?", "POST /apis/authorization"]
    {
        assert!(exchanges.iter().any(|(request, _)| request.starts_with(expected)), "{expected}: {exchanges:#?}");
    }
    for exchange in exchanges.iter() {
        let suffix = if is_watching(exchange) { ";stream=watch" } else { "" };
        assert_eq!(exchange.1, format!("{PROTOBUF}{suffix}"), "{}", exchange.0);
    }
}

#[test]
fn json_is_preferred_where_both_are_accepted_and_custom_resources_have_only_metadata() {
    let cluster = Cluster::server();
    let client = Client::new(&cluster);
    cluster.apply(super::policies::CRD);
    cluster.wait_until_established("crd/things.example.test");
    let pods = "/api/v1/pods";
    let things = "/apis/example.test/v1/things";

    for (path, rest, expected) in [
        (pods, ", */*", (200, "application/json")),
        (pods, ",application/json;q=0.9", (200, PROTOBUF)),
        ("/apis", "", (200, PROTOBUF)),
        ("/api/v1", "", (200, PROTOBUF)),
        (things, "", (406, PROTOBUF)),
        (things, ",application/json;q=0.9", (200, "application/json")),
        (things, ";as=PartialObjectMetadataList;v=v1;g=meta.k8s.io", (200, PROTOBUF)),
    ] {
        let response = client.send("GET", path, &[&format!("Accept: {PROTOBUF}{rest}")], "");
        assert_eq!((response.code(), &*response.headers("content-type").concat()), expected, "{path} {rest}");
        assert_eq!(response.body.starts_with(b"k8s\0"), expected.1 == PROTOBUF, "{path} {rest}");
    }
}
