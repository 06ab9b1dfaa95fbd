//! WASI 0.3 commands and HTTP components.

use futures::future::join_all;

use super::{request_limits::Web, *};

#[tokio::test(flavor = "multi_thread")]
async fn command_logs_and_exits_with_its_code() {
    let node = Node::start().await;
    let image = node.image("probe-p3").await;
    let (sandbox, _) = node.sandbox("job").await;

    let status = node.run_to_completion(&sandbox, container("job", &image, &["hello", "200"])).await;

    assert_eq!((status.exit_code, node.log(&status)), (200, vec!["stdout hello".to_owned()]));
}

#[tokio::test(flavor = "multi_thread")]
async fn handler_streams_bodies_and_gets_a_new_instance_by_default() {
    let web = Web::start("probe-http-p3", 0, &[]).await;

    for _ in 0..2 {
        assert_eq!(get(web.address, "/count").await, Some((200, "1\n".to_owned())));
    }
    assert!(web.post("/echo", "through the host").await.ends_with("through the host\r\n0\r\n\r\n"));
    assert_eq!(web.status_of("/log").await, Some(200));
    assert_eq!(web.log().await, "stdout logged");
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_of_a_handler_fail_only_their_request() {
    let web = Web::start("probe-http-p3", 16, &[(pod_annotations::REQUEST_TIMEOUT_SECONDS.key, "2")]).await;

    for (path, status, reason) in [
        ("/trap", 500, "trap"),
        ("/error", 500, "no_response"),
        ("/leak", 500, "out_of_memory"),
        ("/spin", 504, "timeout"),
    ] {
        assert_eq!((web.status_of(path).await, web.failures(reason).await), (Some(status), 1), "{path}");
        assert_eq!(web.status_of("/").await, Some(200), "after {path}");
    }

    let body = get(web.address, "/trap-in-body").await.map(|(_, body)| body).unwrap_or_default();
    assert!(!body.ends_with("0\r\n\r\n"), "the chunked body is terminated: {body:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reused_instance_serves_requests_concurrently() {
    let web = Web::start("probe-http-p3", 0, &[(pod_annotations::REQUESTS_PER_INSTANCE.key, "100")]).await;

    // Each response needs all three requests in the same instance.
    let mut responses = Vec::new();
    for started in 1..=3 {
        responses.push(tokio::spawn(get(web.address, "/barrier/3")));
        if started < 3 {
            until("the request is running", || async { (web.log().await.lines().count() == started).then_some(()) })
                .await;
        }
    }

    for response in join_all(responses).await {
        assert_eq!(response.expect("no panic"), Some((200, "together\n".to_owned())));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn trap_in_a_shared_instance_retries_the_other_requests() {
    let web = Web::start("probe-http-p3", 0, &[(pod_annotations::REQUESTS_PER_INSTANCE.key, "100")]).await;
    let bystander = tokio::spawn(get(web.address, "/sleep/1000"));
    until("the request is running", || async { (web.node.memory_of(&web.id).await > 0).then_some(()) }).await;

    assert_eq!(web.status_of("/trap").await, Some(500));

    assert_eq!(bystander.await.expect("no panic"), Some((200, "slept\n".to_owned())));
}
