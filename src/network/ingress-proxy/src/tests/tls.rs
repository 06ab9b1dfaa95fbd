//! TLS to clients and to backends.

use http::Request;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_rustls::{TlsAcceptor, TlsConnector, client::TlsStream};

use super::{
    backends::{Backend, serve_echo},
    clients::Client,
    layer4::assert_closed,
    *,
};

pub type Certificate = rcgen::CertifiedKey<rcgen::KeyPair>;

pub fn generate(name: &str) -> Certificate {
    rcgen::generate_simple_self_signed([name.to_owned()]).expect("a certificate")
}

fn https_host(host: Value, certificates: &[&Certificate]) -> Secret {
    encode(tls_host("HTTPS", host, certificates))
}

pub fn tls_host(protocol: &str, host: Value, certificates: &[&Certificate]) -> Value {
    let pem = |one: &&Certificate| json!({"chain": one.cert.pem(), "key": one.signing_key.serialize_pem()});
    let certificates: Vec<_> = certificates.iter().map(pem).collect();
    json!({"port": 443, "protocol": protocol, "host": host, "certificates": certificates, "routes": [web_route()]})
}

pub fn acceptor(certificate: &Certificate) -> TlsAcceptor {
    let key = PrivateKeyDer::Pkcs8(certificate.signing_key.serialize_der().into());
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(net_utils::tls::crypto_provider()))
        .with_safe_default_protocol_versions()
        .and_then(|builder| builder.with_no_client_auth().with_single_cert(vec![certificate.cert.der().clone()], key));
    TlsAcceptor::from(Arc::new(config.expect("valid")))
}

impl Proxy {
    /// An IP as the name sends no SNI.
    pub async fn handshake(&self, name: &str, alpn: &str) -> io::Result<TlsStream<TcpStream>> {
        let mut config = net_utils::tls::insecure_client_config();
        config.alpn_protocols = vec![alpn.into()];
        let socket = TcpStream::connect(self.address(443).await).await?;
        within(TlsConnector::from(Arc::new(config)).connect(name.to_owned().try_into().expect("valid"), socket)).await
    }

    async fn certificate(&self, name: &str) -> Option<CertificateDer<'static>> {
        Some(self.handshake(name, "http/1.1").await.ok()?.get_ref().1.peer_certificates()?[0].clone())
    }
}

#[tokio::test]
async fn sni_selects_the_most_specific_certificate() {
    let exact = generate("a.test");
    let first = generate("b.test");
    let second = generate("c.test");
    let proxy = Proxy::start(Limits::default(), 0).await;
    proxy.apply(https_host(json!({"exact": "a.test"}), &[&exact])).await;
    assert_eq!(proxy.certificate("127.0.0.1").await.as_ref(), Some(exact.cert.der()));

    proxy.apply(https_host(json!({"suffixWildcard": "test"}), &[&first, &second])).await;
    proxy.apply(https_host(json!({"exact": "c.test"}), &[])).await;

    for (name, expected) in
        [("A.test", Some(&exact)), ("c.test", Some(&second)), ("d.test", Some(&first)), ("a.example", None)]
    {
        assert_eq!(proxy.certificate(name).await.as_ref(), expected.map(|one| one.cert.der()), "{name}");
    }
}

#[tokio::test]
async fn new_certificate_is_served_and_open_connections_continue() {
    let old = generate(HOST);
    let new = generate(HOST);
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    proxy.apply(https_host(json!({"exact": HOST}), &[&old])).await;
    let http1 = Client::http1(proxy.handshake(HOST, "http/1.1").await.expect("handshake")).await;
    let http2 = Client::http2(proxy.handshake(HOST, "h2").await.expect("handshake")).await;

    proxy.apply(https_host(json!({"exact": HOST}), &[&new])).await;

    assert_eq!(proxy.certificate(HOST).await.as_ref(), Some(new.cert.der()));
    for mut client in [http1, http2] {
        assert_eq!(client.get("/").await.headers()["got-x-forwarded-proto"], "https");
    }
}

#[tokio::test]
async fn host_with_another_certificate_gets_421() {
    let shared = generate("*.test");
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    for (name, certificate) in [("a.test", &shared), ("b.test", &shared), ("c.test", &generate("c.test"))] {
        proxy.apply(https_host(json!({"exact": name}), &[certificate])).await;
    }
    proxy.address(443).await;
    let mut client = Client::http2(proxy.handshake("a.test", "h2").await.expect("handshake")).await;

    for (host, status) in [("a.test", 200), ("b.test", 200), ("c.test", 421), ("d.test", 404)] {
        assert_eq!(client.send(Request::get("/").header("host", host), "").await.status(), status, "{host}");
    }
}

#[tokio::test]
async fn host_of_another_listener_gets_421() {
    let shared = generate("*.test");
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    for (name, listener) in
        [("a.test", Some("one")), ("b.test", Some("one")), ("c.test", Some("two")), ("d.test", None)]
    {
        let mut host = tls_host("HTTPS", json!({"exact": name}), &[&shared]);
        host["listener"] = json!(listener);
        proxy.apply(encode(host)).await;
    }
    let mut client = Client::http2(proxy.handshake("a.test", "h2").await.expect("handshake")).await;

    for (host, status) in [("a.test", 200), ("b.test", 200), ("c.test", 421), ("d.test", 200)] {
        assert_eq!(client.send(Request::get("/").header("host", host), "").await.status(), status, "{host}");
    }
}

#[tokio::test]
async fn oversized_client_hello_is_rejected() {
    let proxy = Proxy::start(Limits { tls_handshake_timeout: TIMEOUT * 2, ..Limits::default() }, 0).await;
    proxy.apply(https_host(json!("any"), &[&generate(HOST)])).await;
    let mut socket = TcpStream::connect(proxy.address(443).await).await.expect("connect");

    // Three records of 12 KiB, which start a message of 60 KiB.
    let mut record = vec![0; 5 + 0x3000];
    record[..9].copy_from_slice(&[22, 3, 1, 0x30, 0, 1, 0, 0xf0, 0]);
    socket.write_all(&record.repeat(3)).await.expect("write");

    assert_closed(socket).await;
}

#[tokio::test]
async fn silent_client_is_disconnected_at_the_handshake_timeout() {
    let proxy = Proxy::start(Limits { tls_handshake_timeout: Duration::from_millis(50), ..Limits::default() }, 0).await;
    proxy.apply(https_host(json!("any"), &[&generate(HOST)])).await;

    let mut socket = TcpStream::connect(proxy.address(443).await).await.expect("connect");

    assert_eq!(within(socket.read(&mut [0])).await.expect("a clean close"), 0);
}

#[tokio::test]
async fn https_backend_is_reached_over_one_pooled_session() {
    let acceptor = acceptor(&generate("pod"));
    let backend = Backend::raw(move |socket| {
        acceptor.accept(socket).then(|stream| serve_echo("tls", stream.expect("handshake"), CancellationToken::new()))
    })
    .await;
    let proxy = Proxy::serving(Limits::default(), route_with_protocol("https"), &[backend.address]).await;
    let mut client = proxy.client().await;

    for body in ["small".to_owned(), "x".repeat(300_000), "small".to_owned()] {
        assert!(*client.send(Request::post("/"), body.clone()).await.body() == body);
    }
    assert_eq!(backend.connections(), 1);
}
