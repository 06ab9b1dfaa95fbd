//! Helpers for tests that run a node in a network namespace of its own. They require root.

use std::{
    io,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    os::fd::{AsFd, AsRawFd},
    process::Command,
    time::{Duration, Instant},
};

use crate::Namespace;

/// How long to wait for a packet that must not arrive.
pub const SILENCE: Duration = Duration::from_millis(300);
pub const DEADLINE: Duration = Duration::from_secs(20);

/// Runs `test` and all its tasks in a new namespace, which stands for the node.
pub fn on_node(test: impl AsyncFnOnce(&Namespace)) {
    let node = Namespace::new().expect("a namespace");
    let run = || {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        runtime.expect("a tokio runtime").block_on(test(&node));
    };
    node.enter(run).expect("entering succeeds");
}

/// Runs a shell script in `namespace` and returns its output.
pub fn shell(namespace: &Namespace, script: &str) -> String {
    let output = namespace.enter(|| Command::new("sh").args(["-ec", script]).output()).expect("entering succeeds");
    let output = output.expect("sh runs");
    assert!(output.status.success(), "{script}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

/// Connects another host, 192.0.2.9 and 2001:db8::9, to the node, which becomes 192.0.2.1 and 2001:db8::1.
pub fn add_outside_host(node: &Namespace) -> Namespace {
    let host = Namespace::new().expect("a namespace");
    let path = format!("/proc/{}/fd/{}", std::process::id(), host.as_fd().as_raw_fd());
    shell(node, &format!("ip link add uplink type veth peer name eth0 netns {path}"));

    for (namespace, link, number) in [(node, "uplink", 1), (&host, "eth0", 9)] {
        let addresses =
            format!("ip addr add 192.0.2.{number}/24 dev {link}; ip addr add 2001:db8::{number}/64 dev {link} nodad");
        shell(
            namespace,
            &format!("echo 0 >/proc/sys/net/ipv6/conf/{link}/accept_dad; {addresses}; ip link set {link} up"),
        );
    }
    // Getting the link waits for its carrier.
    shell(node, "ip link show uplink; echo 1 >/proc/sys/net/ipv4/conf/uplink/forwarding");
    host
}

pub fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().expect("valid syntax")
}

pub fn listen(namespace: &Namespace, address: &str) -> TcpListener {
    namespace.enter(|| TcpListener::bind(address)).expect("entering succeeds").expect("binding succeeds")
}

pub fn bind_udp(namespace: &Namespace, address: &str) -> UdpSocket {
    let socket = namespace.enter(|| UdpSocket::bind(address)).expect("entering succeeds").expect("binding succeeds");
    socket.set_read_timeout(Some(SILENCE)).expect("a timeout");
    socket
}

pub fn connect(from: &Namespace, to: &str) -> io::Result<TcpStream> {
    from.enter(|| TcpStream::connect_timeout(&parse(to), SILENCE)).expect("entering succeeds")
}

/// Connects to `to`, and returns the source IP that `listener` sees.
pub fn source_seen(listener: &TcpListener, from: &Namespace, to: &str) -> Option<String> {
    let _connection = connect(from, to).ok()?;
    Some(listener.accept().expect("a connection").1.ip().to_canonical().to_string())
}

/// Sends a datagram to `to`, and returns the source IP that `server` sees.
pub fn udp_source_seen(server: &UdpSocket, client: &UdpSocket, to: &str) -> Option<IpAddr> {
    client.send_to(b"ping", parse::<SocketAddr>(to)).ok()?;
    server.recv_from(&mut [0; 8]).ok().map(|(_, source)| source.ip())
}

/// Polls for a change that the kernel or another task makes.
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < DEADLINE, "{what}: not in {DEADLINE:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
}
