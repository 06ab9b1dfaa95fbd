//! An `auth-url` that leads to one of the proxy's own routes.

use super::{nginx::cluster, *};

/// Protects `x.test/admin`, and returns whether it is still served.
#[track_caller]
fn is_served(cluster: &mut Cluster, url: &str) -> bool {
    cluster.annotated("a/admin", ("x.test", "/admin", "two"), &format!("auth-url: '{url}'"));
    let output = cluster.reconcile();

    let is_reported = output.events().iter().any(|event| event.starts_with("a/admin AuthRouteNotFound"));
    let expected = if is_reported { "403" } else { "a/two" };
    assert_eq!([output.get("http://x.test/admin"), output.get("https://x.test/admin")], [expected; 2], "{url}");
    !is_reported
}

#[test]
fn url_on_the_same_host_needs_a_path_of_its_own() {
    for url in ["https://$host/oauth2/auth", "$scheme://$http_host/oauth2$request_uri", "http://x.test/oauth2?a=$host"]
    {
        for annotations in ["", "use-regex: true"] {
            let mut cluster = cluster();
            cluster.annotated("a/other", ("x.test", "/other", "one"), annotations);
            assert!(!is_served(&mut cluster, url));

            cluster.ingress("b/sso", &[("x.test", "/oauth2", "three")]);
            assert!(!is_served(&mut cluster, url));

            cluster.ingress("a/sso", &[("x.test", "/oauth2", "one")])["spec"]["ingressClassName"] = "absent".into();
            assert!(!is_served(&mut cluster, url));

            cluster.get("Ingress", "a/sso")["spec"]["ingressClassName"] = "coracle".into();
            assert!(is_served(&mut cluster, url));

            cluster.remove("Ingress", "a/sso");
            assert!(!is_served(&mut cluster, url));

            cluster.get("Ingress", "a/open")["metadata"]["annotations"]["coracle.dev/share-hosts-with"] = "b".into();
            assert!(is_served(&mut cluster, url));
        }
    }
}

#[test]
fn url_on_another_host_needs_a_rule_of_that_host_for_another_service() {
    const URL: &str = "http://login.test/verify";
    for (rules, expected) in [
        (&[("login.test", "/", "three")][..], true),
        (&[("login.test", "/verify", "one")], true),
        (&[("login.test", "/", "one")], false),
        (&[("login.test", "/", "two")], false),
        (&[("login.test", "/start", "three")], false),
        (&[("login.test", "/start", "three"), ("*.test", "/", "three")], false),
    ] {
        let mut cluster = cluster();
        cluster.ingress("a/sso", rules);

        assert_eq!(is_served(&mut cluster, URL), expected, "{rules:?}");
    }
}

#[test]
fn url_does_not_fall_back_on_another_host() {
    const URL: &str = "http://login.test/verify";

    let mut with_default_backend = cluster();
    with_default_backend.ingress("a/sso", &[("login.test", "/start", "three")])["spec"]["defaultBackend"] =
        ingress_backend("three");
    assert!(!is_served(&mut with_default_backend, URL));

    let mut with_lost_host = cluster();
    with_lost_host.ingress("b/site", &[("login.test", "/", "three")]);
    with_lost_host.ingress("a/sso", &[("login.test", "/", "three")]);
    assert!(!is_served(&mut with_lost_host, URL));

    let mut with_absent_class = cluster();
    with_absent_class.ingress("a/site", &[("login.test", "/", "three")]);
    with_absent_class.ingress("a/sso", &[("login.test", "/verify", "one")])["spec"]["ingressClassName"] = "no".into();
    assert!(!is_served(&mut with_absent_class, URL));
}

#[test]
fn another_namespace_cannot_deny_the_route_of_a_url() {
    let mut cluster = cluster();
    cluster.ingress("a/sso", &[("login.test", "/", "three")]);
    cluster.ingress("b/sso", &[("login.test", "/verify", "three")]);

    assert!(is_served(&mut cluster, "http://login.test/verify"));
}
