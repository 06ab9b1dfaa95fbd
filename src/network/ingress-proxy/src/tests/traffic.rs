//! Session affinity, mirrors, retry policies and the timeouts of one route.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::atomic::{AtomicUsize, Ordering},
    time::Instant,
};

use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::net::UdpSocket;

use super::{backends::Backend, clients::streaming_body, *};

fn service(name: &str) -> Value {
    json!({"namespace": "ns", "name": name, "port": 80})
}

fn route_with(field: &str, value: Value) -> Value {
    let mut route = web_route();
    route[field] = value;
    route
}

/// Adds a Service with one endpoint.
async fn add_service(proxy: &Proxy, name: &str, endpoint: SocketAddr) {
    let metadata = json!({"namespace": "ns", "name": name, "uid": name});
    let service: Service = from_json(json!({"metadata": metadata, "spec": {"ports": [{"name": "http", "port": 80}]}}));
    let delta = Delta::set(ObjectKey::of(&service.metadata), ServiceSummary::of(&service));
    send(&proxy.watches.services, [Change::Service(delta)]).await;

    let mut slice = slice(endpoint, &json!({}));
    slice.metadata.labels = Some([("kubernetes.io/service-name".to_owned(), name.to_owned())].into());
    proxy.apply_slice(&slice).await;
}

/// Each request as `METHOD TARGET X-TAG BODY`.
type Received = Arc<Mutex<Vec<String>>>;

/// Responds to its nth request with `status(n)`, or never if that is `None`.
async fn recording(status: fn(usize) -> Option<u16>) -> (Backend, Received) {
    let received = Received::default();
    let requests = received.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let requests = requests.clone();
        async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            let tag = head.headers.get("x-tag").map_or("-", |tag| tag.to_str().expect("ASCII"));
            let index = {
                let mut requests = requests.lock();
                requests.push(format!("{} {} {tag} {}", head.method, head.uri, body.escape_ascii()));
                requests.len() - 1
            };

            let Some(status) = status(index) else { return std::future::pending().await };
            Ok::<_, hyper::Error>(Response::builder().status(status).body(Full::new(body)).expect("valid"))
        }
    });
    let backend = Backend::raw(move |socket| {
        hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(socket), service.clone()).map(drop)
    });
    (backend.await, received)
}

/// Returns the backend's name and the new cookie, if there is one.
async fn visit(proxy: &Proxy, cookie: &str) -> (String, Option<String>) {
    let response = proxy.client().await.send(Request::get("/").header("cookie", format!("a=b; {cookie}")), "").await;
    let header = |name| response.headers().get(name).map(|value| value.to_str().expect("ASCII").to_owned());
    let cookie = header("set-cookie").map(|line| line.strip_suffix("; Path=/").expect("attributes").to_owned());
    (header("name").expect("a response from a backend"), cookie)
}

fn sticky_route() -> Value {
    json!({
        "backends": [{"weight": 1, "service": service("web")}, {"weight": 1, "service": service("canary")}],
        "affinity": {"name": "route", "attributes": "; Path=/"},
    })
}

#[tokio::test]
async fn cookie_selects_the_same_backend_and_endpoint_on_every_node() {
    let web = [Backend::echo("a").await.address, Backend::echo("b").await.address];
    let canary = Backend::echo("canary").await;
    let mut nodes = Vec::new();
    for _ in 0..2 {
        let proxy = Proxy::serving(Limits::default(), sticky_route(), &web).await;
        add_service(&proxy, "canary", canary.address).await;
        nodes.push(proxy);
    }

    let mut sessions = BTreeSet::new();
    for _ in 0..8 {
        sessions.insert(visit(&nodes[0], "route=invalid").await);
    }

    assert_eq!(sessions.len(), 3, "{sessions:?}");
    for (name, cookie) in sessions {
        for proxy in nodes.iter().cycle().take(6) {
            assert_eq!(visit(proxy, cookie.as_ref().expect("a cookie")).await, (name.clone(), None));
        }
    }
}

#[tokio::test]
async fn session_moves_within_its_backend_when_the_endpoint_is_deleted() {
    let old = Backend::echo("old").await;
    let new = Backend::echo("new").await;
    let proxy = Proxy::serving(Limits::default(), sticky_route(), &[old.address]).await;
    let cookie = visit(&proxy, "").await.1.expect("a cookie");

    proxy.set_endpoints(&[(new.address, json!({}))]).await;
    add_service(&proxy, "canary", Backend::echo("canary").await.address).await;

    for _ in 0..4 {
        let (name, moved) = visit(&proxy, &cookie).await;
        assert_eq!(name, "new");
        assert_eq!(visit(&proxy, &moved.expect("a new cookie")).await, (name, None));
    }
}

fn mirror(name: &str, numerator: u32, denominator: u32) -> Value {
    json!({"service": service(name), "numerator": numerator, "denominator": denominator})
}

#[tokio::test]
async fn each_mirror_gets_its_share_of_the_filtered_requests() {
    let mut route =
        route_with("mirrors", json!([mirror("all", 1, 1), mirror("some", 25, 100), mirror("absent", 1, 1)]));
    route["requestHeaders"] = json!({"set": [{"name": "x-tag", "value": "set"}]});
    let proxy = Proxy::serving(Limits::default(), route, &[Backend::echo("a").await.address]).await;
    let (all, received_by_all) = recording(|_| Some(500)).await;
    let (some, received_by_some) = recording(|_| Some(200)).await;
    add_service(&proxy, "all", all.address).await;
    add_service(&proxy, "some", some.address).await;

    let mut client = proxy.client().await;
    for sent in 1..=20 {
        assert_eq!(client.send(Request::post("/a?b"), "body").await.body(), "body");
        until(|| received_by_all.lock().len() == sent).await;
    }

    until(|| received_by_some.lock().len() >= 5).await;
    assert!(received_by_some.lock().len() <= 6);
    assert_eq!(*received_by_all.lock(), ["POST /a?b set body"; 20]);
    assert!(all.connections() < 20, "connections are pooled");
}

#[tokio::test]
async fn hanging_mirror_delays_no_request_and_is_bounded() {
    let limits = Limits { max_connections: 64, ..Limits::default() };
    let route = route_with("mirrors", json!([mirror("hanging", 1, 1)]));
    let proxy = Proxy::serving(limits, route, &[Backend::echo("a").await.address]).await;
    let (hanging, received) = recording(|_| None).await;
    add_service(&proxy, "hanging", hanging.address).await;

    let mut client = proxy.client().await;
    for _ in 0..10 {
        assert_eq!(client.get("/").await.status(), 200);
    }

    until(|| received.lock().len() == 4).await;
    assert!(proxy.metrics.render().contains("ingress_dropped_mirror_requests_total 6\n"));
}

#[tokio::test]
async fn listed_status_is_retried_with_headers_and_body_up_to_the_limit() {
    for (codes, attempts, body_bytes, status, requests) in
        [([500], 3, 4, 200, 3), ([500], 1, 4, 500, 2), ([503], 3, 4, 500, 1), ([500], 3, 100_000, 500, 1)]
    {
        let (backend, received) = recording(|index| Some(if index < 2 { 500 } else { 200 })).await;
        let route = route_with("retry", json!({"codes": codes, "attempts": attempts, "backoffMillis": 30}));
        let proxy = Proxy::serving(Limits::default(), route, &[backend.address]).await;
        let body = "x".repeat(body_bytes);
        let started = Instant::now();

        let response = proxy.client().await.send(Request::post("/").header("x-tag", "a"), body.clone()).await;

        assert_eq!((response.status().as_u16(), response.body()), (status, &body));
        assert_eq!(*received.lock(), vec![format!("POST / a {body}"); requests]);
        assert!(started.elapsed() >= Duration::from_millis(30) * (requests as u32 - 1));
    }
}

#[tokio::test]
async fn backend_timeout_is_retried_until_the_request_timeout() {
    let (backend, received) = recording(|_| None).await;
    let mut route = route_with("retry", json!({"attempts": 1_000_000}));
    route["timeouts"] = json!({"backendRequestMillis": 20});
    let proxy = Proxy::serving(Limits::default(), route.clone(), &[backend.address]).await;

    tokio::select! {
        response = proxy.get("/") => panic!("{response:?}"),
        () = until(|| received.lock().len() > 1) => {}
    }

    route["timeouts"]["requestMillis"] = 100.into();
    proxy.apply(http_host(json!([route]))).await;
    assert_eq!(proxy.get("/").await.status(), 504);
}

#[tokio::test]
async fn stall_timeout_of_a_route_applies_beside_its_request_timeout() {
    let route = route_with("timeouts", json!({"stallMillis": 50, "requestMillis": u64::MAX}));
    let proxy = Proxy::serving(Limits::default(), route, &[recording(|_| None).await.0.address]).await;

    assert_eq!(proxy.get("/").await.status(), 504);
}

/// Never completes a connection.
#[derive(Default)]
struct BlackHole(AtomicUsize);

impl Connector for BlackHole {
    fn connect(&self, _: SocketAddr) -> BoxFuture<'_, io::Result<Stream>> {
        self.0.fetch_add(1, Ordering::SeqCst);
        std::future::pending().boxed()
    }

    fn connect_udp(&self, _: SocketAddr, _: &CancellationToken) -> io::Result<UdpSocket> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn resolve(&self, _: String) -> BoxFuture<'static, io::Result<Vec<IpAddr>>> {
        std::future::pending().boxed()
    }
}

#[tokio::test]
async fn connect_timeout_of_a_route_replaces_the_default() {
    let connector = Arc::new(BlackHole::default());
    let proxy = Proxy::start_with(|config| {
        config.connector = connector.clone();
        config.limits = Limits { connect_timeout: TIMEOUT * 2, retry_timeout: Duration::ZERO, ..Limits::default() };
    })
    .await;
    proxy.apply(http_host(json!([route_with("timeouts", json!({"connectMillis": 20}))]))).await;
    proxy.address(80).await;
    add_service(&proxy, "web", (Ipv4Addr::LOCALHOST, 1).into()).await;

    assert_eq!(proxy.get("/").await.status(), 504);
    assert_eq!(connector.0.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn oversized_body_gets_413_with_or_without_a_declared_length() {
    for protocol in ["http", "h2c"] {
        let backend = Backend::echo("a").await;
        let mut route = route_with_protocol(protocol);
        route["maxBodyBytes"] = 4.into();
        route["retry"] = json!({"attempts": 2});
        let proxy = Proxy::serving(Limits::default(), route, &[backend.address]).await;

        assert_eq!(proxy.client().await.send(Request::put("/"), "12345").await.status(), 413);
        assert_eq!(backend.connections(), 0);

        let (chunks, body) = streaming_body();
        chunks.unbounded_send("12345".into()).expect("open");
        let response = proxy.client().await.start(Request::put("/").body(body).expect("valid")).await;
        assert_eq!(response.status(), 413, "{protocol}");

        assert_eq!(proxy.client().await.send(Request::put("/"), "1234").await.body(), "1234");
    }
}
