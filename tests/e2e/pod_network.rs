//! Pods of both kinds in one network, as a cluster has them.

use std::{collections::BTreeSet, net::SocketAddr};

use crate::{http, linux, sharing::free_port};

#[test]
fn pods_of_both_kinds_are_behind_one_service_and_find_it_by_name() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let port = free_port();
    cluster.apply(&format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: linux}}\nspec:\n  \
         selector: {{matchLabels: {{kind: linux}}}}\n  template:\n    metadata: {{labels: {{app: web, kind: linux}}}}\n    \
         spec:\n      containers:\n      \
         - name: httpd\n        image: {image}\n        \
         command: [sh, -c, 'echo linux > /tmp/index.html; exec httpd -f -h /tmp -p 8080']\n        \
         ports: [{{containerPort: 8080, hostPort: {port}}}]\n        \
         readinessProbe: {{httpGet: {{path: /, port: 8080}}, periodSeconds: 1}}\n\
         ---\napiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: wasm}}\nspec:\n  \
         selector: {{matchLabels: {{kind: wasm}}}}\n  template:\n    metadata: {{labels: {{app: web, kind: wasm}}}}\n    \
         spec:\n      containers:\n      \
         - {{name: web, image: 'coracle.local/probe-http:v1', ports: [{{containerPort: 8080}}]}}\n\
         ---\napiVersion: v1\nkind: Service\nmetadata: {{name: web}}\nspec:\n  selector: {{app: web}}\n  \
         ports: [{{port: 80, targetPort: 8080}}]\n"
    ));
    cluster.wait_for("condition=Available", "deployment/linux");
    cluster.wait_for("condition=Available", "deployment/wasm");
    // From a process, by the Service's name.
    cluster.apply(&linux::pod(
        "client",
        &image,
        "Never",
        "for i in 1 2 3 4 5 6; do wget -q -O - http://web/ || exit 1; done; wget -q -O - http://web.default.svc.cluster.local/",
        "",
    ));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/client");
    let seen = cluster.kubectl(&["logs", "client"]);
    assert_eq!(seen.lines().collect::<BTreeSet<_>>(), BTreeSet::from(["linux", "probe"]), "{seen}");
    // From a guest, by the same name.
    let guest = cluster.kubectl(&["get", "pod", "-l", "kind=wasm", "-o", "jsonpath={.items[0].status.podIP}"]);
    let guest: SocketAddr = format!("{guest}:8080").parse().expect("an address");
    let seen: BTreeSet<String> =
        (0..8).map(|_| http::get(guest, "/fetch/http/web/").expect("an answer").body).collect();
    assert_eq!(seen, BTreeSet::from(["linux\n".to_owned(), "probe\n".to_owned()]));
    // From the node, at its own port.
    let answer = http::get(SocketAddr::from(([127, 0, 0, 1], port)), "/").expect("an answer");
    assert_eq!(answer.body, "linux\n");
    cluster.kubectl(&["delete", "deployment,pod", "--all", "--timeout=60s"]);
    linux::nothing_is_left(&cluster);
}

#[test]
fn a_guest_and_its_sidecar_speak_over_localhost() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    // It is ready when it has reached the guest.
    let more = "    readinessProbe: {exec: {command: [wget, -q, -O, '-', 'http://localhost:8080/']}, \
                periodSeconds: 1, timeoutSeconds: 20}\n  \
                - {name: wasm, image: 'coracle.local/probe-http:v1', ports: [{containerPort: 8080}]}\n";
    let script = "echo sidecar > /tmp/index.html; exec httpd -f -h /tmp -p 9090";
    cluster.apply(&linux::pod("mixed", &image, "Always", script, more));
    cluster.wait_for("condition=Ready", "pod/mixed");
    let at: SocketAddr = format!("{}:8080", cluster.field("pod/mixed", ".status.podIP")).parse().expect("an address");
    assert_eq!(http::get_until_ok(at, "/fetch/http/localhost:9090/").0.body, "sidecar\n");
    cluster.kubectl(&["delete", "pod", "mixed", "--timeout=60s"]);
    linux::nothing_is_left(&cluster);
}
