//! A failure in an HTTP component fails one request, not the container.

use super::*;

const FAILURES: &str = "container_wasm_http_request_failures_total";

async fn start_component(node: &Node) -> (String, SocketAddr) {
    let image = node.image("probe-http").await;
    let (sandbox, ip) = node.sandbox("web").await;
    (node.run(&sandbox, container("web", &image, &[])).await, SocketAddr::new(ip, 8080))
}

#[tokio::test(flavor = "multi_thread")]
async fn trap_or_exit_fails_only_its_own_request() {
    let node = Node::start().await;
    let (id, address) = start_component(&node).await;
    let mut upload = TcpStream::connect(address).expect("a connection");
    let head = "POST /echo HTTP/1.1\r\nhost: pod\r\nconnection: close\r\ncontent-length: 10\r\n\r\n";
    upload.write_all(format!("{head}first").as_bytes()).expect("half a request");
    until("the upload is running", || async { (node.memory_of(&id).await > 0).then_some(()) }).await;

    for path in ["/trap", "/exit/1", "/trap"] {
        assert_eq!(get(address, path).await.map(|(code, _)| code), Some(500), "{path}");
        assert_eq!(get(address, "/").await, Some((200, "probe\n".to_owned())), "after {path}");
    }

    let mut response = String::new();
    upload.write_all(b" half").and_then(|()| upload.read_to_string(&mut response)).expect("a response");
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("first half"), "{response}");
    assert_eq!(node.status(&id).await.expect("a status").state(), ContainerState::ContainerRunning);
    assert_eq!(node.metric(&id, FAILURES, &["web", "default", "web", "trap"]).await, 2);
    assert_eq!(node.metric(&id, FAILURES, &["web", "default", "web", "exit"]).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn backtraces_are_rate_limited_and_every_trap_is_counted() {
    let node = Node::start().await;
    let (id, address) = start_component(&node).await;

    for _ in 0..20 {
        assert_eq!(get(address, "/trap").await.map(|(code, _)| code), Some(500));
    }

    let log = node.log(&node.status(&id).await.expect("a status"));
    let count = |text: &str| log.iter().filter(|line| line.contains(text)).count();
    assert_eq!((count("stderr coracle: request failed"), count("wasm backtrace")), (5, 5), "{log:#?}");
    assert_eq!(node.metric(&id, FAILURES, &["web", "default", "web", "trap"]).await, 20);
}

#[tokio::test(flavor = "multi_thread")]
async fn trap_in_a_streamed_response_does_not_look_like_its_end() {
    let node = Node::start().await;
    let (_, address) = start_component(&node).await;

    // The connection may also close before the head is flushed.
    let body = get(address, "/trap-in-body").await.map(|(_, body)| body).unwrap_or_default();

    assert!(!body.ends_with("0\r\n\r\n"), "the chunked body is terminated: {body:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn component_that_cannot_be_instantiated_exits() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let (sandbox, ip) = node.sandbox("web").await;
    let address = SocketAddr::new(ip, 8080);
    let too_little = v1::LinuxContainerResources { memory_limit_in_bytes: 4096, ..Default::default() };
    let id = node.run(&sandbox, with_resources(container("web", &image, &[]), too_little)).await;

    assert_eq!(get(address, "/").await.map(|(code, _)| code), Some(500));

    let status = node.wait_for_exit(&id).await;
    assert_eq!((status.exit_code, status.reason.as_str()), (137, "OOMKilled"));
    node.run(&sandbox, container("next", &image, &[])).await;
    assert_eq!(get(address, "/").await.map(|(code, _)| code), Some(200), "the next container takes over the address");
}

impl Node {
    /// The value of one series of a container's CRI metrics. Without `labels`, any series matches.
    pub(super) async fn metric(&self, id: &str, name: &str, labels: &[&str]) -> u64 {
        let response = self.cri.runtime.clone().list_pod_sandbox_metrics(v1::ListPodSandboxMetricsRequest {}).await;
        let pods = response.expect("metrics").into_inner().pod_metrics;

        let containers = pods.into_iter().flat_map(|pod| pod.container_metrics);
        let mut metrics = containers.filter(|container| container.container_id == id).flat_map(|it| it.metrics);
        let metric = metrics.find(|metric| metric.name == name && (labels.is_empty() || metric.label_values == labels));
        metric.and_then(|metric| metric.value).expect("the series").value
    }
}
