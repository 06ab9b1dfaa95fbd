//! Queueing, timeouts, cancellation and host resource limits of HTTP components.

use futures::{StreamExt, future::join_all, stream};

use super::*;

/// An HTTP component that is running in its own Pod.
pub(super) struct Web {
    pub node: Node,
    pub id: String,
    pub address: SocketAddr,
}

impl Web {
    /// Starts `guest` with a memory limit in MiB, where 0 is none, and Pod annotations.
    pub async fn start(guest: &str, memory_mib: i64, annotations: &[(&str, &str)]) -> Self {
        let node = Node::start().await;
        let image = node.image(guest).await;
        let mut pod = node.sandbox_config("web");
        pod.annotations.extend(annotations.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        let sandbox = node.run_sandbox(pod).await.expect("a sandbox");
        let ip = node.sandbox_status(&sandbox).await.expect("a status").network.expect("a network").ip;

        let resources = v1::LinuxContainerResources { memory_limit_in_bytes: memory_mib << 20, ..Default::default() };
        let id = node.run(&sandbox, with_resources(container("web", &image, &[]), resources)).await;
        Self { node, id, address: SocketAddr::new(ip.parse().expect("an IP"), 8080) }
    }

    pub async fn status_of(&self, path: &str) -> Option<u16> {
        get(self.address, path).await.map(|(status, _)| status)
    }

    /// Sends `request` and returns the raw response.
    pub async fn exchange(&self, request: &str) -> String {
        let mut stream = self.send(request);
        let mut response = String::new();
        let read = tokio::task::spawn_blocking(move || stream.read_to_string(&mut response).map(|_| response));
        read.await.expect("no panic").expect("a response")
    }

    pub async fn post(&self, path: &str, body: &str) -> String {
        let length = body.len();
        self.exchange(&format!(
            "POST {path} HTTP/1.1\r\nhost: pod\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n{body}"
        ))
        .await
    }

    pub fn send(&self, request: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).expect("a connection");
        stream.set_read_timeout(Some(DEADLINE)).and_then(|()| stream.write_all(request.as_bytes())).expect("a request");
        stream
    }

    /// Sends a request, and waits until the guest computes. The request is already in flight while it has no instance.
    async fn start_spinning(&self, milliseconds: u32) -> TcpStream {
        let client = self.send(&format!("GET /log-and-spin/{milliseconds} HTTP/1.1\r\nhost: pod\r\n\r\n"));
        until("the guest runs", || async { self.log().await.contains("spinning").then_some(()) }).await;
        client
    }

    pub async fn failures(&self, reason: &str) -> u64 {
        let labels = ["web", "default", "web", reason];
        self.node.metric(&self.id, "container_wasm_http_request_failures_total", &labels).await
    }

    pub async fn wait_for_in_flight(&self, requests: u64) {
        let in_flight =
            || self.node.metric(&self.id, "container_wasm_http_requests_in_flight", &["web", "default", "web"]);
        until("the requests in flight", || async { (in_flight().await == requests).then_some(()) }).await;
    }

    async fn wait_until_empty(&self) {
        until("all memory is released", || async { (self.node.memory_of(&self.id).await == 0).then_some(()) }).await;
    }

    pub async fn log(&self) -> String {
        self.node.log(&self.node.status(&self.id).await.expect("a status")).join("\n")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn burst_queues_within_the_memory_limit() {
    let web = Web::start("probe-http", 32, &[]).await;

    for (path, requests) in [("/hold/10", 200), ("/hold/22", 40)] {
        let statuses = join_all((0..requests).map(|_| web.status_of(path))).await;
        assert_eq!(statuses, vec![Some(200); requests], "{path}: {}", web.log().await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn probe_is_not_counted_and_keeps_no_instance() {
    let web = Web::start("probe-http", 0, &[(pod_annotations::REQUESTS_PER_INSTANCE.key, "100")]).await;
    let probe = "GET /count HTTP/1.0\r\nuser-agent: kube-probe/1.36\r\n\r\n";

    for _ in 0..2 {
        assert!(web.exchange(probe).await.ends_with("\r\n1\n"));
        web.wait_for_in_flight(0).await;
    }
    assert_eq!(web.status_of("/").await, Some(200));

    let labels = ["web", "default", "web"];
    assert_eq!(web.node.metric(&web.id, "container_wasm_http_requests_total", &labels).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn server_errors_are_those_that_the_guest_returns_to_clients() {
    let web = Web::start("probe-http", 0, &[]).await;

    for (path, code) in [("/status/500", 500), ("/status/503", 503), ("/status/404", 404), ("/trap", 500)] {
        assert_eq!(web.status_of(path).await, Some(code));
    }
    assert!(web.exchange("GET /status/500 HTTP/1.0\r\nuser-agent: kube-probe/1.36\r\n\r\n").await.contains(" 500 "));

    let labels = ["web", "default", "web"];
    assert_eq!(web.node.metric(&web.id, "container_wasm_http_server_errors_total", &labels).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_fails_only_its_own_request() {
    let web = Web::start("probe-http", 0, &[(pod_annotations::REQUEST_TIMEOUT_SECONDS.key, "1")]).await;

    let statuses = join_all(["/sleep/60000", "/spin/60000", "/spin-after"].map(|path| web.status_of(path))).await;

    assert_eq!(statuses, [Some(504), Some(504), Some(200)]);
    web.wait_until_empty().await;
    assert_eq!(web.failures("timeout").await, 3);
    assert!(web.log().await.contains("request failed: no response within 1s"));
    assert_eq!(web.status_of("/").await, Some(200));
}

#[tokio::test(flavor = "multi_thread")]
async fn disconnect_cancels_a_computing_guest() {
    let web = Web::start("probe-http", 0, &[(pod_annotations::REQUEST_TIMEOUT_SECONDS.key, "0")]).await;
    let client = web.start_spinning(600_000).await;

    drop(client);

    web.wait_until_empty().await;
    assert_eq!(web.failures("cancelled").await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_finishes_within_the_grace_period_after_a_disconnect() {
    let web = Web::start("probe-http", 0, &[(pod_annotations::DISCONNECT_GRACE_SECONDS.key, "600")]).await;
    let client = web.start_spinning(5000).await;

    drop(client);

    web.wait_until_empty().await;
    assert_eq!(web.failures("cancelled").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn half_closed_client_gets_its_response() {
    let web = Web::start("probe-http", 0, &[]).await;
    let mut client = web.send("GET /sleep/50 HTTP/1.1\r\nhost: pod\r\n\r\n");

    let mut response = String::new();
    client.shutdown(std::net::Shutdown::Write).and_then(|()| client.read_to_string(&mut response)).expect("a response");

    assert!(response.ends_with("slept\n"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn body_of_a_head_response_is_discarded_without_a_write_error() {
    let web = Web::start("probe-http", 0, &[]).await;

    let response = web.exchange("HEAD /write-or-trap HTTP/1.1\r\nhost: pod\r\nconnection: close\r\n\r\n").await;

    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("\r\n\r\n"), "{response}");
    web.wait_for_in_flight(0).await;
    assert_eq!(web.failures("trap").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn content_length_may_be_repeated_but_not_contradicted() {
    let web = Web::start("probe-http", 0, &[]).await;

    assert_eq!(get(web.address, "/append-length/5").await, Some((200, "[true, true] 1".to_owned())));
    assert_eq!(get(web.address, "/append-length/6").await, Some((200, "[true, false] 1".to_owned())));
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_host_header_gets_400() {
    let web = Web::start("probe-http", 0, &[]).await;

    let response = web.exchange("GET / HTTP/1.1\r\nhost: a b\r\nconnection: close\r\n\r\n").await;

    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn leaked_host_resources_fail_their_request() {
    let web = Web::start("probe-http", 16, &[]).await;

    assert_eq!(web.status_of("/leak-headers").await, Some(500));
    assert_eq!(web.failures("out_of_memory").await, 1);
    assert_eq!(web.status_of("/leak-files").await, Some(500));
    assert!(web.log().await.contains("more than 2048 open files"), "{}", web.log().await);
    web.wait_until_empty().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_reuse_falls_back_to_new_instances() {
    let web = Web::start("probe-http", 0, &[(pod_annotations::REQUESTS_PER_INSTANCE.key, "100")]).await;

    for body in ["one", "two", "three", "four"] {
        let response = web.post("/once", body).await;
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with(body), "{response}");
        web.wait_for_in_flight(0).await;
    }

    assert_eq!(web.failures("no_response").await, 1);
    assert!(web.log().await.contains("each request now gets a new instance"));
}

#[tokio::test(flavor = "multi_thread")]
async fn faulty_requests_under_load_affect_no_others() {
    let check = async |guest| {
        // `/leak` must reach the memory limit before the timeout, also on a host that starves the guests' threads.
        let web = &Web::start(guest, 64, &[(pod_annotations::REQUEST_TIMEOUT_SECONDS.key, "20")]).await;
        let request = |index: usize| async move {
            match (index % 100, index / 100 % 4) {
                (50, 0) => assert_eq!(web.status_of("/trap").await, Some(500)),
                (50, 1) => assert_eq!(web.status_of("/sleep/60000").await, Some(504)),
                (50, 2) => assert_eq!(web.status_of("/leak").await, Some(500)),
                (50, _) => {
                    let abandoned = web.send("GET /sleep/60000 HTTP/1.1\r\nhost: pod\r\n\r\n");
                    drop(abandoned);
                }
                _ => assert_eq!(web.status_of("/").await, Some(200), "{guest}: {}", web.log().await),
            }
        };

        stream::iter(0..800).for_each_concurrent(16, request).await;

        web.wait_for_in_flight(0).await;
        web.wait_until_empty().await;
        assert_eq!((web.failures("trap").await, web.failures("out_of_memory").await), (2, 2), "{guest}");
        assert_eq!(web.node.status(&web.id).await.expect("a status").state(), ContainerState::ContainerRunning);
    };
    tokio::join!(check("probe-http"), check("probe-http-p3"));
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_instance_keeps_its_state_and_does_not_delay_a_stop() {
    let web = Web::start("probe-http", 0, &[(pod_annotations::REQUESTS_PER_INSTANCE.key, "100")]).await;
    assert_eq!(get(web.address, "/count").await, Some((200, "1\n".to_owned())));
    web.wait_for_in_flight(0).await;

    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(get(web.address, "/count").await, Some((200, "2\n".to_owned())));

    tokio::time::timeout(DEADLINE, web.node.stop(&web.id, 600)).await.expect("an idle instance is not in flight");
}
