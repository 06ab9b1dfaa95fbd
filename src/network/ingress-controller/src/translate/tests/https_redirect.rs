//! The redirect of `--ingress-https-redirect`, and of the hosts of apps.

use super::*;
use crate::{
    AcmeSettings,
    acme::{Record, State},
};

fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.settings.https_redirect = true;
    cluster
}

#[test]
fn every_path_is_redirected_to_a_host_with_a_certificate() {
    let mut cluster = cluster();
    cluster.ingress("a/web", &[("x.test", "/app", "one")]);
    cluster.ingress("a/secure", &[("x.test", "/secure", "two")])["metadata"]["annotations"] =
        json!({"kubernetes.io/ingress.allow-http": "false"});

    let output = cluster.reconcile_with_local_ca();

    for path in ["/app", "/secure", "/other"] {
        assert!(output.route_of(80, "x.test", path).requires_https, "{path}");
    }
    assert!(output.route_of(80, "x.test", "/secure").is_closed());
    assert_eq!([output.get("https://x.test/app"), output.get("https://x.test/secure")], ["a/one", "a/two"]);
}

#[test]
fn host_of_an_app_is_redirected_without_the_option_unless_https_is_unavailable() {
    for (https_port, is_redirected) in [("{hostPort: 443}", true), ("{hostPort: 443, error: address in use}", false)] {
        let mut cluster = Cluster::new();
        cluster.node("n1", "10.0.0.1", &format!("{{80: {{hostPort: 80}}, 443: {https_port}}}"));
        cluster.ingress("a/app", &[("x.test", "/", "one")])["metadata"]["labels"]["coracle.dev/app"] = "app".into();

        let output = cluster.reconcile_with_local_ca();

        assert_eq!(output.route_of(80, "x.test", "/").requires_https, is_redirected, "{https_port}");
    }
}

#[test]
fn challenge_is_not_redirected() {
    for mut cluster in [cluster(), Cluster::new()] {
        cluster.settings.acme = Some(AcmeSettings { directory: String::new(), contact: None, ca_file: None });
        cluster.acme = State::of([Record::of("a", "x.test").with_challenge()]);
        cluster.ingress("a/web", &[("x.test", "/", "one")])["metadata"]["labels"]["coracle.dev/app"] = "web".into();

        let output = cluster.reconcile_with_local_ca();

        let route = output.route_of(80, "x.test", "/.well-known/acme-challenge/t0ken");
        assert!(route.direct_response.is_some() && !route.requires_https);
        assert!(output.route_of(80, "x.test", "/").requires_https);
    }
}

#[test]
fn subrequest_for_an_own_host_uses_https() {
    let mut cluster = cluster();
    cluster.ingress("a/auth", &[("auth.test", "/verify", "two")]);
    cluster.annotated("a/web", ("x.test", "/", "one"), "auth-url: 'http://auth.test/verify?a=b'");

    let output = cluster.reconcile_with_local_ca();

    let auth = output.route_of(443, "x.test", "/").external_auth.as_ref().unwrap();
    assert_eq!(auth.url, "https://auth.test/verify?a=b");
    assert_eq!(output.events(), NONE);
}

#[test]
fn gateway_redirects_only_the_hosts_of_its_https_listeners() {
    let mut cluster = cluster();
    let https = "{name: https, port: 443, protocol: HTTPS, hostname: x.test}";
    cluster.gateway("a/gw", &format!("[{{name: web, port: 80, protocol: HTTP}}, {https}]"));
    let rules = "rules: [{backendRefs: [{name: one, port: 80}]}]";
    cluster.add("HTTPRoute", "a/web", &format!("{{parentRefs: [{{name: gw}}], hostnames: [x.test, y.test], {rules}}}"));

    let output = cluster.reconcile_with_local_ca();

    assert_eq!(["x.test", "y.test"].map(|host| output.route_of(80, host, "/").requires_https), [true, false]);
}
