//! Connection limits and timeouts.

use std::{net::TcpStream, process::Command, sync::Arc};

use net_utils::tls::{insecure_client_config, insecure_verifier};
use rcgen::{CertificateParams, DnType, KeyPair};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustls::{ClientConfig, pki_types::PrivatePkcs8KeyDer};
use serde_json::json;

use super::{
    https::{Connection, is_closed_by_peer},
    sample, server_metrics, token,
};
use crate::{cluster::Cluster, poll::TIMEOUT, ports::free_port};

/// More than a listener keeps without authentication.
const ANONYMOUS_CONNECTIONS: usize = 1100;

/// Opens connections that each make one anonymous request, so that only the limit closes them within a test's timeout.
fn open_idle_connections(url: &str) -> Vec<Connection> {
    let open = |_| {
        let mut connection = Connection::open(url);
        assert_eq!(connection.call("GET /healthz", "", None).code, 200);
        connection
    };
    (0..ANONYMOUS_CONNECTIONS).map(open).collect()
}

#[test]
fn idle_anonymous_connections_displace_only_each_other() {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }).expect("raise the soft limit");
    let mut cluster = Cluster::split();
    let token = token(&cluster, "user");

    let listeners = [(cluster.kubelet_url(), "GET /pods"), (cluster.url(), "GET /api")];
    let _idle = listeners.map(|(url, request)| {
        let mut user = Connection::open(&url);
        assert_eq!(user.call(request, &token, None).code, 200);

        let mut idle = open_idle_connections(&url);
        assert!(idle[0].is_closed_by_server(), "{url}");
        assert_eq!(user.call(request, &token, None).code, 200, "{url}");
        idle
    });

    // The node connects again, and the API server connects to it.
    cluster.stop_agent();
    cluster.kubectl(&["delete", "node", "node"]);
    cluster.start_agent();
    cluster.wait_for("condition=Ready", "node/node");
    cluster.kubectl(&["get", "--raw", "/api/v1/nodes/node/proxy/healthz"]);
}

#[test]
fn open_file_limit_is_raised_at_start() {
    let cluster = Cluster::up_after_script("ulimit -S -n 256", &[]);
    let hard_limit = getrlimit(Resource::Nofile).maximum.expect("the kernel limits open files");
    assert_eq!(sample(&server_metrics(&cluster), "process_max_fds", &[]), hard_limit as f64);
}

/// Returns a client with a node's name in a certificate that the cluster has not issued.
fn self_signed_node_config() -> ClientConfig {
    let mut params = CertificateParams::default();
    let key = KeyPair::generate().expect("generate key");
    params.distinguished_name.push(DnType::CommonName, "system:node:node");
    params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
    let chain = vec![params.self_signed(&key).expect("sign certificate").der().clone()];

    let builder = ClientConfig::builder_with_provider(Arc::new(net_utils::tls::crypto_provider()));
    let builder = builder.with_safe_default_protocol_versions().expect("default versions").dangerous();
    let builder = builder.with_custom_certificate_verifier(insecure_verifier());
    builder.with_client_auth_cert(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into()).expect("matching key")
}

#[test]
fn silent_clients_and_unfinished_headers_time_out() {
    let cluster = Cluster::up();
    let token = token(&cluster, "user");
    let mut watch = Connection::open(&cluster.url());
    assert_eq!(watch.call("GET /api/v1/namespaces/default/configmaps?watch=1", &token, None).code, 200);

    let mut silent = Vec::new();
    let mut http2 = insecure_client_config();
    http2.alpn_protocols = vec![b"h2".to_vec()];
    for url in [cluster.url(), cluster.kubelet_url()] {
        let mut unfinished = Connection::open(&url);
        unfinished.write("GET /healthz HTTP/1.1\r\nHost:");
        silent.extend([unfinished, Connection::open(&url), Connection::open_with(&url, http2.clone())]);
    }
    silent.push(Connection::open_with(&cluster.url(), self_signed_node_config()));

    for (index, connection) in silent.iter_mut().enumerate() {
        assert!(connection.is_closed_by_server(), "connection {index}");
    }

    cluster.kubectl(&["create", "configmap", "later"]);
    assert!(watch.lines().any(|line| line.contains(r#""name":"later""#)));
}

/// Returns the addresses on which the process `pid` listens for TCP.
fn listeners(pid: u32) -> Vec<String> {
    let output = Command::new("ss").arg("-Hltnp").output().expect("run ss");
    let table = String::from_utf8_lossy(&output.stdout);
    let owner = format!("pid={pid},");
    let sockets = table.lines().filter(|line| line.contains(&owner));
    sockets.filter_map(|line| Some(line.split_whitespace().nth(3)?.replace('*', "127.0.0.1"))).collect()
}

#[test]
fn every_listener_closes_a_client_that_sends_nothing() {
    let etcd = format!("127.0.0.1:{}", free_port());
    let cluster = Cluster::up_with(&["--etcd-listen", &etcd]);
    let spec = json!({
        "type": "LoadBalancer", "loadBalancerClass": "example.com/metal", "externalTrafficPolicy": "Local",
        "allocateLoadBalancerNodePorts": false, "ports": [{"port": 9, "protocol": "UDP"}],
    });
    cluster.apply(
        &json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "local"}, "spec": spec}).to_string(),
    );

    let health_check = format!(":{}", cluster.field("service/local", ".spec.healthCheckNodePort"));
    let server = cluster.poll(|| {
        let addresses = listeners(cluster.pid());
        let is_complete = addresses.iter().any(|address| address.ends_with(&health_check));
        if is_complete { Ok(addresses) } else { Err(format!("no health check port among {addresses:?}")) }
    });
    let streaming = listeners(cluster.runtime_pid());
    assert!(server.contains(&etcd) && !streaming.is_empty(), "{server:?} {streaming:?}");

    let connect = |address: String| {
        let stream = TcpStream::connect(&address).expect("connect");
        stream.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
        (address, stream)
    };
    let clients: Vec<_> = server.into_iter().chain(streaming).map(connect).collect();
    for (address, stream) in clients {
        assert!(is_closed_by_peer(stream), "{address}");
    }
}

#[test]
fn watchers_that_do_not_read_buffer_little_and_lose_no_event() {
    const WATCHERS: usize = 40;
    const UPDATES: usize = 64;
    const OBJECT_BYTES: usize = 256 << 10;

    let cluster = Cluster::server();
    let token = token(&cluster, "user");
    let path = "/api/v1/namespaces/default/configmaps";
    let memory = || sample(&server_metrics(&cluster), "process_resident_memory_bytes", &[]);
    cluster.kubectl(&["create", "configmap", "large"]);
    let watch = |_| {
        let mut connection = Connection::open(&cluster.url());
        assert_eq!(
            connection.call(&format!("GET {path}?watch=1&fieldSelector=metadata.name%3Dlarge"), &token, None).code,
            200
        );
        connection
    };
    let mut watchers: Vec<_> = (0..WATCHERS).map(watch).collect();

    let before = memory();
    let mut writer = Connection::open(&cluster.url());
    for number in 0..UPDATES {
        let object =
            json!({"metadata": {"name": "large"}, "data": {"key": format!("{number:03}{}", "x".repeat(OBJECT_BYTES))}});
        assert_eq!(writer.call(&format!("PUT {path}/large"), &token, Some(&object)).code, 200);
    }
    let growth = memory() - before;
    let unread = (WATCHERS * UPDATES * OBJECT_BYTES) as f64;
    assert!(before > 0.0 && growth < unread / 2.0, "memory grew by {growth} bytes");

    let events =
        watchers[0].lines().filter_map(|line| line.split_once(r#""key":""#)?.1.get(..3)?.parse::<usize>().ok());
    assert_eq!(events.take(UPDATES).collect::<Vec<_>>(), Vec::from_iter(0..UPDATES));
}
