//! HTTP components.

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn pod_lifecycle_emits_all_events() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let mut events = node.events().await;
    let (sandbox, ip) = node.sandbox("web").await;
    assert!(ip.to_string().starts_with(node.cidr.trim_end_matches(".0/24")), "{ip} is not in {}", node.cidr);

    let config = v1::ContainerConfig {
        envs: vec![v1::KeyValue { key: "COLOUR".to_owned(), value: "green".to_owned() }],
        ..container("web", &image, &[])
    };
    let id = node.create(&sandbox, config.clone()).await.expect("creation succeeds");
    assert_eq!(node.status(&id).await.expect("a status").state(), ContainerState::ContainerCreated);

    let again = node.create(&sandbox, config).await.expect_err("it is there");
    assert_eq!(again.code(), Code::AlreadyExists);
    node.start_container(&id).await.expect("start succeeds");

    let address = SocketAddr::new(ip, 8080);
    assert_eq!(get(address, "/").await, Some((200, "probe\n".to_owned())));
    assert_eq!(get(address, "/env/COLOUR").await, Some((200, "green".to_owned())));
    assert_eq!(get(address, "/log/hello").await, Some((200, "logged\n".to_owned())));

    // Each request gets a fresh instance.
    for _ in 0..2 {
        assert_eq!(get(address, "/count").await, Some((200, "1\n".to_owned())));
    }

    let status = node.status(&id).await.expect("a status");
    assert_eq!(status.state(), ContainerState::ContainerRunning);
    assert!(status.started_at >= status.created_at && status.finished_at == 0);
    assert!(status.image_ref.starts_with("test.local/probe-http@sha256:"), "{}", status.image_ref);
    assert_eq!(status.image.as_ref().map(|named| named.image.as_str()), Some(image.as_str()));
    assert_eq!(node.log(&status), ["stdout hello"]);

    let filter = |state: ContainerState| v1::ListContainersRequest {
        filter: Some(v1::ContainerFilter {
            state: Some(v1::ContainerStateValue { state: state as i32 }),
            label_selector: HashMap::from([(labels::CONTAINER_NAME.to_owned(), "web".to_owned())]),
            ..Default::default()
        }),
    };
    let mut runtime = node.cri.runtime.clone();
    let running = runtime.list_containers(filter(ContainerState::ContainerRunning)).await.expect("a list");
    assert_eq!(running.into_inner().containers.len(), 1);

    let exited = runtime.list_containers(filter(ContainerState::ContainerExited)).await.expect("a list");
    assert!(exited.into_inner().containers.is_empty());

    node.stop(&id, 10).await;
    let status = node.status(&id).await.expect("a status");
    assert_eq!((status.state(), status.exit_code), (ContainerState::ContainerExited, 0));
    assert_eq!(status.reason, "Completed");
    assert!(status.finished_at >= status.started_at);
    assert_eq!(get(address, "/").await, None);

    node.remove(&id).await;
    assert_eq!(node.status(&id).await.expect_err("already removed").code(), Code::NotFound);
    node.stop_sandbox(&sandbox).await;
    let status = node.sandbox_status(&sandbox).await.expect("a status");
    assert_eq!(status.state(), v1::PodSandboxState::SandboxNotready);
    node.remove_sandbox(&sandbox).await;
    assert_eq!(node.sandbox_status(&sandbox).await.expect_err("already removed").code(), Code::NotFound);

    let left = node.sandbox_dirs();
    assert_eq!(left, 0, "nothing is left on disk");

    use ContainerEventType::{
        ContainerCreatedEvent as Created, ContainerDeletedEvent as Deleted, ContainerStartedEvent as Started,
        ContainerStoppedEvent as Stopped,
    };

    let expected_events = [
        (&sandbox, Created),
        (&sandbox, Started),
        (&id, Created),
        (&id, Started),
        (&id, Stopped),
        (&id, Deleted),
        (&sandbox, Stopped),
        (&sandbox, Deleted),
    ];

    for (expected_id, expected_type) in expected_events {
        let event = tokio::time::timeout(DEADLINE, events.message()).await.expect("no timeout");
        let event = event.expect("a stream").expect("an event");
        assert_eq!((&event.container_id, event.container_event_type()), (expected_id, expected_type));
        assert_eq!(event.pod_sandbox_status.map(|status| status.id).as_ref(), Some(&sandbox));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_run_concurrently_and_drain_on_stop() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let (sandbox, ip) = node.sandbox("web").await;
    let id = node.run(&sandbox, container("web", &image, &[])).await;
    let address = SocketAddr::new(ip, 8080);

    // One or two at a time, the last of these would miss the deadline of `get`.
    let requests: Vec<_> = (0..20).map(|_| tokio::spawn(get(address, "/sleep/3500"))).collect();
    for response in requests {
        assert_eq!(response.await.expect("no panic"), Some((200, "slept\n".to_owned())));
    }

    until("all instances are dropped", || async { (node.memory_of(&id).await == 0).then_some(()) }).await;
    let last = tokio::spawn(get(address, "/sleep/3000"));
    let mut runtime = node.cri.runtime.clone();
    until("the request runs", || async { (node.memory_of(&id).await > 0).then_some(()) }).await;
    let request = v1::StopContainerRequest { container_id: id.clone(), timeout: 20 };
    runtime.stop_container(request).await.expect("stop succeeds");
    assert_eq!(last.await.expect("no panic"), Some((200, "slept\n".to_owned())));
    assert_eq!(node.status(&id).await.expect("a status").exit_code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn server_under_load_keeps_accepting_briefly_after_stop() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let (sandbox, ip) = node.sandbox("web").await;
    let id = node.run(&sandbox, container("web", &image, &[])).await;
    let address = SocketAddr::new(ip, 8080);
    // The first request may take longer than the pause that ends the wait.
    assert!(get(address, "/").await.is_some());
    let last_request_at = Instant::now();
    assert!(get(address, "/").await.is_some());

    let load = async {
        while get(address, "/").await.is_some() {}
        last_request_at.elapsed()
    };
    let (served_for, ()) = tokio::join!(load, node.stop(&id, 30));

    assert!(served_for >= Duration::from_millis(200), "{served_for:?}");
    assert_eq!(node.status(&id).await.expect("a status").exit_code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn connection_opened_before_the_stop_gets_its_first_request_served() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let (sandbox, ip) = node.sandbox("web").await;
    let id = node.run(&sandbox, container("web", &image, &[])).await;
    let connect = || TcpStream::connect(cni::dial_address(SocketAddr::new(ip, 8080)));
    let connection = connect().expect("a connection");

    let late_request = async {
        until("the port is closed", || async { connect().err() }).await;
        get_on(connection, "/").await
    };
    let (response, ()) = tokio::join!(late_request, node.stop(&id, 30));

    assert_eq!(response, Some((200, "probe\n".to_owned())));
    assert_eq!(node.status(&id).await.expect("a status").exit_code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_exceeding_grace_period_is_killed() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let (sandbox, ip) = node.sandbox("web").await;
    let id = node.run(&sandbox, container("web", &image, &[])).await;
    let last = tokio::spawn(get(SocketAddr::new(ip, 8080), "/spin/60000"));
    until("the request runs", || async { (node.memory_of(&id).await > 0).then_some(()) }).await;
    let start_time = Instant::now();
    node.stop(&id, 1).await;
    assert!((1..5).contains(&start_time.elapsed().as_secs()), "{:?}", start_time.elapsed());

    let status = node.status(&id).await.expect("a status");
    assert_eq!((status.exit_code, status.reason.as_str()), (137, "Error"));
    assert_eq!(last.await.expect("no panic").map(|(code, _)| code), Some(500));
}

#[tokio::test(flavor = "multi_thread")]
async fn handed_off_connections_are_served() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let (sandbox, ip) = node.sandbox("web").await;
    let mut config = container("web", &image, &[]);
    let ports = r#"[{"containerPort":9000},{"containerPort":80,"name":"http"}]"#;
    config.annotations.insert(labels::CONTAINER_PORTS.to_owned(), ports.to_owned());

    let id = node.run(&sandbox, config).await;
    let client = Arc::new(SharedClient::new(Peer::Runtime, node.path("runtime/cri.ipc")));
    let proxy = std::net::TcpListener::bind("127.0.0.1:0").expect("a listener");
    let connect = || {
        let ours = TcpStream::connect(proxy.local_addr().expect("an address")).expect("connect succeeds");
        (ours, proxy.accept().expect("accept succeeds").0)
    };
    let (ours, theirs) = connect();

    let hand = |port, connection: &TcpStream| {
        let connection = connection.try_clone().expect("a second descriptor");
        let client = client.clone();
        async move {
            use std::os::fd::AsFd;
            hand_off(&client, SocketAddr::new(ip, port), connection.as_fd()).await
        }
    };
    hand(80, &theirs).await.expect("taken over");
    drop(theirs);
    assert_eq!(get_on(ours, "/").await, Some((200, "probe\n".to_owned())));

    let (_ours, theirs) = connect();
    let error = hand(81, &theirs).await.expect_err("nothing serves that port").to_string();
    assert!(error.contains("no HTTP component serves"), "{error}");
    node.stop(&id, 5).await;
    hand(80, &theirs).await.expect_err("it has exited");
}

#[tokio::test(flavor = "multi_thread")]
async fn instance_is_reused_up_to_limit_and_stays_warm() {
    let node = Node::start().await;
    let image = node.image("probe-http").await;
    let with = |name: &str, count: &str| {
        let annotations = HashMap::from([(pod_annotations::REQUESTS_PER_INSTANCE.key.to_owned(), count.to_owned())]);
        v1::PodSandboxConfig { annotations, ..node.sandbox_config(name) }
    };
    let sandbox = node.run_sandbox(with("web", "3")).await.expect("a sandbox");
    let ip = node.sandbox_status(&sandbox).await.expect("a status").network.expect("a network").ip;
    let address = SocketAddr::new(ip.parse().expect("an address"), 8080);
    let id = node.run(&sandbox, container("web", &image, &[])).await;
    let in_flight = || node.metric(&id, "container_wasm_http_requests_in_flight", &["web", "default", "web"]);
    for count in ["1\n", "2\n", "3\n", "1\n"] {
        assert_eq!(get(address, "/count").await, Some((200, count.to_owned())));
        // The response arrives a moment before the instance is idle, and a request in between would get another.
        until("the instance is idle", || async { (in_flight().await == 0).then_some(()) }).await;
    }

    assert!(node.memory_of(&id).await > 0, "the last instance waits for another request");
    for count in ["2\n", "3\n"] {
        assert_eq!(get(address, "/count").await, Some((200, count.to_owned())));
        until("the instance is idle", || async { (in_flight().await == 0).then_some(()) }).await;
    }
    until("the retired instance is dropped", || async { (node.memory_of(&id).await == 0).then_some(()) }).await;
    node.stop(&id, 5).await;
    let sandbox = node.run_sandbox(with("wrong", "many")).await.expect("a sandbox");
    let error = node.create(&sandbox, container("web", &image, &[])).await.expect_err("no number");
    assert!(error.message().contains("\"many\""), "{error}");
}

impl Node {
    pub(super) async fn memory_of(&self, id: &str) -> u64 {
        let request = v1::ContainerStatsRequest { container_id: id.to_owned() };
        let stats = self.cri.runtime.clone().container_stats(request).await.expect("it runs").into_inner().stats;
        stats.and_then(|stats| Some(stats.memory?.rss_bytes?.value)).unwrap_or_default()
    }
}
