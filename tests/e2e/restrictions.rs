//! Access restrictions are enforced or reported, and never dropped. These tests use the userspace datapath.

use std::net::{Ipv4Addr, SocketAddr};

use serde_json::json;

use crate::{cluster::Cluster, http, ports::free_port};

const IMAGE: &str = "coracle.local/probe-http:v1";
const NGINX: &str = "nginx.ingress.kubernetes.io";

/// Returns a cluster and the address of its ingress proxy.
fn cluster() -> (Cluster, SocketAddr) {
    let proxy = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
    let cluster = Cluster::up_with(&["--ingress-http-port", &proxy.port().to_string()]);
    cluster.import("probe-http.wasm", IMAGE);
    (cluster, proxy)
}

/// Starts a Pod and Service `web` whose variable `OWNER` is the namespace.
fn deploy(cluster: &Cluster, namespace: &str) {
    let owner = format!("--env=OWNER={namespace}");
    cluster.kubectl(&["run", "web", "-n", namespace, "--image", IMAGE, &owner, "--port=8080", "--expose"]);
}

fn wait_for_response(cluster: &Cluster, proxy: SocketAddr, host: &str, path: &str, expected: (u16, &str)) {
    cluster.poll(|| {
        let response = http::get_from_host(proxy, host, path).map_err(|error| error.to_string())?;
        let is_expected = response.code == expected.0 && response.body.contains(expected.1);
        if is_expected { Ok(()) } else { Err(format!("{host}{path}: {} {}", response.code, response.body)) }
    });
}

#[test]
fn restricted_ingress_paths_do_not_reach_a_broader_route() {
    let (cluster, proxy) = cluster();
    deploy(&cluster, "default");
    cluster.kubectl(&["create", "ingress", "open", "--rule=/*=web:8080"]);

    for (name, annotation, expected) in [
        ("listed", "whitelist-source-range=127.0.0.0/8", (200, "default")),
        ("unlisted", "allowlist-source-range=192.0.2.0/24", (403, "restricted")),
        ("denied", "denylist-source-range=127.0.0.1", (403, "restricted")),
        ("login", "auth-type=basic", (403, "restricted")),
    ] {
        let rule = format!("--rule={name}.test/env*=web:8080");
        cluster.kubectl(&["create", "ingress", name, &rule, &format!("--annotation={NGINX}/{annotation}")]);

        wait_for_response(&cluster, proxy, &format!("{name}.test"), "/env/OWNER", expected);
        wait_for_response(&cluster, proxy, &format!("{name}.test"), "/", (200, "probe"));
    }
    cluster.wait_for_events(&["login UnsupportedRestriction: requests are rejected, because the annotation"]);
}

#[test]
fn ingress_routes_deny_their_paths_while_they_exist() {
    let proxy = SocketAddr::from((Ipv4Addr::LOCALHOST, free_port()));
    let mut cluster =
        Cluster::up_with(&["--ingress-http-port", &proxy.port().to_string(), "--ingress-class-aliases=traefik"]);
    cluster.import("probe-http.wasm", IMAGE);
    deploy(&cluster, "default");
    cluster.kubectl(&["create", "ingress", "open", "--class=traefik", "--rule=a.test/*=web:8080"]);
    wait_for_response(&cluster, proxy, "a.test", "/env/OWNER", (200, "default"));

    let restrict = |cluster: &Cluster, group: &str, path: &str| {
        let route = json!({"match": format!("Host(`a.test`) && PathPrefix(`{path}`)"), "middlewares": [{"name": "a"}]});
        let object = json!({
            "apiVersion": format!("{group}/v1alpha1"), "kind": "IngressRoute",
            "metadata": {"name": "admin"}, "spec": {"routes": [route]},
        });
        cluster.apply(&object.to_string());
        wait_for_response(cluster, proxy, "a.test", &format!("{path}ER"), (403, "restricted"));
    };
    for (group, path) in [("traefik.io", "/env/OWN"), ("traefik.containo.us", "/env/OTH")] {
        let name = format!("ingressroutes.{group}");
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let crd = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": name},
            "spec": {
                "group": group, "scope": "Namespaced", "names": {"kind": "IngressRoute", "plural": "ingressroutes"},
                "versions": [{"name": "v1alpha1", "served": true, "storage": true, "schema": schema}],
            },
        });
        cluster.apply(&crd.to_string());
        cluster.wait_until_established(&format!("crd/{name}"));
        restrict(&cluster, group, path);
    }
    cluster.wait_for_events(&["admin UnsupportedRestriction: requests are rejected"]);

    cluster.stop();
    cluster.start();
    restrict(&cluster, "traefik.containo.us", "/env/LAT");
    wait_for_response(&cluster, proxy, "a.test", "/env/OWNER", (403, "restricted"));

    cluster.kubectl(&["delete", "ingressroutes.traefik.io", "admin"]);
    wait_for_response(&cluster, proxy, "a.test", "/env/OWNER", (200, "default"));
}

#[test]
fn host_stays_with_its_namespace_across_a_restart() {
    let (mut cluster, proxy) = cluster();
    cluster.kubectl(&["create", "namespace", "shop"]);
    cluster.kubectl(&["wait", "--for=create", "-n", "shop", "serviceaccount/default"]);
    for namespace in ["default", "shop"] {
        let host = format!("{namespace}.test");
        deploy(&cluster, namespace);
        cluster.kubectl(&["create", "ingress", "web", "-n", namespace, &format!("--rule={host}/*=web:8080")]);
        wait_for_response(&cluster, proxy, &host, "/env/OWNER", (200, namespace));
    }

    let patch = r#"[{"op": "replace", "path": "/spec/rules/0/host", "value": "shop.test"}]"#;
    cluster.kubectl(&["patch", "ingress", "web", "--type=json", "-p", patch]);
    cluster.wait_for_events(&["web HostnameConflict: host shop.test on port 80 belongs to Ingress shop/web"]);

    cluster.stop();
    cluster.start();
    // Its status shows that the new controller has published all hosts.
    cluster.kubectl(&["create", "ingress", "later", "--rule=later.test/*=web:8080"]);
    cluster.wait_for("jsonpath={.status.loadBalancer.ingress[0].ip}", "ingress/later");
    wait_for_response(&cluster, proxy, "later.test", "/env/OWNER", (200, "default"));

    wait_for_response(&cluster, proxy, "shop.test", "/env/OWNER", (200, "shop"));
}

#[test]
fn unenforceable_settings_of_other_kinds_are_reported() {
    let (cluster, _) = cluster();

    cluster.apply(&format!(
        "
{{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {{name: deny}}, spec: {{podSelector: {{}}}}}}
---
apiVersion: v1
kind: Service
metadata: {{name: private, annotations: {{networking.gke.io/load-balancer-type: Internal}}}}
spec: {{type: LoadBalancer, ports: [{{port: {}}}]}}
---
apiVersion: v1
kind: Pod
metadata: {{name: confined}}
spec:
  securityContext: {{appArmorProfile: {{type: RuntimeDefault}}}}
  containers: [{{name: app, image: '{IMAGE}'}}]
",
        free_port()
    ));

    cluster.wait_for_events(&[
        "deny NetworkPolicyNotEnforced: ",
        "private SyncLoadBalancerFailed: Error syncing load balancer: the annotation networking.gke.io/",
        "confined SecurityContextNotEnforced: the appArmorProfile RuntimeDefault",
    ]);
    assert_eq!(cluster.field("service/private", ".status.loadBalancer"), "{}");

    cluster.kubectl(&["delete", "networkpolicy", "deny"]);
    cluster.wait_for("condition=NetworkDegraded=False", "node/node");
}
