//! Pulls from a registry that has a token service and redirects blob requests, as Docker Hub does.

use std::{
    fs,
    sync::atomic::{AtomicU32, Ordering},
};

use serde_json::json;

use super::{
    https::{HttpsServer, Response},
    trust::image_content,
};
use crate::cluster::Cluster;

/// The header for `user:right`.
const BASIC: &str = "Basic dXNlcjpyaWdodA==";

/// Serves blobs only to clients that send no credentials.
fn start_storage() -> HttpsServer {
    let content = image_content();
    HttpsServer::start(move |request| match content.get(&request.path) {
        Some(blob) if !request.headers.contains_key("authorization") => Response::ok(blob.clone()),
        _ => Response::error(400),
    })
}

/// A token expires once it has fetched a manifest.
fn start_registry(storage: &HttpsServer) -> HttpsServer {
    let (content, storage, current) = (image_content(), storage.url(), AtomicU32::new(0));
    HttpsServer::start(move |request| {
        let authorization = request.headers.get("authorization").map_or("", String::as_str);
        let token = current.load(Ordering::SeqCst).to_string();
        if request.path.starts_with("/token?") {
            let response = Response::json(&json!({"access_token": token}));
            return if authorization == BASIC { response } else { Response::error(401) };
        }
        if authorization != format!("Bearer {token}") {
            let headers = format!("www-authenticate: Bearer realm=\"https://{}/token\"\r\n", request.headers["host"]);
            return Response { headers, ..Response::error(401) };
        }

        if request.path.contains("/blobs/") {
            return Response { headers: format!("location: {storage}{}\r\n", request.path), ..Response::error(307) };
        }
        current.fetch_add(1, Ordering::SeqCst);
        content.get(&request.path).cloned().map_or(Response::error(404), Response::ok)
    })
}

#[test]
fn pull_renews_its_token_and_follows_redirects_without_it() {
    let storage = start_storage();
    let registry = start_registry(&storage);
    let ca_file = tempfile::NamedTempFile::new().expect("create file");
    fs::write(&ca_file, format!("{}{}", registry.certificate, storage.certificate)).expect("write certificates");
    let cluster = Cluster::up_with(&["--registry-ca", ca_file.path().to_str().expect("valid string")]);

    let server = format!("--docker-server={}", registry.address);
    cluster.kubectl(&[
        "create",
        "secret",
        "docker-registry",
        "pull",
        &server,
        "--docker-username=user",
        "--docker-password=right",
    ]);
    let container = json!({"name": "c", "image": format!("{}/app:v1", registry.address)});
    let spec = json!({"imagePullSecrets": [{"name": "pull"}], "containers": [container]});
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}).to_string());

    cluster.wait_for("condition=Ready", "pod/p");
    let failures = cluster.kubectl(&["get", "events", "--field-selector=reason=Failed", "-o=name"]);
    assert_eq!(failures, "", "the first pull must succeed");
}
