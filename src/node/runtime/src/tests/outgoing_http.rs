//! Outgoing HTTP of Wasm guests, against servers and a proxy that the tests start.

use std::{convert::Infallible, sync::atomic::AtomicUsize};

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Full, StreamBody, combinators::BoxBody};
use hyper::{
    Method, Request, Response,
    body::{Frame, Incoming},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{self, pki_types::PrivateKeyDer},
};

use super::*;

/// An HTTP server and forward proxy. It responds with `CONNECTION VERSION METHOD TARGET BODY`, where connections count from 1.
struct Server {
    address: SocketAddr,
    /// The self-signed certificate of an HTTPS server, as PEM.
    certificate: String,
    /// `METHOD TARGET` and any `Proxy-Authorization` of every request.
    requests: Arc<Mutex<Vec<String>>>,
}

impl Server {
    /// Listens on an unused IP of the node's Pod CIDR. With ALPN `protocols`, it serves HTTPS.
    async fn start(node: &Node, protocols: &[&str]) -> Self {
        let ip = node.cidr.replace(".0/24", ".251");
        let listener = tokio::net::TcpListener::bind((ip.as_str(), 0)).await.expect("a listener");
        let identity = rcgen::generate_simple_self_signed([ip]).expect("a certificate");
        let tls = (!protocols.is_empty()).then(|| tls_acceptor(&identity, protocols));
        let address = listener.local_addr().expect("an address");
        let server = Self { address, certificate: identity.cert.pem(), requests: Arc::default() };

        let requests = server.requests.clone();
        tokio::spawn(async move {
            for number in 1..usize::MAX {
                let (stream, _) = listener.accept().await.expect("a connection");
                match &tls {
                    None => serve(stream, number, requests.clone()),
                    Some(tls) => {
                        if let Ok(stream) = tls.accept(stream).await {
                            serve(stream, number, requests.clone());
                        }
                    }
                }
            }
        });
        server
    }
}

fn tls_acceptor(identity: &rcgen::CertifiedKey<rcgen::KeyPair>, protocols: &[&str]) -> TlsAcceptor {
    let key = PrivateKeyDer::Pkcs8(identity.signing_key.serialize_der().into());
    let mut config = rustls::ServerConfig::builder_with_provider(Arc::new(net_utils::tls::crypto_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(vec![identity.cert.der().clone()], key))
        .expect("a TLS configuration");
    config.alpn_protocols = protocols.iter().map(|protocol| protocol.as_bytes().to_vec()).collect();
    Arc::new(config).into()
}

fn serve(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    number: usize,
    requests: Arc<Mutex<Vec<String>>>,
) {
    let served = AtomicUsize::new(0);
    let service = service_fn(move |request: Request<Incoming>| {
        let credentials = request.headers().get("proxy-authorization").and_then(|value| value.to_str().ok());
        let line = format!("{} {} {}", request.method(), request.uri(), credentials.unwrap_or_default());
        requests.lock().push(line.trim_end().to_owned());
        respond(request, number, served.fetch_add(1, Ordering::Relaxed) > 0)
    });

    tokio::spawn(async move {
        _ = auto::Builder::new(TokioExecutor::new())
            .serve_connection_with_upgrades(TokioIo::new(stream), service)
            .await;
    });
}

async fn respond(
    request: Request<Incoming>,
    connection: usize,
    is_reused: bool,
) -> std::io::Result<Response<BoxBody<Bytes, Infallible>>> {
    if request.method() == Method::CONNECT {
        let mut target = tokio::net::TcpStream::connect(request.uri().to_string()).await?;
        tokio::spawn(async move {
            let mut client = TokioIo::new(hyper::upgrade::on(request).await.expect("a tunnel"));
            _ = tokio::io::copy_bidirectional(&mut client, &mut target).await;
        });
        return Ok(Response::new(Empty::new().boxed()));
    }

    let (head, body) = request.into_parts();
    let body = body.collect().await.map_err(std::io::Error::other)?.to_bytes();
    match head.uri.path() {
        "/close-if-reused" if is_reused => Err(ErrorKind::ConnectionAborted.into()),
        "/stall" => std::future::pending().await,
        "/stall-in-body" => {
            let frames = futures::stream::pending::<Result<Frame<Bytes>, Infallible>>();
            Ok(Response::new(StreamBody::new(frames).boxed()))
        }
        _ => {
            let body = String::from_utf8_lossy(&body);
            let text = format!("{connection} {:?} {} {} {body}", head.version, head.method, head.uri);
            Ok(Response::new(Full::from(text.trim_end().to_owned()).boxed()))
        }
    }
}

/// A Pod that runs `probe-client`.
struct Client(SocketAddr);

impl Client {
    /// `certificate` is a mount path and a PEM. Unless the path ends in `.crt`, it is a directory that contains `ca.pem`.
    async fn start(node: &Node, name: &str, env: &[(&str, &str)], certificate: Option<(&str, &str)>) -> Self {
        let mut config = container(name, &node.image("probe-client").await, &[]);
        config.envs =
            env.iter().map(|(key, value)| v1::KeyValue { key: (*key).into(), value: (*value).into() }).collect();

        if let Some((container_path, pem)) = certificate {
            let volume = node.path(name);
            std::fs::create_dir(&volume).and_then(|()| std::fs::write(volume.join("ca.pem"), pem)).expect("a volume");
            let source = if container_path.ends_with(".crt") { volume.join("ca.pem") } else { volume };
            let container_path = container_path.to_owned();
            let host_path = source.to_string_lossy().into_owned();
            config.mounts.push(v1::Mount { container_path, host_path, readonly: true, ..Default::default() });
        }

        let (sandbox, ip) = node.sandbox(name).await;
        node.run(&sandbox, config).await;
        Self(SocketAddr::new(ip, 8080))
    }

    /// Has the guest send a request, and returns the response body or the error code.
    async fn send(&self, client: &str, scheme: &str, server: SocketAddr, path: &str) -> String {
        let (status, outcome) = get(self.0, &format!("/{client}/{scheme}/{server}{path}")).await.expect("a response");
        assert_eq!(status, 200, "{outcome}");
        outcome
    }

    /// Sends requests until one reuses a connection. A connection returns to the pool shortly after its response.
    async fn wait_for_reuse(&self, server: SocketAddr) {
        let mut seen = Vec::new();
        for _ in 0..5 {
            let outcome = self.send("get", "http", server, "/").await;
            assert!(outcome.ends_with(" HTTP/1.1 GET /"), "{outcome}");
            if seen.contains(&outcome) {
                return;
            }
            seen.push(outcome);
        }
        panic!("no connection was reused: {seen:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_reused_within_a_container_only() {
    let node = Node::start().await;
    let server = Server::start(&node, &[]).await;
    let first = Client::start(&node, "first", &[], None).await;
    let second = Client::start(&node, "second", &[], None).await;

    first.wait_for_reuse(server.address).await;

    // The server would close a reused connection, and a POST is not retried.
    let outcome = second.send("post", "http", server.address, "/close-if-reused").await;
    assert!(outcome.ends_with(" HTTP/1.1 POST /close-if-reused ping"), "{outcome}");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_safe_requests_are_retried_on_a_stale_connection() {
    let node = Node::start().await;
    let client = Client::start(&node, "client", &[], None).await;

    for (method, expected, attempts) in [("get", "GET /close-if-reused", 2), ("post", "HttpResponseIncomplete", 1)] {
        let server = Server::start(&node, &[]).await;
        client.wait_for_reuse(server.address).await;
        client.wait_for_reuse(server.address).await;
        server.requests.lock().clear();

        let outcome = client.send(method, "http", server.address, "/close-if-reused").await;

        assert!(outcome.ends_with(expected), "{outcome}");
        assert_eq!(server.requests.lock().len(), attempts, "{method}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_between_components_carries_trailers_both_ways() {
    let node = Node::start().await;
    let client = Client::start(&node, "client", &[], None).await;
    let server = Client::start(&node, "server", &[], None).await;

    for _ in 0..2 {
        assert_eq!(client.send("grpc", "http", server.0, "/echo.Echo/Say").await, "ping 0 te=trailers checksum=42");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn https_trusts_only_the_containers_own_cas() {
    let node = Node::start().await;
    let server = Server::start(&node, &["http/1.1"]).await;
    let cases = [
        ("default", ("UNRELATED", "1"), "/etc/ssl/certs", "HTTP/1.1 GET /"),
        ("sub-path", ("UNRELATED", "1"), "/etc/ssl/certs/company.crt", "HTTP/1.1 GET /"),
        ("file", ("SSL_CERT_FILE", "/trust/ca.pem"), "/trust", "HTTP/1.1 GET /"),
        ("directory", ("SSL_CERT_DIR", "/missing:/trust"), "/trust", "HTTP/1.1 GET /"),
        ("untrusted", ("SSL_CERT_FILE", "/missing.pem"), "/trust", "TlsCertificateError"),
    ];

    for (name, variable, mount, expected) in cases {
        let client = Client::start(&node, name, &[variable], Some((mount, &server.certificate))).await;

        let outcome = client.send("get", "https", server.address, "/").await;

        assert!(outcome.ends_with(expected), "{name}: {outcome}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn https_negotiates_http2_and_shares_the_connection() {
    let node = Node::start().await;
    let server = Server::start(&node, &["h2", "http/1.1"]).await;
    let client = Client::start(&node, "client", &[], Some(("/etc/ssl/certs", &server.certificate))).await;
    let url = format!("https://{}/", server.address);

    assert_eq!(client.send("get", "https", server.address, "/").await, format!("1 HTTP/2.0 GET {url}"));
    assert_eq!(client.send("post", "https", server.address, "/").await, format!("1 HTTP/2.0 POST {url} ping"));
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_forwards_http_and_tunnels_https() {
    let node = Node::start().await;
    let proxy = Server::start(&node, &[]).await;
    let plain = Server::start(&node, &[]).await;
    let secure = Server::start(&node, &["http/1.1"]).await;
    let url = format!("http://user:secret@{}", proxy.address);
    let env = [("http_proxy", url.as_str()), ("HTTPS_PROXY", url.as_str())];
    let client = Client::start(&node, "client", &env, Some(("/etc/ssl/certs", &secure.certificate))).await;

    client.send("get", "http", plain.address, "/page").await;
    assert_eq!(client.send("get", "https", secure.address, "/page").await, "1 HTTP/1.1 GET /page");

    let credentials = "Basic dXNlcjpzZWNyZXQ=";
    assert_eq!(
        *proxy.requests.lock(),
        [
            format!("GET http://{}/page {credentials}", plain.address),
            format!("CONNECT {} {credentials}", secure.address)
        ]
    );
    assert_eq!(*secure.requests.lock(), ["GET /page"]);
    assert!(plain.requests.lock().is_empty());

    let exempt = Client::start(&node, "exempt", &[("ALL_PROXY", &url), ("no_proxy", &node.cidr)], None).await;
    exempt.send("get", "http", plain.address, "/page").await;
    assert_eq!(*plain.requests.lock(), ["GET /page"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn failures_have_their_wasi_error_codes() {
    let node = Node::start().await;
    let server = Server::start(&node, &[]).await;
    let client = Client::start(&node, "client", &[], None).await;
    let cases = [
        ("impatient", "http", server.address, "/stall", "ConnectionReadTimeout"),
        ("impatient", "http", server.address, "/stall-in-body", "ConnectionReadTimeout"),
        ("get", "https", server.address, "/", "TlsProtocolError"),
        ("get", "http", SocketAddr::new(client.0.ip(), 8081), "/", "ConnectionRefused"),
    ];

    for (kind, scheme, address, path, expected) in cases {
        assert_eq!(client.send(kind, scheme, address, path).await, format!("ErrorCode::{expected}"), "{path}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn spins_legacy_interface_sends_requests() {
    let node = Node::start().await;
    let server = Server::start(&node, &[]).await;
    let client = Client::start(&node, "client", &[], None).await;

    assert_eq!(client.send("spin", "http", server.address, "/page").await, "200 1 HTTP/1.1 POST /page ping");
    assert_eq!(client.send("spin", "ftp", server.address, "/page").await, "invalid-url");
    assert_eq!(client.send("spin", "https", server.address, "/page").await, "runtime-error");
}
