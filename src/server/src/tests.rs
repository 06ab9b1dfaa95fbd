//! A whole server in this process, with a clock that the test moves.

use auth::pki;
use component_base::{Clock, OsEntropy, SystemClock, clock::ManualClock};
use http::{Method, Request};
use jiff::SignedDuration;
use rustls::{
    ClientConfig, RootCertStore,
    crypto::ring,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use storage::{Alarm, Store};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use x509_parser::prelude::{FromDer, GeneralName, X509Certificate};

use super::*;
use crate::{certificates::ClockTime, identity::Identity, peers::Peers};

const DAY: SignedDuration = SignedDuration::from_hours(24);

fn config(folder: &TempDir, clock: SharedClock, advertise: Option<&str>) -> Config {
    Config {
        data_dir: folder.path().to_owned(),
        name: "s1".to_owned(),
        listen: "127.0.0.1:0".parse().unwrap(),
        advertise: advertise.map(str::to_owned),
        etcd_listen: None,
        store_quota: 0,
        join: None,
        names: Vec::new(),
        network: Network {
            cluster_cidr: "127.80.0.0/16".to_owned(),
            node_mask: 18,
            service_cidr: "127.112.0.0/16".to_owned(),
            domain: "cluster.local".to_owned(),
        },
        clock,
        entropy: Arc::new(OsEntropy),
    }
}

/// A client that judges by `clock`, which each of its connections asks anew who serves.
async fn connect(folder: &TempDir, server: &Server, clock: &SharedClock) -> TlsStream<TcpStream> {
    connect_as(folder, server, clock, None).await
}

/// The same, with a certificate.
async fn connect_as(
    folder: &TempDir,
    server: &Server,
    clock: &SharedClock,
    client: Option<&pki::CertKeyPair>,
) -> TlsStream<TcpStream> {
    let mut roots = RootCertStore::empty();
    let authority = std::fs::read(folder.path().join("server/pki/ca.crt")).unwrap();
    roots.add(CertificateDer::from_pem_slice(&authority).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots);
    let mut config = match client {
        Some(client) => {
            let certificate = CertificateDer::from_pem_slice(client.certificate.as_bytes()).unwrap();
            let key = PrivateKeyDer::from_pem_slice(client.key.as_bytes()).unwrap();
            config.with_client_auth_cert(vec![certificate], key).unwrap()
        }
        None => config.with_no_client_auth(),
    };
    config.time_provider = Arc::new(ClockTime(clock.clone()));
    let port = server.url().rsplit_once(':').unwrap().1.parse().unwrap();
    let stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    TlsConnector::from(Arc::new(config)).connect(ServerName::try_from("kubernetes").unwrap(), stream).await.unwrap()
}

fn shown(stream: &TlsStream<TcpStream>) -> Vec<u8> {
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

fn names(certificate: &[u8]) -> Vec<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).unwrap();
    let names = certificate.subject_alternative_name().unwrap().unwrap();
    let text = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    };
    names.value.general_names.iter().filter_map(text).collect()
}

/// What is answered on a kept connection.
async fn alive(stream: &mut TlsStream<TcpStream>) -> String {
    get(stream, "/livez").await
}

async fn get(stream: &mut TlsStream<TcpStream>, path: &str) -> String {
    send(stream, &format!("GET {path} HTTP/1.1\r\nHost: kubernetes\r\n\r\n")).await
}

/// The first line of the answer.
async fn send(stream: &mut TlsStream<TcpStream>, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut bytes = [0; 4096];
    let count = stream.read(&mut bytes).await.unwrap();
    String::from_utf8_lossy(&bytes[..count]).lines().next().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_certificate_is_renewed_for_the_next_connection_and_those_that_are_there_go_on() {
    let folder = tempfile::tempdir().unwrap();
    let manual = Arc::new(ManualClock::new(SystemClock.now()));
    let clock: SharedClock = manual.clone();
    let server = Server::start(config(&folder, clock.clone(), None)).await.unwrap();
    let mut old = connect(&folder, &server, &clock).await;
    assert_eq!(shown(&connect(&folder, &server, &clock).await), shown(&old));
    manual.set(clock.now() + DAY * 250);
    let mut new = connect(&folder, &server, &clock).await;
    assert_ne!(shown(&new), shown(&old));
    let answers = [alive(&mut old).await, alive(&mut new).await];
    assert_eq!(answers[0], answers[1]);
    assert!(answers[0].starts_with("HTTP/1.1 "), "{answers:?}");
    // A machine that slept for two years, or whose clock was wrong.
    manual.set(clock.now() + DAY * 730);
    assert_ne!(shown(&connect(&folder, &server, &clock).await), shown(&new));
    assert_eq!(alive(&mut old).await, answers[0]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_was_off_for_400_days_starts_unattended_and_under_its_new_name() {
    let run = async |folder: &TempDir, clock: SharedClock, advertise: &str| {
        let server = Server::start(config(folder, clock.clone(), Some(advertise))).await.unwrap();
        let mut stream = connect(folder, &server, &clock).await;
        assert!(alive(&mut stream).await.starts_with("HTTP/1.1 "));
        let kubeconfig = std::fs::read_to_string(server.admin_kubeconfig()).unwrap();
        assert!(kubeconfig.contains(&format!("server: https://{advertise}:")), "{kubeconfig}");
        server.stop().await;
        names(&shown(&stream))
    };
    let (first, second) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let long_ago = Arc::new(ManualClock::new(SystemClock.now() - DAY * 400));
    let before = run(&first, long_ago, "before.example").await;
    assert!(before.contains(&"before.example".to_owned()), "{before:?}");
    // In this process the first one's memory of its files does not end with it, so the second gets them elsewhere.
    let from = first.path().join("server");
    let copied = std::process::Command::new("cp").arg("-r").arg(from).arg(second.path()).status().unwrap();
    assert!(copied.success());
    let after = run(&second, Arc::new(SystemClock), "after.example").await;
    assert!(after.contains(&"after.example".to_owned()) && !after.contains(&"before.example".to_owned()), "{after:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_joined_in_1970_may_renew_its_certificate_when_the_clock_is_set_and_do_nothing_else() {
    let folder = tempfile::tempdir().unwrap();
    let manual = Arc::new(ManualClock::new("1970-01-01T00:01:00Z".parse().unwrap()));
    let clock: SharedClock = manual.clone();
    let server = Server::start(config(&folder, clock.clone(), None)).await.unwrap();
    let node = server.ca.client("system:node:n", &["system:nodes"], clock.now()).unwrap();
    let may = async |path: &str| {
        let mut stream = connect_as(&folder, &server, &clock, Some(&node)).await;
        let answer = get(&mut stream, path).await;
        assert!(answer.contains("200") || answer.contains("403"), "{answer}");
        answer.contains("200")
    };
    let (renew, work) = ("/apis/certificates.k8s.io/v1/certificatesigningrequests", "/api/v1/services");
    assert!(may(renew).await && may(work).await);
    manual.set(SystemClock.now());
    assert!(may(renew).await && !may(work).await);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_was_not_answered_asks_again_and_leaves_no_member_that_nobody_is() {
    let folder = tempfile::tempdir().unwrap();
    let clock: SharedClock = Arc::new(SystemClock);
    let server = Server::start(config(&folder, clock.clone(), None)).await.unwrap();
    let admin = server.ca.client("admin", &["system:masters"], clock.now()).unwrap();
    // Nobody listens there: it never came to life.
    let body = serde_json::json!({"name": "s2", "address": "127.0.0.1:1", "level": raft::LEVEL}).to_string();
    let head = "POST /coracle/v1/join HTTP/1.1\r\nHost: kubernetes\r\nContent-Type: application/json";
    let question = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let mut members = server.store.membership();
    for wanted in [[1_u64, 2], [1, 3]] {
        let answer = send(&mut connect_as(&folder, &server, &clock, Some(&admin)).await, &question).await;
        assert!(answer.contains("200"), "{answer}");
        let joined = members.wait_for(|members| members.iter().map(|member| member.id).eq(wanted));
        tokio::time::timeout(std::time::Duration::from_secs(10), joined).await.unwrap().unwrap();
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_person_sees_alarms_and_takes_them_back() {
    let folder = tempfile::tempdir().unwrap();
    let server = Server::start(config(&folder, Arc::new(SystemClock), None)).await.unwrap();
    server.store.set_alarm(Alarm::CLUSTER_CORRUPT, true).await.unwrap();
    let client = kube::Client::new(alarms::paths(server.store.clone()), "default");
    let ask = async |method: Method| {
        let request = Request::builder().method(method).uri("/coracle/v1/alarms").body(Vec::new()).unwrap();
        client.request::<Alarms>(request).await.unwrap()
    };
    let disputed = Alarms::from_iter([Alarm::CLUSTER_CORRUPT]);
    assert_eq!([ask(Method::GET).await, ask(Method::DELETE).await], [disputed.clone(), disputed]);
    assert!(ask(Method::GET).await.alarms.is_empty());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn another_server_is_answered_until_the_store_closes_and_told_that_it_does() {
    let folder = tempfile::tempdir().unwrap();
    let clock: SharedClock = Arc::new(SystemClock);
    let server = Server::start(config(&folder, clock.clone(), None)).await.unwrap();
    let own = server.store.members().remove(0);
    let state = folder.path().join("server");
    let cluster = Identity::read(&state).unwrap().unwrap().cluster;
    let other = Peers::new(&state.join("pki").join(join::PEERS), 2, &clock).unwrap();
    let mut stream = raft::Connect::connect(&other, own.id, &own.server).await.unwrap();
    let hello = serde_json::json!({"cluster": cluster, "from": 2, "to": own.id, "last": null}).to_string();
    let length = u32::try_from(9 + hello.len()).unwrap();
    stream
        .write_all(&[&length.to_be_bytes()[..], &[1], &1_u64.to_be_bytes(), hello.as_bytes()].concat())
        .await
        .unwrap();
    let mut next = async || {
        let mut frame = vec![0; stream.read_u32().await? as usize];
        stream.read_exact(&mut frame).await?;
        Ok::<_, std::io::Error>(frame[0])
    };
    assert_eq!(next().await.unwrap(), 2, "it is welcome");
    let stopping = tokio::spawn(server.stop());
    assert_eq!(next().await.expect("it does not hang up without a word"), 28, "it says goodbye");
    drop(stream);
    stopping.await.unwrap();
}
