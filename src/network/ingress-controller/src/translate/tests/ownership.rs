//! Conflicts between objects, and isolation of namespaces.

use super::*;

const SHARE: &str = "coracle.dev/share-hosts-with";
const OPEN_LISTENER: &str = "[{name: web, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}]";

fn route_for(hostnames: &str) -> String {
    format!(
        "{{parentRefs: [{{namespace: a, name: gw}}], hostnames: {hostnames}, rules: [{{backendRefs: [{{name: two, port: 80}}]}}]}}"
    )
}

#[test]
fn oldest_ingress_wins_a_path_and_certificate() {
    let mut cluster = Cluster::new();
    cluster.secret("a/old", 0);
    cluster.secret("a/new", 1);
    cluster.ingress("a/z-old", &[("x.test", "/api", "one")])["spec"]["tls"] = yaml("[{secretName: old}]");
    cluster.ingress("a/new", &[("x.test", "/api/", "two"), ("x.test", "/", "two")])["spec"]["tls"] =
        yaml("[{secretName: new}]");

    let output = cluster.reconcile();

    assert_eq!([output.get("https://x.test/api"), output.get("https://x.test/")], ["a/one", "a/two"]);
    assert_eq!(output.certificates("x.test"), [0]);
    assert_eq!(
        output.events(),
        [
            "a/new CertificateConflict: host x.test is served with the certificate of Ingress a/z-old",
            "a/new RouteConflict: path /api of host x.test is already served by Ingress a/z-old",
        ]
    );
}

#[test]
fn other_namespace_cannot_add_a_path_or_certificate_to_a_host() {
    let mut cluster = Cluster::new();
    cluster.secret("b/tls", 0);
    cluster.ingress("a/web", &[("x.test", "/", "one")]);
    cluster.ingress("b/web", &[("x.test", "/login", "one")])["spec"]["tls"] =
        yaml("[{hosts: [x.test], secretName: tls}]");

    let output = cluster.reconcile();

    assert_eq!((output.get("http://x.test/login").as_str(), output.virtual_hosts.len()), ("a/one", 1));
    assert_eq!(
        output.events()[1],
        "b/web HostnameConflict: host x.test on port 80 belongs to Ingress a/web, whose annotation \
         coracle.dev/share-hosts-with does not list namespace b"
    );
    assert!(cluster.get("Ingress", "b/web")["status"].is_null());

    cluster.remove("Ingress", "a/web");
    assert_eq!(cluster.reconcile().get("https://x.test/login"), "b/one");
}

#[test]
fn owner_can_share_a_host() {
    let mut cluster = Cluster::new();
    cluster.ingress("a/web", &[("x.test", "/", "one")])["metadata"]["annotations"][SHARE] = "c, b".into();
    cluster.ingress("b/web", &[("x.test", "/shop", "one")]);

    let output = cluster.reconcile();

    assert_eq!([output.get("http://x.test/"), output.get("http://x.test/shop")], ["a/one", "b/one"]);
    assert_eq!(output.events(), NONE);
}

#[test]
fn older_wildcard_reserves_its_hosts_and_certificate_until_shared() {
    let mut cluster = Cluster::new();
    cluster.secret("a/tls", 0);
    cluster.ingress("a/all", &[("*.x.test", "/", "one")])["spec"]["tls"] = yaml("[{secretName: tls}]");
    cluster.ingress("b/web", &[("w.x.test", "/", "one")]);
    assert_eq!(cluster.reconcile().get("http://w.x.test/"), "a/one");

    cluster.get("Ingress", "a/all")["metadata"]["annotations"][SHARE] = "*".into();
    let output = cluster.reconcile();

    assert_eq!(output.get("https://w.x.test/"), "b/one");
    assert_eq!(output.certificates("w.x.test"), [0]);
}

#[test]
fn wildcard_and_hostless_rules_receive_no_requests_for_another_namespace() {
    let mut cluster = Cluster::new();
    cluster.secret("b/tls", 0);
    cluster.ingress("a/web", &[("w.x.test", "/app", "one")]);
    let spec = &mut cluster.ingress("b/all", &[("*.x.test", "/", "one"), ("", "/admin", "two")])["spec"];
    spec["tls"] = yaml("[{secretName: tls}]");
    spec["defaultBackend"] = ingress_backend("three");

    let output = cluster.reconcile();

    for url in ["http://w.x.test/", "http://w.x.test/admin", "https://w.x.test/app"] {
        assert_eq!(output.get(url), "404", "{url}");
    }
    assert_eq!(output.get("https://v.x.test/"), "b/one");
}

#[test]
fn namespaces_can_each_use_a_copy_of_a_wildcard_certificate() {
    let mut cluster = Cluster::new();
    for (index, namespace) in ["a", "b"].into_iter().enumerate() {
        cluster.secret(&format!("{namespace}/tls"), index);
        cluster.ingress(&format!("{namespace}/web"), &[(&format!("{namespace}.x.test"), "/", "one")])["spec"]["tls"] =
            yaml("[{hosts: ['*.x.test'], secretName: tls}]");
    }

    let output = cluster.reconcile();

    assert_eq!([output.certificates("a.x.test"), output.certificates("b.x.test")], [[0], [1]]);
    assert_eq!(output.events(), NONE);
}

#[test]
fn newer_gateway_of_another_namespace_loses_only_its_conflicting_listeners() {
    let mut cluster = Cluster::new();
    cluster.gateway(
        "b/old",
        "[{name: taken, port: 80, protocol: HTTP, hostname: y.test}, {name: other, port: 443, protocol: HTTP}]",
    );
    cluster.secret("a/tls", 0);
    cluster.gateway(
        "a/new",
        "[{name: taken, port: 80, protocol: HTTP, hostname: y.test}, {name: named, port: 80, protocol: HTTP, hostname: x.test},
          {name: tls, port: 443, protocol: HTTPS, hostname: x.test, tls: {certificateRefs: [{name: tls}]}}]",
    );

    cluster.reconcile();

    let conflicts = [0, 1, 2].map(|index| cluster.gateway_conditions("a/new", Some(index)).remove(1));
    assert_eq!(
        conflicts,
        ["Conflicted=True/HostnameConflict", "Conflicted=False/NoConflicts", "Conflicted=True/ProtocolConflict"]
    );
    assert_eq!(
        cluster.gateway_conditions("a/new", None),
        ["Accepted=True/ListenersNotValid", "Programmed=True/Programmed"]
    );
    assert_eq!(cluster.gateway_conditions("b/old", None), ["Accepted=True/Accepted", "Programmed=True/Programmed"]);
}

#[test]
fn older_of_ingress_and_route_keeps_a_host() {
    let mut cluster = Cluster::new();
    cluster.gateway("a/gw", OPEN_LISTENER);
    cluster.ingress("a/old", &[("x.test", "/", "one")]);
    cluster.add("HTTPRoute", "b/both", &route_for("[x.test, y.test]"));
    cluster.add("HTTPRoute", "b/lost", &route_for("[x.test]"));
    cluster.ingress("a/new", &[("y.test", "/", "one")]);

    let output = cluster.reconcile();

    assert_eq!([output.get("http://x.test/"), output.get("http://y.test/")], ["a/one", "b/two"]);
    assert_eq!(cluster.route_conditions("b/both")[0], "Accepted=True/Accepted");
    assert_eq!(cluster.route_conditions("b/lost")[0], "Accepted=False/HostnameConflict");
    assert_eq!(
        output.events(),
        [
            "b/both HostnameConflict: host x.test on port 80 belongs to Ingress a/old",
            "a/new HostnameConflict: host y.test on port 80 belongs to Gateway a/gw",
        ]
    );
}

#[test]
fn ingresses_and_a_gateway_share_the_default_host() {
    let mut cluster = Cluster::new();
    cluster.ingress("a/web", &[("", "/app", "one")])["spec"]["defaultBackend"] = ingress_backend("three");
    cluster.gateway("a/gw", OPEN_LISTENER);
    cluster.add("HTTPRoute", "b/web", &route_for("[]"));

    let output = cluster.reconcile();

    assert_eq!([output.get("http://x.test/app"), output.get("http://x.test/")], ["a/one", "b/two"]);
    assert_eq!(cluster.gateway_conditions("a/gw", None)[0], "Accepted=True/Accepted");
}

#[test]
fn oversized_object_does_not_displace_others_on_its_host() {
    let mut cluster = Cluster::new();
    let paths: Vec<String> = (0..300).map(|index| format!("/{index}{}", "x".repeat(4_000))).collect();
    cluster.ingress("a/huge", &paths.iter().map(|path| ("", path.as_str(), "one")).collect::<Vec<_>>());
    cluster.ingress("b/small", &[("", "/", "one")]);

    let output = cluster.reconcile();

    assert_eq!(output.virtual_hosts[0].routes.len(), 1);
    assert_eq!(output.get("http://x.test/"), "b/one");
    assert!(matches!(&output.events()[..], [event] if event.starts_with("a/huge ConfigurationTooLarge")));
}

#[test]
fn disabling_withdraws_everything() {
    let mut cluster = Cluster::new();
    cluster.ingress("a/web", &[("x.test", "/", "one")]);
    cluster.gateway("a/gw", OPEN_LISTENER);
    cluster.add("HTTPRoute", "b/web", &route_for("[]"));
    cluster.reconcile();

    cluster.enabled = false;

    assert!(cluster.reconcile().virtual_hosts.is_empty());
    assert!(cluster.objects.keys().all(|(kind, _)| !kind.ends_with("Class")));
    assert_eq!(cluster.get("Ingress", "a/web")["status"], yaml("{loadBalancer: {}}"));
    assert_eq!(cluster.gateway_conditions("a/gw", None), ["Accepted=Unknown/Pending", "Programmed=Unknown/Pending"]);
    assert!(cluster.get("Gateway", "a/gw")["status"]["addresses"].is_null());
    assert_eq!(cluster.get("HTTPRoute", "b/web")["status"]["parents"], json!([]));
}
