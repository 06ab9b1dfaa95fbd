//! Serving Spin applications: routes, headers, per-component settings and service chaining.

use super::{archives::wasm_image, *};

const MANIFEST: &str = r#"
spin_manifest_version = 2
application.name = "shop"
variables.backend = { default = "back" }

[[trigger.http]]
route = "/..."
component = "front"

[[trigger.http]]
route = "/headers/:id/..."
component = "back"

[[trigger.http]]
route = "/env/ROUTED"
component = "back"

[[trigger.http]]
route = { private = true }
component = "secret"

[[trigger.http]]
route = "/moved"
static_response = { status_code = 302, headers = { location = "/" } }

[[trigger.http]]
route = "/cgi"
component = "cgi"
executor = { type = "wagi", argv = "cgi cat /response" }

[component.front]
source = "probe.wasm"
environment = { ROLE = "front" }
files = [{ source = "public", destination = "/" }]
allowed_outbound_hosts = ["http://{{ backend }}.spin.internal", "http://front.spin.internal", "http://self.alt"]

[component.back]
source = "probe.wasm"
environment = { ROLE = "back", ROUTED = "to back" }

[component.secret]
source = "probe.wasm"

[component.cgi]
source = "cgi.wasm"
files = [{ source = "cgi", destination = "/" }]
"#;

/// Starts the application with the container variables `env`.
async fn start(env: &[(&str, &str)]) -> (Node, SocketAddr, Vec<StartEvent>) {
    let node = Node::start().await;
    let guest = |name| std::fs::read(guest_file(name)).expect("a guest");
    let files: [(&str, &[u8]); 5] = [
        ("spin.toml", MANIFEST.as_bytes()),
        ("probe.wasm", &guest("probe-http")),
        ("cgi.wasm", &guest("probe-p1")),
        ("public/index.html", b"welcome"),
        ("cgi/response", b"Status: 201\n\ncreated"),
    ];
    let image = wasm_image(&node, "shop", &files).await;
    let (sandbox, ip) = node.sandbox("shop").await;

    let envs =
        env.iter().map(|(key, value)| v1::KeyValue { key: (*key).to_owned(), value: (*value).to_owned() }).collect();
    let config = v1::ContainerConfig { command: vec!["/".to_owned()], envs, ..container("shop", &image, &[]) };
    let id = node.create(&sandbox, config).await.expect("creation succeeds");
    let events = node.start_container(&id).await.expect("start succeeds");
    (node, SocketAddr::new(ip, 80), events)
}

async fn assert_responses(address: SocketAddr, cases: &[(&str, u16, &str)]) {
    for (path, status, text) in cases {
        let response = get(address, path).await.expect("a response");
        assert!(response.0 == *status && response.1.contains(text), "{path}: {response:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_select_components_with_their_own_files_and_environment() {
    let (_node, address, events) = start(&[("SHARED", "by all"), ("SPIN_VARIABLE_BACKEND", "back")]).await;

    assert_eq!(events.iter().map(|event| event.message.as_str()).collect::<Vec<_>>(), ["Serving HTTP on port 80"]);
    assert_eq!(get(address, "/env/SPIN_VARIABLE_BACKEND").await, Some((200, String::new())));
    let cases = [
        ("/env/ROLE", 200, "front"),
        ("/env/SHARED", 200, "by all"),
        ("/env/ROUTED", 200, "to back"),
        ("/cat/index.html", 200, "welcome"),
        ("/cat/spin.toml", 404, ""),
        ("/headers/7/a/b?c", 200, "spin-path-info: /a/b\n"),
        ("/headers/7/a/b?c", 200, "spin-full-url: http://pod/headers/7/a/b?c\n"),
        ("/headers/7/a/b?c", 200, "spin-path-match-id: 7\n"),
        ("/moved", 302, ""),
        ("/cgi", 201, "created"),
        ("/.well-known/spin/health", 200, "OK"),
    ];
    assert_responses(address, &cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn components_reach_only_their_allowed_hosts() {
    let (_node, address, _) = start(&[]).await;
    let deep = format!("{}/", "/fetch/http/front.spin.internal".repeat(20));

    let cases = [
        ("/fetch/http/back.spin.internal/env/ROLE", 200, "back"),
        ("/fetch/http/back.spin.internal/cat/index.html", 404, ""),
        ("/fetch/http/self.alt/env/ROUTED", 200, "to back"),
        ("/fetch/http//env/ROUTED", 200, "to back"),
        ("/fetch/http/secret.spin.internal/", 502, "HttpRequestDenied"),
        (&format!("/fetch/http/{}/", address.ip()), 502, "HttpRequestDenied"),
        ("/fetch/http/back.spin.internal/fetch/http/front.spin.internal/", 502, "HttpRequestDenied"),
        (&deep, 502, "LoopDetected"),
    ];
    assert_responses(address, &cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn variables_apply_to_allowed_hosts() {
    let (_node, address, _) = start(&[("SPIN_VARIABLE_BACKEND", "secret")]).await;

    let cases = [
        ("/fetch/http/secret.spin.internal/", 200, "probe"),
        ("/fetch/http/back.spin.internal/", 502, "HttpRequestDenied"),
    ];
    assert_responses(address, &cases).await;
}
