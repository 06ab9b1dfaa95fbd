//! The config, key-value, logging and blobstore interfaces, as a guest sees them.

use std::fs;

use test_support::RedisServer;

use super::*;

/// A Pod whose containers run `probe-capabilities`, with volumes at `/etc/config/app` and `/data`.
struct ProbePod<'a> {
    node: &'a Node,
    sandbox: String,
    image: &'a str,
    containers: AtomicU32,
}

impl<'a> ProbePod<'a> {
    async fn new(node: &'a Node, image: &'a str, name: &str, annotations: &[(&str, &str)]) -> Self {
        let mut config = node.sandbox_config(name);
        config.annotations.extend(annotations.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())));
        let sandbox = node.run_sandbox(config).await.expect("run sandbox");
        Self { node, sandbox, image, containers: AtomicU32::new(0) }
    }

    fn container(&self, args: &[&str]) -> v1::ContainerConfig {
        let mounts = [("config", "/etc/config/app", true), ("data", "/data", false)].map(|(dir, path, readonly)| {
            let host_path = self.node.path(dir).display().to_string();
            v1::Mount { host_path, container_path: path.to_owned(), readonly, ..Default::default() }
        });
        let envs = [("plain", "env"), ("SPIN_VARIABLE_PLAIN", "spin")];
        let envs = envs.map(|(key, value)| v1::KeyValue { key: key.to_owned(), value: value.to_owned() });
        let name = format!("probe-{}", self.containers.fetch_add(1, Ordering::Relaxed));
        v1::ContainerConfig { mounts: mounts.into(), envs: envs.into(), ..container(&name, self.image, args) }
    }

    /// Runs a scenario that must succeed, and returns its log without the stream names.
    async fn run(&self, args: &[&str]) -> Vec<String> {
        let status = self.node.run_to_completion(&self.sandbox, self.container(args)).await;
        let log = self.node.log(&status);
        assert_eq!(status.exit_code, 0, "{args:?}: {} {log:?}", status.message);
        log.iter().map(|line| line.split_once(' ').expect("a stream name").1.to_owned()).collect()
    }
}

/// The scenarios share a node, so that the guest is compiled once.
#[tokio::test(flavor = "multi_thread")]
async fn guest_can_call_every_interface_version() {
    let node = Node::start().await;
    let image = node.image("probe-capabilities").await;
    for dir in ["config", "data"] {
        fs::create_dir(node.path(dir)).expect("create volume");
    }

    let pod = ProbePod::new(&node, &image, "defaults", &[("coracle.dev/blobstore", "temporary")]).await;
    config_comes_from_env_and_volumes(&pod).await;
    mounted_config_updates_live(&pod).await;
    assert_eq!(pod.run(&["log", "one\ntwo"]).await, [r"WARN draft: one\ntwo", r"CRITICAL one\ntwo"]);
    assert_eq!(pod.run(&["blobstore"]).await, ["ok"]);

    data_on_a_volume_outlives_the_pod(&node, &image).await;
    redis_is_reached_through_the_pod_network(&node, &image).await;
    invalid_annotation_fails_the_container(&node, &image).await;
}

async fn config_comes_from_env_and_volumes(pod: &ProbePod<'_>) {
    fs::write(pod.node.path("config/mounted"), "file").expect("write file");
    assert_eq!(pod.run(&["config", "mounted"]).await, [["file"; 7].join(" ")]);
    assert_eq!(pod.run(&["config", "plain"]).await, ["env env env env spin spin spin"]);
    assert_eq!(pod.run(&["config", "missing"]).await, [["-"; 7].join(" ")]);
}

async fn mounted_config_updates_live(pod: &ProbePod<'_>) {
    let node = pod.node;
    fs::write(node.path("config/colour"), "green").expect("write file");
    let id = node.run(&pod.sandbox, pod.container(&["watch-config", "colour"])).await;
    let log_path = node.status(&id).await.expect("a status").log_path;
    until("the first value is logged", || async { fs::read_to_string(&log_path).ok()?.find("green") }).await;

    fs::write(node.path("new-colour"), "blue").expect("write file");
    fs::rename(node.path("new-colour"), node.path("config/colour")).expect("replace file");
    assert_eq!(node.log(&node.wait_for_exit(&id).await), ["stdout green", "stdout blue"]);
}

async fn data_on_a_volume_outlives_the_pod(node: &Node, image: &str) {
    let annotations = [("coracle.dev/key-value", "file:/data/kv"), ("coracle.dev/blobstore", "/data/blobs")];
    let first = ProbePod::new(node, image, "first", &annotations).await;
    assert_eq!(first.run(&["key-value"]).await, ["ok"]);
    assert_eq!(first.run(&["blobstore"]).await, ["ok"]);
    assert_eq!(first.run(&["increment"]).await, ["1"]);
    node.remove_sandbox(&first.sandbox).await;

    assert_eq!(ProbePod::new(node, image, "second", &annotations).await.run(&["increment"]).await, ["2"]);
    assert_eq!(fs::read(node.path("data/blobs/kept/dir%2Fnote")).expect("read object"), b"hello");
}

async fn redis_is_reached_through_the_pod_network(node: &Node, image: &str) {
    test_support::require_tool!("redis-server");
    let server = RedisServer::start();
    let (_, server_ip) = node.sandbox("redis-server").await;
    let listener = tokio::net::TcpListener::bind((server_ip, 0)).await.expect("bind the server's Pod IP");
    let url = format!("redis://{}", listener.local_addr().expect("an address"));
    let pod = ProbePod::new(node, image, "redis", &[("coracle.dev/key-value", &url)]).await;
    let relay = async {
        let (mut client, _) = listener.accept().await?;
        let mut upstream = tokio::net::TcpStream::connect(("127.0.0.1", server.port)).await?;
        tokio::io::copy_bidirectional(&mut client, &mut upstream).await?;
        std::future::pending::<std::io::Result<()>>().await
    };
    tokio::select! {
        log = pod.run(&["key-value"]) => assert_eq!(log, ["ok"]),
        result = relay => panic!("the relay failed: {result:?}"),
    }

    // 127.0.0.1 is the Pod itself, where nothing listens.
    let pod = ProbePod::new(node, image, "localhost", &[("coracle.dev/key-value", &server.url())]).await;
    let log = pod.run(&["increment"]).await;
    assert!(log[0].contains("failed to query the Redis server"), "{log:?}");
}

async fn invalid_annotation_fails_the_container(node: &Node, image: &str) {
    let pod = ProbePod::new(node, image, "invalid", &[("coracle.dev/key-value", "file:/elsewhere")]).await;
    let start = async { node.start_container(&node.create(&pod.sandbox, pod.container(&["increment"])).await?).await };

    let error = start.await.expect_err("the directory is not on a volume");
    assert!(error.message().contains("invalid annotation coracle.dev/key-value"), "{error}");
}
