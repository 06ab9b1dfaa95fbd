//! Clients cannot take down an HTTP component by making it trap.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    thread,
};

use crate::{cluster::Cluster, http, poll::TIMEOUT};

const MANIFEST: &str = "
apiVersion: v1
kind: Pod
metadata: {name: axum, labels: {app: axum}}
spec:
  containers: [{name: app, image: 'coracle.local/probe-axum:v1', ports: [{containerPort: 8080}]}]
---
apiVersion: v1
kind: Service
metadata: {name: axum}
spec: {selector: {app: axum}, ports: [{port: 8080}]}
";

/// Requests that make the guest trap, each of which the client abandons after reading this many bytes.
const BAD_REQUESTS: [(&str, u64); 4] = [
    ("GET /panic HTTP/1.1\r\nhost: axum\r\nconnection: close\r\n\r\n", u64::MAX),
    ("HEAD / HTTP/1.1\r\nhost: axum\r\nconnection: close\r\n\r\n", u64::MAX),
    ("POST /upload HTTP/1.1\r\nhost: axum\r\ncontent-length: 1000\r\n\r\nonly a part", 0),
    ("GET /stream HTTP/1.1\r\nhost: axum\r\n\r\n", 1000),
];

fn send_bad_request(address: SocketAddr, (request, read_limit): (&str, u64)) {
    let mut stream = TcpStream::connect(address).expect("a connection");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream.write_all(request.as_bytes()).expect("a request");
    // A reset is as good as a response.
    let _ = stream.take(read_limit).read_to_end(&mut Vec::new());
}

#[test]
fn axum_component_serves_all_other_requests_while_every_tenth_traps() {
    let cluster = Cluster::up();
    cluster.import("probe-axum.wasm", "coracle.local/probe-axum:v1");
    cluster.apply(MANIFEST);
    cluster.wait_for("condition=Ready", "pod/axum");
    let service = SocketAddr::new(cluster.field("service/axum", ".spec.clusterIP").parse().expect("an IP"), 8080);
    http::get_until_ok(service, "/");

    thread::scope(|clients| {
        for bad_request in BAD_REQUESTS {
            clients.spawn(move || {
                for number in 1..=250 {
                    if number % 10 == 0 {
                        send_bad_request(service, bad_request);
                    } else {
                        let response = http::get(service, "/").expect("a response");
                        assert_eq!((response.code, response.body.as_str()), (200, "axum\n"), "request {number}");
                    }
                }
            });
        }
    });

    assert_eq!(http::get(service, "/panic").expect("a response").code, 500);
    assert_eq!(cluster.field("pod/axum", ".status.containerStatuses[0].restartCount"), "0");
    assert!(
        cluster.kubectl(&["logs", "axum"]).contains("coracle: request failed: error while executing at wasm backtrace")
    );

    let metrics = cluster.kubectl(&["get", "--raw", "/api/v1/nodes/node/proxy/metrics/cadvisor"]);
    let series =
        r#"container_wasm_http_request_failures_total{container="app",namespace="default",pod="axum",reason="trap"} "#;
    let traps = metrics.lines().find_map(|line| line.strip_prefix(series)?.parse::<u32>().ok());
    assert!(traps.is_some_and(|traps| traps > 25), "{metrics}");
}
