//! ListenerSets.

use super::*;

fn cluster_allowing(namespaces: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.gateway("a/gw", "[{name: own, port: 80, protocol: HTTP, hostname: gw.test}]")["spec"]["allowedListeners"] =
        json!({"namespaces": yaml(namespaces)});
    cluster
}

fn add_set(cluster: &mut Cluster, name: &str, listeners: &str) {
    cluster.add("ListenerSet", name, &format!("{{parentRef: {{namespace: a, name: gw}}, listeners: {listeners}}}"));
}

fn add_route(cluster: &mut Cluster, name: &str, parent: &str) {
    let rules = "[{backendRefs: [{name: one, port: 80}]}]";
    cluster.add("HTTPRoute", name, &format!("{{parentRefs: [{parent}], rules: {rules}}}"));
}

fn set_conditions(cluster: &mut Cluster, name: &str) -> Vec<String> {
    conditions(&cluster.get("ListenerSet", name)["status"])
}

#[test]
fn gateway_decides_which_namespaces_add_listeners() {
    for (namespaces, is_allowed) in [
        ("{}", false),
        ("{from: Same}", false),
        ("{from: All}", true),
        ("{from: Selector, selector: {matchLabels: {team: b}}}", true),
        ("{from: Selector, selector: {matchLabels: {team: a}}}", false),
    ] {
        let mut cluster = cluster_allowing(namespaces);
        add_set(&mut cluster, "b/set", "[{name: own, port: 80, protocol: HTTP, hostname: set.test}]");
        add_route(&mut cluster, "b/web", "{kind: ListenerSet, name: set}");

        let output = cluster.reconcile();

        let (response, expected, count) = if is_allowed {
            ("b/one", ["Accepted=True/Accepted", "Programmed=True/Programmed"], json!(1))
        } else {
            ("404", ["Accepted=False/NotAllowed", "Programmed=False/NotAllowed"], Value::Null)
        };
        assert_eq!([output.get("http://set.test/"), output.get("http://gw.test/")], [response, "404"], "{namespaces}");
        assert_eq!(set_conditions(&mut cluster, "b/set"), expected);
        assert_eq!(cluster.get("Gateway", "a/gw")["status"]["attachedListenerSets"], count);
    }
}

#[test]
fn route_attaches_only_to_the_listeners_of_the_object_that_it_names() {
    let mut cluster = cluster_allowing("{from: Same}");
    add_set(&mut cluster, "a/gw", "[{name: extra, port: 80, protocol: HTTP, hostname: set.test}]");
    add_route(&mut cluster, "a/all", "{name: gw}");
    add_route(&mut cluster, "a/section", "{name: gw, sectionName: extra}");

    let output = cluster.reconcile();

    assert_eq!([output.get("http://gw.test/"), output.get("http://set.test/")], ["a/one", "404"]);
    assert_eq!(cluster.route_conditions("a/section")[0], "Accepted=False/NoMatchingParent");
    assert_eq!(items(&cluster.get("Gateway", "a/gw")["status"]["listeners"]).len(), 1);
}

#[test]
fn gateway_and_then_the_oldest_set_win_conflicts() {
    let mut cluster = cluster_allowing("{from: All}");
    let named = |host: &str| format!("{{name: {host}, port: 80, protocol: HTTP, hostname: {host}.test}}");
    add_set(
        &mut cluster,
        "b/old",
        &format!("[{}, {}, {{name: tcp, port: 80, protocol: TCP}}]", named("gw"), named("x")),
    );
    add_set(&mut cluster, "a/new", &format!("[{}]", named("x")));
    add_route(&mut cluster, "a/web", "{kind: ListenerSet, name: new}");
    add_route(&mut cluster, "b/web", "{kind: ListenerSet, name: old}");

    let output = cluster.reconcile();

    assert_eq!([output.get("http://gw.test/"), output.get("http://x.test/")], ["404", "b/one"]);
    let programmed =
        |index: usize| conditions(&cluster.get("ListenerSet", "b/old")["status"]["listeners"][index]).remove(3);
    assert_eq!(
        [0, 1, 2].map(programmed),
        ["Programmed=False/HostnameConflict", "Programmed=True/Programmed", "Programmed=False/ProtocolConflict"]
    );
    assert_eq!(
        set_conditions(&mut cluster, "a/new"),
        ["Accepted=False/ListenersNotValid", "Programmed=False/ListenersNotValid"]
    );
    assert_eq!(cluster.gateway_conditions("a/gw", None)[0], "Accepted=True/Accepted");
    assert_eq!(cluster.get("Gateway", "a/gw")["status"]["attachedListenerSets"], 1);
}

#[test]
fn set_has_no_access_to_the_gateways_secrets() {
    let mut cluster = cluster_allowing("{from: All}");
    cluster.secret("a/tls", 0);
    add_set(
        &mut cluster,
        "b/set",
        "[{name: tls, port: 443, protocol: HTTPS, tls: {certificateRefs: [{namespace: a, name: tls}]}}]",
    );
    assert!(cluster.reconcile().referenced.certificates.is_empty());

    let from = "{group: gateway.networking.k8s.io, kind: ListenerSet, namespace: b}";
    cluster.add("ReferenceGrant", "a/grant", &format!("{{from: [{from}], to: [{{group: '', kind: Secret}}]}}"));

    assert_eq!(cluster.reconcile().certificates("x.test"), [0]);
}

#[test]
fn status_is_withdrawn_with_the_gateway() {
    let mut cluster = cluster_allowing("{from: Same}");
    add_set(&mut cluster, "a/set", "[{name: web, port: 80, protocol: HTTP}]");
    cluster.reconcile();

    cluster.remove("Gateway", "a/gw");

    assert!(cluster.reconcile().virtual_hosts.is_empty());
    assert_eq!(set_conditions(&mut cluster, "a/set"), ["Accepted=Unknown/Pending", "Programmed=Unknown/Pending"]);
}
