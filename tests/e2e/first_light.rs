//! From a manifest to an answer.

use std::{collections::BTreeSet, time::Instant};

use crate::{
    cluster::{Cluster, DEADLINE, root},
    http,
    sharing::free_node_port,
};

/// The demo of `wasm-examples`, its Service at a node port that no other cluster has.
pub fn demo() -> String {
    let manifest = std::fs::read_to_string(root().join("wasm-examples/hello-http/hello-http.yaml")).expect("the demo");
    manifest.replace("nodePort: 30080", &format!("nodePort: {}", free_node_port()))
}

#[test]
fn a_deployment_of_a_wasm_component_answers_behind_its_service() {
    let cluster = Cluster::up();
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v1");
    cluster.apply(&demo());
    cluster.wait_for("condition=Available", "deployment/hello-http");
    let port = cluster.field("service/hello-http", ".spec.ports[0].nodePort");
    let address = format!("127.0.0.1:{port}").parse().expect("an address");
    let answer = http::get(address, "/").expect("an answer");
    assert_eq!(answer.code, 200, "{answer:?}");
    assert!(answer.body.contains("hello"), "{answer:?}");
}

#[test]
fn a_service_is_reached_at_its_cluster_ip_and_balances_over_its_pods() {
    let cluster = Cluster::up();
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v1");
    cluster.apply(&demo().replace("port: 80\n", "port: 8080\n"));
    cluster.wait_for("condition=Available", "deployment/hello-http");
    let address = format!("{}:8080", cluster.field("service/hello-http", ".spec.clusterIP"));
    let address = address.parse().expect("an address");
    // The proxy may hear of the second pod later than kubectl has.
    let (mut bodies, begun) = (BTreeSet::new(), Instant::now());
    while bodies.len() < 2 {
        assert!(begun.elapsed() < DEADLINE, "two pods name themselves, but only: {bodies:?}");
        bodies.insert(http::get_until_ok(address, "/").0.body);
    }
}
