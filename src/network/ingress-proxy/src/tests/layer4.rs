//! TCP, TLS and UDP routes.

use http::Request;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UdpSocket,
};

use super::{
    backends::Backend,
    clients::Client,
    tls::{acceptor, generate, tls_host},
    *,
};
use crate::Io;

const GATEWAY: &str = "ns/udp";

pub fn relay_host(protocol: &str, port: u16) -> Value {
    json!({"port": port, "protocol": protocol, "host": "any", "routes": [web_route()]})
}

async fn echo(stream: impl Io) {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let _ = tokio::io::copy(&mut reader, &mut writer).await;
}

pub async fn echo_backend() -> Backend {
    Backend::raw(echo).await
}

pub async fn assert_echoes(stream: &mut impl Io) {
    stream.write_all(b"ping").await.expect("write");
    let mut reply = [0; 4];
    within(stream.read_exact(&mut reply)).await.expect("read");
    assert_eq!(&reply, b"ping");
}

/// Waits for a close or a reset, and returns what arrived before it.
pub async fn assert_closed(mut stream: impl Io) -> Vec<u8> {
    let mut received = Vec::new();
    let _ = within(stream.read_to_end(&mut received)).await;
    received
}

impl Proxy {
    /// Adds a virtual host, and makes `endpoint` the only one of the Service `web`.
    pub async fn serve(&self, host: Value, endpoint: SocketAddr) {
        self.apply(encode(host)).await;
        until(|| self.watches.services.lock().is_some()).await;
        self.set_endpoints(&[(endpoint, json!({}))]).await;
    }
}

#[tokio::test]
async fn tcp_route_relays_a_half_close_in_either_direction() {
    let (sender, mut accepted) = mpsc::unbounded();
    let backend = Backend::raw(move |socket| {
        sender.unbounded_send(socket).expect("the test is running");
        async {}
    })
    .await;
    let proxy = Proxy::start(Limits::default(), 0).await;
    proxy.serve(relay_host("TCP", 80), backend.address).await;

    for client_closes_first in [true, false] {
        let client = proxy.connect().await;
        let server = within(accepted.next()).await.expect("a connection");
        let (mut first, mut second) = if client_closes_first { (client, server) } else { (server, client) };

        first.write_all(b"first").await.expect("write");
        first.shutdown().await.expect("half-close");
        assert_eq!(assert_closed(&mut second).await, b"first");
        second.write_all(b"second").await.expect("write");
        drop(second);
        assert_eq!(assert_closed(first).await, b"second");
    }
}

#[tokio::test]
async fn idle_relays_are_neither_timed_out_nor_evicted_and_leave_capacity_for_http() {
    let limits = Limits { max_connections: 4, ..Limits::default() };
    let short = Duration::from_millis(20);
    let proxy = Proxy::start(Limits { idle_timeout: short, stall_timeout: short, ..limits }, 0).await;
    // One Service port may have only half of the connections, so the relays use two.
    let mut host = relay_host("TCP", 443);
    let mut by_name = web_route()["backends"][0].clone();
    by_name["service"]["port"] = json!("http");
    host["routes"][0]["backends"] = json!([web_route()["backends"][0], by_name]);
    proxy.serve(host, echo_backend().await.address).await;
    proxy.apply(http_host(json!([]))).await;
    let address = proxy.address(443).await;
    let mut relays = Vec::new();
    for _ in 0..3 {
        let mut socket = TcpStream::connect(address).await.expect("connect");
        assert_echoes(&mut socket).await;
        relays.push(socket);
    }

    assert_closed(TcpStream::connect(address).await.expect("connect")).await;
    let evicted = proxy.connect().await;
    let mut timed_out = proxy.connect().await;
    timed_out.write_all(b"GET / HTTP/1.1\r\nhost: app.test\r\n\r\n").await.expect("write");

    assert!(assert_closed(timed_out).await.starts_with(b"HTTP/1.1 404"));
    assert_eq!(assert_closed(evicted).await, b"");
    for socket in &mut relays {
        assert_echoes(socket).await;
    }
}

#[tokio::test]
async fn connections_are_closed_unless_the_current_route_serves_them() {
    let proxy = Proxy::start(Limits::default(), 0).await;
    let backend = echo_backend().await;
    let denying = json!({"sourceFilters": [{"deny": ["127.0.0.0/8"]}], "backends": web_route()["backends"]});

    for routes in [json!([]), json!([{"backends": [{"weight": 1}]}]), json!([denying])] {
        let mut host = relay_host("TCP", 80);
        proxy.serve(host.clone(), backend.address).await;
        let mut open = proxy.connect().await;
        assert_echoes(&mut open).await;
        host["routes"][0]["owner"] = json!("TCPRoute/ns/renamed");
        proxy.apply(encode(host.clone())).await;
        assert_echoes(&mut open).await;

        host["routes"] = routes;
        proxy.apply(encode(host)).await;

        assert_closed(open).await;
        assert_closed(proxy.connect().await).await;
    }
    assert_eq!(backend.connections(), 3);
}

#[tokio::test]
async fn sni_selects_https_termination_or_passthrough() {
    let own = generate("*.test");
    let of_backend = generate("through.test");
    let acceptor = acceptor(&of_backend);
    let tls_backend =
        Backend::raw(move |socket| acceptor.accept(socket).then(|stream| echo(stream.expect("handshake")))).await;
    let proxy = Proxy::start(Limits::default(), 0).await;

    proxy.serve(tls_host("TLS-PASSTHROUGH", json!({"exact": "through.test"}), &[]), tls_backend.address).await;
    let error = proxy.handshake("unknown.example", "mqtt").await.expect_err("no host");
    assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);

    proxy.apply(encode(tls_host("HTTPS", json!({"suffixWildcard": "test"}), &[&own]))).await;
    let mut through = proxy.handshake("through.test", "mqtt").await.expect("handshake");
    assert_eq!(through.get_ref().1.peer_certificates(), Some(std::slice::from_ref(of_backend.cert.der())));

    proxy.serve(tls_host("TLS", json!({"exact": "mqtt.test"}), &[&own]), echo_backend().await.address).await;
    assert_echoes(&mut proxy.handshake("mqtt.test", "mqtt").await.expect("handshake")).await;
    assert_echoes(&mut through).await;

    proxy.set_endpoints(&[(Backend::echo("a").await.address, json!({}))]).await;
    let mut client = Client::http2(proxy.handshake("web.test", "h2").await.expect("handshake")).await;
    for (host, status) in [("web.test", 200), ("mqtt.test", 421), ("through.test", 421)] {
        assert_eq!(client.send(Request::get("/").header("host", host), "").await.status(), status, "{host}");
    }
}

/// Replies with the source address of each datagram, which identifies the flow.
async fn udp_backend() -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("bind");
    let address = socket.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((_, source)) = socket.recv_from(&mut [0]).await {
            socket.send_to(format!("{source} to {address}").as_bytes(), source).await.expect("send");
        }
    });
    address
}

async fn udp_proxy(limits: Limits) -> (Proxy, SocketAddr) {
    let proxy = Proxy::start(limits, 0).await;
    let mut host = relay_host("UDP", 53);
    host["gateway"] = json!(GATEWAY);
    proxy.serve(host, udp_backend().await).await;
    let port = proxy.status.borrow().gateways[GATEWAY].udp_ports[&53].host_port;
    (proxy, (Ipv4Addr::LOCALHOST, port).into())
}

async fn udp_client(address: SocketAddr) -> UdpSocket {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("bind");
    socket.connect(address).await.expect("connect");
    socket
}

async fn flow_of(client: &UdpSocket) -> String {
    let mut reply = [0; 64];
    client.send(b"?").await.expect("send");
    let length = within(client.recv(&mut reply)).await.expect("a reply");
    String::from_utf8_lossy(&reply[..length]).into_owned()
}

/// Whether the proxy's socket for a flow is closed.
fn has_ended(flow: &str) -> bool {
    std::net::UdpSocket::bind(flow.split(' ').next().expect("an address")).is_ok()
}

#[tokio::test]
async fn new_udp_flow_at_the_limit_replaces_one_that_is_not_established() {
    let (_proxy, address) = udp_proxy(Limits { max_connections: 4, ..Limits::default() }).await;
    let session = udp_client(address).await;
    let established = flow_of(&session).await;
    assert_eq!(flow_of(&session).await, established);
    let one_off = udp_client(address).await;
    let replaced = flow_of(&one_off).await;
    assert_ne!(replaced, established);

    let newest = flow_of(&udp_client(address).await).await;

    until(|| newest == replaced || has_ended(&replaced)).await;
    assert_eq!(flow_of(&session).await, established);
}

#[tokio::test]
async fn idle_udp_flow_expires() {
    let (_proxy, address) = udp_proxy(Limits { udp_idle_timeout: Duration::from_secs(1), ..Limits::default() }).await;

    let flow = flow_of(&udp_client(address).await).await;

    until(|| has_ended(&flow)).await;
}

#[tokio::test]
async fn udp_flow_leaves_a_removed_endpoint() {
    let (proxy, address) = udp_proxy(Limits::default()).await;
    let client = udp_client(address).await;
    flow_of(&client).await;
    let replacement = udp_backend().await;

    proxy.set_endpoints(&[(replacement, json!({}))]).await;

    assert!(flow_of(&client).await.ends_with(&replacement.to_string()));
}
