//! Clients share a decoded object between a write's response and its watch event only if their bytes are equal.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn writes_respond_with_the_bytes_that_reads_return() {
    let cluster = Cluster::start().await;
    let response = async |method: &str, path: &str, media: &str, body: &Value| {
        let request = Request::builder().method(method).uri(path).header(header::CONTENT_TYPE, media);
        let response = cluster.send(&admin(), request.body(Body::from(body.to_string())).unwrap()).await;
        assert!(response.status().is_success(), "{method} {path}: {}", response.status());
        response.into_body().collect().await.unwrap().to_bytes()
    };

    let (path, patch) = (format!("{CONFIG_MAPS}/a"), json!({"data": {"k": "changed"}}));
    for (method, target, media, body) in [
        ("POST", CONFIG_MAPS, "application/json", &config_map("a")),
        ("PATCH", &path, "application/merge-patch+json", &patch),
        // A no-op.
        ("PATCH", &path, "application/merge-patch+json", &patch),
        ("PUT", &path, "application/json", &config_map("a")),
    ] {
        let written = response(method, target, media, body).await;
        assert_eq!(written, response("GET", &path, "application/json", &Value::Null).await, "{method}");
    }
    cluster.stop().await;
}
