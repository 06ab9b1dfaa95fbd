//! The validation of client certificates.

use http::{HeaderMap, Request};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use rustls::{ClientConfig, HandshakeKind, pki_types::PrivateKeyDer};
use tokio_rustls::{TlsConnector, client::TlsStream};

use super::{
    backends::Backend,
    clients::Client,
    layer4::{assert_closed, assert_echoes, echo_backend},
    tls::{Certificate, generate, tls_host},
    *,
};

struct Ca(CertifiedIssuer<'static, KeyPair>);

fn params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Example, Inc.");
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

impl Ca {
    fn new(name: &str) -> Self {
        let mut params = params(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a CA"))
    }

    fn client(&self, serial: u64) -> Arc<ClientConfig> {
        let key = KeyPair::generate().expect("a key");
        let mut params = params("device");
        params.serial_number = Some(serial.into());
        let chain = vec![params.signed_by(&key, &self.0).expect("a certificate").der().clone()];
        let builder = net_utils::tls::client_config(net_utils::tls::insecure_verifier());
        Arc::new(builder.with_client_auth_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into())).expect("valid"))
    }

    fn validation(&self, mode: &str, revoked: u64) -> Value {
        let revoked = rcgen::RevokedCertParams {
            serial_number: revoked.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        };
        let crl = rcgen::CertificateRevocationListParams {
            this_update: date_time_ymd(2020, 1, 1),
            next_update: date_time_ymd(2999, 1, 1),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![revoked],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let crls = crl.signed_by(&self.0).and_then(|crl| crl.pem()).expect("a CRL");
        json!({"caBundle": self.0.pem(), "crls": crls, "mode": mode, "forwardsCertificate": true})
    }
}

fn host(protocol: &str, name: &str, certificate: &Certificate, validation: Value) -> Value {
    let mut host = tls_host(protocol, json!({"exact": name}), &[certificate]);
    host["clientValidation"] = validation;
    host
}

fn anonymous() -> Arc<ClientConfig> {
    Arc::new(net_utils::tls::insecure_client_config())
}

async fn connect(proxy: &Proxy, name: &'static str, config: &Arc<ClientConfig>) -> TlsStream<TcpStream> {
    let socket = TcpStream::connect(proxy.address(443).await).await.expect("connect");
    // In TLS 1.3 the client's handshake is complete before the server has checked its certificate.
    within(TlsConnector::from(config.clone()).connect(name.try_into().expect("valid"), socket))
        .await
        .expect("handshake")
}

/// Sends a request with forged headers, and returns the headers that describe it.
async fn forge(client: &mut Client, host: &str) -> HeaderMap {
    let request = Request::get("/")
        .header("host", host)
        .header("ssl-client-verify", "forged")
        .header("ssl-client-subject-dn", "forged")
        .header("ssl_client_cert", "forged");
    let response = client.send(request, "").await;
    assert_eq!(response.status(), 200);
    assert!(response.headers().values().all(|value| value != "forged"));
    response.into_parts().0.headers
}

#[tokio::test]
async fn mode_determines_which_clients_are_served() {
    let ca = Ca::new("CA");
    let certificate = generate(HOST);
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    let clients = [ca.client(1), anonymous(), ca.client(2), Ca::new("other").client(1)];
    let revoked = Some("FAILED:certificate revoked");
    let unknown = Some("FAILED:unable to verify the first certificate");

    for (mode, outcomes) in [
        ("required", [Some("SUCCESS"), None, None, None]),
        ("optional", [Some("SUCCESS"), Some("NONE"), None, None]),
        ("insecureFallback", [Some("SUCCESS"), Some("NONE"), revoked, unknown]),
    ] {
        proxy.apply(encode(host("HTTPS", HOST, &certificate, ca.validation(mode, 2)))).await;
        for (config, outcome) in clients.iter().zip(outcomes) {
            let mut stream = connect(&proxy, HOST, config).await;
            if let Some(outcome) = outcome {
                assert_eq!(forge(&mut Client::http1(stream).await, HOST).await["got-ssl-client-verify"], outcome);
            } else {
                let error = within(tokio::io::AsyncReadExt::read_u8(&mut stream)).await.expect_err("an alert");
                assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{mode}: {error}");
            }
        }
    }
}

#[tokio::test]
async fn validation_applies_only_to_hosts_with_the_same_settings() {
    let ca = Ca::new("CA");
    let certificate = generate("*.test");
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    let validation = ca.validation("required", 2);
    for (name, validation) in [
        ("a.test", validation.clone()),
        ("same.test", validation),
        ("other.test", Ca::new("other").validation("required", 2)),
        ("open.test", Value::Null),
    ] {
        proxy.apply(encode(host("HTTPS", name, &certificate, validation))).await;
    }
    let mut validated = Client::http1(connect(&proxy, "a.test", &ca.client(1)).await).await;
    let open = Client::http1(connect(&proxy, "open.test", &anonymous()).await).await;
    let without_sni = Client::http1(connect(&proxy, "127.0.0.1", &anonymous()).await).await;

    let headers = forge(&mut validated, "same.test").await;
    assert_eq!(headers["got-ssl-client-subject-dn"], r"CN=device,O=Example\, Inc.");
    assert_eq!(headers["got-ssl-client-issuer-dn"], r"CN=CA,O=Example\, Inc.");
    assert!(headers["got-ssl-client-cert"].as_bytes().starts_with(b"-----BEGIN%20CERTIFICATE-----%0AMII"));
    assert!(!forge(&mut validated, "open.test").await.contains_key("got-ssl-client-verify"));
    assert!(!forge(&mut proxy.client().await, HOST).await.contains_key("got-ssl-client-verify"));

    for (mut client, host) in [(validated, "other.test"), (open, "a.test"), (without_sni, "a.test")] {
        assert_eq!(client.send(Request::get("/").header("host", host), "").await.status(), 421);
    }
}

#[tokio::test]
async fn new_validation_applies_to_open_connections_and_to_resumable_sessions() {
    let ca = Ca::new("CA");
    let certificate = generate(HOST);
    let config = ca.client(1);
    let proxy = Proxy::to(&[Backend::echo("a").await.address]).await;
    proxy.apply(encode(host("HTTPS", HOST, &certificate, Value::Null))).await;
    forge(&mut Client::http1(connect(&proxy, HOST, &config).await).await, HOST).await;
    let stream = connect(&proxy, HOST, &config).await;
    assert_eq!(stream.get_ref().1.handshake_kind(), Some(HandshakeKind::Resumed));
    let mut open = Client::http1(stream).await;
    forge(&mut open, HOST).await;

    proxy.apply(encode(host("HTTPS", HOST, &certificate, ca.validation("optional", 2)))).await;

    assert_eq!(open.get("/").await.status(), 421);
    until(|| matches!(&open, Client::Http1(sender) if sender.is_closed())).await;
    for _ in 0..2 {
        let stream = connect(&proxy, HOST, &config).await;
        assert_eq!(stream.get_ref().1.handshake_kind(), Some(HandshakeKind::Full));
        assert_eq!(forge(&mut Client::http1(stream).await, HOST).await["got-ssl-client-verify"], "SUCCESS");
    }
}

#[tokio::test]
async fn revocation_closes_a_relayed_connection() {
    let ca = Ca::new("CA");
    let certificate = generate(HOST);
    let proxy = Proxy::start(Limits::default(), 0).await;
    proxy.serve(host("TLS", HOST, &certificate, ca.validation("required", 2)), echo_backend().await.address).await;
    let mut stream = connect(&proxy, HOST, &ca.client(1)).await;
    assert_echoes(&mut stream).await;

    proxy.apply(encode(host("TLS", HOST, &certificate, ca.validation("required", 1)))).await;

    assert_closed(stream).await;
}
