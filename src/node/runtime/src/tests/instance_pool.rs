//! The queue of a component that reuses its instances.

use futures::{StreamExt, future::join_all, stream};

use super::{request_limits::Web, *};

const REUSE: (&str, &str) = (pod_annotations::REQUESTS_PER_INSTANCE.key, "10000");

#[tokio::test(flavor = "multi_thread")]
async fn probe_uses_the_warm_instance() {
    let web = Web::start("probe-http", 0, &[REUSE]).await;
    assert_eq!(get(web.address, "/count").await, Some((200, "1\n".to_owned())));
    web.wait_for_in_flight(0).await;

    let response = web.exchange("GET /count HTTP/1.0\r\nuser-agent: kube-probe/1.36\r\n\r\n").await;

    assert!(response.ends_with("\r\n2\n"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_at_the_memory_limit_wait_for_the_loaded_instances() {
    // Three instances fit.
    let web = Web::start("probe-http", 48, &[REUSE]).await;
    let loads = async || {
        let responses: Vec<_> = stream::iter(0..96).map(|_| get(web.address, "/load/10")).buffered(16).collect().await;
        assert!(responses.iter().all(|response| matches!(response, Some((200, _)))), "{responses:?}");
        responses.iter().flatten().filter(|(_, count)| count == "1\n").count()
    };

    // The size of a loaded instance is not known at first.
    loads().await;

    let loads = loads().await;
    assert!(loads <= 3, "{loads} requests loaded the app");
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_and_endless_requests_do_not_block_others() {
    let web = Web::start("probe-http", 0, &[REUSE]).await;
    let cores = std::thread::available_parallelism().expect("the number of cores").get();
    let actions = std::iter::repeat_n("sleep", 100).chain(std::iter::repeat_n("spin", cores));
    let clients =
        Vec::from_iter(actions.map(|it| web.send(&format!("GET /{it}/600000 HTTP/1.1\r\nhost: pod\r\n\r\n"))));
    web.wait_for_in_flight(clients.len() as u64).await;

    assert_eq!(web.status_of("/").await, Some(200));
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_requests_join_a_running_p3_instance() {
    // Only one instance fits, and each response needs all requests in it.
    let web = Web::start("probe-http-p3", 2, &[REUSE]).await;

    let statuses = join_all((0..8).map(|_| web.status_of("/barrier/8"))).await;

    assert_eq!(statuses, [Some(200); 8]);
}
