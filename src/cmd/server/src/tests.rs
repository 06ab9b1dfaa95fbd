//! Tests of a whole in-process server, most with a manual clock.

use auth::{keyring::KeyName, pki};
use cluster_pki::ClockTime;
use component_base::{Clock, OsEntropy, SystemClock, clock::ManualClock};
use http::{Method, Request};
use jiff::SignedDuration;
use rustls::{
    ClientConfig, RootCertStore,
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
use crate::{identity::Identity, peers::Peers};

const DAY: SignedDuration = SignedDuration::from_hours(24);

pub(crate) async fn start(config: Config) -> Result<Server, ServerError> {
    Server::start(config, std::future::pending().boxed()).await
}

pub(crate) fn config(dir: &TempDir, clock: SharedClock, advertise: Option<&str>) -> Config {
    Config {
        data_dir: dir.path().to_owned(),
        name: "s1".to_owned(),
        listen: "127.0.0.1:0".parse().unwrap(),
        advertise: advertise.map(str::to_owned),
        etcd_listen: None,
        store_quota: 0,
        api_seats: 600,
        node_ports: (30_000, 32_767),
        service_account_issuers: Vec::new(),
        keyvalue: KeyValueLimits::default(),
        sqlite: SqliteLimits::default(),
        registry_quota: 0,
        feature_level_max: None,
        disk_budget: Default::default(),
        compile_service: None,
        join: None,
        auth: auth_plugins::Options::default(),
        tls_sans: Vec::new(),
        network: network::tests::options("pods=127.80.0.0/16 services=127.112.0.0/16"),
        host: Arc::new(network::tests::TestHost::default()),
        runs_node: false,
        memory_bytes: None,
        api_only: false,
        failover: FailoverConfig::default(),
        ingress_controller: true,
        ingress: crate::IngressSettings::default(),
        audit: None,
        snapshots: crate::snapshot::Scheduling::Off,
        manifests_dir: None,
        leader_task: None,
        clock,
        entropy: Arc::new(OsEntropy),
        raft_runtime: tokio::runtime::Handle::current(),
        guest_raft_runtime: || Ok(tokio::runtime::Handle::current()),
    }
}

/// A stopped server's files stay locked in this process, so each start gets a copy.
fn copy(from: &TempDir) -> TempDir {
    let to = tempfile::tempdir().unwrap();
    let copied = std::process::Command::new("cp").arg("-r").arg(from.path().join("server")).arg(to.path()).status();
    assert!(copied.unwrap().success());
    to
}

/// Opens a TLS connection that validates the server's certificate against `clock`.
async fn connect(dir: &TempDir, server: &Server, clock: &SharedClock) -> TlsStream<TcpStream> {
    connect_as(dir, server, clock, None).await
}

/// Like [`connect`], with an optional client certificate.
async fn connect_as(
    dir: &TempDir,
    server: &Server,
    clock: &SharedClock,
    client: Option<&pki::CertKeyPair>,
) -> TlsStream<TcpStream> {
    let mut roots = RootCertStore::empty();
    let ca_pem = std::fs::read(dir.path().join("server/pki/ca.crt")).unwrap();
    roots.add(CertificateDer::from_pem_slice(&ca_pem).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(net_utils::tls::crypto_provider()))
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

fn server_certificate(stream: &TlsStream<TcpStream>) -> Vec<u8> {
    stream.get_ref().1.peer_certificates().unwrap()[0].to_vec()
}

fn dns_names(certificate: &[u8]) -> Vec<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).unwrap();
    let names = certificate.subject_alternative_name().unwrap().unwrap();
    let text = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    };
    names.value.general_names.iter().filter_map(text).collect()
}

/// Requests `/livez` on an open connection and returns the status line.
async fn livez(stream: &mut TlsStream<TcpStream>) -> String {
    get(stream, "/livez").await
}

async fn get(stream: &mut TlsStream<TcpStream>, path: &str) -> String {
    send(stream, &format!("GET {path} HTTP/1.1\r\nHost: kubernetes\r\n\r\n")).await
}

/// Sends a raw request and returns the status line.
async fn send(stream: &mut TlsStream<TcpStream>, request: &str) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut bytes = [0; 4096];
    let count = stream.read(&mut bytes).await.unwrap();
    String::from_utf8_lossy(&bytes[..count]).lines().next().unwrap_or_default().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn serving_certificate_rotates_without_breaking_connections() {
    let dir = tempfile::tempdir().unwrap();
    let manual = Arc::new(ManualClock::new(SystemClock.now()));
    let clock: SharedClock = manual.clone();
    let server = start(config(&dir, clock.clone(), None)).await.unwrap();
    let mut old = connect(&dir, &server, &clock).await;
    assert_eq!(server_certificate(&connect(&dir, &server, &clock).await), server_certificate(&old));

    manual.set(clock.now() + DAY * 250);
    let mut new = connect(&dir, &server, &clock).await;
    assert_ne!(server_certificate(&new), server_certificate(&old));

    let responses = [livez(&mut old).await, livez(&mut new).await];
    assert_eq!(responses[0], responses[1]);
    assert!(responses[0].starts_with("HTTP/1.1 "), "{responses:?}");

    // The host was suspended for two years, or its clock was wrong.
    manual.set(clock.now() + DAY * 730);
    assert_ne!(server_certificate(&connect(&dir, &server, &clock).await), server_certificate(&new));
    assert_eq!(livez(&mut old).await, responses[0]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_restarts_after_400_days_with_new_advertised_host() {
    let run = async |dir: &TempDir, clock: SharedClock, advertise: &str| {
        let server = start(config(dir, clock.clone(), Some(advertise))).await.unwrap();
        let mut stream = connect(dir, &server, &clock).await;
        assert!(livez(&mut stream).await.starts_with("HTTP/1.1 "));
        let kubeconfig = std::fs::read_to_string(server.admin_kubeconfig()).unwrap();
        assert!(kubeconfig.contains(&format!("server: https://{advertise}:")), "{kubeconfig}");
        server.stop().await;
        dns_names(&server_certificate(&stream))
    };

    let first = tempfile::tempdir().unwrap();
    let second = tempfile::tempdir().unwrap();
    let long_ago = Arc::new(ManualClock::new(SystemClock.now() - DAY * 400));
    let before = run(&first, long_ago, "before.example").await;
    assert!(before.contains(&"before.example".to_owned()), "{before:?}");

    // The first server's state for its files outlives it in this process, so the second one gets a copy.
    let from = first.path().join("server");
    let copied = std::process::Command::new("cp").arg("-r").arg(from).arg(second.path()).status().unwrap();
    assert!(copied.success());
    let after = run(&second, Arc::new(SystemClock), "after.example").await;
    assert!(after.contains(&"after.example".to_owned()) && !after.contains(&"before.example".to_owned()), "{after:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_node_certificate_may_only_be_used_for_renewal() {
    let dir = tempfile::tempdir().unwrap();
    let manual = Arc::new(ManualClock::new("1970-01-01T00:01:00Z".parse().unwrap()));
    let clock: SharedClock = manual.clone();
    let server = start(config(&dir, clock.clone(), None)).await.unwrap();
    let node = server
        .pki
        .keyring()
        .ca(KeyName::Cluster)
        .unwrap()
        .client("system:node:n", &["system:nodes"], clock.now())
        .unwrap();
    let is_allowed = async |path: &str| {
        let mut stream = connect_as(&dir, &server, &clock, Some(&node)).await;
        let response = get(&mut stream, path).await;
        assert!(response.contains("200") || response.contains("403"), "{response}");
        response.contains("200")
    };

    let renew = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let work = "/api/v1/services";
    assert!(is_allowed(renew).await && is_allowed(work).await);

    manual.set(SystemClock.now());
    assert!(is_allowed(renew).await && !is_allowed(work).await);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retried_join_replaces_the_unused_member() {
    let dir = tempfile::tempdir().unwrap();
    let clock: SharedClock = Arc::new(SystemClock);
    let server = start(config(&dir, clock.clone(), None)).await.unwrap();
    let admin =
        server.pki.keyring().ca(KeyName::Cluster).unwrap().client("admin", &["system:masters"], clock.now()).unwrap();

    // Nothing listens at this address, so the member never starts.
    let body = serde_json::json!({"name": "s2", "address": "127.0.0.1:1", "level": raft::LEVEL}).to_string();
    let head = "POST /coracle/v1/join HTTP/1.1\r\nHost: kubernetes\r\nContent-Type: application/json";
    let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    let mut members = server.store.membership();
    for expected in [[1_u64, 2], [1, 3]] {
        let response = send(&mut connect_as(&dir, &server, &clock, Some(&admin)).await, &request).await;
        assert!(response.contains("200"), "{response}");
        let joined = members.wait_for(|members| members.iter().map(|member| member.id).eq(expected));
        tokio::time::timeout(std::time::Duration::from_secs(10), joined).await.unwrap().unwrap();
    }
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn alarms_can_be_listed_and_disarmed() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(config(&dir, Arc::new(SystemClock), None)).await.unwrap();
    server.store.set_alarm(Alarm::CLUSTER_CORRUPT, true).await.unwrap();
    let client = kube::Client::new(alarms::routes(server.store.clone(), server.guest_store.clone()), "default");
    let call = async |method: Method| {
        let request = Request::builder().method(method).uri("/coracle/v1/alarms").body(Vec::new()).unwrap();
        client.request::<Alarms>(request).await.unwrap()
    };

    let disputed =
        Alarms { alarms: vec![alarms::ActiveAlarm { member: 0, alarm: "CORRUPT".to_owned(), guest_store: false }] };
    assert_eq!([call(Method::GET).await, call(Method::DELETE).await], [disputed.clone(), disputed]);
    assert!(call(Method::GET).await.alarms.is_empty());
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn peer_connection_gets_goodbye_when_store_closes() {
    let dir = tempfile::tempdir().unwrap();
    let clock: SharedClock = Arc::new(SystemClock);
    let server = start(config(&dir, clock.clone(), None)).await.unwrap();
    let member = server.store.members().remove(0);
    let state = dir.path().join("server");
    let cluster = Identity::read(&state).unwrap().unwrap().cluster;
    let other = Peers::new(&server.pki, 2).unwrap();
    let mut stream = raft::Connect::connect(&other, member.id, &member.server).await.unwrap();
    let hello = serde_json::json!({"cluster": cluster, "from": 2, "to": member.id, "last": null}).to_string();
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
    assert_eq!(next().await.unwrap(), 2, "the peer is welcomed");

    let stopping = tokio::spawn(server.stop());
    assert_eq!(next().await.expect("a frame precedes the close"), 28, "goodbye frame");
    drop(stream);
    stopping.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_missed_a_migration_does_not_start() {
    use network::tests::{options, root};

    let dir = tempfile::tempdir().unwrap();
    let first = config(&dir, Arc::new(SystemClock), None);
    start(first.clone()).await.unwrap().stop().await;

    let start =
        |dir: &TempDir| start(Config { data_dir: dir.path().to_owned(), network: options(""), ..first.clone() });
    let migrated = copy(&dir);
    let network = migrate_network(migrated.path(), &options(""), &root(&[])).unwrap();
    let server = start(&migrated).await.unwrap();
    assert_eq!((server.network(), network.dns_ip().to_string().as_str()), (&network, "10.96.0.10"));
    server.stop().await;

    let outdated = copy(&migrated);
    let record = outdated.path().join("server/network.json");
    std::fs::copy(dir.path().join("server/network.json"), &record).unwrap();
    let error = start(&outdated).await.err().expect("an outdated record").to_string();
    assert!(error.contains("coracle network migrate --cluster-cidr 10.32.0.0/12"), "{error}");

    let recovered = copy(&migrated);
    std::fs::write(recovered.path().join("server/network.json"), "{").unwrap();
    let server = start(&recovered).await.unwrap();
    assert_eq!(server.network(), &network, "a corrupt record is replaced by the cluster info");
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fast_failover_is_enabled_in_a_new_cluster_and_then_follows_the_flag() {
    use api_client::node_liveness::{FAST_FAILOVER_ANNOTATION, LEASE_NAMESPACE};
    use k8s_openapi::api::core::v1::Namespace;
    use kube::ResourceExt;
    use tokio::time::{Duration, sleep, timeout};

    let mut dir = tempfile::tempdir().unwrap();
    for (flag, expected) in [(None, "true"), (Some(false), "false"), (None, "false")] {
        let mut config = config(&dir, Arc::new(SystemClock), None);
        config.failover.fast_failover = flag;
        let server = start(config).await.unwrap();

        let namespaces = kube::Api::<Namespace>::all(loopback_client(&server.api));
        let stored = async move {
            loop {
                let namespace = namespaces.get(LEASE_NAMESPACE).await.unwrap();
                if namespace.annotations().get(FAST_FAILOVER_ANNOTATION).is_some_and(|value| value == expected) {
                    break;
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(Duration::from_secs(60), stored).await.expect("the setting is stored");
        server.stop().await;
        dir = copy(&dir);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn feature_level_rises_only_once_its_limit_is_lifted() {
    let clock: SharedClock = Arc::new(SystemClock);
    let in_trial = tempfile::tempdir().unwrap();
    let limited = Config { feature_level_max: Some(raft::LEVEL - 1), ..config(&in_trial, clock.clone(), None) };
    let server = start(limited).await.unwrap();
    assert_eq!(server.store.members()[0].server.level, raft::LEVEL - 1);
    server.stop().await;

    let after_trial = copy(&in_trial);
    let server = start(config(&after_trial, clock, None)).await.unwrap();
    let mut members = server.store.membership();
    members.wait_for(|members| members[0].server.level == raft::LEVEL).await.unwrap();
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pem_files_become_a_keyring_at_the_first_start() {
    let dir = tempfile::tempdir().unwrap();
    let pki_dir = dir.path().join("server/pki");
    let keyring_file = pki_dir.join(auth::keyring::KEYRING_FILE);
    let original = auth::keyring::Keyring::open_or_create(&pki_dir, &SystemClock).unwrap();
    original.export(&pki_dir).unwrap();
    std::fs::remove_file(&keyring_file).unwrap();

    start(config(&dir, Arc::new(SystemClock), None)).await.unwrap().stop().await;
    assert!(keyring_file.exists());

    // The PEM files are now only copies. The version is still that of the servers that have not upgraded.
    let restarted = copy(&dir);
    for name in ["ca.key", "keys.spare"] {
        std::fs::remove_file(restarted.path().join("server/pki").join(name)).unwrap();
    }
    let server = start(config(&restarted, Arc::new(SystemClock), None)).await.unwrap();
    assert_eq!(server.pki.keyring().version(), 0);
    assert_eq!(server.pki.keyring().bundle(KeyName::Cluster), original.bundle(KeyName::Cluster));
    assert!(restarted.path().join("server/pki/ca.key").exists());
    server.stop().await;
}
