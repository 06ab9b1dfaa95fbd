//! An unusual object does not stop the built-in clients of the API.

use std::net::SocketAddr;

use crate::{cluster::Cluster, http};

const MANIFEST: &str = "
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  containers: [{name: app, image: 'coracle.local/probe-http:v1', ports: [{containerPort: 8080}]}]
";

fn expose(cluster: &Cluster, name: &str) -> SocketAddr {
    cluster.kubectl(&["expose", "pod/web", "--port=8080", "--name", name]);
    let ip = cluster.field(&format!("service/{name}"), ".spec.clusterIP");
    SocketAddr::new(ip.parse().expect("an IP"), 8080)
}

#[test]
fn services_keep_working_when_a_condition_has_no_transition_time() {
    let mut cluster = Cluster::up();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(MANIFEST);
    let odd = expose(&cluster, "odd");
    let patch = r#"{"status":{"conditions":[{"type":"X","status":"True","reason":"R","message":"m"}]}}"#;
    cluster.kubectl(&["patch", "service/odd", "--subresource=status", "--type=merge", "-p", patch]);

    // The object first arrives in a watch event, and after the restart in a list.
    let watched = expose(&cluster, "watched");
    http::get_until_ok(watched, "/fetch/http/watched:8080/");
    cluster.kill();
    cluster.start();
    let listed = expose(&cluster, "listed");
    http::get_until_ok(listed, "/fetch/http/listed:8080/");

    http::get_until_ok(odd, "/fetch/http/odd:8080/");
    cluster.kubectl(&["run", "scheduled", "--image=coracle.local/probe-http:v1"]);
    cluster.wait_for("condition=Ready", "pod/scheduled");
}
