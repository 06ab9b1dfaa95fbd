//! TLS between the proxy and its backends.

use std::{fs, process::Command};

use http::HeaderValue;
use net_utils::tls::ClientAuth;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType};
use rustls::{
    ServerConfig, SupportedProtocolVersion,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};
use tokio_rustls::TlsAcceptor;
use x509_parser::x509::X509Version;

use super::{
    backends::{Backend, serve_echo},
    *,
};

const URI: &str = "spiffe://cluster.test/ns/web";

struct Ca(CertifiedIssuer<'static, KeyPair>);

impl Ca {
    fn new(name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a CA"))
    }

    /// Returns a certificate for `name` and [`URI`], and its key.
    fn issue(&self, name: &str) -> (String, String) {
        let mut params = CertificateParams::new([name.to_owned()]).expect("a name");
        params.subject_alt_names.push(SanType::URI(URI.try_into().expect("ASCII")));
        let key = KeyPair::generate().expect("a key");
        (params.signed_by(&key, &self.0).expect("a certificate").pem(), key.serialize_pem())
    }

    fn server(&self, name: &str, client_auth: ClientAuth) -> Arc<ServerConfig> {
        let (chain, key) = self.issue(name);
        net_utils::tls::server_config(&chain, &key, &self.0.pem(), client_auth, &[b"h2", b"http/1.1"]).expect("valid")
    }

    fn trust(&self) -> Value {
        json!({"bundle": self.0.pem()})
    }
}

/// An echo server whose name is the SNI name and the ALPN protocol.
async fn tls_backend(config: Arc<ServerConfig>) -> Backend {
    Backend::raw(move |socket| {
        let handshake = TlsAcceptor::from(config.clone()).accept(socket);
        async move {
            let Ok(stream) = handshake.await else { return };
            let session = stream.get_ref().1;
            let protocol = String::from_utf8_lossy(session.alpn_protocol().unwrap_or_default());
            let name = format!("{} {protocol}", session.server_name().unwrap_or_default());
            serve_echo(name.leak(), stream, CancellationToken::new()).await;
        }
    })
    .await
}

async fn backend_with(key: CertifiedKey, version: &'static SupportedProtocolVersion) -> Backend {
    let config = ServerConfig::builder_with_provider(net_utils::tls::crypto_provider().into())
        .with_protocol_versions(&[version])
        .expect("supported")
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    tls_backend(config.into()).await
}

async fn proxy_to(backend: &Backend) -> Proxy {
    let limits = Limits { retry_timeout: Duration::ZERO, ..Limits::default() };
    Proxy::serving(limits, web_route(), &[backend.address]).await
}

/// Returns the backend's name, or the status of an error.
async fn get(proxy: &Proxy, protocol: &str, tls: &Value) -> Result<HeaderValue, u16> {
    let mut route = route_with_protocol(protocol);
    route["backends"][0]["service"]["tls"] = tls.clone();
    proxy.apply(http_host(json!([route]))).await;

    let response = proxy.get("/").await;
    response.headers().get("name").cloned().ok_or(response.status().as_u16())
}

#[tokio::test]
async fn certificate_must_have_the_ca_and_one_of_the_names() {
    let ca = Ca::new("trusted");
    let other = Ca::new("other");
    let proxy = proxy_to(&tls_backend(ca.server("web.test", ClientAuth::Optional)).await).await;

    for (trust, server_name, alt_names, is_accepted) in [
        (ca.trust(), "web.test", vec![], true),
        (ca.trust(), "sni.test", vec![], false),
        (other.trust(), "web.test", vec![], false),
        (json!("system"), "web.test", vec![], false),
        (Value::Null, "sni.test", vec![], true),
        (ca.trust(), "sni.test", vec!["a.test", "web.test"], true),
        (ca.trust(), "sni.test", vec!["*.test"], true),
        (ca.trust(), "sni.test", vec![URI], true),
        (ca.trust(), "web.test", vec!["a.test", "*.web.test", "spiffe://cluster.test/ns"], false),
        (other.trust(), "sni.test", vec![URI, "web.test"], false),
    ] {
        let tls = json!({"trust": trust, "serverName": server_name, "subjectAltNames": alt_names});
        let name = format!("{server_name} http/1.1").try_into().expect("valid");

        assert_eq!(get(&proxy, "https", &tls).await, if is_accepted { Ok(name) } else { Err(502) }, "{tls}");
    }
}

#[tokio::test]
async fn h2_is_negotiated_with_the_services_dns_name() {
    let ca = Ca::new("trusted");
    let proxy = proxy_to(&tls_backend(ca.server("web.ns.svc", ClientAuth::Optional)).await).await;

    assert_eq!(get(&proxy, "h2", &json!({"trust": ca.trust()})).await.expect("a response"), "web.ns.svc h2");

    let response = proxy.get("/a").await;
    assert_eq!(response.headers()["target"], "https://app.test/a");
}

#[tokio::test]
async fn client_certificate_is_presented_only_by_its_own_backend() {
    let ca = Ca::new("trusted");
    let proxy = proxy_to(&tls_backend(ca.server("web.test", ClientAuth::Required)).await).await;
    let (chain, key) = ca.issue("proxy.test");

    assert!(get(&proxy, "https", &json!({"clientCertificate": {"chain": chain, "key": key}})).await.is_ok());
    assert_eq!(get(&proxy, "https", &Value::Null).await, Err(502));
}

#[tokio::test]
async fn settings_that_cannot_be_loaded_open_no_connection() {
    let backend = Backend::echo("cleartext").await;
    let proxy = proxy_to(&backend).await;

    for (protocol, tls) in [
        ("https", json!({"trust": {"bundle": ""}})),
        ("https", json!({"trust": {"bundle": "not PEM"}})),
        ("https", json!({"serverName": "not a name"})),
        ("https", json!({"subjectAltNames": ["web.test"]})),
        ("https", json!({"clientCertificate": {"chain": "", "key": ""}})),
        ("http", json!({"trust": "system"})),
    ] {
        assert_eq!(get(&proxy, protocol, &tls).await, Err(500), "{tls}");
    }
    assert_eq!(backend.connections(), 0);
}

/// Returns a self-signed X.509 version 1 certificate and its key.
fn version_1_certificate(key_options: &str) -> (CertificateDer<'static>, PrivateKeyDer<'static>) {
    let directory = tempfile::tempdir().expect("create directory");
    let openssl = |arguments: &str| {
        let output = Command::new("openssl").args(arguments.split(' ')).current_dir(&directory).output();
        output.expect("run openssl").status.success()
    };
    assert!(openssl(&format!("req -new -newkey {key_options} -nodes -subj /CN=web -keyout key -out csr")));
    // OpenSSL 3.2 added the option, and changed the default to version 3.
    assert!(openssl("req -x509v1 -in csr -key key -out crt") || openssl("x509 -req -in csr -signkey key -out crt"));

    let read = |name| fs::read(directory.path().join(name)).expect("read");
    let certificate = CertificateDer::from_pem_slice(&read("crt")).expect("a certificate");
    assert_eq!(x509_parser::parse_x509_certificate(&certificate).expect("X.509").1.version(), X509Version::V1);
    (certificate, PrivateKeyDer::from_pem_slice(&read("key")).expect("a key"))
}

#[tokio::test]
async fn version_1_certificate_is_accepted_from_the_holder_of_its_key() {
    test_support::skip_unless!(Command::new("openssl").arg("version").output().is_ok(), "openssl is not installed");
    let ecdsa = "ec -pkeyopt ec_paramgen_curve:P-256";
    let rsa_pair = version_1_certificate("rsa:2048");
    let ecdsa_pair = version_1_certificate(ecdsa);
    let mismatched = (ecdsa_pair.0.clone(), version_1_certificate(ecdsa).1);

    for ((certificate, key), is_accepted) in [(rsa_pair, true), (ecdsa_pair, true), (mismatched, false)] {
        for version in [&TLS12, &TLS13] {
            let key = rustls::crypto::ring::sign::any_supported_type(&key).expect("a supported key");
            let proxy = proxy_to(&backend_with(CertifiedKey::new(vec![certificate.clone()], key), version).await).await;

            assert_eq!(get(&proxy, "https", &Value::Null).await.is_ok(), is_accepted, "{version:?}");
        }
    }
}

/// Returns a P-521 CA, and the certificate and key of [`HOST`], which it signed with `digest`. All are PEM.
fn p521_chain(digest: &str) -> [String; 3] {
    let directory = tempfile::tempdir().expect("create directory");
    let request = format!("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes -{digest}");
    let extensions = format!("-addext subjectAltName=DNS:{HOST} -addext basicConstraints=CA:FALSE");
    for arguments in [
        format!("{request} -subj /CN=ca -keyout ca.key -out ca"),
        format!("{request} -subj /CN=web -CA ca -CAkey ca.key {extensions} -keyout key -out crt"),
    ] {
        let output = Command::new("openssl").args(arguments.split(' ')).current_dir(&directory).output();
        assert!(output.expect("run openssl").status.success(), "{arguments}");
    }
    ["ca", "crt", "key"].map(|name| fs::read_to_string(directory.path().join(name)).expect("read"))
}

fn load(chain: &str, key: &str) -> CertifiedKey {
    let certificate = ingress_config::Certificate::from_pem(chain.as_bytes(), key.as_bytes());
    certificate.and_then(|certificate| certificate.certified_key()).expect("valid")
}

#[tokio::test]
async fn p521_backend_needs_valid_signatures() {
    test_support::skip_unless!(Command::new("openssl").arg("version").output().is_ok(), "openssl is not installed");
    let [other_ca, other_chain, other_key] = p521_chain("sha512");
    let trusting = |ca: &str| json!({"trust": {"bundle": ca}, "serverName": HOST});

    for (digest, version) in [("sha256", &TLS13), ("sha384", &TLS12), ("sha512", &TLS13)] {
        let [ca, chain, key] = p521_chain(digest);
        let impostor = CertifiedKey::new(load(&chain, &key).cert, load(&other_chain, &other_key).key);
        let to_impostor = proxy_to(&backend_with(impostor, version).await).await;
        let to_holder = proxy_to(&backend_with(load(&chain, &key), version).await).await;

        assert!(get(&to_holder, "https", &Value::Null).await.is_ok(), "{version:?}");
        assert!(get(&to_holder, "https", &trusting(&ca)).await.is_ok(), "{digest}");
        assert_eq!(get(&to_holder, "https", &trusting(&other_ca)).await, Err(502), "{digest}");
        assert_eq!(get(&to_impostor, "https", &Value::Null).await, Err(502), "{version:?}");
    }
}

#[tokio::test]
async fn p521_key_is_served() {
    test_support::skip_unless!(Command::new("openssl").arg("version").output().is_ok(), "openssl is not installed");
    let [_, chain, key] = p521_chain("sha512");
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    let mut host = tls::tls_host("HTTPS", json!({"exact": HOST}), &[]);
    host["certificates"] = json!([{"chain": chain, "key": key}]);
    proxy.apply(encode(host)).await;

    let stream = proxy.handshake(HOST, "http/1.1").await.expect("handshake");

    assert_eq!(clients::Client::http1(stream).await.get("/").await.status(), 200);
}
