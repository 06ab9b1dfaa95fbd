//! Cross-origin resource sharing.

use http::{Request, Response};

use super::*;

async fn proxy_with(cors: Value) -> Proxy {
    let private = json!({"cors": cors, "basicAuth": {"realm": "", "htpasswd": "a:{PLAIN}b"}});
    Proxy::with_routes(json!([prefix_route("/private", private), prefix_route("/", json!({"cors": cors}))]), |_| {})
        .await
}

async fn preflight(proxy: &Proxy, origin: &str) -> Response<String> {
    let request = Request::options("/private").header("origin", origin).header("access-control-request-method", "PUT");
    proxy.client().await.send(request.header("access-control-request-headers", "x-a, x-b"), "").await
}

/// The `Access-Control-*` headers without that prefix, sorted.
fn cors_headers(response: &Response<String>) -> Vec<String> {
    let headers = response.headers().iter().filter_map(|(name, value)| {
        Some(format!("{}: {}", name.as_str().strip_prefix("access-control-")?, value.to_str().ok()?))
    });
    let mut headers: Vec<_> = headers.collect();
    headers.sort_unstable();
    headers
}

#[tokio::test]
async fn only_listed_origins_get_the_headers_and_preflight_needs_no_credentials() {
    let proxy = proxy_with(json!({
        "allowOrigins": ["https://a.test", "https://*.b.test"],
        "allowMethods": ["GET", "PUT"],
        "allowHeaders": ["x-a"],
        "exposeHeaders": ["x-c", "x-d"],
        "allowCredentials": true,
        "maxAgeSeconds": 60,
    }))
    .await;
    let common = ["allow-credentials: true", "allow-origin: https://x.y.b.test", "expose-headers: x-c, x-d"];

    let allowed = preflight(&proxy, "https://x.y.b.test").await;
    assert_eq!(allowed.status(), 204);
    let expected = [common[0], "allow-headers: x-a", "allow-methods: GET, PUT", common[1], common[2], "max-age: 60"];
    assert_eq!(cors_headers(&allowed), expected);
    assert!(cors_headers(&preflight(&proxy, "https://ab.test").await).is_empty());

    for (path, status) in [("/", 200), ("/private", 401)] {
        for (origin, expected) in [("https://x.y.b.test", &common[..]), ("http://a.test", &[]), ("null", &[])] {
            let response = proxy.client().await.send(Request::options(path).header("origin", origin), "").await;

            assert_eq!(response.status(), status);
            assert_eq!(cors_headers(&response), expected);
            assert_eq!(response.headers()["vary"], "Origin");
        }
    }
}

#[tokio::test]
async fn wildcards_are_spelled_out_for_requests_with_credentials() {
    let requested = ["allow-headers: x-a, x-b", "allow-methods: PUT"];
    let mut cors = json!({"allowOrigins": ["*"], "allowMethods": ["*"], "allowHeaders": ["*"], "maxAgeSeconds": 5});

    let anonymous = preflight(&proxy_with(cors.clone()).await, "https://a.test:1").await;
    cors["allowCredentials"] = json!(true);
    let credentialed = preflight(&proxy_with(cors).await, "https://a.test:1").await;

    assert_eq!(cors_headers(&anonymous), [requested[0], requested[1], "allow-origin: *", "max-age: 5"]);
    assert_eq!(
        cors_headers(&credentialed),
        ["allow-credentials: true", requested[0], requested[1], "allow-origin: https://a.test:1", "max-age: 5"]
    );
}
