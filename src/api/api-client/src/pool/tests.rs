//! Failover tests against fake servers.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicU16, AtomicUsize, Ordering},
};

use component_base::entropy::SeededEntropy;
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::{
    ServerConfig,
    pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use super::*;

/// A CA that issues the servers' certificates.
struct Cluster {
    ca: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A server that responds with its port. It never responds to `/never`.
struct Server {
    address: Address,
    requests: Arc<AtomicUsize>,
    /// The status code of every response.
    status_code: Arc<AtomicU16>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Server {
    async fn stop(self) {
        self.stop.cancel();
        self.task.await.expect("it does not panic");
    }

    fn respond_with(&self, code: u16) {
        self.status_code.store(code, Ordering::SeqCst);
    }

    fn count(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

impl Cluster {
    fn new() -> Self {
        let key = KeyPair::generate().expect("a key");
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).expect("signing succeeds");
        Self { ca: certificate.pem(), issuer: Issuer::new(params, key) }
    }

    async fn server(&self) -> Server {
        self.server_at("127.0.0.1:0").await
    }

    async fn server_at(&self, address: &str) -> Server {
        let key = KeyPair::generate().expect("a key");
        let params = CertificateParams::new(vec!["kubernetes".to_owned()]).expect("a name");
        let certificate = params.signed_by(&key, &self.issuer).expect("signing succeeds").der().clone();
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        let mut config = ServerConfig::builder_with_provider(Arc::new(net_utils::tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key)
            .expect("they go together");
        config.alpn_protocols = vec![b"h2".to_vec()];

        let listener = TcpListener::bind(address).await.expect("a port");
        let port = listener.local_addr().expect("bind succeeds").port();
        let requests = Arc::new(AtomicUsize::new(0));
        let stop = CancellationToken::new();
        let status_code = Arc::new(AtomicU16::new(200));
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let task = tokio::spawn(serve(listener, acceptor, requests.clone(), status_code.clone(), stop.clone()));
        Server { address: Address { host: "127.0.0.1".to_owned(), port }, requests, status_code, stop, task }
    }

    fn pool(&self, servers: &Arc<Servers>) -> Pool {
        Pool::new(PoolConfig {
            servers: servers.clone(),
            cas: TrustBundle::from_pem(&self.ca).expect("a valid CA"),
            certificate: Arc::default(),
            token: None,
            user_agent: AGENT_USER_AGENT,
            first: None,
            connect_timeout: AGENT_CONNECT_TIMEOUT,
            entropy: Arc::new(SeededEntropy::new(1)),
        })
    }
}

/// Starts an HTTP proxy that connects every client to `server` if it has the credentials `site:secret`.
async fn proxy(server: &Address) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("bind succeeds");
    let server = (server.host.clone(), server.port);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                head.push(client.read_u8().await.expect("a request").into());
            }
            let status = if head.contains("Basic c2l0ZTpzZWNyZXQ=") { "200 OK" } else { "407 Unauthenticated" };
            client.write_all(format!("HTTP/1.1 {status}\r\n\r\n").as_bytes()).await.expect("write succeeds");
            tokio::spawn(net_utils::relay(client, TcpStream::connect(&server).await.expect("the server listens")));
        }
    });
    address
}

#[tokio::test]
async fn proxy_is_the_fallback_and_its_error_is_reported_without_credentials() {
    let cluster = Cluster::new();
    let server = cluster.server().await;
    let proxy = proxy(&server.address).await;
    let tls = tls(TrustBundle::from_pem(&cluster.ca).expect("a valid CA"), Arc::default());
    let open = async |address: &Address, credentials: &str| {
        let proxy = crate::proxy::Proxy::parse(&format!("http://{credentials}@{proxy}"));
        link::open(address, &tls, proxy, AGENT_CONNECT_TIMEOUT).await.map(drop).map_err(|error| error.to_string())
    };
    let closed = Address { host: "127.0.0.1".to_owned(), port: 1 };

    assert_eq!(open(&closed, "site:secret").await, Ok(()));
    assert_eq!(open(&server.address, "site:wrong").await, Ok(()));

    let error = open(&closed, "site:wrong").await.expect_err("both paths fail");
    assert!(error.contains(&format!("through the proxy http://{proxy}")), "{error}");
    assert!(error.contains("authorization required") && !error.contains("wrong"), "{error}");
}

async fn serve(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    requests: Arc<AtomicUsize>,
    status_code: Arc<AtomicU16>,
    stop: CancellationToken,
) {
    let port = listener.local_addr().expect("bind succeeds").port();
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let stream = tokio::select! {
            accepted = listener.accept() => accepted.expect("accept succeeds").0,
            // Drops all connections, as a killed process would.
            () = stop.cancelled() => return,
        };

        let acceptor = acceptor.clone();
        let requests = requests.clone();
        let status_code = status_code.clone();
        connections.spawn(async move {
            let Ok(stream) = acceptor.accept(stream).await else { return };
            let reply = service_fn(move |request: Request<Incoming>| {
                let count = requests.fetch_add(1, Ordering::SeqCst);
                let code = StatusCode::from_u16(status_code.load(Ordering::SeqCst)).expect("a status");
                async move {
                    let mut response = Response::new(Full::new(bytes::Bytes::from(port.to_string())));
                    *response.status_mut() = code;

                    match request.uri().path() {
                        "/never" => std::future::pending().await,
                        "/busy" if count == 0 => {
                            *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
                            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("0"));
                        }
                        "/broken" => *response.status_mut() = StatusCode::GATEWAY_TIMEOUT,
                        _ => {}
                    }
                    Ok::<_, std::convert::Infallible>(response)
                }
            });
            let _ = http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), reply).await;
        });
    }
}

/// Advances the paused clock in small steps while the runtime is idle. Without it, the clock would skip to the next timeout
/// whenever a task waits for a socket. The clock stands still while the host stalls the test, so limits on it are reliable.
fn step_clock() {
    const STEP: Duration = Duration::from_millis(1);

    tokio::spawn(async {
        loop {
            // Gives the kernel real time to deliver packets.
            std::thread::sleep(STEP);
            tokio::time::sleep(STEP).await;
        }
    });
}

/// Separates the attempts of a loop. The paused clock advances only while every task is waiting.
async fn pause() {
    tokio::time::sleep(Duration::from_millis(5)).await;
}

async fn post(pool: &Pool, path: &str) -> Result<(StatusCode, u16), BoxError> {
    let request = Request::post(format!("https://kubernetes{path}"));
    reply(pool, request.body(Body::from(b"body".to_vec())).expect("a request")).await
}

async fn read(pool: &Pool) -> Result<(StatusCode, u16), BoxError> {
    reply(pool, Request::get("https://kubernetes/").body(Body::empty()).expect("a request")).await
}

async fn reply(pool: &Pool, request: Request<Body>) -> Result<(StatusCode, u16), BoxError> {
    let response = pool.clone().oneshot(request).await?;
    let status = response.status();
    let text = response.into_body().collect().await?.to_bytes();
    Ok((status, String::from_utf8_lossy(&text).parse()?))
}

#[tokio::test(start_paused = true)]
async fn fails_over_and_reconnects_after_a_full_outage() {
    step_clock();
    let cluster = Cluster::new();
    let one = cluster.server().await;
    let two = cluster.server().await;
    let servers = Arc::new(Servers::fixed(vec![one.address.clone(), two.address.clone()]));
    let pool = cluster.pool(&servers);
    let (_, first) = post(&pool, "/").await.expect("a response");
    assert_eq!(post(&pool, "/").await.expect("a response").1, first, "the connection is reused");

    let (stopped, left) = if one.address.port == first { (one, two) } else { (two, one) };
    stopped.stop().await;
    let started = Instant::now();
    let second = loop {
        // An in-flight request may fail; later ones succeed.
        if let Ok((_, port)) = post(&pool, "/").await {
            break port;
        }
        pause().await;
    };
    assert_eq!(second, left.address.port);
    assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());

    let address = format!("127.0.0.1:{}", left.address.port);
    left.stop().await;
    let waiting = tokio::spawn({
        let pool = pool.clone();
        async move { post(&pool, "/").await.map_err(|error| error.to_string()) }
    });

    tokio::time::sleep(Duration::from_millis(300)).await;
    let back = cluster.server_at(&address).await;
    let reply = waiting.await.expect("no panic").or_else(|error| {
        // A request sent just before the break was noticed fails and is not retried.
        if error.contains("any server") { Err(error) } else { Ok((StatusCode::OK, back.address.port)) }
    });
    assert_eq!(reply.expect("it waited").1, back.address.port);
}

#[tokio::test(start_paused = true)]
async fn fails_over_from_an_unresponsive_server_within_about_two_seconds() {
    step_clock();
    let cluster = Cluster::new();
    let one = cluster.server().await;
    let two = cluster.server().await;

    // A relay to the first server that can stop forwarding without closing the connection.
    let relay = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let through = Address { host: "127.0.0.1".to_owned(), port: relay.local_addr().expect("bind succeeds").port() };
    let frozen = CancellationToken::new();
    let target = one.address.port;
    let freeze = frozen.clone();
    tokio::spawn(async move {
        loop {
            let (mut near, _) = relay.accept().await.expect("accept succeeds");
            let mut far = tokio::net::TcpStream::connect(("127.0.0.1", target)).await.expect("connect succeeds");
            let freeze = freeze.clone();
            tokio::spawn(async move {
                tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                    () = freeze.cancelled() => std::future::pending().await,
                }
            });
        }
    });

    let servers = Arc::new(Servers::fixed(vec![through]));
    let pool = cluster.pool(&servers);
    assert_eq!(post(&pool, "/").await.expect("a response").1, one.address.port);

    // With a second server known, the pool reconnects with the short keep-alive.
    servers.set_endpoints(vec![two.address.clone()]);

    let stuck = loop {
        let mut stuck = Box::pin(post(&pool, "/never"));
        // A request on the retired connection is aborted.
        if tokio::time::timeout(Duration::from_millis(500), &mut stuck).await.is_err() {
            break stuck;
        }
    };
    assert_eq!(two.requests.load(Ordering::SeqCst), 0, "it still goes to the first");

    frozen.cancel();
    let started = Instant::now();
    assert!(stuck.await.is_err(), "the in-flight request fails");

    let silence = started.elapsed();
    assert!(silence < Duration::from_millis(2500), "{silence:?}");
    assert_eq!(post(&pool, "/").await.expect("a response").1, two.address.port);
}

#[tokio::test]
async fn server_with_another_ca_gets_no_requests() {
    let cluster = Cluster::new();
    let other_cluster = Cluster::new();
    let own = cluster.server().await;
    let other = other_cluster.server().await;
    let servers = Arc::new(Servers::fixed(vec![other.address.clone(), own.address.clone()]));
    for _ in 0..4 {
        assert_eq!(post(&cluster.pool(&servers), "/").await.expect("a response").1, own.address.port);
    }
    assert_eq!(other.requests.load(Ordering::SeqCst), 0);
}

#[tokio::test]
async fn only_responses_with_retry_after_are_retried() {
    let cluster = Cluster::new();
    let server = cluster.server().await;
    let pool = cluster.pool(&Arc::new(Servers::fixed(vec![server.address.clone()])));
    assert_eq!(post(&pool, "/busy").await.expect("a response").0, StatusCode::OK);
    assert_eq!(server.requests.load(Ordering::SeqCst), 2);
    assert_eq!(post(&pool, "/broken").await.expect("a response").0, StatusCode::GATEWAY_TIMEOUT);
    assert_eq!(server.requests.load(Ordering::SeqCst), 3, "the outcome is unknown");
}

#[tokio::test]
async fn second_connection_opens_at_the_stream_limit() {
    let cluster = Cluster::new();
    let server = cluster.server().await;
    let pool = cluster.pool(&Arc::new(Servers::fixed(vec![server.address.clone()])));
    let stuck: Vec<_> = (0..905)
        .map(|_| {
            let pool = pool.clone();
            tokio::spawn(async move { post(&pool, "/never").await.is_ok() })
        })
        .collect();

    while server.requests.load(Ordering::SeqCst) < 190 {
        tokio::task::yield_now().await;
    }

    let reply = tokio::time::timeout(Duration::from_secs(10), post(&pool, "/")).await.expect("a free stream");
    assert_eq!(reply.expect("a response").1, server.address.port);
    assert_eq!(pool.0.connections.lock().len(), 2);

    stuck.iter().for_each(JoinHandle::abort);
    for task in stuck {
        assert!(task.await.is_err_and(|error| error.is_cancelled()));
    }
    post(&pool, "/").await.expect("a response");
    assert_eq!(pool.0.connections.lock().len(), 1, "the idle connection is closed");
}

/// Sends requests until a server other than `port` responds.
async fn wait_for_other_server(pool: &Pool, port: u16, limit: Duration) -> (StatusCode, u16) {
    let started = Instant::now();
    loop {
        if let Ok(reply) = post(pool, "/").await
            && reply.1 != port
        {
            return reply;
        }
        assert!(started.elapsed() < limit, "still {port} after {:?}", started.elapsed());
        pause().await;
    }
}

#[tokio::test(start_paused = true)]
async fn fails_over_from_a_server_without_quorum_and_does_not_retry() {
    step_clock();
    for code in [503, 504] {
        let cluster = Cluster::new();
        let one = cluster.server().await;
        let two = cluster.server().await;
        let servers = Arc::new(Servers::fixed(vec![one.address.clone(), two.address.clone()]));
        let pool = cluster.pool(&servers);
        let (_, first) = post(&pool, "/").await.expect("a response");
        let (bad, good) = if one.address.port == first { (one, two) } else { (two, one) };
        let watch = tokio::spawn({
            let pool = pool.clone();
            async move { post(&pool, "/never").await.is_ok() }
        });

        while bad.count() < 2 {
            tokio::task::yield_now().await;
        }

        bad.respond_with(code);
        let started = Instant::now();
        assert_eq!(post(&pool, "/").await.expect("a response").0.as_u16(), code, "its caller decides what to do");
        assert_eq!((bad.count(), good.count()), (3, 0), "it went out once");

        let (status, port) = wait_for_other_server(&pool, first, Duration::from_secs(1)).await;
        assert_eq!((status, port), (StatusCode::OK, good.address.port));
        assert!(started.elapsed() < Duration::from_secs(1), "{:?}", started.elapsed());
        let cut = tokio::time::timeout(Duration::from_secs(5), watch).await.expect("it ends").expect("no panic");
        assert!(!cut, "a watch on the failed server is aborted");

        let before = bad.count();
        for _ in 0..20 {
            assert_eq!(post(&pool, "/").await.expect("a response").1, good.address.port);
        }
        assert_eq!(bad.count(), before);
    }
}

#[tokio::test(start_paused = true)]
async fn recently_failed_server_is_tried_last() {
    step_clock();
    let cluster = Cluster::new();
    let mut all = vec![cluster.server().await, cluster.server().await, cluster.server().await];
    let servers = Arc::new(Servers::fixed(all.iter().map(|server| server.address.clone()).collect()));
    let pool = cluster.pool(&servers);
    let mut take = |port: u16| {
        let index = all.iter().position(|server| server.address.port == port).expect("one of them");
        all.swap_remove(index)
    };
    let failed = take(post(&pool, "/").await.expect("a response").1);
    failed.respond_with(503);
    post(&pool, "/").await.expect("a response");
    let second = take(wait_for_other_server(&pool, failed.address.port, Duration::from_secs(1)).await.1);

    // It has recovered, and yet the third is preferred.
    failed.respond_with(200);
    let stopped = second.address.port;
    let before = failed.count();
    second.stop().await;
    let third = take(wait_for_other_server(&pool, stopped, Duration::from_secs(2)).await.1);
    assert_eq!(failed.count(), before);

    let stopped = third.address.port;
    third.stop().await;
    assert_eq!(wait_for_other_server(&pool, stopped, Duration::from_secs(5)).await.1, failed.address.port);
}

#[tokio::test(start_paused = true)]
async fn failover_backs_off_while_all_servers_fail() {
    step_clock();
    let cluster = Cluster::new();
    let one = cluster.server().await;
    let two = cluster.server().await;
    let pool = cluster.pool(&Arc::new(Servers::fixed(vec![one.address.clone(), two.address.clone()])));
    one.respond_with(503);
    two.respond_with(503);

    let mut failovers = 0;
    let mut last = 0;
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(2) {
        let (status, port) = post(&pool, "/").await.expect("a prompt response");
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        failovers += usize::from(port != last);
        last = port;
        pause().await;
    }

    assert!((3..40).contains(&failovers), "{failovers} turns in two seconds");
    one.respond_with(200);
    let started = Instant::now();
    while post(&pool, "/").await.expect("a response").0 != StatusCode::OK {
        assert!(started.elapsed() < Duration::from_secs(5), "it is never found");
        pause().await;
    }
}

#[tokio::test(start_paused = true)]
async fn read_errors_cause_a_failover_and_write_errors_do_not() {
    step_clock();
    let cluster = Cluster::new();
    let one = cluster.server().await;
    let two = cluster.server().await;
    let pool = cluster.pool(&Arc::new(Servers::fixed(vec![one.address.clone(), two.address.clone()])));
    let (_, first) = post(&pool, "/").await.expect("a response");
    let bad = if one.address.port == first { &one } else { &two };
    let from_it = |code: u16| (StatusCode::from_u16(code).expect("a status"), first);
    for code in [500, 200, 500, 500, 404, 500] {
        bad.respond_with(code);
        assert_eq!(read(&pool).await.expect("a response"), from_it(code));
    }

    for _ in 0..9 {
        assert_eq!(
            post(&pool, "/").await.expect("a response"),
            from_it(500),
            "a full store rejects writes on every server"
        );
    }

    for _ in 0..2 {
        assert_eq!(read(&pool).await.expect("a response"), from_it(500));
    }
    wait_for_other_server(&pool, first, Duration::from_secs(1)).await;
}
