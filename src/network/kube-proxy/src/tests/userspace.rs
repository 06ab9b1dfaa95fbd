//! The userspace backend, on loopback addresses and ephemeral ports.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use api_client::{Delta, ObjectKey};
use cluster_network::ProblemKind;
use futures::{
    FutureExt, StreamExt,
    future::{BoxFuture, pending},
    stream,
};
use ipnet::Ipv4Net;
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use serde_json::{Value, from_value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpSocket, TcpStream, UdpSocket},
    time::timeout,
};

use super::{
    TIMEOUT, deltas, eventually, http_get,
    lab::enter_new_namespace,
    listed_proxy,
    objects::{local, ports, remote, service, slice, starting, with_built_in_ingress},
    problems,
};
use crate::{
    Config, DatagramSink, Mesh, MeshStream, NodeLocalEndpoint, Protocol, UdpFlow,
    nodes::HostNode,
    proxy::{Proxy, RETRY_INTERVAL, WatchEvent},
};

const NODE_IP: &str = "127.0.0.1";

/// A proxy with the Service `web`. Each test uses its own IPs, so that none takes the ports of another.
struct Fixture {
    config: Config,
    proxy: Proxy,
    web: SocketAddr,
    /// The endpoints, on each of which a server replies with its IP. Nothing listens on `closed`.
    pods: [String; 2],
    closed: String,
    target_port: u16,
}

fn config() -> Config {
    let cidr = |text: &str| text.parse::<Ipv4Net>().expect("a CIDR").into();
    super::config(NODE_IP, cidr("127.64.0.0/12"), cidr("127.96.0.0/16"))
}

/// The socket never listens, so a copy in a process that another test is starting does not occupy the port.
fn free_port() -> u16 {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(SocketAddr::from(([0; 4], 0))).expect("a free port");
    socket.set_reuseaddr(true).expect("set SO_REUSEADDR");
    socket.local_addr().expect("an address").port()
}

impl Fixture {
    async fn new(config: Config, spec: Value) -> Self {
        let port = free_port();
        let target_port = free_port();
        let [high, low] = port.to_be_bytes();
        let [web, first, second, closed] = [124, 125, 126, 127].map(|block| format!("127.{block}.{high}.{low}"));
        for ip in [&first, &second] {
            serve(ip.clone(), target_port).await;
        }

        let mut spec = spec;
        spec["clusterIP"] = json!(web);
        spec["ports"] = ports(port, 0);
        let mut proxy = listed_proxy(&config);
        proxy.set_service(service("web", spec)).await;
        let web = SocketAddr::new(web.parse().expect("an IP"), port);
        Self { config, proxy, web, pods: [first, second], closed, target_port }
    }

    async fn set_endpoints(&mut self, endpoints: &[Value]) {
        self.proxy.set_slice(slice("web", self.target_port, endpoints)).await;
    }

    async fn use_both_pods(&mut self) {
        self.set_endpoints(&self.pods.each_ref().map(|ip| local(ip))).await;
    }
}

async fn serve(ip: String, port: u16) {
    let listener = TcpListener::bind((ip.as_str(), port)).await.expect("listen");
    let socket = UdpSocket::bind((ip.as_str(), port)).await.expect("bind");
    tokio::spawn(async move {
        let mut buffer = [0; 16];
        loop {
            tokio::select! {
                Ok((mut client, _)) = listener.accept() => {
                    let _ = client.write_all(ip.as_bytes()).await;
                }
                Ok((_, client)) = socket.recv_from(&mut buffer) => {
                    let _ = socket.send_to(ip.as_bytes(), client).await;
                }
            }
        }
    });
}

async fn read(mut stream: TcpStream) -> io::Result<String> {
    let mut text = String::new();
    timeout(TIMEOUT, stream.read_to_string(&mut text)).await.expect("the connection closes")?;
    Ok(text)
}

async fn request(address: SocketAddr) -> io::Result<String> {
    read(TcpStream::connect(address).await?).await
}

async fn query(socket: &UdpSocket, address: SocketAddr) -> String {
    let mut buffer = [0; 64];
    socket.send_to(b"query", address).await.expect("send");
    let length = timeout(TIMEOUT, socket.recv(&mut buffer)).await.expect("a reply").expect("receive");
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

fn load_balancer(name: &str, port: u16, nodes: &[&str]) -> Service {
    let cluster_ip = format!("127.123.0.{}", name.len());
    let spec = json!({"type": "LoadBalancer", "clusterIP": cluster_ip, "ports": [{"port": port}]});
    with_built_in_ingress(service(name, spec), nodes, port)
}

#[tokio::test]
async fn connections_are_balanced_and_skip_unreachable_endpoints() {
    let mut fixture = Fixture::new(config(), json!({})).await;
    let [first, second] = fixture.pods.clone();
    fixture.set_endpoints(&[local(&first), local(&second), local(&fixture.closed)]).await;

    for expected in [&first, &second, &first, &first] {
        assert_eq!(&request(fixture.web).await.expect("a response"), expected);
    }
}

#[tokio::test]
async fn affinity_applies_to_tcp_and_udp() {
    let mut fixture = Fixture::new(config(), json!({"sessionAffinity": "ClientIP"})).await;
    fixture.use_both_pods().await;

    for _ in 0..3 {
        let socket = UdpSocket::bind((NODE_IP, 0)).await.expect("bind");
        assert_eq!(request(fixture.web).await.expect("a response"), fixture.pods[0]);
        assert_eq!(query(&socket, fixture.web).await, fixture.pods[0]);
    }
}

#[tokio::test]
async fn udp_flow_moves_only_when_its_endpoint_is_removed() {
    let mut fixture = Fixture::new(config(), json!({})).await;
    let [first, second] = fixture.pods.clone();
    let socket = UdpSocket::bind((NODE_IP, 0)).await.expect("bind");
    fixture.set_endpoints(&[local(&first)]).await;
    assert_eq!(query(&socket, fixture.web).await, first);

    fixture.use_both_pods().await;
    assert_eq!(query(&socket, fixture.web).await, first);

    fixture.set_endpoints(&[local(&second)]).await;
    assert_eq!(query(&socket, fixture.web).await, second);
}

/// Responds in place of every remote Pod.
struct FakeMesh;

impl Mesh for FakeMesh {
    fn has(&self, _: IpAddr) -> bool {
        true
    }

    fn connect(&self, _: IpAddr, pod: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn MeshStream>>> {
        let stream = tokio::io::join(io::Cursor::new(format!("mesh {pod}")), tokio::io::sink());
        async { Ok(Box::new(stream) as Box<dyn MeshStream>) }.boxed()
    }

    fn open_udp(&self, _: IpAddr, pod: SocketAddr, receive: DatagramSink) -> Option<UdpFlow> {
        Some(UdpFlow { send: Box::new(move |_| receive(format!("mesh {pod}").as_bytes())), run: pending().boxed() })
    }
}

#[tokio::test]
async fn remote_endpoints_are_reached_through_the_mesh() {
    let mut fixture = Fixture::new(Config { mesh: Some(Arc::new(FakeMesh)), ..config() }, json!({})).await;
    fixture.set_endpoints(&[remote("127.64.64.9")]).await;
    let socket = UdpSocket::bind((NODE_IP, 0)).await.expect("bind");

    let expected = format!("mesh 127.64.64.9:{}", fixture.target_port);
    assert_eq!(request(fixture.web).await.expect("a response"), expected);
    assert_eq!(query(&socket, fixture.web).await, expected);
}

#[tokio::test]
async fn connection_is_held_until_an_endpoint_is_ready() {
    let mut fixture = Fixture::new(config(), json!({})).await;
    let pod = fixture.pods[0].clone();
    fixture.set_endpoints(&[starting(local(&pod))]).await;
    let mut held = Box::pin(request(fixture.web));
    assert!(timeout(RETRY_INTERVAL / 20, &mut held).await.is_err());

    fixture.set_endpoints(&[local(&pod)]).await;
    assert_eq!(held.await.expect("a response"), pod);
}

#[tokio::test]
async fn connection_is_reset_without_endpoints_and_after_the_hold_timeout() {
    let mut fixture = Fixture::new(Config { hold_timeout: RETRY_INTERVAL / 20, ..config() }, json!({})).await;
    assert_eq!(request(fixture.web).await.expect_err("a reset").kind(), io::ErrorKind::ConnectionReset);

    fixture.set_endpoints(&[starting(local(&fixture.pods[0]))]).await;
    assert_eq!(request(fixture.web).await.expect_err("a reset").kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn health_check_reports_local_endpoints() {
    let port = free_port();
    let mut fixture = Fixture::new(config(), json!({"healthCheckNodePort": port})).await;
    let check = async || http_get(TcpStream::connect((NODE_IP, port)).await.expect("connect")).await;
    assert!(check().await.starts_with("HTTP/1.1 503"));

    fixture.use_both_pods().await;
    let response = check().await;
    assert!(response.starts_with("HTTP/1.1 200") && response.contains(r#""localEndpoints":2"#), "{response}");
    assert_eq!(problems(&fixture.config), []);
}

#[tokio::test]
async fn node_local_address_is_left_to_its_listener() {
    let dns = SocketAddr::from(([127, 122, 0, 10], free_port()));
    let node_local = vec![NodeLocalEndpoint { protocol: Protocol::Udp, service: dns, target: dns }];
    let mut proxy = listed_proxy(&Config { node_local, ..config() });
    proxy.set_service(service("kube-dns", json!({"clusterIP": dns.ip(), "ports": ports(dns.port(), 0)}))).await;

    assert!(UdpSocket::bind(dns).await.is_ok());
    assert!(TcpListener::bind(dns).await.is_err());
}

#[tokio::test]
async fn collisions_are_reported_unless_another_agent_has_the_address() {
    test_support::require_root!();
    enter_new_namespace();
    let config = config();
    let mut proxy = listed_proxy(&config);
    let _wildcard = TcpListener::bind("0.0.0.0:80").await.expect("listen");
    let _exact = UdpSocket::bind("127.96.0.3:53").await.expect("bind");
    let reported = || {
        let problems = problems(&config).into_iter().filter(|problem| problem.kind == ProblemKind::HostPortConflict);
        problems.filter_map(|problem| problem.object?.name).collect::<Vec<_>>()
    };

    proxy.set_service(service("web", json!({"clusterIP": "127.96.0.2", "ports": ports(80, 0)}))).await;
    proxy.set_service(service("dns", json!({"clusterIP": "127.96.0.3", "ports": ports(53, 0)}))).await;
    assert_eq!(reported(), ["web", "dns"]);

    let status = json!({"addresses": [{"type": "InternalIP", "address": NODE_IP}]});
    let neighbour = from_value(json!({"metadata": {"name": "neighbour"}, "status": status})).expect("a Node");
    proxy.apply(WatchEvent::Node(Delta::set(
        ObjectKey::new("", "neighbour"),
        HostNode::of(&neighbour, &config.node_name),
    )));
    proxy.sync().await;
    assert_eq!(reported(), ["web"]);
}

#[tokio::test]
async fn sctp_is_reported_as_unsupported() {
    let config = config();
    let spec = json!({"clusterIP": "127.122.0.11", "ports": [{"protocol": "SCTP", "port": 9000}]});
    listed_proxy(&config).set_service(service("signalling", spec)).await;

    assert!(problems(&config)[0].message.ends_with("SCTP requires the kernel datapath"));
}

#[tokio::test]
async fn port_in_use_is_withheld_from_the_offer_until_it_is_free() {
    let config = config();
    let mut proxy = listed_proxy(&config);
    let holder = TcpListener::bind((NODE_IP, 0)).await.expect("listen");
    let port = holder.local_addr().expect("a local address").port();

    // The controller reacts to the offer by removing the node from the status.
    for nodes in [&[NODE_IP][..], &[]] {
        proxy.set_service(load_balancer("web", port, nodes)).await;
        assert_eq!(config.offer.borrow().refusal("TCP", port).as_deref(), Some("address in use"), "{nodes:?}");
        assert_eq!(problems(&config).len(), 1, "{nodes:?}");
    }

    drop(holder);
    proxy.run_in_background();
    eventually(async || config.offer.borrow().refusal("TCP", port).is_none()).await;
    assert_eq!(problems(&config), []);
}

#[tokio::test]
async fn udp_port_is_bound_again_once_a_child_process_releases_it() {
    let config = config();
    let mut proxy = listed_proxy(&config);
    let address = SocketAddr::from(([127, 121, 0, 10], free_port()));
    let dns =
        service("dns", json!({"clusterIP": address.ip(), "ports": [{"port": address.port(), "protocol": "UDP"}]}));
    proxy.set_service(dns.clone()).await;
    proxy.delete_service(dns.clone()).await;

    // This socket stands for the child's copy. Binding fails if another test's child holds a real one.
    let copy = std::net::UdpSocket::bind(address);
    tokio::spawn(async { drop(copy) });
    proxy.set_service(dns).await;

    assert_eq!(problems(&config), []);
    assert!(UdpSocket::bind(address).await.is_err());
}

#[tokio::test]
async fn bind_is_retried_during_constant_changes() {
    let config = config();
    let mut proxy = listed_proxy(&config);
    let holder = TcpListener::bind((NODE_IP, 0)).await.expect("listen");
    let address = holder.local_addr().expect("a local address");
    proxy.set_service(load_balancer("web", address.port(), &[NODE_IP])).await;
    drop(holder);

    let changes = stream::repeat(()).then(|()| async {
        tokio::time::sleep(RETRY_INTERVAL / 10).await;
        WatchEvent::Slice(deltas::slice_applied(EndpointSlice::default()))
    });
    tokio::spawn(proxy.run(changes.boxed()));
    eventually(async || TcpStream::connect(address).await.is_ok()).await;
}

#[tokio::test]
async fn address_passes_to_the_next_service_and_is_then_released() {
    let mut proxy = listed_proxy(&config());
    let port = free_port();
    let second = load_balancer("second", port, &[NODE_IP]);
    proxy.set_service(load_balancer("first", port, &[NODE_IP])).await;

    assert!(TcpListener::bind((NODE_IP, port)).await.is_err());

    proxy.apply(WatchEvent::Service(deltas::service_listed(second.clone())));
    proxy.sync().await;
    assert!(TcpListener::bind((NODE_IP, port)).await.is_err());

    proxy.delete_service(second).await;
    assert!(TcpListener::bind((NODE_IP, port)).await.is_ok());
}
