//! The HTTP-01 solvers of cert-manager.

use super::{
    nginx::{BASIC_AUTH, cluster},
    *,
};

const CHALLENGE: &str = "/.well-known/acme-challenge/t0k-en";

fn add_solver<'a>(cluster: &'a mut Cluster, name: &str, host: &str, path: &str) -> &'a mut Value {
    let solver = cluster.ingress(name, &[(host, path, "three")]);
    solver["metadata"]["labels"]["acme.cert-manager.io/http01-solver"] = "true".into();
    solver
}

fn allow_solvers(owner: &mut Value, namespaces: &str) {
    owner["metadata"]["annotations"]["coracle.dev/acme-solver-namespaces"] = namespaces.into();
}

fn challenge(host: &str) -> Request<'_> {
    Request { port: 80, host, path: CHALLENGE, method: "GET", ..Request::default() }
}

#[test]
fn solver_of_another_namespace_is_rejected_by_default() {
    let mut cluster = Cluster::new();
    cluster.ingress("a/web", &[("x.test", "/", "one")]);
    add_solver(&mut cluster, "b/solver", "x.test", CHALLENGE);

    let output = cluster.reconcile();

    assert_eq!(output.send(&challenge("x.test")), "a/one");
    let events = output.events();
    assert!(events.len() == 1 && events[0].starts_with("b/solver ChallengeRejected"), "{events:?}");
}

#[test]
fn solver_of_another_namespace_is_rejected_for_a_host_that_has_only_https() {
    let mut cluster = Cluster::new();
    cluster.gateway("a/gw", "[{name: https, port: 443, protocol: HTTPS, hostname: x.test}]");
    add_solver(&mut cluster, "b/solver", "x.test", CHALLENGE);

    assert_eq!(cluster.reconcile().route(&challenge("x.test")), None);
}

#[test]
fn allowed_solver_of_another_namespace_gets_only_its_challenge() {
    let mut cluster = Cluster::new();
    cluster.secret("a/tls", 0);
    add_solver(&mut cluster, "b/solver", "x.test", CHALLENGE);
    assert_eq!(cluster.reconcile().send(&challenge("x.test")), "b/three");

    cluster.annotated("a/web", ("x.test", "/", "one"), "force-ssl-redirect: true")["spec"]["tls"] =
        yaml("[{secretName: tls}]");
    allow_solvers(cluster.get("Ingress", "a/web"), "b");
    let output = cluster.reconcile();

    let request = challenge("x.test");
    let route = output.route(&request).unwrap();
    assert_eq!((output.send(&request).as_str(), route.requires_https), ("b/three", false));
    assert!(route.request_headers.remove.contains(&"Cookie".to_owned()));
    let below = format!("{CHALLENGE}/x");
    for other in
        [Request { path: &below, ..request }, Request { port: 443, ..request }, Request { method: "POST", ..request }]
    {
        assert_eq!(output.send(&other), "a/one", "{other:?}");
    }
    assert_eq!(output.events(), NONE);
}

#[test]
fn challenge_precedes_authentication_and_keeps_the_routes_of_a_wildcard() {
    for annotations in [BASIC_AUTH, "auth-tls-secret: ca"] {
        let mut cluster = cluster();
        allow_solvers(cluster.annotated("a/web", ("*.w.test", "/", "two"), annotations), "*");
        let before = cluster.reconcile().route_of(80, "v.w.test", "/").clone();
        add_solver(&mut cluster, "b/solver", "v.w.test", CHALLENGE);

        let output = cluster.reconcile();

        assert!(!output.route(&challenge("v.w.test")).unwrap().is_restricted());
        assert_eq!(output.route_of(80, "v.w.test", "/"), &before);
    }
}

#[test]
fn label_does_not_admit_other_paths() {
    for path in ["/admin", "/.well-known/acme-challenge/", "/.well-known/acme-challenge/../../admin"] {
        let mut cluster = cluster();
        add_solver(&mut cluster, "b/solver", "x.test", path);

        let output = cluster.reconcile();

        assert!(!json!(output.virtual_hosts).to_string().contains("three"), "{path}");
        assert!(output.events()[0].starts_with("b/solver HostnameConflict"));
    }
}

#[test]
fn owner_restricts_the_namespaces_of_solvers() {
    for (list, expected) in [("", "a/one"), ("certs", "a/one"), ("certs, b", "b/three")] {
        let mut cluster = cluster();
        allow_solvers(cluster.get("Ingress", "a/open"), list);
        add_solver(&mut cluster, "b/solver", "x.test", CHALLENGE);

        assert_eq!(cluster.reconcile().send(&challenge("x.test")), expected, "{list}");
    }
}

#[test]
fn owners_solver_wins_the_same_path() {
    let mut cluster = cluster();
    allow_solvers(cluster.get("Ingress", "a/open"), "b");
    add_solver(&mut cluster, "b/solver", "x.test", CHALLENGE);
    add_solver(&mut cluster, "a/solver", "x.test", CHALLENGE);

    assert_eq!(cluster.reconcile().send(&challenge("x.test")), "a/three");
}

#[test]
fn challenge_added_to_an_ingress_ignores_its_annotations_and_needs_its_host() {
    for (name, expected) in [("a/web", "a/cm-acme-http-solver-1"), ("b/web", "a/one")] {
        let mut cluster = cluster();
        let annotations = format!("{BASIC_AUTH}, rewrite-target: /, force-ssl-redirect: true");
        cluster.annotated(name, ("x.test", CHALLENGE, "cm-acme-http-solver-1"), &annotations);

        let output = cluster.reconcile();

        let route = output.route(&challenge("x.test")).unwrap();
        assert_eq!(output.send(&challenge("x.test")), expected);
        assert!(route.basic_auth.is_none() && route.rewrite.path.is_none() && !route.requires_https);
    }
}
