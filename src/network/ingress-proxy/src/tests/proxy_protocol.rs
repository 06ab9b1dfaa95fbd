//! The PROXY protocol on each kind of TCP listener.

use tokio::io::AsyncWriteExt;
use tokio_rustls::TlsConnector;

use super::{
    backends::Backend,
    clients::Client,
    layer4::{assert_closed, assert_echoes, echo_backend, relay_host},
    tls::{generate, tls_host},
    *,
};

const V1: &[u8] = b"PROXY TCP4 192.0.2.1 192.0.2.2 1000 80\r\n";
const V2: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x00\x0c\xc0\x00\x02\x07\xc0\x00\x02\x02\x03\xe8\x00\x50";

async fn start(trusted: &str, host: Value, backend: &Backend) -> Proxy {
    let proxy = Proxy::start_with(|config| {
        config.proxy_protocol = true;
        config.trusted_proxies = vec![trusted.parse().expect("a CIDR")];
    })
    .await;
    proxy.serve(host, backend.address).await;
    proxy
}

fn http() -> Value {
    json!({"port": 80, "protocol": "HTTP", "host": "any", "routes": [web_route()]})
}

async fn connect(address: SocketAddr, header: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(address).await.expect("connect");
    socket.set_nodelay(true).expect("set option");
    for chunk in header.chunks(5) {
        socket.write_all(chunk).await.expect("write");
    }
    socket
}

#[tokio::test]
async fn header_of_a_trusted_proxy_names_the_client() {
    let proxy = start("127.0.0.0/8", http(), &Backend::echo("a").await).await;
    proxy.apply(encode(tls_host("HTTPS", json!("any"), &[&generate(HOST)]))).await;
    let connector = TlsConnector::from(Arc::new(net_utils::tls::insecure_client_config()));

    for (header, ip) in [(V1, "192.0.2.1"), (V2, "192.0.2.7"), (b"PROXY UNKNOWN\r\n", "127.0.0.1")] {
        let plain = connect(proxy.address(80).await, header).await;
        let socket = connect(proxy.address(443).await, header).await;
        let tls = within(connector.connect(HOST.try_into().expect("valid"), socket)).await.expect("handshake");

        for mut client in [Client::http1(plain).await, Client::http1(tls).await] {
            assert_eq!(client.get("/").await.headers()["got-x-forwarded-for"], ip);
        }
    }
}

#[tokio::test]
async fn trusted_proxy_without_a_header_is_disconnected() {
    let proxy = start("127.0.0.0/8", http(), &Backend::echo("a").await).await;
    let mut socket = proxy.connect().await;

    socket.write_all(b"GET / HTTP/1.0\r\n\r\n").await.expect("write");

    assert_eq!(assert_closed(socket).await, b"");
}

#[tokio::test]
async fn header_of_another_peer_is_a_bad_request() {
    let proxy = start("192.0.2.0/24", http(), &Backend::echo("a").await).await;

    let response = proxy.exchange(&format!("{}GET / HTTP/1.0\r\n\r\n", str::from_utf8(V1).expect("ASCII"))).await;

    assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    assert_eq!(proxy.get("/").await.headers()["got-x-forwarded-for"], "127.0.0.1");
}

#[tokio::test]
async fn source_filter_of_a_tcp_route_applies_to_the_named_client() {
    let mut host = relay_host("TCP", 80);
    host["routes"][0]["sourceFilters"] = json!([{"allow": ["192.0.2.1"]}]);
    let proxy = start("127.0.0.1", host, &echo_backend().await).await;
    let address = proxy.address(80).await;

    assert_echoes(&mut connect(address, V1).await).await;
    assert_closed(connect(address, V2).await).await;
}
