//! Allow-lists and deny-lists. The client is 127.0.0.1.

use super::{backends::Backend, *};

/// Serves `/admin` and `/@me` with these filters, and all other paths without any.
async fn proxy_with(backend: &Backend, filters: Value) -> Proxy {
    let restricted = |prefix: &str| {
        let mut route = web_route();
        route["match"] = json!({"path": {"prefix": prefix}});
        route["sourceFilters"] = filters.clone();
        route
    };
    let proxy = Proxy::to(&[backend.address]).await;
    proxy.apply(http_host(json!([restricted("/admin"), restricted("/@me"), web_route()]))).await;
    proxy
}

#[tokio::test]
async fn only_the_peer_ip_decides() {
    let backend = Backend::echo("a").await;
    for (filters, status) in [
        (json!([{"allow": ["127.0.0.1"]}]), "200"),
        (json!([{"deny": ["192.0.2.1"]}]), "200"),
        (json!([{"allow": ["192.0.2.1"]}]), "403"),
        (json!([{"allow": ["127.0.0.0/8"]}, {"deny": ["127.0.0.1"]}]), "403"),
    ] {
        let proxy = proxy_with(&backend, filters.clone()).await;

        let request = http::Request::builder().uri("/admin").header("x-forwarded-for", "192.0.2.1");
        let response = proxy.client().await.send(request.header("x-real-ip", "192.0.2.1"), "").await;

        assert_eq!(response.status().as_str(), status, "{filters}");
    }
}

#[tokio::test]
async fn other_spellings_of_a_restricted_path_are_rejected() {
    let backend = Backend::echo("a").await;
    let proxy = proxy_with(&backend, json!([{"allow": ["192.0.2.1"]}])).await;

    for path in [
        "//%61dmin/",
        "/admin%2fusers",
        "/%2Fadmin",
        "/.%2Fadmin",
        "/admin%5Cusers",
        "/admin;v=1/users",
        "/%40me",
        "/admin\\users",
        "/%2561dmin",
        "/a/%252e%252e/admin",
        "//host/admin",
        "/admin%3Fa",
    ] {
        assert_eq!(proxy.get(path).await.status(), 403, "{path}");
    }
    for path in ["/", "/administrator", "/public%2Fadmin", "/public;admin"] {
        assert_eq!(proxy.get(path).await.status(), 200, "{path}");
    }
}
