//! Integration tests over a real store, using `etcdctl` and comparisons with a real etcd.

mod differential;
mod etcdctl;
mod rejections;
mod snapshots;
mod watches;

use std::{
    fs,
    process::{Command, Output},
    sync::Arc,
};

use component_base::{OsEntropy, Tasks};
use hyper_util::rt::TokioIo;
use raft::{GuardOptions, NoPeers, Options, RaftStore, Server};
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tempfile::TempDir;
use test_support::tool;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

use crate::{EtcdServer, MemberStatus, SingleMember, serve, server_config};

const RESERVED: &str = "/registry/";

/// A CA, and a server and a client certificate signed by it.
struct Certificates {
    ca: String,
    server: (String, String),
    client: (String, String),
}

impl Certificates {
    fn new() -> Self {
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let ca = params.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(params, key);
        let signed = |name: &str| {
            let key = KeyPair::generate().unwrap();
            let params = CertificateParams::new(vec![name.to_owned(), "127.0.0.1".to_owned()]).unwrap();
            (params.signed_by(&key, &issuer).unwrap().pem(), key.serialize_pem())
        };
        Self { ca, server: signed("localhost"), client: signed("client") }
    }

    fn client_config(&self, client: &(String, String)) -> ClientConfig {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(self.ca.as_bytes()).unwrap()).unwrap();

        let mut config = ClientConfig::builder_with_provider(Arc::new(net_utils::tls::crypto_provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(
                vec![CertificateDer::from_pem_slice(client.0.as_bytes()).unwrap()],
                PrivateKeyDer::from_pem_slice(client.1.as_bytes()).unwrap(),
            )
            .unwrap();
        config.alpn_protocols = vec![b"h2".to_vec()];
        config
    }
}

/// A single-member Coracle store that serves etcd's API.
struct TestServer {
    dir: TempDir,
    store: RaftStore,
    port: u16,
    certificates: Certificates,
    tasks: Tasks,
}

impl TestServer {
    async fn start() -> Self {
        Self::start_with_reserved(Some(RESERVED)).await
    }

    async fn start_with_reserved(reserved: Option<&str>) -> Self {
        Self::start_with_guard(reserved, GuardOptions::default()).await
    }

    async fn start_with_guard(reserved: Option<&str>, guard: GuardOptions) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let server = Server { name: "ours".to_owned(), ..Server::default() };
        let options = Options {
            id: 1,
            cluster: "test".to_owned(),
            server,
            connect: Arc::new(NoPeers),
            bootstrap: true,
            promotes_learners: true,
            guard,
        };
        let store = RaftStore::open(&dir.path().join("store"), options).await.unwrap();
        let certificates = Certificates::new();
        let tls = server_config(&certificates.server.0, &certificates.server.1, &certificates.ca).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();

        let status = {
            let store = store.clone();
            move || {
                let progress = store.progress();
                let term = progress.term;
                let index = progress.committed;
                let applied = progress.applied;
                MemberStatus { cluster: 7, id: store.id(), leader: store.id(), term, index, applied }
            }
        };
        let members = Arc::new(SingleMember::new("ours", &format!("https://127.0.0.1:{port}"), status));
        let tasks = Tasks::new();
        let keyspace = store.keyspace().clone();
        let etcd = EtcdServer::new(
            Arc::new(store.clone()),
            keyspace,
            members,
            Arc::new(OsEntropy),
            reserved.as_slice(),
            tasks.clone(),
        );
        tasks.spawn("etcd", serve(listener, tls, etcd, tasks.clone()));

        for (name, text) in
            [("ca", &certificates.ca), ("cert", &certificates.client.0), ("key", &certificates.client.1)]
        {
            fs::write(dir.path().join(name), text).unwrap();
        }
        Self { dir, store, port, certificates, tasks }
    }

    fn file(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    /// Builds an `etcdctl` command for this server.
    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(tool("etcdctl"));
        let endpoint = format!("--endpoints=https://127.0.0.1:{}", self.port);
        let ca = self.file("ca");
        let cert = self.file("cert");
        let key = self.file("key");
        command.args([endpoint, format!("--cacert={ca}"), format!("--cert={cert}"), format!("--key={key}")]);
        command.args(arguments);
        command
    }

    async fn run(&self, arguments: &[&str]) -> Output {
        let mut command = self.command(arguments);
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    }

    /// Runs `etcdctl`, asserts success and returns its stdout.
    async fn ctl(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments).await;
        assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `etcdctl`, asserts failure and returns its stderr.
    async fn fails(&self, arguments: &[&str]) -> String {
        let output = self.run(arguments).await;
        assert!(!output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stdout));
        String::from_utf8(output.stderr).unwrap()
    }

    async fn channel(&self) -> Channel {
        let connector = TlsConnector::from(Arc::new(self.certificates.client_config(&self.certificates.client)));
        let port = self.port;
        let connect = service_fn(move |_| {
            let connector = connector.clone();
            async move {
                let stream = TcpStream::connect(("127.0.0.1", port)).await?;
                stream.set_nodelay(true)?;
                let name = ServerName::try_from("localhost").expect("valid server name");
                connector.connect(name, stream).await.map(TokioIo::new)
            }
        });
        Endpoint::from_static("http://localhost").connect_with_connector(connect).await.unwrap()
    }

    async fn stop(self) {
        self.tasks.drain().await;
        self.store.close().await;
    }
}
