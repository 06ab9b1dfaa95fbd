use http::{Request, request::Parts};
use ingress_config::{Host, Match, PathMatch, Protocol};
use proptest::{
    collection::{btree_map, vec},
    prelude::*,
    test_runner::RngSeed,
};
use serde_json::{Value, json};

use super::*;
use crate::tests::test_config;

mod aliases;

fn compile(host: Host, routes: Vec<ingress_config::Route>) -> Arc<VirtualHost> {
    let config = ingress_config::VirtualHost { routes, ..ingress_config::VirtualHost::new(80, Protocol::Http, host) };
    let settings = test_config();
    let mut upstream = |service: &ServiceBackend| {
        Arc::new(Upstream::new(service.clone(), settings.traffic.service(&Default::default()), 1, 1))
    };
    let mut context = Compiler { upstream: &mut upstream, shared: &Shared::new(&settings) };
    Arc::new(VirtualHost::compile(&config, &mut context).expect("valid"))
}

fn route(config: Value) -> Arc<Route> {
    compile(Host::Any, vec![serde_json::from_value(config).expect("a route")]).routes[0].clone()
}

fn request(method: &str, target: &str, headers: &[(&str, &str)]) -> Parts {
    let builder = Request::builder().method(method).uri(target);
    headers
        .iter()
        .fold(builder, |builder, (name, value)| builder.header(*name, *value))
        .body(())
        .expect("valid")
        .into_parts()
        .0
}

fn host() -> impl Strategy<Value = Host> {
    let name = || r"a?b(\.a?b){0,2}";
    prop_oneof![
        name().prop_map(Host::Exact),
        name().prop_map(Host::SingleLabelWildcard),
        name().prop_map(Host::SuffixWildcard),
        Just(Host::Any)
    ]
}

fn path_match() -> impl Strategy<Value = PathMatch> {
    let path = || "/|(/a?b){1,2}/?";
    prop_oneof![path().prop_map(PathMatch::Exact), path().prop_map(PathMatch::Prefix)]
}

/// The Ingress specification's wording: paths are compared element by element.
fn model_matches(pattern: &PathMatch, path: &str) -> bool {
    let elements =
        |path: &str| path.split('/').filter(|element| !element.is_empty()).map(str::to_owned).collect::<Vec<_>>();
    match pattern {
        PathMatch::Prefix(prefix) => elements(path).starts_with(&elements(prefix)),
        PathMatch::Exact(exact) => exact == path,
        PathMatch::Regex(_) => unreachable!("not generated"),
    }
}

fn specificity(host: &Host) -> (u8, usize) {
    match host {
        Host::Exact(_) => (3, 0),
        Host::SingleLabelWildcard(_) => (2, 0),
        Host::SuffixWildcard(domain) => (1, domain.len()),
        Host::Any => (0, 0),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn request_gets_the_first_matching_route_of_the_most_specific_host(
        hosts in btree_map(host(), vec(path_match(), 0..5), 1..10),
        requests in vec((r"\.?a?b(\.a?b){0,3}", "/|(/a?b){1,3}/?"), 30),
    ) {
        let virtual_hosts: Vec<_> = hosts.iter().map(|(host, paths)| {
            let routes = paths.iter().enumerate().map(|(index, path)| ingress_config::Route {
                matches: Match { path: path.clone(), ..Match::default() },
                hsts: Some(format!("{host}/{index}")),
                ..Default::default()
            });
            compile(host.clone(), routes.collect())
        }).collect();
        let table = RoutingTable::new(&virtual_hosts);
        let listener = ListenerKey::of(&ingress_config::VirtualHost::new(80, Protocol::Http, Host::Any));

        for (name, path) in requests {
            let best = hosts.iter().filter(|(host, _)| host.matches(&name)).max_by_key(|(host, _)| specificity(host));
            let expected = best.and_then(|(host, paths)| {
                paths.iter().position(|pattern| model_matches(pattern, &path)).map(|index| format!("{host}/{index}"))
            });

            let found = table.hosts(&listener).and_then(|hosts| hosts.find(&name)?.route(&request("GET", &path, &[]), &path));
            prop_assert_eq!(found.and_then(|route| route.hsts.as_ref()?.to_str().ok()), expected.as_deref(), "{}{}", name, path);
        }
    }
}

#[test]
fn all_conditions_of_a_match_must_hold() {
    let route = route(json!({"match": {
        "path": {"regex": "/v[0-9]+"},
        "method": "POST",
        "headers": [{"name": "X-Tier", "value": {"exact": "a,b"}}],
        "query": [{"name": "user name", "value": {"regex": "é|x+"}}],
    }}));
    let tiers = [("x-tier", "a"), ("x-tier", "b")];
    let matches = |method, target, headers| {
        let request = request(method, target, headers);
        route.matcher.matches(&request, request.uri.path())
    };

    assert!(matches("POST", "/v12?a=1&user+name=%C3%A9", &tiers));
    assert!(!matches("GET", "/v12?user+name=x", &tiers));
    assert!(!matches("POST", "/v12/a?user+name=x", &tiers));
    assert!(!matches("POST", "/v12?user+name=x", &tiers[..1]));
    assert!(!matches("POST", "/v12?user+name=y&user+name=x", &tiers));
    assert!(!matches("POST", "/v12", &tiers));
}

#[test]
fn prefix_rewrite_replaces_whole_elements_and_keeps_the_query() {
    for (prefix, replacement, path, expected) in [
        ("/foo", "/xyz", "/foo/bar", "/xyz/bar"),
        ("/foo/", "/xyz/", "/foo/bar", "/xyz/bar"),
        ("/foo", "/xyz", "/foo", "/xyz"),
        ("/foo", "/xyz", "/foo/", "/xyz/"),
        ("/foo", "", "/foo/bar", "/bar"),
        ("/foo", "", "/foo", "/"),
        ("/foo", "/", "/foo/", "/"),
        ("/", "/xyz", "/bar", "/xyz/bar"),
        ("/foo/bar", "/xyz", "//%66oo//bar//a%2fb%7e", "/xyz//a%2fb%7e"),
    ] {
        let rewrite = json!({"path": {"replacePrefixMatch": replacement}});
        let route = route(json!({"match": {"path": {"prefix": prefix}}, "rewrite": rewrite}));
        let mut request = request("GET", &format!("{path}?q=1"), &[]);

        route.rewrite.apply(&route.matcher, &mut request).expect("rewrites");

        assert_eq!(request.uri.to_string(), format!("{expected}?q=1"), "{prefix} {replacement} {path}");
    }
}

#[test]
fn redirect_port_defaults_to_the_scheme_and_then_to_the_listener() {
    for (mut redirect, listener_port, expected) in [
        (json!({}), 80, "http://a.test/p?q"),
        (json!({"hostname": "b.test"}), 8080, "http://b.test:8080/p?q"),
        (json!({"scheme": "https"}), 8080, "https://a.test/p?q"),
        (json!({"scheme": "https", "port": 80}), 80, "https://a.test:80/p?q"),
        (json!({"port": 80, "path": {"replaceFullPath": "/new"}}), 8080, "http://a.test/new?q"),
    ] {
        redirect["statusCode"] = 308.into();
        let origin = Origin { scheme: "http", host: "a.test".into(), port: listener_port };

        let response = route(json!({"redirect": redirect})).respond(&origin, &"/p?q".parse().expect("valid"));

        let response = response.expect("a redirect");
        assert_eq!(
            (response.status().as_u16(), response.headers()["location"].to_str().expect("ASCII")),
            (308, expected)
        );
    }
}

#[test]
fn substitution_expands_groups_and_merges_queries() {
    for (pattern, target, requested, expected) in [
        ("/api(/|$)(.*)", "/$2", "/api/a/b?q", Some("/a/b?q")),
        ("/api(/|$)(.*)", "/$2", "/api", Some("/")),
        ("/api/(.*)", "$1$7", "/api/a", Some("/a")),
        ("/u/(.*)", "/user?name=$1", "/u/a&admin=1?q", Some("/user?name=a%26admin=1&q")),
        ("/u/(.*)", "/$1?", "/u/a?q", Some("/a")),
        ("/files(.*)", "/static/$1", "/files../key", None),
        ("/(..).*", "/$1", "/%20", None),
    ] {
        let route = route(json!({"match": {"path": {"regex": pattern}}, "rewrite": {"path": {"substitute": target}}}));

        let rewritten = route.rewrite.uri(&route.matcher, &requested.parse().expect("valid"));

        assert_eq!(rewritten.ok().flatten().map(|uri| uri.to_string()).as_deref(), expected, "{requested}");
    }
}
