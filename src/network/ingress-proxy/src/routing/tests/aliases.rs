//! No spelling of a path reaches a restricted resource without the restriction.
//!
//! The models of backends share no code with the proxy. Each applies a fixed pipeline to the path that it receives.

use percent_encoding::percent_decode_str;

use super::*;
use crate::proxy::path::resolve_dot_segments;

/// The elements of generated paths. Most are names and separators, so that many paths lead to a restricted resource.
const SPELLINGS: &str = concat!(
    r"((/|/|/|/|/|/|//|%2F|%2f|%252F|\\|%5c|;x/|%3Bx/)",
    r"(admin|admin|admin|%61dmin|%2561dmin|public|public|%70ublic|@me|%40me|v1|v1|files|inner|x|\.|\.\.|%2e%2E|%252e%252e|;)){1,4}",
    r"(|||/|;x|%3Fx|%23x)",
);

/// Each is named after a server or a library that behaves like this.
const BACKENDS: [(&str, Model); 10] = [
    ("Express", |path| path.to_owned()),
    ("WSGI", decode),
    ("Go", |path| clean(&decode(path))),
    ("Tomcat", |path| clean(&decode(&drop_parameters(path)))),
    ("IIS", |path| clean(&decode(path).replace('\\', "/"))),
    ("ASP.NET", |path| path.split('/').map(|part| decode(part).replace('/', "%2F")).collect::<Vec<_>>().join("/")),
    ("Fastify", |path| decode(path.split(';').next().unwrap_or_default())),
    ("WHATWG URL", parse_url),
    ("nginx before Go", |path| clean(&decode(clean(&decode(path)).split(['?', '#']).next().unwrap_or_default()))),
    ("nginx before Tomcat", |path| clean(&decode(&drop_parameters(&clean(&decode(path)))))),
];

type Model = fn(&str) -> String;

fn decode(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into_owned()
}

fn clean(path: &str) -> String {
    let mut stack = Vec::new();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." {
            stack.pop();
        } else {
            stack.push(part);
        }
    }
    format!("/{}", stack.join("/"))
}

fn drop_parameters(path: &str) -> String {
    path.split('/').map(|part| part.split_once(';').map_or(part, |(name, _)| name)).collect::<Vec<_>>().join("/")
}

fn parse_url(path: &str) -> String {
    let base = url::Url::parse("http://base.test").expect("valid");
    base.join(path).map(|url| url.path().to_owned()).unwrap_or_default()
}

fn is_under(path: &str, prefix: &str) -> bool {
    format!("{path}/").starts_with(&format!("{prefix}/"))
}

/// The backend's resources that the routes of [`virtual_host`] protect.
fn is_protected(path: &str) -> bool {
    is_under(path, "/admin") && !is_under(path, "/admin/public") || is_under(path, "/@me")
}

fn service_route(service: &str, path: Value, mut fields: Value) -> ingress_config::Route {
    fields["match"] = json!({"path": path});
    if fields.get("backends").is_none() {
        fields["backends"] = json!([{"weight": 1, "service": {"namespace": "ns", "name": service, "port": 80}}]);
    }
    serde_json::from_value(fields).expect("a route")
}

fn virtual_host(restriction: &Value) -> Arc<VirtualHost> {
    let rewrite = |modifier: Value| json!({"rewrite": {"path": modifier}});
    let routes = [
        (json!({"prefix": "/admin/public"}), json!({})),
        (json!({"prefix": "/admin"}), restriction.clone()),
        (json!({"prefix": "/%40me"}), restriction.clone()),
        (json!({"prefix": "/v1"}), rewrite(json!({"replacePrefixMatch": "/"}))),
        (json!({"prefix": "/public"}), rewrite(json!({"replacePrefixMatch": "/admin/public"}))),
        (json!({"regex": "/files(.*)"}), rewrite(json!({"substitute": "/$1"}))),
        (json!({"prefix": "/"}), json!({})),
    ];
    compile(Host::Any, routes.into_iter().map(|(path, fields)| service_route("web", path, fields)).collect())
}

/// The path that the backend gets, if the request passes without any check.
fn unchecked_path(virtual_host: &VirtualHost, path: &str) -> Option<String> {
    let mut request = request("GET", &resolve_dot_segments(path), &[]);
    let admission = virtual_host.admit(&request, false).ok().filter(|admission| admission.policies().count() == 0)?;
    admission.route.rewrite.apply(&admission.route.matcher, &mut request).ok()?;
    Some(request.uri.path().to_owned())
}

#[test]
fn no_spelling_reaches_a_protected_resource_unchecked() {
    let virtual_hosts = [
        json!({"sourceFilters": [{"allow": ["192.0.2.1"]}]}),
        json!({"basicAuth": {"realm": "", "htpasswd": "a:{PLAIN}b"}}),
        json!({"externalAuth": {"url": "http://auth.test/"}}),
        json!({"requiresHttps": true}),
        json!({"backends": []}),
    ]
    .map(|restriction| virtual_host(&restriction));
    let config = ProptestConfig { cases: 5_000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() };
    let spellings = proptest::string::string_regex(SPELLINGS).expect("valid");
    let forwarded = std::cell::Cell::new(0);

    proptest!(config, |(path in spellings, index in 0..virtual_hosts.len())| {
        let path = if path.starts_with('/') { path } else { format!("/{path}") };
        if let Some(received) = unchecked_path(&virtual_hosts[index], &path) {
            forwarded.set(forwarded.get() + 1);
            for (name, model) in BACKENDS {
                prop_assert!(!is_protected(&model(&received)), "{} reads {} as {}", name, received, model(&received));
            }
        }
    });

    assert!(forwarded.get() > 1_500, "only {} requests were forwarded", forwarded.get());
}

#[test]
fn rewrite_is_restricted_only_by_routes_that_protect_its_target() {
    let private = || json!({"sourceFilters": [{"allow": []}]});
    let rewrite = |prefix: &str| json!({"path": {"replacePrefixMatch": prefix}});
    let mut private_rewrite = private();
    private_rewrite["rewrite"] = rewrite("/internal");
    let routes = vec![
        service_route("api", json!({"prefix": "/api/staff"}), private_rewrite),
        service_route("api", json!({"prefix": "/api"}), json!({"rewrite": rewrite("/")})),
        service_route("web", json!({"prefix": "/assets"}), json!({"rewrite": rewrite("/static")})),
        service_route("web", json!({"prefix": "/admin"}), private()),
        service_route("web", json!({"prefix": "/"}), private()),
    ];
    let virtual_host = compile(Host::Any, routes);

    for (path, expected) in [
        ("/api/admin", Some("/admin")),
        ("/api/internal/users", None),
        ("/assets/a.css", Some("/static/a.css")),
        ("/assets/%252e%252e/assets", None),
    ] {
        assert_eq!(unchecked_path(&virtual_host, path).as_deref(), expected, "{path}");
    }
}
