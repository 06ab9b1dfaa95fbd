//! Seeded property tests.

use std::cmp::Reverse;

use proptest::{collection::vec, option, prelude::*, sample::select, test_runner::RngSeed};

use super::*;

const HOSTS: &[&str] = &["", "*.test", "*.x.test", "x.test", "w.x.test"];
const REQUEST_HOSTS: [&str; 6] = ["other", "y.test", "x.test", "v.x.test", "w.x.test", "u.w.x.test"];
const PATHS: &[&str] = &["/", "/a", "/a/b", "/ab"];
const FIELDS: &[(&str, &str)] = &[("p", "1"), ("q", "1")];

#[derive(Debug, Clone)]
struct ModelMatch {
    is_exact: bool,
    path: &'static str,
    method: Option<&'static str>,
    /// The numbers of leading entries of [`FIELDS`] that are required.
    headers: usize,
    query: usize,
}

#[derive(Debug, Clone)]
struct ModelRoute {
    created: i64,
    host: &'static str,
    rules: Vec<ModelMatch>,
}

fn model_route() -> impl Strategy<Value = ModelRoute> {
    let rule = (any::<bool>(), select(PATHS), option::weighted(0.3, Just("GET")), 0..3_usize, 0..3_usize)
        .prop_map(|(is_exact, path, method, headers, query)| ModelMatch { is_exact, path, method, headers, query });
    (0..3_i64, select(HOSTS), vec(rule, 1..4)).prop_map(|(created, host, rules)| ModelRoute { created, host, rules })
}

fn hostname_matches(pattern: &str, name: &str) -> bool {
    pattern.is_empty() || pattern == name || pattern.strip_prefix('*').is_some_and(|suffix| name.ends_with(suffix))
}

/// Selects a backend directly by the specification's precedence.
fn expected_backend(routes: &[ModelRoute], request: &Request<'_>) -> String {
    let mut matching = Vec::new();
    for (number, route) in routes.iter().enumerate().filter(|(_, route)| hostname_matches(route.host, request.host)) {
        for (index, rule) in route.rules.iter().enumerate() {
            if (if rule.is_exact { rule.path == request.path } else { has_prefix(request.path, rule.path) })
                && rule.method.is_none_or(|method| method == request.method)
                && rule.headers <= request.headers.len()
                && rule.query <= request.query.len()
            {
                let host = (route.host == request.host, route.host.len());
                let specificity =
                    (host, rule.is_exact, rule.path.len(), rule.method.is_some(), rule.headers, rule.query);
                matching.push((Reverse(specificity), route.created, number, index));
            }
        }
    }
    matching.iter().min().map_or("404".to_owned(), |(_, _, number, index)| format!("a/s{number}-{index}"))
}

fn add_model_route(cluster: &mut Cluster, number: usize, route: &ModelRoute) {
    let fields = |count: usize| -> Vec<Value> {
        FIELDS[..count].iter().map(|(name, value)| json!({"name": name, "value": value})).collect()
    };

    let mut rules = Vec::new();
    for (index, rule) in route.rules.iter().enumerate() {
        let service = format!("s{number}-{index}");
        cluster.add("Service", &format!("a/{service}"), "{ports: [{port: 80}]}");
        let path = json!({"type": if rule.is_exact { "Exact" } else { "PathPrefix" }, "value": rule.path});
        let matches = json!({"path": path, "method": rule.method, "headers": fields(rule.headers), "queryParams": fields(rule.query)});
        rules.push(json!({"matches": [matches], "backendRefs": [{"name": service, "port": 80}]}));
    }

    let spec = json!({"parentRefs": [{"name": "gw"}], "hostnames": hostnames(route.host), "rules": rules});
    cluster.insert("HTTPRoute", key(&format!("a/r{number}")), json!({"spec": spec}))["metadata"]["creationTimestamp"] =
        json!(Timestamp::from_second(route.created).unwrap());
}

fn hostnames(host: &str) -> Vec<&str> {
    [host].into_iter().filter(|host| !host.is_empty()).collect()
}

/// An Ingress, or a Gateway with one route.
#[derive(Debug, Clone)]
struct Site {
    is_ingress: bool,
    host: &'static str,
    /// Of a Gateway's route. An Ingress has a second rule for it.
    route_host: &'static str,
    path: &'static str,
    /// The Secret, of which `missing` does not exist.
    tls: Option<&'static str>,
}

fn site() -> impl Strategy<Value = Site> {
    (any::<bool>(), select(HOSTS), select(HOSTS), select(PATHS), option::of(select(&["tls", "missing"][..])))
        .prop_map(|(is_ingress, host, route_host, path, tls)| Site { is_ingress, host, route_host, path, tls })
}

fn add_site(cluster: &mut Cluster, namespace: &str, name: &str, site: &Site) {
    let qualified = format!("{namespace}/{name}");
    cluster.secret(&format!("{namespace}/tls"), usize::from(namespace == "b"));
    if site.is_ingress {
        let ingress = cluster.ingress(&qualified, &[(site.host, site.path, "one"), (site.route_host, "/a", "two")]);
        ingress["spec"]["tls"] = json!(site.tls.map(|secret| [json!({"secretName": secret})]));
        return;
    }

    let mut listeners = vec![json!({"name": "web", "port": 80, "protocol": "HTTP", "hostname": site.host})];
    listeners.extend(site.tls.map(|secret| {
        let tls = json!({"certificateRefs": [{"name": secret}]});
        json!({"name": "tls", "port": 443, "protocol": "HTTPS", "hostname": site.host, "tls": tls})
    }));
    cluster.gateway(&qualified, &json!(listeners).to_string());

    let rule = json!({"matches": [{"path": {"value": site.path}}], "backendRefs": [{"name": "three", "port": 80}]});
    let spec = json!({"parentRefs": [{"name": name}], "hostnames": hostnames(site.route_host), "rules": [rule]});
    cluster.insert("HTTPRoute", key(&qualified), json!({"spec": spec}));
}

fn requests() -> impl Iterator<Item = Request<'static>> {
    let targets = [80, 443].into_iter().flat_map(|port| REQUEST_HOSTS.map(|host| (port, host)));
    targets.flat_map(|(port, host)| PATHS.iter().map(move |path| Request { port, host, path, ..Request::default() }))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: RngSeed::Fixed(23), ..ProptestConfig::default() })]

    #[test]
    fn route_precedence_follows_the_specification(routes in vec(model_route(), 1..7)) {
        let mut cluster = Cluster::new();
        cluster.gateway("a/gw", "[{name: web, port: 80, protocol: HTTP}]");
        routes.iter().enumerate().for_each(|(number, route)| add_model_route(&mut cluster, number, route));

        let output = cluster.reconcile();

        for request in requests().filter(|request| request.port == 80) {
            for (method, headers, query) in [("GET", 2, 2), ("PUT", 2, 2), ("GET", 1, 2), ("GET", 2, 0), ("PUT", 0, 1)] {
                let request = Request { method, headers: &FIELDS[..headers], query: &FIELDS[..query], ..request };
                prop_assert_eq!(output.send(&request), expected_backend(&routes, &request), "{:?}", request);
            }
        }
    }

    /// Objects are read in the order of their names, so renaming them permutes the input.
    #[test]
    fn result_depends_on_age_and_not_on_input_order(
        sites in vec((site(), select(&["a", "b"][..])), 6),
        names in Just(["u", "v", "w", "x", "y", "z"]).prop_shuffle(),
    ) {
        let [sorted, shuffled] = [["u", "v", "w", "x", "y", "z"], names].map(|names| {
            let mut cluster = Cluster::new();
            sites.iter().zip(names).for_each(|((site, namespace), name)| add_site(&mut cluster, namespace, name, site));
            // The names themselves are in the result, so each is replaced by its site's position. The certificates are set aside,
            // because their Base64 may contain a name by chance.
            let rename = |virtual_host: &VirtualHost| {
                let mut json = json!(virtual_host);
                let certificates = json["certificates"].take().to_string();
                let renamed = names.iter().enumerate().fold(json.to_string(), |json, (index, name)| {
                    json.replace(&format!("/{name}\""), &format!("/{index}\"")).replace(&format!("/{name}/"), &format!("/{index}/"))
                });
                (renamed, certificates)
            };
            cluster.reconcile().virtual_hosts.iter().map(rename).collect::<BTreeSet<_>>()
        });

        prop_assert_eq!(sorted, shuffled);
    }

    #[test]
    fn newer_namespace_never_changes_a_named_host(owned in vec(site(), 1..4), newer in vec(site(), 1..5)) {
        let mut cluster = Cluster::new();
        owned.iter().enumerate().for_each(|(index, site)| add_site(&mut cluster, "b", &format!("s{index}"), site));
        let before = cluster.reconcile();

        newer.iter().enumerate().for_each(|(index, site)| add_site(&mut cluster, "a", &format!("s{index}"), site));
        let after = cluster.reconcile();

        for Request { port, host, .. } in requests() {
            let named = before.virtual_host(port, host).filter(|served| served.host != ingress_config::Host::Any);
            prop_assert!(named.is_none() || named == after.virtual_host(port, host), "{}:{}", host, port);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: RngSeed::Fixed(29), ..ProptestConfig::default() })]

    #[test]
    fn later_claims_of_older_objects_never_change_a_named_host(owned in vec(site(), 1..4), edited in vec(site(), 1..5)) {
        let mut cluster = Cluster::new();
        cluster.clock = 1000;
        owned.iter().enumerate().for_each(|(index, site)| add_site(&mut cluster, "b", &format!("s{index}"), site));
        let before = cluster.reconcile();

        cluster.clock = 100;
        edited.iter().enumerate().for_each(|(index, site)| add_site(&mut cluster, "a", &format!("s{index}"), site));
        let after = cluster.reconcile();

        for Request { port, host, .. } in requests() {
            let named = before.virtual_host(port, host).filter(|served| served.host != ingress_config::Host::Any);
            prop_assert!(named.is_none() || named == after.virtual_host(port, host), "{}:{}", host, port);
        }
    }
}
