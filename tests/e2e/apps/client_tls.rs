//! Client certificates, self-signed servers, ALPN and MQTT over WebSockets.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::{SocketAddr, TcpListener},
    path::Path,
    sync::Arc,
    thread,
};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair};
use rustls::{
    RootCertStore, ServerConfig, ServerConnection, StreamOwned,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{Acceptor, WebPkiClientVerifier},
};
use serde_json::{Value, json};
use test_support::MqttBroker;

use super::{deployment, http_component, push, roll_out, spin_project, triggers::Site};
use crate::{
    cluster::guest,
    http::{get, get_until_ok},
    poll::TIMEOUT,
    ports::free_port,
};

const ANNOTATION: &str = "coracle.dev/client-certificates";

/// Writes a new self-signed certificate for 127.0.0.1 to `NAME.crt`, and its key to `NAME.key`.
fn write_self_signed(dir: &Path, name: &str, is_ca: IsCa) {
    let mut params = CertificateParams::new(["127.0.0.1".to_owned()]).expect("a valid name");
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = is_ca;
    let key = KeyPair::generate().expect("generate key");
    let certificate = params.self_signed(&key).expect("sign certificate");

    fs::write(dir.join(format!("{name}.crt")), certificate.pem()).expect("write certificate");
    fs::write(dir.join(format!("{name}.key")), key.serialize_pem()).expect("write key");
}

/// Writes the client's `tls.crt`, and the server's `ca.crt` with `CA:TRUE`, as from `openssl req -x509`.
fn write_certificates(dir: &Path) {
    write_self_signed(dir, "tls", IsCa::NoCa);
    write_self_signed(dir, "ca", IsCa::Ca(BasicConstraints::Unconstrained));
}

/// Returns the settings of a listener that serves `ca.crt` and accepts only `tls.crt`.
fn mutual_tls(dir: &Path) -> String {
    let dir = dir.display();
    format!("certfile {dir}/ca.crt\nkeyfile {dir}/ca.key\ncafile {dir}/tls.crt\nrequire_certificate true")
}

/// Returns a Deployment that subscribes to `in`, and trusts `ca.crt`.
fn subscriber(site: &Site, name: &str, address: &str, certificates: &str) -> Value {
    let triggers = json!([{"type": "mqtt", "address": address, "topic": "in", "qos": 1}]);
    let annotations = json!({"coracle.dev/triggers": triggers.to_string(), ANNOTATION: certificates});
    let env = [("OUT", "/host/out"), ("SSL_CERT_FILE", "/host/ca.crt")];
    deployment(name, "events:v1", site.dir.path(), &annotations, &env)
}

/// Returns the Deployment of a Spin application whose component `trusted` has a `[[client_tls]]` table.
fn spin_app(site: &Site, manifest: &str) -> Value {
    let dir = site.dir.path();
    let config = "[[client_tls]]\ncomponent_ids = ['trusted']\nhosts = ['127.0.0.1']\nca_roots_file = 'host/ca.crt'\n\
                  client_cert_file = '/host/tls.crt'\nclient_private_key_file = '/host/tls.key'";
    fs::write(dir.join("config.toml"), config).expect("write configuration");

    let image = push(&site.cluster, &spin_project(dir, manifest));
    let mut app = deployment("app", &image, dir, &json!({}), &[("OUT", "/host/out")]);
    let mounts = app["spec"]["template"]["spec"]["containers"][0]["volumeMounts"].as_array_mut().expect("mounts");
    mounts.push(json!({"name": "host", "mountPath": "/runtime-config.toml", "subPath": "config.toml"}));
    app
}

/// Starts an HTTPS server with keep-alive. It responds with 200 to `tls.crt`, and with 403 without a certificate.
fn start_https_server(dir: &Path) -> SocketAddr {
    let certificate = |name: &str| CertificateDer::from_pem_file(dir.join(name)).expect("read certificate");
    let key = PrivateKeyDer::from_pem_file(dir.join("ca.key")).expect("read key");
    let provider = Arc::new(net_utils::tls::crypto_provider());
    let mut roots = RootCertStore::empty();
    roots.add(certificate("tls.crt")).expect("a valid certificate");
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("supported versions")
        .with_client_cert_verifier(verifier.allow_unauthenticated().build().expect("a verifier"))
        .with_single_cert(vec![certificate("ca.crt")], key);
    let config = Arc::new(config.expect("a TLS configuration"));

    let listener = TcpListener::bind("127.0.0.1:0").expect("bind loopback");
    let address = listener.local_addr().expect("local address");
    thread::spawn(move || {
        for socket in listener.incoming().map_while(Result::ok) {
            let connection = ServerConnection::new(config.clone()).expect("a TLS connection");
            let mut reader = BufReader::new(StreamOwned::new(connection, socket));
            thread::spawn(move || {
                while (&mut reader).lines().map_while(Result::ok).any(|line| line.is_empty()) {
                    let stream = reader.get_mut();
                    let code = if stream.conn.peer_certificates().is_some() { 200 } else { 403 };
                    let response = format!("HTTP/1.1 {code} \r\ncontent-length: 0\r\n\r\n");
                    stream.write_all(response.as_bytes()).expect("write response");
                }
            });
        }
    });
    address
}

#[test]
fn renewed_certificate_and_ca_are_used_without_a_restart() {
    let site = Site::start();
    let dir = site.dir.path();
    write_certificates(dir);
    let mut broker = MqttBroker::start_with_listener(&mutual_tls(dir));
    roll_out(&site.cluster, &subscriber(&site, "app", &broker.tls_url(), "127.0.0.1=/host"));

    let renewed = tempfile::tempdir().unwrap();
    write_certificates(renewed.path());
    fs::copy(renewed.path().join("tls.crt"), dir.join("tls.crt")).unwrap();
    broker.restart();
    site.cluster.wait_for_events(&["failed to load /host/tls.crt: it does not match the key /host/tls.key"]);

    broker.stop();
    for name in ["tls.key", "ca.crt", "ca.key"] {
        fs::copy(renewed.path().join(name), dir.join(name)).unwrap();
    }
    broker.restart();
    broker.publish("in", "renewed\n");
    assert_eq!(site.wait_for_lines(1), ["in renewed"]);
    assert_eq!(site.cluster.get(&["pods"])["items"][0]["status"]["containerStatuses"][0]["restartCount"], 0);
}

#[test]
fn certificate_is_not_presented_to_other_hosts() {
    let site = Site::start();
    write_certificates(site.dir.path());
    let broker = MqttBroker::start_with_listener(&mutual_tls(site.dir.path()));

    site.cluster.apply(&subscriber(&site, "app", &broker.tls_url(), "other.test=/host,/missing"));

    site.cluster.wait_for_events(&[
        "the server requires a client certificate; set the Pod annotation",
        "ClientCertificateIgnored: The container mounts no volume at /missing",
    ]);
}

#[test]
fn mqtt_works_over_websockets() {
    let site = Site::start();
    let dir = site.dir.path().display();
    write_certificates(site.dir.path());
    // The domain makes libwebsockets bind the IPv4 address.
    let listener = "protocol websockets\nsocket_domain ipv4";
    let plain = MqttBroker::start_with_listener(listener);
    let secure = MqttBroker::start_with_listener(&format!("{listener}\ncertfile {dir}/ca.crt\nkeyfile {dir}/ca.key"));

    let payload = "x".repeat(20_000);
    for (index, (scheme, broker)) in [("ws", &plain), ("wss", &secure)].into_iter().enumerate() {
        roll_out(&site.cluster, &subscriber(&site, scheme, &broker.tls_url().replacen("mqtts", scheme, 1), ""));
        broker.publish("in", &format!("{scheme}{payload}\n"));

        assert!(site.wait_for_lines(index + 1)[index].starts_with(&format!("in {scheme}x")));
    }
}

#[test]
fn alpn_parameter_is_offered_to_the_broker() {
    let site = Site::start();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = format!("mqtts://{}?alpn=x-amzn-mqtt-ca", listener.local_addr().unwrap());
    site.cluster.apply(&subscriber(&site, "app", &address, ""));

    let (mut socket, _) = site.cluster.poll(|| listener.accept().map_err(|error| error.to_string()));
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    let mut acceptor = Acceptor::default();
    let accepted = loop {
        assert_ne!(acceptor.read_tls(&mut socket).unwrap(), 0, "the client closed the connection");
        if let Some(accepted) = acceptor.accept().map_err(|(error, _)| error).unwrap() {
            break accepted;
        }
    };

    let hello = accepted.client_hello();
    let protocols: Vec<_> = hello.alpn().into_iter().flatten().map(String::from_utf8_lossy).collect();
    assert_eq!(protocols, ["x-amzn-mqtt-ca"]);
}

#[test]
fn client_tls_applies_only_to_its_component() {
    let site = Site::start();
    write_certificates(site.dir.path());
    let server = start_https_server(site.dir.path());
    let keys =
        format!("source = '{}'\nallowed_outbound_hosts = ['https://{server}']", guest("probe-http.wasm").display());
    let manifest = http_component("trusted", "/fetch/...", &keys) + &http_component("other", "/fetch-times/...", &keys);

    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut app = spin_app(&site, &manifest);
    let container = &mut app["spec"]["template"]["spec"]["containers"][0];
    container["ports"] = json!([{"name": "http", "containerPort": address.port()}]);
    container["env"] = json!([{"name": "SSL_CERT_FILE", "value": "/host/ca.crt"}]);
    roll_out(&site.cluster, &app);

    let trusted = format!("/fetch/https/{server}/");
    get_until_ok(address, &trusted);
    // Each request finds a connection of the other component in the pool.
    for _ in 0..3 {
        assert_eq!(get(address, &format!("/fetch-times/1/https/{server}/")).unwrap().code, 403);
        assert_eq!(get(address, &trusted).unwrap().code, 200);
    }
}

#[test]
fn rejected_client_certificate_is_explained_in_the_log() {
    let site = Site::start();
    let dir = site.dir.path();
    write_certificates(dir);
    let server = start_https_server(dir);
    write_self_signed(dir, "tls", IsCa::NoCa);

    site.cluster.import("probe-http.wasm", "http:v1");
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let mut app = deployment("app", "http:v1", dir, &json!({ANNOTATION: "/host"}), &[]);
    app["spec"]["template"]["spec"]["containers"][0]["ports"] = json!([{"containerPort": address.port()}]);
    roll_out(&site.cluster, &app);

    assert_ne!(get(address, &format!("/fetch/https/{server}/")).unwrap().code, 200);
    site.cluster.poll(|| {
        let log = site.cluster.kubectl(&["logs", "deployment/app"]);
        if log.contains("use a client certificate from a CA that the server trusts") { Ok(()) } else { Err(log) }
    });
}

#[test]
fn client_tls_applies_to_the_triggers_of_its_component() {
    let site = Site::start();
    write_certificates(site.dir.path());
    let broker = MqttBroker::start_with_listener(&mutual_tls(site.dir.path()));
    let manifest = format!(
        "application.trigger.mqtt.address = '{}'\n\
         trigger.mqtt = [{{ component = 'trusted', topic = 'in', qos = '1' }}]\ncomponent.trusted.source = '{}'",
        broker.tls_url(),
        guest("probe-events.wasm").display(),
    );
    roll_out(&site.cluster, &spin_app(&site, &manifest));

    broker.publish("in", "one\n");

    assert_eq!(site.wait_for_lines(1), ["in one"]);
}
