//! Guests are confined to their Pod IP, and cannot reach servers on the node's loopback.

use std::net::{TcpListener, UdpSocket};

use super::*;

/// Guests with the same socket subcommands, for WASI 0.2 and 0.3.
pub const GUESTS: [&str; 2] = ["probe", "probe-sockets"];
/// Spellings of the node's loopback that a socket address can have.
const LOOPBACK_IPS: [&str; 7] =
    ["127.0.0.1", "0.0.0.0", "[::1]", "[::]", "[::ffff:127.0.0.1]", "[::ffff:7f00:1]", "[::ffff:0.0.0.0]"];
/// Further spellings in a URL.
const LOOPBACK_HOSTS: [&str; 6] =
    ["localhost", "app.localhost", "127.1", "2130706433", "0x7f000001", "[0:0:0:0:0:0:0:1]"];

/// TCP and UDP servers on one port of 127.0.0.1 and of `[::1]`. They never respond; traffic stays in their queues.
struct LoopbackServers {
    port: u16,
    tcp: [TcpListener; 2],
    udp: [UdpSocket; 2],
}

impl LoopbackServers {
    fn start() -> Self {
        let bind = || {
            let first = TcpListener::bind("127.0.0.1:0")?;
            let port = first.local_addr()?.port();
            let tcp = [first, TcpListener::bind(("::1", port))?];
            let udp = [UdpSocket::bind(("127.0.0.1", port))?, UdpSocket::bind(("::1", port))?];
            tcp.iter().try_for_each(|listener| listener.set_nonblocking(true))?;
            udp.iter().try_for_each(|socket| socket.set_nonblocking(true))?;
            std::io::Result::Ok(Self { port, tcp, udp })
        };

        // Only the first of the four sockets is certain to get the port.
        (0..10).find_map(|_| bind().ok()).expect("a port that is free on both loopback addresses")
    }

    /// Whether each server has received anything: TCP over IPv4 and IPv6, then UDP.
    fn reached(&self) -> ([bool; 2], [bool; 2]) {
        let tcp = self.tcp.each_ref().map(|listener| listener.accept().is_ok());
        (tcp, self.udp.each_ref().map(|socket| socket.recv(&mut [0; 16]).is_ok()))
    }
}

impl Node {
    /// Runs a socket subcommand of `guest` on every address, and returns its output.
    pub async fn probe_addresses(
        &self,
        guest: &str,
        sandbox: &str,
        subcommand: &str,
        addresses: &[String],
    ) -> Vec<String> {
        let image = self.image(guest).await;
        let args: Vec<&str> = [subcommand].into_iter().chain(addresses.iter().map(String::as_str)).collect();
        let status = self.run_to_completion(sandbox, container(&format!("{guest}-{subcommand}"), &image, &args)).await;

        let log = self.log(&status);
        assert_eq!((status.exit_code, log.len()), (0, addresses.len()), "{log:?}");
        log
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sockets_cannot_reach_the_nodes_loopback() {
    let (node, servers) = (Node::start().await, LoopbackServers::start());
    let (sandbox, _) = node.sandbox("guest").await;
    let addresses = LOOPBACK_IPS.map(|ip| format!("{ip}:{}", servers.port));

    for guest in GUESTS {
        let tcp = node.probe_addresses(guest, &sandbox, "send-tcp", &addresses).await;
        node.probe_addresses(guest, &sandbox, "send-udp", &addresses).await;

        assert_eq!(servers.reached(), ([false; 2], [false; 2]));
        assert!(tcp.iter().all(|line| !line.ends_with(" ok")), "{tcp:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn outgoing_http_cannot_reach_the_nodes_loopback() {
    let (node, servers) = (Node::start().await, LoopbackServers::start());
    let image = node.image("probe-http").await;
    let (sandbox, ip) = node.sandbox("guest").await;
    node.run(&sandbox, container("web", &image, &[])).await;
    let guest = SocketAddr::new(ip, 8080);

    for host in LOOPBACK_IPS.into_iter().chain(LOOPBACK_HOSTS) {
        let response = get(guest, &format!("/fetch/http/{host}:{}/", servers.port)).await;

        assert_eq!(servers.reached().0, [false; 2], "{host}");
        assert_eq!(response.map(|(code, _)| code), Some(502), "{host}");
    }

    for host in LOOPBACK_IPS {
        let response = get(guest, &format!("/fetch/http/{host}:8080/")).await;
        assert_eq!(response, Some((200, "probe\n".to_owned())), "{host} is the Pod itself");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn host_network_pods_reach_the_nodes_loopback() {
    let (node, servers) = (Node::start().await, LoopbackServers::start());
    let options = v1::NamespaceOption { network: v1::NamespaceMode::Node.into(), ..Default::default() };
    let context = v1::LinuxSandboxSecurityContext { namespace_options: Some(options), ..Default::default() };
    let linux = Some(v1::LinuxPodSandboxConfig { security_context: Some(context), ..Default::default() });
    let sandbox = node.run_sandbox(v1::PodSandboxConfig { linux, ..node.sandbox_config("host") }).await;
    let sandbox = sandbox.expect("a sandbox");
    let addresses = ["127.0.0.1", "[::1]"].map(|ip| format!("{ip}:{}", servers.port));

    for guest in GUESTS {
        node.probe_addresses(guest, &sandbox, "send-tcp", &addresses).await;
        node.probe_addresses(guest, &sandbox, "send-udp", &addresses).await;

        assert_eq!(servers.reached(), ([true; 2], [true; 2]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_cannot_bind_the_ip_of_another_pod() {
    let node = Node::start().await;
    let ((sandbox, own), (_, other)) = (node.sandbox("guest").await, node.sandbox("other").await);

    for (guest, error) in GUESTS.into_iter().zip(["AddrNotAvailable", "ErrorCode::AddressNotBindable"]) {
        let log = node.probe_addresses(guest, &sandbox, "bind", &[own, other].map(|ip| format!("{ip}:7000"))).await;

        assert_eq!(log, [format!("stdout {own}:7000 ok"), format!("stdout {other}:7000 {error}")]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sockets_on_localhost_report_localhost() {
    let node = Node::start().await;
    let (sandbox, ip) = node.sandbox("guest").await;
    let addresses =
        ["127.0.0.1:0".to_owned(), "[::1]:0".to_owned(), format!("{ip}:0"), "[::ffff:127.0.0.1]:0".to_owned()];

    let log = node.probe_addresses("probe-sockets", &sandbox, "loopback", &addresses).await;

    let reported: Vec<_> = log.iter().filter_map(|line| line.splitn(3, ' ').nth(2)).collect();
    assert_eq!(reported, ["127.0.0.1", "::1", &ip.to_string(), "ErrorCode::InvalidArgument"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn listening_without_a_bind_uses_the_pod_ip() {
    let node = Node::start().await;
    let (sandbox, ip) = node.sandbox("guest").await;

    let log =
        node.probe_addresses("probe-sockets", &sandbox, "listen-unbound", &["0.0.0.0:0".into(), "[::]:0".into()]).await;

    assert_eq!(log, [format!("stdout 0.0.0.0:0 {ip}"), format!("stdout [::]:0 ::ffff:{ip}")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn guest_that_listens_on_the_ipv6_wildcard_is_reachable_only_at_its_pod_ip() {
    let node = Node::start().await;
    for guest in GUESTS {
        check_echo_on_both_wildcards(&node, guest).await;
    }
}

async fn check_echo_on_both_wildcards(node: &Node, guest: &str) {
    let image = node.image(guest).await;
    let (sandbox, ip) = node.sandbox(guest).await;
    let port = LoopbackServers::start().port;
    let (ipv6, ipv4) = (format!("[::]:{port}"), format!("0.0.0.0:{port}"));
    let id = node.run(&sandbox, container("server", &image, &["echo-once", &ipv6, &ipv4])).await;

    let status = node.status(&id).await.expect("a status");
    let log = until("the guest listens", || async { Some(node.log(&status)).filter(|log| log.len() == 2) }).await;
    assert!(TcpStream::connect(("::1", port)).is_err(), "the guest listens on the node's IPv6 loopback");
    assert_eq!(log, [format!("stdout listening on [::ffff:{ip}]:{port}"), format!("stdout listening on {ip}:{port}")]);

    let mut echo = [0; 3];
    let mut tcp = TcpStream::connect((ip, port)).expect("a connection to the Pod IP");
    tcp.set_read_timeout(Some(DEADLINE)).expect("a timeout");
    tcp.write_all(b"tcp").and_then(|()| tcp.read_exact(&mut echo)).expect("an echo");
    assert_eq!(&echo, b"tcp");

    let udp = UdpSocket::bind("127.0.0.1:0").expect("a socket");
    udp.set_read_timeout(Some(DEADLINE)).expect("a timeout");
    udp.send_to(b"udp", (ip, port)).and_then(|_| udp.recv(&mut echo)).expect("a reply to the node");
    assert_eq!(&echo, b"udp");
    assert_eq!(node.wait_for_exit(&id).await.exit_code, 0);
}
