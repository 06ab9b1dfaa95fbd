//! Calls between HTTP components of one node, which move from TCP to memory.

use std::os::fd::AsFd;

use tokio::net::TcpListener;

use super::*;

/// A Pod with one HTTP component.
pub(super) struct Pod<'a> {
    node: &'a Node,
    name: &'static str,
    id: String,
    address: SocketAddr,
}

impl<'a> Pod<'a> {
    pub async fn start(node: &'a Node, name: &'static str, image: &str, annotations: &[(&str, &str)]) -> Self {
        let mut config = node.sandbox_config(name);
        config.annotations.extend(annotations.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        let sandbox = node.run_sandbox(config).await.expect("a sandbox");
        let ip = node.sandbox_status(&sandbox).await.expect("a status").network.expect("a network").ip;

        let id = node.run(&sandbox, container("web", image, &[])).await;
        Self { node, name, id, address: SocketAddr::new(ip.parse().expect("an IP"), 8080) }
    }

    async fn metric(&self, name: &str) -> u64 {
        self.node.metric(&self.id, &format!("container_wasm_http_{name}"), &["web", "default", self.name]).await
    }

    /// Has `probe-http` send a GET, and returns the response.
    async fn fetch(&self, target: SocketAddr, path: &str) -> (u16, String) {
        get(self.address, &format!("/fetch/http/{target}{path}")).await.expect("a response")
    }

    /// Calls `server` at `target` several times, and returns how many of the requests went through memory.
    async fn local_calls_to(&self, target: SocketAddr, server: &Self) -> u64 {
        let before = server.metric("local_requests_total").await;
        for _ in 0..5 {
            assert_eq!(self.fetch(target, "/").await, (200, "probe\n".to_owned()));
        }
        server.metric("local_requests_total").await - before
    }

    pub async fn calls_in_memory(&self, server: &Self) -> bool {
        self.local_calls_to(server.address, server).await > 0
    }
}

/// Listens on an unused IP of the node's Pod CIDR, and passes each connection to `serve`.
async fn proxy<F: Future<Output = ()> + Send + 'static>(
    node: &Node,
    serve: impl Fn(tokio::net::TcpStream) -> F + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind((node.cidr.replace(".0/24", ".251"), 0)).await.expect("a listener");
    let address = listener.local_addr().expect("an address");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn local_calls_behave_like_calls_over_tcp() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let server = Pod::start(&node, "server", &image, &[(pod_annotations::REQUEST_TIMEOUT_SECONDS.key, "2")]).await;
    let local = Pod::start(&node, "local", &image, &[]).await;
    let remote = Pod::start(&node, "remote", &image, &[(pod_annotations::LOCAL_CALLS.key, "false")]).await;
    assert!(!remote.calls_in_memory(&server).await);

    for path in ["/headers", "/count", "/bytes/3000000", "/status/404", "/trap", "/sleep/60000"] {
        assert!(local.calls_in_memory(&server).await);
        let (in_memory, over_tcp) = tokio::join!(local.fetch(server.address, path), remote.fetch(server.address, path));
        assert!(in_memory == over_tcp, "{path}: {} and {}", in_memory.0, over_tcp.0);
    }

    node.stop(&server.id, 5).await;
    assert_eq!(local.fetch(server.address, "/").await, (502, "ErrorCode::ConnectionRefused".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn handed_off_connection_moves_to_memory_and_relayed_one_does_not() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let client = Pod::start(&node, "client", &image, &[]).await;
    let server = Pod::start(&node, "server", &image, &[]).await;
    let runtime = Arc::new(SharedClient::new(Peer::Runtime, node.path("runtime/cri.ipc")));
    let endpoint = server.address;

    let service = proxy(&node, move |stream| {
        let runtime = runtime.clone();
        async move { hand_off(&runtime, endpoint, stream.as_fd()).await.expect("a handoff") }
    });
    let relay = proxy(&node, move |mut stream| async move {
        let mut upstream = tokio::net::TcpStream::connect(endpoint).await.expect("a connection");
        _ = tokio::io::copy_bidirectional(&mut stream, &mut upstream).await;
    });

    assert!(client.local_calls_to(service.await, &server).await > 0);
    assert_eq!(client.local_calls_to(relay.await, &server).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn recursion_works_and_times_out_when_it_exhausts_the_slots() {
    let node = Node::start_with(|config| Config { pool: PoolSize::with_slots(4), ..config }).await;
    let image = node.image("probe-http").await;
    let pod = Pod::start(&node, "web", &image, &[(pod_annotations::REQUEST_TIMEOUT_SECONDS.key, "2")]).await;
    let recurse = async |depth| pod.fetch(pod.address, &format!("/fetch/http/{}", pod.address).repeat(depth)).await;

    for _ in 0..3 {
        assert_eq!(recurse(2).await, (200, "probe\n".to_owned()));
    }
    assert!(pod.metric("local_requests_total").await > 0);

    assert_eq!(recurse(3).await.0, 504);
    until("all requests have ended", || async { (pod.metric("requests_in_flight").await == 0).then_some(()) }).await;
    assert_eq!(recurse(2).await.0, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn local_grpc_calls_carry_bodies_and_trailers() {
    let node = Node::start().await;
    let image = node.image("probe-client").await;
    let client = Pod::start(&node, "client", &image, &[]).await;
    let server = Pod::start(&node, "server", &image, &[]).await;

    for _ in 0..3 {
        let response = get(client.address, &format!("/grpc/http/{}/echo.Echo/Say", server.address)).await;
        assert_eq!(response, Some((200, "ping 0 te=trailers checksum=42".to_owned())));
    }

    assert_eq!((server.metric("requests_total").await, server.metric("local_requests_total").await), (3, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_the_caller_cancels_its_local_call() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let client = Pod::start(&node, "client", &image, &[]).await;
    let server = Pod::start(&node, "server", &image, &[]).await;
    let in_flight = async |count| (server.metric("requests_in_flight").await == count).then_some(());
    assert!(client.calls_in_memory(&server).await);
    until("the server is idle", || in_flight(0)).await;

    let address = client.address;
    let path = format!("/fetch/http/{}/sleep/600000", server.address);
    tokio::spawn(async move { get(address, &path).await });
    until("the call is running", || in_flight(1)).await;
    node.stop(&client.id, 0).await;

    until("the call is cancelled", || in_flight(0)).await;
}
