//! Guests' calls to replicated storage on a node without a server.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use crate::{cluster::Cluster, http};

const IMAGE: &str = "coracle.local/probe-keyvalue:v1";
const CUT_OFF: &str = "this node cannot reach a server that has a quorum";

#[test]
fn key_value_calls_fail_at_once_until_the_server_is_back() {
    let mut cluster = Cluster::split();
    cluster.import("probe-keyvalue.wasm", IMAGE);
    cluster.kubectl(&["run", "guest", "--image", IMAGE, "--port", "8080"]);
    cluster.wait_for("condition=Ready", "pod/guest");
    let pod = SocketAddr::new(cluster.field("pod/guest", ".status.podIP").parse().expect("valid address"), 8080);
    http::get_until_ok(pod, "/set/colour/green");

    cluster.kill();
    let first = http::get(pod, "/get/colour").expect("send request");
    assert!(first.code == 500 && first.body.contains(CUT_OFF), "{first:?}");

    let started = Instant::now();
    let write = http::get(pod, "/set/colour/red").expect("send request");
    assert!(write.body.contains(CUT_OFF) && !write.body.contains("may or may not"), "{write:?}");
    assert!(started.elapsed() < Duration::from_secs(8), "the call waited for a server");

    cluster.start();
    assert_eq!(http::get_until_ok(pod, "/get/colour").0.body, "green");
}
