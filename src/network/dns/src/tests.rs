//! Queries against a server on loopback, with fake upstream servers.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use api_client::{Object, Reflector};
use component_base::entropy::SeededEntropy;
use futures::{StreamExt, stream};
use hickory_proto::{
    op::{Edns, Message, OpCode, Query, ResponseCode},
    rr::{Name, Record, RecordType},
};
use kube::runtime::watcher::Event;
use parking_lot::Mutex;
use serde_json::{Value, from_value, json};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::*;

struct Fixture {
    udp: SocketAddr,
    tcp: SocketAddr,
    upstreams: Arc<Mutex<Vec<SocketAddr>>>,
}

fn service(name: &str, spec: Value) -> Value {
    json!({"metadata": {"namespace": "default", "name": name}, "spec": spec})
}

fn external(name: &str, target: &str) -> Value {
    service(name, json!({"type": "ExternalName", "externalName": target}))
}

fn slice(name: &str, service: &str, endpoints: Value) -> Value {
    json!({
        "metadata": {"namespace": "default", "name": name, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4", "ports": [{"name": "sql", "port": 5432}], "endpoints": endpoints,
    })
}

async fn cluster() -> Arc<SharedIndex> {
    let services = [
        service("web", json!({"clusterIPs": ["10.96.0.9", "fd00::9"], "ports": [{"name": "http", "port": 80}]})),
        service("db", json!({"clusterIP": "None"})),
        service("many", json!({"clusterIP": "None"})),
        service("empty", json!({"clusterIP": "None"})),
        external("out", "example.org"),
        external("alias", "web.default.svc.cluster.local"),
        external("literal", "192.0.2.7"),
        external("loop", "loop.default.svc.cluster.local."),
    ];
    let db = json!([
        {"addresses": ["10.32.0.2"], "hostname": "db-0"},
        {"addresses": ["10.32.0.3"]},
        {"addresses": ["10.32.0.4"], "conditions": {"ready": false}},
    ]);
    let slices = [
        slice("db-v4", "db", db),
        slice("db-v6", "db", json!([{"addresses": ["fd01::2"], "hostname": "db-0"}])),
        slice("many", "many", (1..=100).map(|host| json!({"addresses": [format!("10.9.0.{host}")]})).collect()),
    ];

    let index = Arc::new(SharedIndex::default());
    index.consume(list(services, index::convert_service), list(slices, index::convert_slice)).await;
    index
}

/// Returns a stream that ends after it has listed `objects`.
fn list<K: Object, V: Send + 'static>(objects: impl Into<Vec<Value>>, convert: fn(&K) -> V) -> index::Deltas<V> {
    let objects: Vec<K> = from_value(Value::Array(objects.into())).expect("valid objects");
    let events = objects.into_iter().map(Event::InitApply).chain([Event::InitDone]);
    Reflector::from_events::<K, K>(stream::iter(events).map(Ok).boxed(), move |object| Some(convert(&object)))
        .into_stream()
}

fn resolver(index: Arc<SharedIndex>, upstreams: Arc<Mutex<Vec<SocketAddr>>>) -> Resolver {
    let forwarder = Forwarder::new(move || upstreams.lock().clone(), Arc::new(SeededEntropy::new(1)));
    let node_ips = |name: &str| Vec::from_iter((name == "edge-1").then_some(IpAddr::from([192, 0, 2, 11])));
    Resolver::new(Zone::new("cluster.local", index, Box::new(node_ips)).expect("a valid domain"), forwarder)
}

impl Fixture {
    async fn start() -> Self {
        let upstreams = Arc::<Mutex<_>>::default();
        let server = Server::new(resolver(cluster().await, upstreams.clone()));
        let (socket, listener) = bind().await;
        let fixture = Self { udp: socket.local_addr().unwrap(), tcp: listener.local_addr().unwrap(), upstreams };
        tokio::spawn(server.clone().serve_udp(socket));
        tokio::spawn(server.serve_tcp(listener));
        fixture
    }

    async fn udp(&self, request: &Message) -> Message {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.send_to(&request.to_vec().unwrap(), self.udp).await.unwrap();
        let mut buffer = [0; 4096];
        let length = socket.recv(&mut buffer).await.unwrap();
        assert!(length <= request.max_payload().into());
        Message::from_vec(&buffer[..length]).expect("a valid response")
    }

    async fn tcp(&self, request: &Message) -> Message {
        let mut stream = TcpStream::connect(self.tcp).await.unwrap();
        wire::write_frame(&mut stream, &request.to_vec().unwrap()).await.unwrap();
        Message::from_vec(&wire::read_frame(&mut stream).await.unwrap()).expect("a valid response")
    }

    /// The sorted data of the answers, or the response code of an error.
    async fn dig(&self, name: &str, record_type: RecordType) -> String {
        let response = self.udp(&request(name, record_type)).await;
        if response.metadata.response_code != ResponseCode::NoError {
            return format!("{:?}", response.metadata.response_code);
        }
        let mut data: Vec<_> = response.answers.iter().map(|record| record.data.to_string()).collect();
        data.sort();
        data.join(", ")
    }
}

/// Binds the same free port for UDP and TCP.
async fn bind() -> (UdpSocket, TcpListener) {
    loop {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        if let Ok(socket) = UdpSocket::bind(listener.local_addr().unwrap()).await {
            return (socket, listener);
        }
    }
}

/// A relative name is completed with the cluster domain.
fn request(name: &str, record_type: RecordType) -> Message {
    let name = if name.ends_with('.') { name.to_owned() } else { format!("{name}.cluster.local.") };
    let mut request = Message::query();
    request.add_query(Query::query(Name::from_ascii(name).expect("a valid name"), record_type));
    request
}

/// Starts a server that replies with the result of `respond`, and truncates UDP responses to 512 bytes.
async fn upstream(respond: impl Fn(&Message) -> Option<Message> + Send + 'static) -> SocketAddr {
    let (socket, listener) = bind().await;
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 512];
        loop {
            tokio::select! {
                Ok((length, client)) = socket.recv_from(&mut buffer) => {
                    let Some(response) = respond(&Message::from_vec(&buffer[..length]).unwrap()) else { continue };
                    socket.send_to(&wire::encode(response, 512).unwrap(), client).await.unwrap();
                }
                Ok((mut stream, _)) = listener.accept() => {
                    let request = Message::from_vec(&wire::read_frame(&mut stream).await.unwrap()).unwrap();
                    let response = respond(&request).unwrap().to_vec().unwrap();
                    wire::write_frame(&mut stream, &response).await.unwrap();
                }
            }
        }
    });
    address
}

/// A response with the addresses 192.0.2.HOST.
fn addresses(request: &Message, hosts: impl IntoIterator<Item = u8>) -> Option<Message> {
    let mut response = Message::response(request.metadata.id, OpCode::Query);
    response.queries = request.queries.clone();
    let record =
        |host| Record::from_rdata(request.queries[0].name().clone(), 60, IpAddr::from([192, 0, 2, host]).into());
    response.answers = hosts.into_iter().map(record).collect();
    Some(response)
}

fn error(request: &Message, code: ResponseCode) -> Option<Message> {
    Some(Message::error_msg(request.metadata.id, OpCode::Query, code))
}

#[tokio::test]
async fn cluster_names_follow_the_kubernetes_specification() {
    use RecordType::{A, AAAA, PTR, SRV, TXT};
    let fixture = Fixture::start().await;
    let cases = [
        ("WEB.default.svc", A, "10.96.0.9"),
        ("web.default.svc", AAAA, "fd00::9"),
        ("web.default.svc", TXT, ""),
        ("db.default.svc", A, "10.32.0.2, 10.32.0.3"),
        ("db-0.db.default.svc", A, "10.32.0.2"),
        ("db-0.db.default.svc", AAAA, "fd01::2"),
        ("10-32-0-3.db.default.svc", A, "10.32.0.3"),
        ("10-32-0-4.db.default.svc", A, "NXDomain"),
        ("empty.default.svc", A, "NXDomain"),
        ("_http._tcp.web.default.svc", SRV, "0 100 80 web.default.svc.cluster.local."),
        ("web.default.svc", SRV, "0 100 80 web.default.svc.cluster.local."),
        (
            "_sql._tcp.db.default.svc",
            SRV,
            "0 100 5432 10-32-0-3.db.default.svc.cluster.local., 0 100 5432 db-0.db.default.svc.cluster.local.",
        ),
        ("_sql._udp.db.default.svc", SRV, "NXDomain"),
        ("9.0.96.10.in-addr.arpa.", PTR, "web.default.svc.cluster.local."),
        ("2.0.32.10.in-addr.arpa.", PTR, "db-0.db.default.svc.cluster.local."),
        ("8.2.0.192.in-addr.arpa.", PTR, "Refused"),
        ("10-32-0-9.default.pod", A, "10.32.0.9"),
        ("fd01--9.default.pod", AAAA, "fd01::9"),
        ("default.svc", A, ""),
        ("missing.svc", A, "NXDomain"),
        ("missing.default.svc", A, "NXDomain"),
        ("*.default.svc", A, "NXDomain"),
        ("missing", A, "NXDomain"),
        ("dns-version", TXT, "1.1.0"),
    ];

    for (name, record_type, expected) in cases {
        assert_eq!(fixture.dig(name, record_type).await, expected, "{name} {record_type}");
    }
}

#[tokio::test]
async fn srv_response_includes_the_addresses_of_its_targets() {
    let response = Fixture::start().await.udp(&request("_http._tcp.web.default.svc", RecordType::SRV)).await;

    let additionals: Vec<_> = response.additionals.iter().map(|record| record.data.to_string()).collect();
    assert_eq!(additionals, ["10.96.0.9", "fd00::9"]);
}

#[tokio::test]
async fn external_name_includes_the_records_of_its_target() {
    let fixture = Fixture::start().await;
    assert_eq!(fixture.dig("out.default.svc", RecordType::A).await, "example.org.");

    *fixture.upstreams.lock() = vec![upstream(|request| addresses(request, [1])).await];
    assert_eq!(fixture.dig("out.default.svc", RecordType::A).await, "192.0.2.1, example.org.");
    assert_eq!(fixture.dig("out.default.svc", RecordType::CNAME).await, "example.org.");
    assert_eq!(fixture.dig("alias.default.svc", RecordType::A).await, "10.96.0.9, web.default.svc.cluster.local.");
    assert_eq!(fixture.dig("literal.default.svc", RecordType::A).await, "192.0.2.7");
    assert_eq!(fixture.dig("loop.default.svc", RecordType::A).await, "ServFail");
}

#[tokio::test]
async fn large_response_is_truncated_to_the_size_that_the_client_supports() {
    let fixture = Fixture::start().await;
    *fixture.upstreams.lock() = vec![upstream(|request| addresses(request, 1..=100)).await];

    for name in ["many.default.svc", "many.example."] {
        let mut request = request(name, RecordType::A);
        let plain = fixture.udp(&request).await;
        let complete = fixture.tcp(&request).await;
        request.edns.insert(Edns::new()).set_max_payload(4096);
        let extended = fixture.udp(&request).await;

        assert!(plain.metadata.truncation && plain.edns.is_none() && plain.answers.len() >= 29, "{plain}");
        assert!(extended.metadata.truncation && extended.edns.is_some() && extended.answers.len() >= 73, "{extended}");
        assert!(!complete.metadata.truncation && complete.answers.len() == 100, "{complete}");
        assert_ne!(plain.answers[0], extended.answers[0], "addresses rotate");
    }
}

#[tokio::test]
async fn responses_are_cached_until_the_upstream_servers_change() {
    let fixture = Fixture::start().await;
    let queries = Arc::new(AtomicUsize::new(0));

    for host in [1, 2] {
        let counter = queries.clone();
        let server = upstream(move |request| {
            counter.fetch_add(1, Ordering::Relaxed);
            addresses(request, [host])
        });
        *fixture.upstreams.lock() = vec![server.await];

        for _ in 0..3 {
            assert_eq!(fixture.dig("example.org.", RecordType::A).await, format!("192.0.2.{host}"));
        }
        assert_eq!(queries.load(Ordering::Relaxed), usize::from(host));
    }
}

#[tokio::test]
async fn failing_upstream_servers_are_skipped() {
    let fixture = Fixture::start().await;
    let failing = upstream(|request| error(request, ResponseCode::ServFail)).await;
    *fixture.upstreams.lock() = vec![failing];
    assert_eq!(fixture.dig("example.org.", RecordType::A).await, "ServFail");

    let silent = upstream(|_| None).await;
    let other_name = upstream(|query| {
        let mut other = request("other.example.", RecordType::A);
        other.metadata.id = query.metadata.id;
        addresses(&other, [9])
    });
    let without_edns = upstream(|request| match request.edns {
        Some(_) => error(request, ResponseCode::FormErr),
        None => addresses(request, [1]),
    });
    *fixture.upstreams.lock() = vec![failing, silent, other_name.await, without_edns.await];
    assert_eq!(fixture.dig("example.org.", RecordType::A).await, "192.0.2.1");
}

#[tokio::test]
async fn invalid_requests_get_an_error_or_no_response() {
    let fixture = Fixture::start().await;
    let mut future_version = request("web.default.svc", RecordType::A);
    future_version.edns.insert(Edns::new()).set_version(1);
    let code = async |request| u16::from(fixture.udp(&request).await.metadata.response_code);

    assert_eq!(code(future_version).await, u16::from(ResponseCode::BADVERS));
    assert_eq!(code(Message::query()).await, u16::from(ResponseCode::FormErr));
    assert_eq!(code(request("cluster.local.", RecordType::AXFR)).await, u16::from(ResponseCode::NotImp));

    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let response = Message::response(1, OpCode::Query);
    let valid = request("web.default.svc", RecordType::A);
    for datagram in [b"garbage".to_vec(), response.to_vec().unwrap(), valid.to_vec().unwrap()] {
        socket.send_to(&datagram, fixture.udp).await.unwrap();
    }
    let mut buffer = [0; 512];
    let length = socket.recv(&mut buffer).await.unwrap();
    assert_eq!(Message::from_vec(&buffer[..length]).unwrap().queries, valid.queries);
}

#[tokio::test(start_paused = true)]
async fn cluster_names_fail_until_the_zone_is_complete() {
    let resolver = resolver(Arc::default(), Arc::default());
    let code = async |name| resolver.respond(&request(name, RecordType::A)).await.metadata.response_code;

    assert_eq!(code("web.default.svc").await, ResponseCode::ServFail);
    assert_eq!(code("example.org.").await, ResponseCode::Refused);
}

#[tokio::test]
async fn node_names_resolve_without_an_upstream_server() {
    let fixture = Fixture::start().await;

    assert_eq!(fixture.dig("Edge-1.", RecordType::A).await, "192.0.2.11");
    assert_eq!(fixture.dig("edge-1.", RecordType::AAAA).await, "");

    let forwarded = fixture.dig("example.org.", RecordType::A).await;
    assert_eq!(fixture.dig("edge-2.", RecordType::A).await, forwarded);
    assert_eq!(fixture.dig("edge-1.", RecordType::MX).await, forwarded);
}
