//! Basic authentication.

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{Request, request::Builder};

use super::*;

/// The password is `open: sesame`. OpenSSL and libxcrypt computed the hashes.
const HTPASSWD: &str = "\
plain:{PLAIN}sesame
sha:{SHA}fBtsu5DoVBk1Q9oyOC7018In0LA=
apr1:$apr1$zOFNYP7W$2Us4PjOdhhdr0iBt7oZN2/
md5:$1$OdBkxQ7b$k4bsHDSE9KSEfTP0A4t1k0:comment
sha256:$5$rounds=1000$pepper$bjUQ/qZCw7jNWgBz1FwH61790n04IX6gI4lojEBug/0
sha512:$6$7IPaWWjWoJmyyvwq$.ntIEk0VldsPYafDmj4PDz7Q7WIc82N4fw7F/NWHYA1yDNTrkDI7sJmeco2BknpnYItOjF7fGkIcyUtNczj.q0
bcrypt:$2y$04$abcdefghijklmnopqrstuuLI5ZYefvaTAWJ5swj72N0TQyxmUyIh.
";

fn request(path: &str, credentials: &str) -> Builder {
    Request::get(path).header("authorization", format!("Basic {}", BASE64_STANDARD.encode(credentials)))
}

fn basic_auth() -> Value {
    json!({"realm": "the \"vault\"", "htpasswd": HTPASSWD})
}

#[tokio::test]
async fn every_hash_scheme_admits_only_its_password() {
    let proxy = Proxy::with_routes(json!([prefix_route("/", json!({"basicAuth": basic_auth()}))]), |_| {}).await;
    let mut client = proxy.client().await;

    for user in ["plain", "sha", "apr1", "md5", "sha256", "sha512", "bcrypt"] {
        let password = if user == "plain" { "sesame" } else { "open: sesame" };

        let admitted = client.send(request("/", &format!("{user}:{password}")), "").await;
        assert_eq!(admitted.status(), 200, "{user}");
        assert!(!admitted.headers().contains_key("got-authorization"));

        for wrong in [format!("{user}:{password}!"), format!("{user}:"), format!("{user}2:{password}")] {
            assert_eq!(client.send(request("/", &wrong), "").await.status(), 401, "{wrong}");
        }
    }
}

#[tokio::test]
async fn missing_or_malformed_credentials_get_a_challenge() {
    let proxy = Proxy::with_routes(json!([prefix_route("/", json!({"basicAuth": basic_auth()}))]), |_| {}).await;
    let with = |value: &str| Request::get("/").header("authorization", value);
    let repeated = request("/", "plain:sesame").header("authorization", "Basic YTpi");

    for request in
        [Request::get("/"), with("Basic"), with("Basic !"), with("Bearer YTpi"), request("/", "plain"), repeated]
    {
        let response = proxy.client().await.send(request, "").await;

        assert_eq!(response.status(), 401);
        assert_eq!(response.headers()["www-authenticate"], r#"Basic realm="the \"vault\"""#);
    }
}

#[tokio::test]
async fn changed_password_is_not_served_from_the_cache() {
    let routes = |htpasswd: &str| json!([prefix_route("/", json!({"basicAuth": {"realm": "", "htpasswd": htpasswd}}))]);
    let proxy = Proxy::with_routes(routes(HTPASSWD), |_| {}).await;
    assert_eq!(proxy.client().await.send(request("/", "bcrypt:open: sesame"), "").await.status(), 200);

    proxy.apply(http_host(routes(&format!("bcrypt:{}", bcrypt::hash("new", 4).expect("a valid cost"))))).await;

    assert_eq!(proxy.client().await.send(request("/", "bcrypt:open: sesame"), "").await.status(), 401);
    assert_eq!(proxy.client().await.send(request("/", "bcrypt:new"), "").await.status(), 200);
}

#[tokio::test]
async fn satisfy_any_accepts_an_allow_list_or_a_password() {
    let cases = [
        (true, json!([{"allow": ["127.0.0.1"]}]), [200, 200]),
        (true, json!([{"allow": ["192.0.2.1"]}]), [401, 200]),
        (true, json!([]), [401, 200]),
        (true, json!([{"allow": []}]), [403, 403]),
        (true, json!([{"allow": ["127.0.0.1"]}, {"deny": ["127.0.0.1"]}]), [403, 403]),
        (false, json!([{"allow": ["127.0.0.1"]}]), [401, 200]),
        (false, json!([{"allow": ["192.0.2.1"]}]), [403, 403]),
    ];
    let routes = cases.iter().enumerate().map(|(index, (satisfy_any, filters, _))| {
        let fields = json!({"basicAuth": basic_auth(), "satisfyAny": satisfy_any, "sourceFilters": filters});
        prefix_route(&format!("/{index}"), fields)
    });
    let proxy = Proxy::with_routes(routes.collect(), |_| {}).await;

    for (index, (_, _, expected)) in cases.iter().enumerate() {
        let path = format!("/{index}");
        let anonymous = proxy.get(&path).await;
        let known = proxy.client().await.send(request(&path, "plain:sesame"), "").await;

        assert_eq!([anonymous.status(), known.status()], *expected, "case {index}");
    }
}

#[tokio::test]
async fn other_spellings_and_rewrites_need_the_password_too() {
    let routes = json!([
        prefix_route("/admin/public", json!({})),
        prefix_route("/admin", json!({"basicAuth": basic_auth()})),
        prefix_route("/v1", json!({"rewrite": {"path": {"replacePrefixMatch": "/"}}})),
        prefix_route("/", json!({})),
    ]);
    let proxy = Proxy::with_routes(routes, |_| {}).await;

    for path in ["/admin%2Fa", "/admin//public", "/admin/%70ublic", "/v1/admin", "/v1/admin;a"] {
        assert_eq!(proxy.get(path).await.status(), 401, "{path}");
        assert_eq!(proxy.client().await.send(request(path, "plain:sesame"), "").await.status(), 200, "{path}");
    }
    for path in ["/admin/public//a%20b", "/v1/admin/public", "/v1/a"] {
        assert_eq!(proxy.get(path).await.status(), 200, "{path}");
    }
}
