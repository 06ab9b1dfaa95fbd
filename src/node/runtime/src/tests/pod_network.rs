//! Pods with Linux containers, alone or with Wasm containers: they share one IP and one localhost.

use std::net::TcpListener;

use super::{linux::image, *};

pub const SERVE: &str = "busybox mkdir /www; echo linux > /www/index.html; exec busybox httpd -f -h /www -p 9090";

/// Counts this node's Pods that have a network namespace. Other tests run concurrently on the same host.
fn links(cidr: &str) -> usize {
    let block: ipnet::Ipv4Net = cidr.parse().expect("a CIDR");
    let link = format!("coracle{:06x}", block.network().to_bits() >> 8);
    std::fs::read_to_string("/proc/self/net/dev").expect("a table").matches(&link).count()
}

fn script(name: &str, image: &str, text: &str) -> v1::ContainerConfig {
    container(name, image, &[text])
}

/// Runs a sandbox annotated with the Pod's images, and returns its ID and IP.
async fn sandbox_with_images(node: &Node, name: &str, images: &[&str]) -> (String, IpAddr) {
    let mut config = node.sandbox_config(name);
    config.hostname = name.to_owned();
    config.annotations.insert(labels::POD_IMAGES.to_owned(), serde_json::json!(images).to_string());
    let id = node.run_sandbox(config).await.expect("a sandbox");
    let network = node.sandbox_status(&id).await.expect("a status").network.expect("a network");
    (id, network.ip.parse().expect("an address"))
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_sockets_are_in_the_pods_network_namespace() {
    test_support::require_root!();
    let node = Node::start().await;
    let linux = image(&node, "sidecar", SERVE).await;
    let (sandbox, _) = sandbox_with_images(&node, "mixed", &[&linux]).await;
    node.run(&sandbox, container("linux", &linux, &[])).await;

    // The guests can bind both protocols of this port only if they are not in the node's namespace.
    let bind_both = || {
        let tcp = TcpListener::bind("127.0.0.1:0").ok()?;
        Some((std::net::UdpSocket::bind(tcp.local_addr().ok()?).ok()?, tcp))
    };
    let (udp, _tcp) = (0..10).find_map(|_| bind_both()).expect("a free port");
    let address = udp.local_addr().expect("an address").to_string();

    for (guest, subcommand, expected) in [("probe", "bind", "ok"), ("probe-sockets", "loopback", "127.0.0.1")] {
        let config = container(guest, &node.image(guest).await, &[subcommand, &address]);

        let status = node.run_to_completion(&sandbox, config).await;

        assert_eq!(node.log(&status), [format!("stdout {address} {expected}")]);
    }
    node.remove_sandbox(&sandbox).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wasm_and_linux_containers_share_pod_ip_and_localhost() {
    test_support::require_root!();
    let node = Node::start().await;
    let wasm = node.image("probe-http").await;
    let linux = image(&node, "mixed", SERVE).await;

    // Either kind of container may start first.
    for (name, wasm_first) in [("guest-first", true), ("process-first", false)] {
        let (sandbox, ip) = sandbox_with_images(&node, name, &[&wasm, &linux]).await;
        if wasm_first {
            node.run(&sandbox, container("wasm", &wasm, &[])).await;
        }

        node.run(&sandbox, container("linux", &linux, &[])).await;
        if !wasm_first {
            node.run(&sandbox, container("wasm", &wasm, &[])).await;
        }

        let at = |port| SocketAddr::new(ip, port);
        let linux_response = until("httpd serves", || get(at(9090), "/")).await;
        assert_eq!(linux_response, (200, "linux\n".to_owned()));
        assert_eq!(get(at(8080), "/").await, Some((200, "probe\n".to_owned())));
        assert_eq!(get(at(8080), "/fetch/http/localhost:9090/").await, Some((200, "linux\n".to_owned())));

        let commands = format!(
            "wget -q -O - http://localhost:8080/; wget -q -O - http://{name}:8080/; busybox hostname; cat /etc/hostname"
        );
        let status = node.run_to_completion(&sandbox, script("client", &linux, &commands)).await;
        let expected_log = ["probe", "probe", name, name].map(|arg| format!("stdout {arg}"));
        assert_eq!(node.log(&status), expected_log);
        node.remove_sandbox(&sandbox).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wasm_and_linux_pods_reach_each_other_by_ip_and_name() {
    test_support::require_root!();
    let node = Node::start().await;
    let wasm = node.image("probe-http").await;
    let linux = image(&node, "web", SERVE).await;
    let (guest, guest_ip) = node.sandbox("guest").await;
    node.run(&guest, container("guest", &wasm, &[])).await;
    assert_eq!(links(&node.cidr), 0, "a Wasm-only Pod needs no network namespace");

    let dns: IpAddr = node.cidr.replace(".0/24", ".250").parse().expect("an address");
    let socket = std::net::UdpSocket::bind(SocketAddr::new(dns, 53)).expect("a DNS socket");
    std::thread::spawn(move || network::serve_dns(&socket, guest_ip));
    let mut config = node.sandbox_config("process");
    config.annotations.clear();
    config.dns_config = Some(v1::DnsConfig {
        servers: vec![dns.to_string()],
        searches: vec!["default.svc.cluster.local".to_owned()],
        options: vec!["ndots:5".to_owned()],
    });

    let process = node.run_sandbox(config).await.expect("a sandbox");
    let process_ip = node.sandbox_status(&process).await.expect("a status").network.expect("a network").ip;
    node.run(&process, container("web", &linux, &[])).await;
    let process_ip: IpAddr = process_ip.parse().expect("an address");
    until("httpd serves", || get(SocketAddr::new(process_ip, 9090), "/")).await;

    let path = format!("/fetch/http/{process_ip}:9090/");
    assert_eq!(get(SocketAddr::new(guest_ip, 8080), &path).await, Some((200, "linux\n".to_owned())));
    let commands = format!("wget -q -O - http://{guest_ip}:8080/; wget -q -O - http://web:8080/");
    let status = node.run_to_completion(&process, script("client", &linux, &commands)).await;
    assert_eq!(node.log(&status), ["stdout probe", "stdout probe"], "by address, and by name");
    node.remove_sandbox(&guest).await;
    node.remove_sandbox(&process).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn host_port_forwards_to_wasm_and_linux_pods() {
    let node = Node::start().await;
    let free = || TcpListener::bind("127.0.0.1:0").expect("a port").local_addr().expect("its number").port();
    let mapped = |name: &str, host_port: u16, port: i32| {
        let mapping = v1::PortMapping { container_port: port, host_port: host_port.into(), ..Default::default() };
        v1::PodSandboxConfig { port_mappings: vec![mapping], ..node.sandbox_config(name) }
    };

    let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let wasm = node.image("probe-http").await;
    let port = free();
    let sandbox = node.run_sandbox(mapped("guest", port, 8080)).await.expect("a sandbox");
    node.run(&sandbox, container("guest", &wasm, &[])).await;
    assert_eq!(get(at(port), "/").await, Some((200, "probe\n".to_owned())));

    let taken = node.run_sandbox(mapped("other", port, 8080)).await.expect_err("it is taken");
    assert!(taken.message().contains(&port.to_string()), "{taken}");
    let node = node.crash().await;
    assert!(TcpStream::connect(at(port)).is_ok(), "the next runtime opens it again");
    node.remove_sandbox(&sandbox).await;
    assert_eq!(get(at(port), "/").await, None);

    test_support::require_root!();
    let linux = image(&node, "port", SERVE).await;
    let port = free();
    let mapping = v1::PortMapping { container_port: 9090, host_port: port.into(), ..Default::default() };
    let config = v1::PodSandboxConfig { port_mappings: vec![mapping], ..node.sandbox_config("process") };
    let sandbox = node.run_sandbox(config).await.expect("a sandbox");
    node.run(&sandbox, container("process", &linux, &[])).await;
    assert_eq!(until("httpd serves", || get(at(port), "/")).await, (200, "linux\n".to_owned()));
    node.remove_sandbox(&sandbox).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_network_survives_runtime_crash_and_is_removed_with_pod() {
    test_support::require_root!();
    let node = Node::start().await;
    let wasm = node.image("probe-http").await;
    let linux = image(&node, "stays", SERVE).await;
    let (sandbox, ip) = sandbox_with_images(&node, "stays", &[&wasm, &linux]).await;
    node.run(&sandbox, container("linux", &linux, &[])).await;
    let at = |port| SocketAddr::new(ip, port);
    until("httpd serves", || get(at(9090), "/")).await;
    assert_eq!(links(&node.cidr), 1);

    let node = node.crash().await;
    assert_eq!(get(at(9090), "/").await, Some((200, "linux\n".to_owned())));

    // A Wasm container started now joins the recovered network namespace.
    node.run(&sandbox, container("wasm", &wasm, &[])).await;
    assert_eq!(get(at(8080), "/fetch/http/localhost:9090/").await, Some((200, "linux\n".to_owned())));
    node.remove_sandbox(&sandbox).await;
    assert_eq!(links(&node.cidr), 0);

    // The IP is local to the node again, for Wasm-only Pods.
    let listener = TcpListener::bind(at(9090)).expect("the IP is local");
    assert!(TcpStream::connect(at(9090)).is_ok());
    drop(listener);
}

/// Configures the node to use Debian's CNI plugins.
fn with_plugins(config: Config) -> Config {
    let dir = config.root.with_file_name("net.d");
    std::fs::create_dir_all(&dir).expect("a directory");

    let list = serde_json::json!({
        "cniVersion": "1.0.0",
        "name": "test",
        "plugins": [
            {
                "type": "bridge", "bridge": "cni-test", "isGateway": true,
                "ipam": {
                    "type": "host-local", "dataDir": dir, "ranges": [[{"subnet": "10.88.7.0/24"}]],
                    "routes": [{"dst": "0.0.0.0/0"}],
                },
            },
            {"type": "tuning", "sysctl": {"net.ipv4.ip_default_ttl": "77"}},
        ],
    });
    std::fs::write(dir.join("10-test.conflist"), list.to_string()).expect("write succeeds");
    Config { network: NetworkConfig::Plugins(crate::Plugins::new(test_support::tool("cni"), dir)), ..config }
}

#[tokio::test(flavor = "multi_thread")]
async fn cni_plugins_set_up_pod_networks() {
    test_support::require_root!();
    test_support::require_tool!("cni");

    let node = Node::start_with(with_plugins).await;
    let wasm = node.image("probe-http").await;
    let linux = image(&node, "plugged", SERVE).await;
    let (sandbox, ip) = node.sandbox("plugged").await;
    assert!(ip.to_string().starts_with("10.88.7."), "{ip} is not from the plugin's range");

    node.run(&sandbox, container("wasm", &wasm, &[])).await;
    node.run(&sandbox, container("linux", &linux, &[])).await;
    let at = |port| SocketAddr::new(ip, port);
    assert_eq!(until("httpd serves", || get(at(9090), "/")).await, (200, "linux\n".to_owned()));
    assert_eq!(get(at(8080), "/fetch/http/localhost:9090/").await, Some((200, "linux\n".to_owned())));

    let status = node.run_to_completion(&sandbox, script("ttl", &linux, "cat /proc/sys/net/ipv4/ip_default_ttl")).await;
    assert_eq!(node.log(&status), ["stdout 77"], "every plugin in the chain ran");
    let node = node.crash().await;
    assert_eq!(get(at(9090), "/").await, Some((200, "linux\n".to_owned())));

    node.run(
        &sandbox,
        v1::ContainerConfig {
            metadata: Some(v1::ContainerMetadata { name: "wasm".to_owned(), attempt: 1 }),
            ..container("wasm", &wasm, &[])
        },
    )
    .await;
    assert_eq!(get(at(8080), "/").await, Some((200, "probe\n".to_owned())));

    let lease_file = || node.path("net.d/test").join(ip.to_string());
    assert!(lease_file().exists());
    node.remove_sandbox(&sandbox).await;
    assert!(!lease_file().exists(), "the IP is released");
    assert_eq!(std::fs::read_dir(node.path("runtime/networks")).expect("a directory").count(), 0);
}
