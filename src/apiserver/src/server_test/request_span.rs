//! The tracing span around each request.

use std::fs::{self, File};

use tracing_subscriber::fmt::format::FmtSpan;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn span_identifies_request_and_omits_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");

    // Global, because callsite interest is cached per process and other tests send requests concurrently.
    tracing_subscriber::fmt()
        .with_env_filter("apiserver::chain=info")
        .with_span_events(FmtSpan::CLOSE)
        .with_ansi(false)
        .with_writer(Arc::new(File::create(&path).unwrap()))
        .init();
    let cluster = Cluster::start().await;

    let request = Request::get(format!("{CONFIG_MAPS}/traced%0Aname?key=hunter2"))
        .header(header::AUTHORIZATION, "Bearer hunter2")
        .body(Body::empty())
        .unwrap();
    assert_eq!(cluster.send(&admin(), request).await.status(), StatusCode::NOT_FOUND);

    let log = fs::read_to_string(&path).unwrap();
    let expected = r#"request{verb="get" resource="configmaps" namespace="default" name="traced\nname" user="admin"}"#;
    assert!(log.contains(expected), "{log}");
    assert!(!log.contains("hunter2"), "{log}");
    cluster.stop().await;
}
