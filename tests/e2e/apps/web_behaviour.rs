//! The scheme that a guest sees behind a proxy, idle event streams, and misspelt annotations.

use std::{
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    process::Command,
};

use serde_json::json;

use super::{http_component, spin_project};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{deploy, expect_exit, get},
    http,
    network::lab::{Kind, Lab, PodSpec},
    poll::TIMEOUT,
};

const IMAGE: &str = "coracle.local/probe-streams:v1";
const CURL: &str = "curl -fsS --max-time 10 --noproxy '*' -H 'Host: shop.test'";
/// The ways in which a client can claim HTTPS, as options of curl.
const FORGERIES: [&str; 3] = [
    "-H 'X-Forwarded-Proto: https' -H 'Forwarded: proto=https'",
    "-H 'X-Forwarded-Proto: https' -H 'Connection: X-Forwarded-Proto'",
    "--request-target https://shop.test/",
];

#[test]
fn only_the_https_ingress_yields_https_in_the_kernel_datapath() {
    let Some(lab) = Lab::up(2, &["--datapath=kernel"]) else { return };
    only_the_https_ingress_yields_https(&lab);

    let pod_ip = lab.field("pod/shop", ".status.podIP");
    for pod in lab.start_pods(&[PodSpec::new("far", Kind::Linux, 0), PodSpec::new("near", Kind::Linux, 1)]) {
        let curl = format!("{CURL} {} http://{pod_ip}:8080/", FORGERIES[0]);
        let (url, _) = pod.enter(|| expect_exit(0, Command::new("sh").args(["-c", &curl])));
        assert_eq!(url, "http://shop.test/");
    }
}

#[test]
fn only_the_https_ingress_yields_https_in_the_userspace_datapath() {
    let Some(lab) = Lab::up(2, &["--datapath=userspace"]) else { return };
    only_the_https_ingress_yields_https(&lab);
}

/// Starts the Pod `shop` on the second node, and reaches it through both nodes.
fn only_the_https_ingress_yields_https(lab: &Lab) {
    lab.import("probe-streams.wasm", IMAGE);
    let metadata = json!({"name": "shop", "labels": {"app": "shop"}});
    let spec = json!({"nodeName": "n2", "containers": [{"name": "shop", "image": IMAGE}]});
    lab.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}));
    lab.kubectl(&["create", "service", "nodeport", "shop", "--tcp=80:8080", "--node-port=30080"]);

    let generated = rcgen::generate_simple_self_signed(["shop.test".to_owned()]).expect("a certificate");
    let ca = lab.dir().join("shop.pem");
    fs::write(&ca, generated.cert.pem()).expect("write certificate");
    let data = json!({"tls.crt": generated.cert.pem(), "tls.key": generated.signing_key.serialize_pem()});
    let kind = "kubernetes.io/tls";
    lab.apply(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "type": kind, "stringData": data}));
    lab.kubectl(&["create", "ingress", "shop", "--rule=shop.test/*=shop:80,tls=shop"]);

    for node in 0..2 {
        let ip = lab.node(node).ipv4;
        let secure = format!("{CURL} --cacert {} --resolve shop.test:443:{ip} https://shop.test/", ca.display());
        lab.poll(|| {
            let url = lab.client.try_sh(&secure)?;
            if url.trim() == "https://shop.test/" { Ok(()) } else { Err(format!("the guest saw {url}")) }
        });

        for port in [80, 30080] {
            for forgery in FORGERIES {
                let url = lab.poll(|| lab.client.try_sh(&format!("{CURL} {forgery} http://{ip}:{port}/")));
                assert_eq!(url.trim(), "http://shop.test/", "{ip}:{port} {forgery}");
            }
        }
    }
}

#[test]
fn annotation_trusts_the_forwarded_proto_of_any_client() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().expect("a directory");
    let source = format!("source = '{}'", guest("probe-http.wasm").display());
    let spin_app = spin_project(dir.path(), &http_component("web", "/...", &source));

    for (app, path, expected) in [
        (guest("probe-streams.wasm"), "/", "https://shop.test/"),
        (guest("probe-http-p3.wasm"), "/scheme", "\r\nhttps"),
        (spin_app, "/headers", "spin-full-url: https://shop.test/headers"),
    ] {
        let address = deploy(&cluster, &app, &["--annotation", "coracle.dev/trust-forwarded-proto=true"]);

        let response = read_to_end(send(address, path, "X-Forwarded-Proto: https\r\n"));

        assert!(response.contains(expected), "{response}");
    }
}

#[test]
fn idle_streams_leave_capacity_for_requests_and_end_with_their_replica() {
    let cluster = Cluster::up();
    let address = deploy(&cluster, &guest("probe-streams.wasm"), &[]);
    let streams: Vec<_> = (0..300).map(|_| subscribe(address, "/events").expect("a stream")).collect();

    assert_eq!(get(address, "/"), format!("http://{address}/"));

    cluster.kubectl(&["set", "env", "deployment/probe-streams", "VERSION=2"]);
    for stream in streams {
        // A kill at the end of the grace period would omit the last chunk.
        let response = read_to_end(stream);
        assert!(response.ends_with("\n0\r\n\r\n"), "{response:?}");
    }
}

#[test]
fn only_event_streams_beyond_the_instance_pool_get_503() {
    let cluster = Cluster::up_with(&["--wasm-max-instances", "40"]);
    let address = deploy(&cluster, &guest("probe-streams.wasm"), &[]);
    let neighbour = deploy(&cluster, &guest("probe-http.wasm"), &[]);

    let streams: Vec<_> = (0..40).filter_map(|_| subscribe(address, "/events").ok()).collect();

    assert!((20..40).contains(&streams.len()), "{} streams", streams.len());
    assert_eq!(subscribe(address, "/events").err().as_deref(), Some("HTTP/1.1 503"));
    for address in [address, neighbour] {
        assert_eq!(http::get(address, "/").expect("a response").code, 200);
    }

    subscribe(address, "/ticks").expect("a slow response of another type");

    drop(streams);
    cluster.poll(|| subscribe(address, "/events"));
}

#[test]
fn misspelt_annotation_is_reported() {
    let cluster = Cluster::up();

    deploy(&cluster, &guest("probe-streams.wasm"), &["--annotation", "coracle.dev/local-call=false"]);

    cluster.wait_for_events(&["UnknownAnnotation: The annotation coracle.dev/local-call has no effect; the nearest \
                               valid key is coracle.dev/local-calls"]);
    let events = cluster.kubectl(&["get", "events", "--field-selector=reason=UnknownAnnotation"]);
    assert_eq!(events.matches("has no effect").count(), 1, "{events}");
}

fn send(address: SocketAddr, path: &str, headers: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).expect("connect");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set timeout");
    let request = format!("GET {path} HTTP/1.1\r\nHost: shop.test\r\nConnection: close\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).expect("send request");
    stream
}

fn read_to_end(mut stream: TcpStream) -> String {
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read response");
    response
}

/// Opens a stream as a browser does. The error is the start of another status line than 200.
fn subscribe(address: SocketAddr, path: &str) -> Result<TcpStream, String> {
    let mut stream = send(address, path, "Accept: text/event-stream\r\n");
    let mut status = [0; 12];
    stream.read_exact(&mut status).expect("read status");
    if &status == b"HTTP/1.1 200" { Ok(stream) } else { Err(String::from_utf8_lossy(&status).into_owned()) }
}
