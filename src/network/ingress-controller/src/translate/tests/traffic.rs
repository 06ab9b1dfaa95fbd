//! CORS, mirrors, retries and session persistence.

use ingress_config::{BackendProtocol, CookieAffinity, Cors, Retry};

use super::{
    route::{cluster_with_gateway, with_rules},
    *,
};

fn routes(kind: &str, rules: &str) -> Vec<Route> {
    let mut cluster = cluster_with_gateway();
    cluster.add(kind, "a/web", &with_rules(rules));
    cluster.reconcile().virtual_hosts.remove(0).routes
}

fn mirror(fields: &str) -> String {
    format!("{{type: RequestMirror, requestMirror: {{{fields}}}}}")
}

#[test]
fn cors_filter_is_converted_with_its_default_max_age() {
    let rules = "[{filters: [{type: CORS, cors: {allowOrigins: ['https://*.x.test'], allowMethods: [PUT],
                   allowHeaders: [x-in], exposeHeaders: [x-out], allowCredentials: true}}]}]";

    let expected = Cors {
        allow_origins: vec!["https://*.x.test".into()],
        allow_methods: vec!["PUT".into()],
        allow_headers: vec!["x-in".into()],
        expose_headers: vec!["x-out".into()],
        allow_credentials: true,
        max_age_seconds: 5,
    };
    assert_eq!(routes("HTTPRoute", rules)[0].cors, Some(expected));
}

#[test]
fn each_mirror_has_its_own_share() {
    let shares =
        ["", "percent: 20", "percent: 0", "fraction: {numerator: 3}", "fraction: {numerator: 1, denominator: 8}"];
    let filters = shares.map(|share| mirror(&format!("backendRef: {{name: two, port: 80}}, {share}"))).join(", ");

    for (kind, protocol) in [("HTTPRoute", BackendProtocol::Http), ("GRPCRoute", BackendProtocol::H2c)] {
        let mirrors = routes(kind, &format!("[{{filters: [{filters}]}}]")).remove(0).mirrors;

        let shares: Vec<_> = mirrors.iter().map(|mirror| (mirror.numerator, mirror.denominator)).collect();
        assert_eq!(shares, [(100, 100), (20, 100), (3, 100), (1, 8)]);
        assert!(mirrors.iter().all(|mirror| mirror.service.name == "two" && mirror.service.protocol == protocol));
    }
}

#[test]
fn invalid_mirror_is_omitted_and_reported() {
    for (target, reason) in [("name: missing", "BackendNotFound"), ("namespace: b, name: one", "RefNotPermitted")] {
        let mut cluster = cluster_with_gateway();
        let filter = mirror(&format!("backendRef: {{{target}, port: 80}}"));
        let rules = format!("[{{filters: [{filter}], backendRefs: [{{name: one, port: 80}}]}}]");
        cluster.add("HTTPRoute", "a/web", &with_rules(&rules));

        let output = cluster.reconcile();

        assert_eq!(output.get("http://x/"), "a/one");
        assert_eq!(output.virtual_hosts[0].routes[0].mirrors, []);
        assert_eq!(
            cluster.route_conditions("a/web"),
            ["Accepted=True/Accepted", &format!("ResolvedRefs=False/{reason}")]
        );
    }
}

#[test]
fn retry_is_converted_with_defaults() {
    let retry = |fields: &str| routes("HTTPRoute", &format!("[{{retry: {{{fields}}}}}]")).remove(0).retry;

    assert_eq!(retry(""), Some(Retry { codes: Vec::new(), attempts: 1, backoff_millis: 25 }));
    assert_eq!(
        retry("codes: [500, 503], attempts: 3, backoff: 1s"),
        Some(Retry { codes: vec![500, 503], attempts: 3, backoff_millis: 1000 })
    );
}

#[test]
fn session_cookie_has_the_path_of_a_single_plain_match() {
    for (matches, path) in [
        ("[{path: {value: /shop/}}]", "/shop"),
        ("[{path: {value: /a}}, {path: {value: /b}}]", "/"),
        ("[{path: {value: '/a;Domain=test'}}]", "/"),
        ("[{path: {type: RegularExpression, value: /a.}}]", "/"),
    ] {
        let session = "{sessionName: cart, absoluteTimeout: 1h, cookieConfig: {lifetimeType: Permanent}}";
        let routes = routes("HTTPRoute", &format!("[{{matches: {matches}, sessionPersistence: {session}}}]"));

        let attributes = format!("; Path={path}; Max-Age=3600; HttpOnly");
        assert_eq!(routes[0].affinity, Some(CookieAffinity { name: "cart".into(), attributes }));
    }
}

#[test]
fn rules_have_separate_sessions_by_default() {
    let routes = routes("HTTPRoute", "[{sessionPersistence: {}}, {matches: [{method: PUT}], sessionPersistence: {}}]");

    let [one, other] = [0, 1].map(|index| routes[index].affinity.clone().unwrap());
    assert_ne!(one.name, other.name);
    assert_eq!(one.attributes, "; Path=/; HttpOnly");
}
