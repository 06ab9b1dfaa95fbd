//! Tests of the router against a stub API server. `web/test` covers the page and the streams in a browser.

use std::io;

use axum::body::{Body, to_bytes};
use component_base::entropy::SeededEntropy;
use http::{Request, Response, StatusCode};
use tower::{ServiceExt, service_fn};

use super::*;

const HOST: (&str, &str) = ("host", "127.0.0.1:8001");

fn token() -> Token {
    Token::generate(&SeededEntropy::new(1))
}

/// Echoes the request as an HTML page that also sets a cookie. Requests for `/unreachable` fail.
fn echo_client() -> kube::Client {
    let echo = service_fn(|request: Request<kube::client::Body>| async move {
        if request.uri() == "/unreachable" {
            return Err(io::Error::other("connection refused"));
        }

        let (head, body) = request.into_parts();
        let body = body.collect_bytes().await.expect("read the body");
        let text = format!("{} {} {:?} {}", head.method, head.uri, head.headers, String::from_utf8_lossy(&body));
        let response = Response::builder().status(201).header("content-type", "text/html").header("set-cookie", "a=b");
        Ok(response.body(Body::from(text)).expect("a valid response"))
    });
    kube::Client::new(echo, "default")
}

fn config(port: u16) -> Config {
    Config {
        port,
        client: echo_client(),
        session: Session {
            namespace: "shop".to_owned(),
            cluster: "edge".to_owned(),
            coracle_flags: " --site a".to_owned(),
            kubectl_flags: " --context a".to_owned(),
        },
        entropy: Arc::new(SeededEntropy::new(1)),
    }
}

async fn send(method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Response<String> {
    let request = Request::builder().method(method).uri(path);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let request = request.body(Body::from(body.to_owned())).expect("a valid request");

    let response = router(config(0), token()).oneshot(request).await.expect("a response");
    let (head, body) = response.into_parts();
    let body = to_bytes(body, usize::MAX).await.expect("read the body");
    Response::from_parts(head, String::from_utf8_lossy(&body).into_owned())
}

async fn send_with_token(method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Response<String> {
    let bearer = format!("Bearer {}", token().as_str());
    send(method, path, &[headers, &[("authorization", bearer.as_str())]].concat(), body).await
}

#[tokio::test]
async fn cluster_routes_need_the_token() {
    let truncated = format!("Bearer {}", &token().as_str()[1..]);
    let cookie = format!("token={}", token().as_str());
    for path in [
        "/session",
        "/workloads/Deployment/shop/app/data",
        "/workloads/Deployment/shop/app/app",
        "/live/health",
        "/live/sites",
        "/proxy",
        "/proxy/",
        "/proxy/api/v1/secrets",
        "/stream/api/v1/secrets?watch=1",
    ] {
        for credential in [
            ("accept", "*/*"),
            ("authorization", "Bearer "),
            ("authorization", truncated.as_str()),
            ("sec-websocket-protocol", "coracle.stream, token.wrong"),
            ("cookie", cookie.as_str()),
        ] {
            let response = send("GET", path, &[HOST, credential], "").await;
            assert_eq!(response.status(), StatusCode::UNAUTHORIZED, "{path} {credential:?}");
        }
    }

    let session = send_with_token("GET", "/session", &[HOST], "").await;
    let flags = json!({"coracle": " --site a", "kubectl": " --context a"});
    assert_eq!(*session.body(), json!({"namespace": "shop", "cluster": "edge", "flags": flags}).to_string());
}

#[tokio::test]
async fn only_loopback_host_names_are_served() {
    for host in ["127.0.0.1", "localhost:9000", "[::1]:9000", "[::1]"] {
        assert_eq!(send("GET", "/", &[("host", host)], "").await.status(), StatusCode::OK, "{host}");
    }

    for host in ["example.test:8001", "localhost.example.test", "127.0.0.1:1@example.test", ""] {
        for path in ["/", "/proxy/version"] {
            let response = send_with_token("GET", path, &[("host", host)], "").await;
            assert_eq!(response.status(), StatusCode::FORBIDDEN, "{host} {path}");
        }
    }
    assert_eq!(send("GET", "/", &[], "").await.status(), StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn cross_origin_requests_are_rejected_even_with_the_token() {
    for header in [
        ("origin", "http://127.0.0.1:8002"),
        ("origin", "https://127.0.0.1:8001"),
        ("origin", "null"),
        ("sec-fetch-site", "same-site"),
        ("sec-fetch-site", "cross-site"),
    ] {
        for (method, path) in
            [("DELETE", "/proxy/api"), ("OPTIONS", "/proxy/api"), ("GET", "/stream/api"), ("GET", "/")]
        {
            let response = send_with_token(method, path, &[HOST, header], "").await;
            assert_eq!(response.status(), StatusCode::FORBIDDEN, "{method} {path} {header:?}");
        }
    }

    let link = [HOST, ("sec-fetch-site", "cross-site"), ("sec-fetch-dest", "document")];
    assert_eq!(send("GET", "/", &link, "").await.status(), StatusCode::OK);
    assert_eq!(send_with_token("GET", "/proxy/api", &link, "").await.status(), StatusCode::FORBIDDEN);
}

#[tokio::test]
async fn proxy_forwards_no_header_but_the_content_type() {
    let headers = [HOST, ("origin", "http://127.0.0.1:8001"), ("content-type", "a/b"), ("impersonate-user", "root")];
    let response = send_with_token("PATCH", "/proxy/api/a%2Fb?c=%26", &headers, "patch").await;
    assert_eq!(response.status(), StatusCode::CREATED);
    assert_eq!(response.body(), r#"PATCH /api/a%2Fb?c=%26 {"content-type": "a/b"} patch"#);
}

#[tokio::test]
async fn proxied_html_is_not_renderable() {
    let response = send_with_token("GET", "/proxy/api", &[HOST], "").await;
    let headers = response.headers();
    assert_eq!(headers["content-type"], "application/octet-stream");
    assert_eq!(headers["x-content-type-options"], "nosniff");
    assert!(headers["content-security-policy"].as_bytes().ends_with(b"sandbox"));
    assert!(!headers.contains_key("set-cookie"));
}

#[tokio::test]
async fn unreachable_api_server_is_a_bad_gateway() {
    let response = send_with_token("GET", "/proxy/unreachable", &[HOST], "").await;
    assert_eq!(response.status(), StatusCode::BAD_GATEWAY);
    assert!(response.body().contains("failed to reach the API server: connection refused"), "{response:?}");
}

#[tokio::test]
async fn port_in_use_names_the_flag() {
    let first = Dashboard::bind(config(0)).await.expect("bind a free port");
    let address = first.listener.local_addr().expect("a bound address");
    assert!(address.ip().is_loopback());

    let error = Dashboard::bind(config(address.port())).await.err().expect("the port is in use");
    assert!(error.to_string().ends_with("choose another --port"), "{error}");
}
