//! The division of CPU time and instance slots among Pods.

use super::*;

/// `probe-http` in its own Pod.
struct Pod<'a> {
    node: &'a Node,
    name: &'a str,
    id: String,
    address: SocketAddr,
}

impl<'a> Pod<'a> {
    async fn start(node: &'a Node, name: &'a str, image: &str, cpu_shares: i64) -> Self {
        let (sandbox, ip) = node.sandbox(name).await;
        let resources = v1::LinuxContainerResources { cpu_shares, ..Default::default() };
        let id = node.run(&sandbox, with_resources(container("web", image, &[]), resources)).await;
        Self { node, name, id, address: SocketAddr::new(ip, 8080) }
    }

    /// Keeps `count` requests in flight until the connections are dropped.
    async fn load(&self, path: &str, count: u64) -> Vec<TcpStream> {
        let send = |_| {
            let mut stream = TcpStream::connect(cni::dial_address(self.address)).expect("a connection");
            stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: pod\r\n\r\n").as_bytes()).expect("a request");
            stream
        };
        let connections = (0..count).map(send).collect();

        let labels = ["web", "default", self.name];
        let in_flight = || self.node.metric(&self.id, "container_wasm_http_requests_in_flight", &labels);
        until("the requests in flight", || async { (in_flight().await == count).then_some(()) }).await;
        connections
    }

    /// Returns the CPU time of `other` while this Pod uses half a second, relative to this Pod's.
    async fn relative_cpu_time_of(&self, other: &Self) -> f64 {
        let own_before = self.node.cpu_time(&self.id).await;
        let other_before = self.node.cpu_time(&other.id).await;
        let target = own_before + Duration::from_millis(500);
        until("the Pod gets CPU time", || async { (self.node.cpu_time(&self.id).await >= target).then_some(()) }).await;

        let other_used = self.node.cpu_time(&other.id).await - other_before;
        other_used.div_duration_f64(self.node.cpu_time(&self.id).await - own_before)
    }
}

impl Node {
    pub(super) async fn cpu_time(&self, id: &str) -> Duration {
        let request = v1::ContainerStatsRequest { container_id: id.to_owned() };
        let stats = self.cri.runtime.clone().container_stats(request).await.expect("stats").into_inner().stats;
        Duration::from_nanos(stats.and_then(|stats| Some(stats.cpu?.usage_core_nano_seconds?.value)).expect("CPU time"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cpu_time_follows_shares_also_after_a_resize() {
    let cpus = std::thread::available_parallelism().expect("the CPU count").get() as u64;
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let few = Pod::start(&node, "few", &image, 1000).await;
    let many = Pod::start(&node, "many", &image, 100).await;
    let _few = few.load("/spin/600000", (4 * cpus).min(128)).await;
    let _many = many.load("/spin/600000", 128).await;

    let ratio = few.relative_cpu_time_of(&many).await;
    assert!(ratio < 0.5, "a tenth of the shares got {ratio} times the CPU time");

    let request = v1::UpdateContainerResourcesRequest {
        container_id: few.id.clone(),
        linux: Some(v1::LinuxContainerResources { cpu_shares: 10, ..Default::default() }),
        ..Default::default()
    };
    node.cri.runtime.clone().update_container_resources(request).await.expect("update succeeds");

    let ratio = many.relative_cpu_time_of(&few).await;
    assert!(ratio < 0.5, "after the resize, a tenth of the shares got {ratio} times the CPU time");
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_requests_leave_slots_to_neighbours() {
    let node = Node::start_with(|config| Config { pool: PoolSize::with_slots(64), ..config }).await;
    let image = node.image("probe-http").await;
    let neighbour = Pod::start(&node, "neighbour", &image, 2).await;

    let mut connections = Vec::new();
    for name in ["one", "two", "three", "four"] {
        let greedy = Pod::start(&node, name, &image, 2).await;
        connections.extend(greedy.load("/sleep/600000", 64).await);
    }

    assert_eq!(get(neighbour.address, "/").await, Some((200, "probe\n".to_owned())));
}
