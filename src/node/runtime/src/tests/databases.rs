//! Every version of Spin's SQLite, Redis and PostgreSQL interfaces, as the guest `probe-spin` calls it.

use test_support::{PostgresServer, RedisServer, require_tool};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

/// A running `probe-spin`.
struct Probe {
    address: SocketAddr,
}

impl Probe {
    /// Starts the guest on the host's network, from which it can reach a server on loopback.
    async fn with_server(node: &Node, env: &[(&str, &str)]) -> Self {
        let options = v1::NamespaceOption { network: v1::NamespaceMode::Node.into(), ..Default::default() };
        let context = v1::LinuxSandboxSecurityContext { namespace_options: Some(options), ..Default::default() };
        let linux = Some(v1::LinuxPodSandboxConfig { security_context: Some(context), ..Default::default() });
        let sandbox = node.run_sandbox(v1::PodSandboxConfig { linux, ..node.sandbox_config("probe") }).await;

        let address = std::net::TcpListener::bind("127.0.0.1:0").and_then(|free| free.local_addr()).expect("a port");
        let ports = format!(r#"[{{"containerPort": {}}}]"#, address.port());
        let config = v1::ContainerConfig {
            annotations: HashMap::from([(labels::CONTAINER_PORTS.to_owned(), ports)]),
            envs: env.iter().map(|&(key, value)| v1::KeyValue { key: key.into(), value: value.into() }).collect(),
            ..container("probe", &node.image("probe-spin").await, &[])
        };
        node.run(&sandbox.expect("a sandbox"), config).await;
        Self { address }
    }

    /// Starts the guest in the Pod `name`, with its databases and their schema on volumes that all Pods share.
    async fn with_sqlite(node: &Node, name: &str) -> Self {
        let mut pod = node.sandbox_config(name);
        let mut config = container("probe", &node.image("probe-spin").await, &[]);
        for (annotation, dir, readonly) in [("sqlite", "data", false), ("sqlite-schema", "schema", true)] {
            std::fs::create_dir_all(node.path(dir)).expect("a volume");
            let host_path = node.path(dir).to_string_lossy().into_owned();
            let container_path = format!("/{dir}");
            pod.annotations.insert(format!("coracle.dev/{annotation}"), container_path.clone());
            config.mounts.push(v1::Mount { host_path, container_path, readonly, ..Default::default() });
        }
        std::fs::write(node.path("schema/default.sql"), "CREATE TABLE t (x UNIQUE)").expect("a schema");

        let sandbox = node.run_sandbox(pod).await.expect("a sandbox");
        node.run(&sandbox, config).await;
        let ip = node.sandbox_status(&sandbox).await.expect("a status").network.expect("a network").ip;
        Self { address: SocketAddr::new(ip.parse().expect("an IP"), 8080) }
    }

    /// Returns the response's lines, separated by ` | `.
    async fn get(&self, path: &str) -> String {
        // HTTP/1.0 has no chunked encoding.
        let mut stream = tokio::net::TcpStream::connect(cni::dial_address(self.address)).await.expect("a connection");
        let request = format!("GET {path} HTTP/1.0\r\nhost: pod\r\n\r\n");
        let mut response = String::new();
        stream.write_all(request.as_bytes()).await.expect("a request");
        tokio::time::timeout(DEADLINE, stream.read_to_string(&mut response)).await.expect(path).expect("a response");

        let (head, body) = response.split_once("\r\n\r\n").expect("a body");
        assert_eq!(head.split(' ').nth(1), Some("200"), "{path}: {body}");
        body.replace('\n', " | ")
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_sqlite_version_uses_the_database_on_the_volume() {
    let node = Node::start().await;
    let probe = Probe::with_sqlite(&node, "probe").await;

    let expected = "[Value::Integer(1)] | Some(Error::InvalidConnection) | Some(Error::NoSuchDatabase)";
    assert_eq!(probe.get("/sqlite/1").await, expected);
    assert_eq!(probe.get("/sqlite/2").await, r#"[Value::Text("two")] | Some(Error::DatabaseFull)"#);
    assert_eq!(probe.get("/sqlite/3").await, r#"["x"] | 3 | 1"#);
    let expected =
        r#"4 | 1 | Err(Error::Io("UNIQUE constraint failed: t.x")) | ["x"] | Some([Value::Integer(1)]) | 255"#;
    assert_eq!(probe.get("/sqlite/3-async").await, expected);
    assert!(node.path("data/default.db").is_file());
}

#[tokio::test(flavor = "multi_thread")]
async fn sqlite_transactions_of_two_pods_are_serialized_and_a_trap_rolls_back() {
    let node = Node::start().await;
    let probes = [Probe::with_sqlite(&node, "a").await, Probe::with_sqlite(&node, "b").await];
    assert_eq!(get(probes[0].address, "/sqlite/trap").await.map(|(status, _)| status), Some(500));

    let requests = probes.iter().cycle().take(30).map(|probe| probe.get("/sqlite/count"));
    let counts = futures::future::join_all(requests).await;
    let mut counts: Vec<u32> = counts.iter().map(|count| count.parse().expect("a number")).collect();
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter(0..30));
}

#[tokio::test(flavor = "multi_thread")]
async fn every_redis_version_runs_every_function() {
    require_tool!("redis-server");
    let node = Node::start().await;
    let server = RedisServer::start();
    let probe = Probe::with_server(&node, &[("ADDRESS", &server.url())]).await;

    let common = r#"2 | 1 | ["b"] | () | [RedisResult::Binary([55])] | 2"#;
    assert_eq!(probe.get("/redis/1").await, format!("() | 2 | [50] | [] | {common} | true"));
    for path in ["/redis/2", "/redis/3"] {
        let expected = format!("() | 2 | Some([50]) | None | {common} | Some(Error::InvalidAddress)");
        assert_eq!(probe.get(path).await, expected);
    }

    let refused = format!("failed to connect to 127.0.0.1:{}: Connection refused", server.port);
    drop(server);
    until("the guest sees the error", || async {
        get(probe.address, "/redis/3").await?.1.contains(&refused).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_postgres_version_gets_the_types_that_it_has() {
    require_tool!("postgres");
    let node = Node::start().await;
    let server = PostgresServer::shared();
    let probe = Probe::with_server(&node, &[("ADDRESS", &server.url()), ("CA", &server.ca_pem)]).await;
    let get = async |path| probe.get(path).await.replace("DbValue::", "");

    let error = r#"QueryFailed("ERROR: division by zero (SQLSTATE 22012)")"#;
    assert_eq!(
        get("/postgres/1").await,
        format!("[[Int64(7), Unsupported, Unsupported]] | 1 | Some(PgError::{error})")
    );
    assert_eq!(get("/postgres/2").await, format!("[[Int64(7), Unsupported, Unsupported]] | 1 | Some(Error::{error})"));
    let expected = format!("[[Int64(7), Date((2001, 2, 3)), Unsupported]] | 1 | Some(Error::{error})");
    assert_eq!(get("/postgres/3").await, expected);
    let expected = r#"[[Int64(7), Date((2001, 2, 3)), Decimal("1.50")]] | 1 | "22012" | [[Boolean(true)]]"#;
    assert_eq!(get("/postgres/4").await, expected);
    let expected = r#"[Column { name: "n", data-type: DbDataType::Int32 }] | Some(1) | 1 | 49999 | Boolean(true)"#;
    assert_eq!(get("/postgres/4-async").await, expected);
}
