//! Smoke tests: from a manifest to an HTTP response.

use std::collections::BTreeSet;

use crate::{
    cluster::{Cluster, root},
    http,
    ports::free_node_port,
};

/// Returns the `hello-http` demo manifest with a NodePort that no other test cluster uses.
pub fn demo() -> String {
    let manifest =
        std::fs::read_to_string(root().join("wasm-examples/hello-http/hello-http.yaml")).expect("read demo manifest");
    manifest.replace("nodePort: 30080", &format!("nodePort: {}", free_node_port()))
}

#[test]
fn wasm_deployment_serves_through_node_port() {
    let cluster = Cluster::up();
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v1");
    cluster.apply(&demo());
    cluster.wait_for("condition=Available", "deployment/hello-http");
    let port = cluster.field("service/hello-http", ".spec.ports[0].nodePort");
    let address = format!("127.0.0.1:{port}").parse().expect("valid address");
    let response = http::get(address, "/").expect("get response");
    assert_eq!(response.code, 200, "{response:?}");
    assert!(response.body.contains("hello"), "{response:?}");
}

#[test]
fn cluster_ip_balances_across_pods() {
    let cluster = Cluster::up();
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v1");
    cluster.apply(&demo().replace("port: 80\n", "port: 8080\n"));
    cluster.wait_for("condition=Available", "deployment/hello-http");
    let address = format!("{}:8080", cluster.field("service/hello-http", ".spec.clusterIP"));
    let address = address.parse().expect("valid address");

    // kube-proxy may see the second endpoint later than kubectl does.
    let mut bodies = BTreeSet::new();
    cluster.poll(|| {
        bodies.insert(http::get_until_ok(address, "/").0.body);
        if bodies.len() >= 2 { Ok(()) } else { Err(format!("expected responses from two Pods, got {bodies:?}")) }
    });
}
