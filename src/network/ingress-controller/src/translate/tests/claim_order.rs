//! A host stays with its oldest claim, whatever older objects are edited.

use super::*;

const OPEN_LISTENER: &str = "[{name: web, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}]";

/// The Ingress `b/old` is older than `a/shop`, which serves `shop.x.test`.
fn cluster_with_shop() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.ingress("b/old", &[("other.test", "/", "one")]);
    cluster.ingress("a/shop", &[("shop.x.test", "/", "one")]);
    cluster.reconcile();
    cluster
}

fn set_host(cluster: &mut Cluster, ingress: &str, host: &str) {
    cluster.get("Ingress", ingress)["spec"]["rules"][0]["host"] = host.into();
}

fn add_route(cluster: &mut Cluster, name: &str, hostname: &str) {
    let rules = "[{backendRefs: [{name: two, port: 80}]}]";
    let spec = format!("{{parentRefs: [{{namespace: a, name: gw}}], hostnames: [{hostname}], rules: {rules}}}");
    cluster.add("HTTPRoute", name, &spec);
}

#[test]
fn edited_ingress_does_not_take_a_host() {
    for host in ["shop.x.test", "*.x.test"] {
        let mut cluster = cluster_with_shop();

        set_host(&mut cluster, "b/old", host);

        assert_eq!(cluster.reconcile().get("http://shop.x.test/"), "a/one", "{host}");
    }
}

#[test]
fn added_tls_host_does_not_take_a_host() {
    let mut cluster = cluster_with_shop();
    cluster.secret("b/tls", 0);

    cluster.get("Ingress", "b/old")["spec"]["tls"] = yaml("[{hosts: [shop.x.test], secretName: tls}]");
    let output = cluster.reconcile();

    assert_eq!(output.get("http://shop.x.test/"), "a/one");
    assert!(output.certificates("shop.x.test").is_empty());
}

#[test]
fn class_change_makes_a_new_claim() {
    let mut cluster = Cluster::new();
    cluster.ingress("b/old", &[("shop.x.test", "/", "one")]);
    cluster.reconcile();
    cluster.get("Ingress", "b/old")["spec"]["ingressClassName"] = "other".into();
    cluster.ingress("a/shop", &[("shop.x.test", "/", "one")]);
    cluster.reconcile();

    cluster.get("Ingress", "b/old")["spec"]["ingressClassName"] = "coracle".into();

    assert_eq!(cluster.reconcile().get("http://shop.x.test/"), "a/one");
}

#[test]
fn namespace_keeps_a_host_while_it_replaces_its_ingress() {
    let mut cluster = cluster_with_shop();
    set_host(&mut cluster, "b/old", "shop.x.test");
    cluster.reconcile();
    cluster.ingress("a/next", &[("shop.x.test", "/", "two")]);
    cluster.reconcile();

    cluster.remove("Ingress", "a/shop");

    assert_eq!(cluster.reconcile().get("http://shop.x.test/"), "a/two");
}

#[test]
fn released_host_goes_to_the_oldest_waiting_claim() {
    let mut cluster = cluster_with_shop();
    cluster.ingress("c/waiting", &[("shop.x.test", "/", "one")]);
    cluster.reconcile();
    set_host(&mut cluster, "b/old", "shop.x.test");
    cluster.reconcile();

    cluster.remove("Ingress", "a/shop");

    assert_eq!(cluster.reconcile().get("http://shop.x.test/"), "c/one");
}

#[test]
fn edited_ingress_takes_no_path_or_certificate_of_a_shared_host() {
    let mut cluster = cluster_with_shop();
    cluster.get("Ingress", "a/shop")["metadata"]["annotations"]["coracle.dev/share-hosts-with"] = "b".into();
    for (index, namespace, name) in [(0, "a", "shop"), (1, "b", "old")] {
        cluster.secret(&format!("{namespace}/tls"), index);
        cluster.get("Ingress", &format!("{namespace}/{name}"))["spec"]["tls"] = yaml("[{secretName: tls}]");
    }

    set_host(&mut cluster, "b/old", "shop.x.test");
    let output = cluster.reconcile();

    assert_eq!(output.get("https://shop.x.test/"), "a/one");
    assert_eq!(output.certificates("shop.x.test"), [0]);
}

#[test]
fn edited_listener_takes_no_host_or_port() {
    for listener in ["hostname: shop.x.test, port: 80", "hostname: '*.test', port: 80", "port: 443"] {
        let mut cluster = Cluster::new();
        cluster.secret("a/tls", 0);
        cluster.gateway("b/old", "[{name: web, port: 8080, protocol: HTTP}]");
        cluster.ingress("a/shop", &[("shop.x.test", "/", "one")])["spec"]["tls"] = yaml("[{secretName: tls}]");
        cluster.reconcile();

        cluster.get("Gateway", "b/old")["spec"]["listeners"][0] =
            yaml(&format!("{{name: web, protocol: HTTP, {listener}}}"));
        let output = cluster.reconcile();

        assert_eq!([output.get("http://shop.x.test/"), output.get("https://shop.x.test/")], ["a/one"; 2], "{listener}");
    }
}

#[test]
fn edited_route_takes_no_host_from_an_ingress_or_route() {
    let mut cluster = Cluster::new();
    cluster.gateway("a/gw", OPEN_LISTENER);
    add_route(&mut cluster, "b/old", "other.test");
    add_route(&mut cluster, "a/blog", "blog.test");
    cluster.ingress("a/shop", &[("shop.test", "/", "one")]);
    cluster.reconcile();

    cluster.get("HTTPRoute", "b/old")["spec"]["hostnames"] = yaml("[shop.test, blog.test]");
    let output = cluster.reconcile();

    assert_eq!([output.get("http://shop.test/"), output.get("http://blog.test/")], ["a/one", "a/two"]);
}

#[test]
fn hostless_ingress_gives_no_seniority_for_the_default_listener() {
    let mut cluster = Cluster::new();
    cluster.ingress("b/old", &[("", "/b", "one")]);
    cluster.gateway("a/gw", OPEN_LISTENER);
    add_route(&mut cluster, "a/shop", "shop.test");
    cluster.reconcile();

    cluster.gateway("b/gw", OPEN_LISTENER);

    assert_eq!(cluster.reconcile().get("http://shop.test/"), "a/two");
}

#[test]
fn owners_survive_a_crash_while_the_first_order_is_stored() {
    let mut cluster = Cluster::new();
    for index in 0..150 {
        let namespace = if index < 75 { "b" } else { "a" };
        cluster.ingress(&format!("{namespace}/i{index}"), &[(&format!("h{}.test", index % 75), "/", "one")]);
    }
    let first = translate(&cluster.snapshot(), &ClaimOrder::default(), true, Timestamp::UNIX_EPOCH);
    let writes = first.claim_order.diff(&Store::default());
    assert_eq!(writes.len(), 3);

    for written in 0..=writes.len() {
        let mut cluster = cluster.clone();
        writes[..written].iter().for_each(|write| cluster.apply(write.clone()));

        assert_eq!(cluster.reconcile().claim_order, first.claim_order, "after {written} writes");
    }
}

#[test]
fn claims_are_deleted_with_the_last_object() {
    let mut cluster = cluster_with_shop();

    cluster.remove("Ingress", "a/shop");
    cluster.remove("Ingress", "b/old");
    cluster.reconcile();

    assert!(cluster.objects.keys().all(|(kind, _)| kind != "ConfigMap"));
}

#[test]
fn claims_with_new_protocols_are_stored_apart_from_those_that_older_controllers_read() {
    let mut cluster = cluster_with_shop();
    cluster.gateway("a/gw", "[{name: mqtt, port: 1883, protocol: TCP}]");

    let order = cluster.reconcile().claim_order;

    let data = &cluster.get("ConfigMap", "coracle-system/ingress-claims-0")["data"];
    let protocols = |version: &str| {
        let records = yaml(data[version].as_str().unwrap());
        let protocols = items(&records).iter().map(|record| record["claim"]["protocol"].as_str().unwrap().to_owned());
        Vec::from_iter(protocols.collect::<BTreeSet<_>>())
    };
    assert_eq!(protocols("v1.json"), ["HTTP", "HTTPS"]);
    assert_eq!(protocols("v2.json"), ["TCP"]);
    assert_eq!(ClaimOrder::load(&cluster.store(crate::claim_order::select)), order);
}
