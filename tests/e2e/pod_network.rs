//! Linux and Wasm Pods on a shared Pod network.

use std::{collections::BTreeSet, net::SocketAddr};

use crate::{http, linux, manifest::Pod, ports::free_port};

#[test]
fn service_balances_across_linux_and_wasm_pods_and_resolves_by_name() {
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

    // From a Linux container, by Service name.
    let script = "for i in 1 2 3 4 5 6; do wget -q -O - http://web/ || exit 1; done; \
                  wget -q -O - http://web.default.svc.cluster.local/";
    cluster.apply(&Pod::shell("client", &image, "Never", script));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/client");
    let seen = cluster.kubectl(&["logs", "client"]);
    assert_eq!(seen.lines().collect::<BTreeSet<_>>(), BTreeSet::from(["linux", "probe"]), "{seen}");

    // From a Wasm guest, by Service name.
    let guest = cluster.kubectl(&["get", "pod", "-l", "kind=wasm", "-o", "jsonpath={.items[0].status.podIP}"]);
    let guest: SocketAddr = format!("{guest}:8080").parse().expect("valid address");
    // Services balance connections, and the guest's pool opens one per host name.
    let names = ["web", "web.default", "web.default.svc", "web.default.svc.cluster.local"];
    let seen =
        BTreeSet::from(names.map(|name| http::get(guest, &format!("/fetch/http/{name}/")).expect("get response").body));
    assert_eq!(seen, BTreeSet::from(["linux\n".to_owned(), "probe\n".to_owned()]));

    // From the node, through the host port.
    let response = http::get(SocketAddr::from(([127, 0, 0, 1], port)), "/").expect("get response");
    assert_eq!(response.body, "linux\n");
    cluster.kubectl(&["delete", "deployment,pod", "--all", "--timeout=60s"]);
    linux::wait_for_cleanup(&cluster);
}

#[test]
fn wasm_guest_and_linux_sidecar_share_localhost() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");

    // The sidecar becomes ready once it reaches the guest.
    let probe = "readinessProbe: {exec: {command: [wget, -q, -O, '-', 'http://localhost:8080/']}, \
                 periodSeconds: 1, timeoutSeconds: 20}";
    let script = "echo sidecar > /tmp/index.html; exec httpd -f -h /tmp -p 9090";
    let pod = Pod::shell("mixed", &image, "Always", script).container(probe);
    cluster.apply(&pod.add_container("wasm", "coracle.local/probe-http:v1", "ports: [{containerPort: 8080}]"));
    cluster.wait_for("condition=Ready", "pod/mixed");
    let address: SocketAddr =
        format!("{}:8080", cluster.field("pod/mixed", ".status.podIP")).parse().expect("valid address");
    assert_eq!(http::get_until_ok(address, "/fetch/http/localhost:9090/").0.body, "sidecar\n");

    cluster.kubectl(&["delete", "pod", "mixed", "--timeout=60s"]);
    linux::wait_for_cleanup(&cluster);
}
