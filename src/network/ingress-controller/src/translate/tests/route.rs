//! HTTPRoutes and GRPCRoutes.

use ingress_config::BackendProtocol;

use super::*;

const ONE: &str = "backendRefs: [{name: one, port: 80}]";

/// A cluster with the Gateway `a/gw`, which has one listener on port 80 for all hosts.
pub fn cluster_with_gateway() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.gateway("a/gw", "[{name: web, port: 80, protocol: HTTP}]");
    cluster
}

/// Returns a route spec with the parent `gw`.
pub fn with_rules(rules: &str) -> String {
    format!("{{parentRefs: [{{name: gw}}], rules: {rules}}}")
}

#[test]
fn route_attaches_by_section_port_namespace_and_hostname() {
    for (namespace, parent, hostnames, expected) in [
        ("a", "sectionName: same", "[]", "True/Accepted"),
        ("a", "sectionName: other", "[]", "False/NoMatchingParent"),
        ("a", "sectionName: same, port: 81", "[]", "False/NoMatchingParent"),
        ("b", "sectionName: same", "[]", "False/NotAllowedByListeners"),
        ("b", "port: 81", "[]", "True/Accepted"),
        ("a", "port: 81", "[]", "False/NotAllowedByListeners"),
        ("b", "port: 82", "[u.w.x.test]", "True/Accepted"),
        ("b", "port: 82", "['*.test']", "True/Accepted"),
        ("b", "port: 82", "[x.test, '*.y.test']", "False/NoMatchingListenerHostname"),
    ] {
        let mut cluster = Cluster::new();
        cluster.gateway(
            "a/gw",
            "[{name: same, port: 80, protocol: HTTP},
              {name: selected, port: 81, protocol: HTTP,
               allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {team: b}}}}},
              {name: all, port: 82, protocol: HTTP, hostname: '*.x.test', allowedRoutes: {namespaces: {from: All}}}]",
        );
        let name = format!("{namespace}/web");
        let spec = format!(
            "{{parentRefs: [{{namespace: a, name: gw, {parent}}}], hostnames: {hostnames}, rules: [{{{ONE}}}]}}"
        );
        cluster.add("HTTPRoute", &name, &spec);

        let served = cluster.reconcile().virtual_hosts.iter().filter(|host| !host.routes.is_empty()).count();

        assert_eq!(
            cluster.route_conditions(&name),
            [&format!("Accepted={expected}"), "ResolvedRefs=True/ResolvedRefs"],
            "{spec}"
        );
        assert_eq!(served, usize::from(expected.starts_with("True")), "{spec}");
    }
}

#[test]
fn requests_use_only_the_most_specific_listener() {
    let mut cluster = Cluster::new();
    cluster.gateway(
        "a/gw",
        "[{name: any, port: 80, protocol: HTTP}, {name: x, port: 80, protocol: HTTP, hostname: '*.x.test'}]",
    );
    let spec = format!(
        "{{parentRefs: [{{name: gw, sectionName: any}}], hostnames: ['*.test', w.x.test], rules: [{{{ONE}}}]}}"
    );
    cluster.add("HTTPRoute", "a/web", &spec);

    let output = cluster.reconcile();

    assert_eq!(
        ["y.test", "w.x.test", "v.x.test"].map(|host| output.get(&format!("http://{host}/"))),
        ["a/one", "404", "404"]
    );
}

#[test]
fn filters_weights_and_timeouts_are_converted() {
    let mut cluster = cluster_with_gateway();
    let rules = "[
        {matches: [{path: {value: /old}}],
         filters: [{type: RequestRedirect, requestRedirect: {scheme: https, port: 8443,
                    path: {type: ReplaceFullPath, replaceFullPath: /new}}}]},
        {matches: [{method: PUT, headers: [{name: X-A, value: '1'}, {name: x-a, value: '2'}],
                    queryParams: [{type: RegularExpression, name: Q, value: 'a+'}]}],
         timeouts: {request: 1m30s, backendRequest: 0s},
         filters: [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: a, value: b}], remove: [c]}},
                   {type: URLRewrite, urlRewrite: {hostname: y.test,
                    path: {type: ReplacePrefixMatch, replacePrefixMatch: /v2}}}],
         backendRefs: [{name: one, port: 80, weight: 0},
                       {name: two, port: 80, filters: [{type: ResponseHeaderModifier,
                        responseHeaderModifier: {add: [{name: d, value: e}]}}]}]}]";
    cluster.add("HTTPRoute", "a/web", &with_rules(rules));

    let expected = "[
        {owner: HTTPRoute/a/web, match: {path: {prefix: /old}},
         redirect: {statusCode: 302, scheme: https, port: 8443, path: {replaceFullPath: /new}}},
        {owner: HTTPRoute/a/web,
         match: {path: {prefix: /}, method: PUT, headers: [{name: x-a, value: {exact: '1'}}],
                 query: [{name: Q, value: {regex: 'a+'}}]},
         timeouts: {requestMillis: 90000, backendRequestMillis: 0},
         requestHeaders: {set: [{name: a, value: b}], remove: [c]},
         rewrite: {hostname: y.test, path: {replacePrefixMatch: /v2}},
         backends: [{weight: 0, service: {namespace: a, name: one, port: 80}},
                    {weight: 1, service: {namespace: a, name: two, port: 80},
                     responseHeaders: {add: [{name: d, value: e}]}}]}]";
    assert_eq!(json!(cluster.reconcile().virtual_hosts[0].routes), yaml(expected));
}

#[test]
fn regex_path_ranks_between_exact_and_prefix() {
    let mut cluster = cluster_with_gateway();
    let rules = "[{matches: [{path: {value: /a/b}}], backendRefs: [{name: one, port: 80}]},
        {matches: [{path: {type: RegularExpression, value: '/a/.'}}], backendRefs: [{name: two, port: 80}]},
        {matches: [{path: {type: Exact, value: /a/c}}], backendRefs: [{name: three, port: 80}]}]";
    cluster.add("HTTPRoute", "a/web", &with_rules(rules));

    let output = cluster.reconcile();

    assert_eq!(
        ["/a/b/c", "/a/b", "/a/c"].map(|path| output.get(&format!("http://x{path}"))),
        ["a/one", "a/two", "a/three"]
    );
}

#[test]
fn invalid_backend_fails_only_its_share() {
    for (backend, reason) in [
        ("name: missing, port: 80", "BackendNotFound"),
        ("name: one, port: 81", "BackendNotFound"),
        ("name: one, kind: Bucket, group: a.test", "InvalidKind"),
        ("name: external, port: 80", "InvalidKind"),
        ("name: one, port: 80, filters: [{type: ExtensionRef}]", "InvalidKind"),
        ("name: sql, port: 80", "UnsupportedProtocol"),
        ("name: missing, namespace: b, port: 80", "RefNotPermitted"),
    ] {
        let mut cluster = cluster_with_gateway();
        cluster.add("Service", "a/external", "{type: ExternalName, externalName: example.com, ports: [{port: 80}]}");
        cluster.add("Service", "a/sql", "{ports: [{port: 80, appProtocol: mysql}]}");
        cluster.add(
            "HTTPRoute",
            "a/web",
            &with_rules(&format!("[{{backendRefs: [{{{backend}, weight: 3}}, {{name: two, port: 80}}]}}]")),
        );

        let output = cluster.reconcile();

        let backends = &output.virtual_hosts[0].routes[0].backends;
        assert_eq!(
            backends.iter().map(|backend| (backend.weight, backend.service.is_some())).collect::<Vec<_>>(),
            [(3, false), (1, true)]
        );
        assert_eq!(
            cluster.route_conditions("a/web"),
            ["Accepted=True/Accepted", &format!("ResolvedRefs=False/{reason}")]
        );
    }
}

#[test]
fn reference_grant_must_match_in_every_field() {
    let grant = yaml(
        "{from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: a}], to: [{group: '', kind: Service, name: one}]}",
    );
    for (name, pointer, value, expected) in [
        ("b/grant", "/to/0/name", "one", "b/one"),
        ("a/grant", "/to/0/name", "one", "500"),
        ("c/grant", "/to/0/name", "one", "500"),
        ("b/grant", "/to/0/name", "two", "500"),
        ("b/grant", "/to/0/kind", "Secret", "500"),
        ("b/grant", "/to/0/group", "a.test", "500"),
        ("b/grant", "/from/0/kind", "GRPCRoute", "500"),
        ("b/grant", "/from/0/group", "", "500"),
        ("b/grant", "/from/0/namespace", "c", "500"),
    ] {
        let mut cluster = cluster_with_gateway();
        cluster.add("HTTPRoute", "a/web", &with_rules("[{backendRefs: [{namespace: b, name: one, port: 80}]}]"));
        *cluster.add("ReferenceGrant", name, &grant.to_string())["spec"].pointer_mut(pointer).unwrap() = value.into();

        assert_eq!(cluster.reconcile().get("http://x/"), expected, "{name} {pointer}");
    }
}

#[test]
fn invalid_rule_responds_with_500_and_is_reported() {
    for (field, message) in [
        ("filters: [{type: ExternalAuth}]", "the filter ExternalAuth is not supported"),
        ("filters: [{type: CORS}, {type: CORS}]", "the filter CORS is repeated"),
        ("filters: [{type: CORS, cors: {privateNetwork: true}}]", "cors.privateNetwork is not supported"),
        ("filters: [{type: RequestMirror, requestMirror: {percent: 101}}]", "invalid mirror fraction 101/100"),
        ("hedge: {attempts: 2}", "rule.hedge is not supported"),
        ("retry: {attempts: 33}", "retry.attempts must be 0 to 32"),
        ("retry: {codes: [200]}", "the status 200 cannot be retried"),
        ("sessionPersistence: {type: Header}", "the session persistence type Header is not supported"),
        ("sessionPersistence: {idleTimeout: 1m}", "sessionPersistence.idleTimeout is not supported"),
        ("sessionPersistence: {sessionName: 'a;b'}", "invalid sessionName \"a;b\""),
        (
            "sessionPersistence: {absoluteTimeout: 1m}",
            "absoluteTimeout and the lifetimeType Permanent require each other",
        ),
        ("timeouts: {request: soon}", "invalid timeout \"soon\""),
        (
            "filters: [{type: URLRewrite}, {type: RequestRedirect}]",
            "RequestRedirect cannot be combined with URLRewrite",
        ),
        (
            "filters: [{type: RequestHeaderModifier, requestHeaderModifier: {remove: [Upgrade]}}]",
            "the header upgrade cannot be modified",
        ),
        (
            "backendRefs: [{name: one, port: 80, filters: [{type: URLRewrite}]}]",
            "the filter URLRewrite is not supported on a backendRef",
        ),
        ("backendRefs: [{name: one, port: 80, tls: {}}]", "backendRefs.tls is not supported"),
    ] {
        let mut cluster = cluster_with_gateway();
        cluster.add(
            "HTTPRoute",
            "a/web",
            &with_rules(&format!("[{{{ONE}}}, {{matches: [{{path: {{value: /admin}}}}], {field}}}]")),
        );

        let output = cluster.reconcile();

        assert_eq!([output.get("http://x/"), output.get("http://x/admin")], ["a/one", "500"]);
        assert_eq!(cluster.route_conditions("a/web")[2], "PartiallyInvalid=True/UnsupportedValue");
        let condition = &cluster.get("HTTPRoute", "a/web")["status"]["parents"][0]["conditions"][2];
        assert_eq!(condition["message"], format!("Dropped Rule spec.rules[1]: {message}"));
    }
}

#[test]
fn route_without_a_valid_rule_is_not_accepted() {
    let mut cluster = cluster_with_gateway();
    cluster.add("HTTPRoute", "a/regex", &with_rules("[{matches: [{path: {type: RegularExpression, value: '('}}]}]"));
    cluster.add("HTTPRoute", "a/retry", &with_rules("[{retry: {backoff: soon}}]"));
    cluster.add("HTTPRoute", "a/field", &with_rules("[{}]"))["spec"]["useDefaultGateways"] = "All".into();

    assert_eq!(cluster.reconcile().get("http://x/"), "404");
    for name in ["a/regex", "a/retry", "a/field"] {
        assert_eq!(
            cluster.route_conditions(name),
            ["Accepted=False/UnsupportedValue", "ResolvedRefs=True/ResolvedRefs"]
        );
    }
}

#[test]
fn extension_filter_is_never_skipped() {
    let mut cluster = cluster_with_gateway();
    let rules = format!("[{{{ONE}, filters: [{{type: ExtensionRef, extensionRef: {{kind: Auth, name: login}}}}]}}]");
    cluster.add("HTTPRoute", "a/web", &with_rules(&rules));

    assert_eq!(cluster.reconcile().get("http://x/"), "500");
    assert_eq!(cluster.route_conditions("a/web"), ["Accepted=True/Accepted", "ResolvedRefs=False/InvalidKind"]);
}

#[test]
fn other_controllers_parent_statuses_are_preserved() {
    let mut cluster = cluster_with_gateway();
    let foreign =
        yaml("{controllerName: a.test/b, parentRef: {name: theirs}, conditions: [{type: Accepted}], extra: 1}");
    cluster.add(
        "HTTPRoute",
        "a/web",
        "{parentRefs: [{name: gw}, {name: theirs}, {name: gw, kind: Service}], rules: [{}]}",
    );
    cluster.reconcile();
    let parents = cluster.get("HTTPRoute", "a/web")["status"]["parents"].as_array_mut().unwrap();
    parents.push(foreign.clone());
    let both = json!(parents);

    cluster.reconcile();
    assert_eq!(cluster.get("HTTPRoute", "a/web")["status"]["parents"], both);

    cluster.remove("Gateway", "a/gw");
    cluster.reconcile();
    assert_eq!(cluster.get("HTTPRoute", "a/web")["status"]["parents"], json!([foreign]));
}

#[test]
fn grpc_methods_become_paths_with_http2_backends() {
    let mut cluster = cluster_with_gateway();
    let rules = "[{matches: [{method: {method: Get}}], backendRefs: [{name: one, port: 80}]},
        {matches: [{method: {service: shop.Cart}}], backendRefs: [{name: two, port: 80}]},
        {matches: [{method: {service: shop.Cart, method: Add}},
                   {method: {type: RegularExpression, service: '^x|y$', method: '^Put.*$'}}],
         backendRefs: [{name: three, port: 80}]}]";
    cluster.add("GRPCRoute", "a/rpc", &with_rules(rules));

    let output = cluster.reconcile();

    let paths = ["/other/Get", "/shop.Cart/Get", "/shop.Cart/Add", "/y/PutAll", "/shop.Carts/Add"];
    assert_eq!(
        paths.map(|path| output.get(&format!("http://x{path}"))),
        ["a/one", "a/two", "a/three", "a/three", "404"]
    );
    let mut services = output.virtual_hosts[0].routes.iter().flat_map(|route| &route.backends[0].service);
    assert!(services.all(|service| service.protocol == BackendProtocol::H2c));
}
