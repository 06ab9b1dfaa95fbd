//! Tests through the HTTP API. The servers of a test cluster share one real store, and each has its own directory.

mod access;
mod format;
mod garbage;
mod protocol;
mod referrers;
mod replication;

use std::{
    collections::BTreeSet,
    io,
    path::PathBuf,
    sync::{Arc, Weak},
};

use async_trait::async_trait;
use auth::{Attributes, UserInfo};
use axum::{Router, body::Body};
use bytes::Bytes;
use component_base::{Clock, OsEntropy, Tasks, clock::ManualClock};
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use http::{HeaderMap, Request, StatusCode, header, request::Parts};
use jiff::{SignedDuration, Timestamp};
use oci::Digest;
use parking_lot::Mutex;
use raft::RaftStore;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::watch;
use tower::ServiceExt;

use crate::{AccessControl, AccessError, Config, Member, PeerStream, Peers, Registry};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const WORKLOADS: &str = "/workloads/";

/// A token is `admin`, or a comma-separated list of permissions in the form `VERB:RESOURCE:NAMESPACE`.
struct Tokens;

#[async_trait]
impl AccessControl for Tokens {
    async fn authenticate(&self, request: &mut Parts) -> Result<UserInfo, AccessError> {
        let Some(value) = request.headers.get(header::AUTHORIZATION) else {
            return Ok(UserInfo { groups: vec!["system:unauthenticated".to_owned()], ..UserInfo::default() });
        };
        let token = value.to_str().unwrap().strip_prefix("Bearer ").filter(|token| *token != "expired");
        Ok(UserInfo { name: token.ok_or(AccessError::Unauthenticated)?.to_owned(), ..UserInfo::default() })
    }

    async fn authorize(&self, attributes: &Attributes) -> Result<(), AccessError> {
        let needed = format!("{}:{}:{}", attributes.verb, attributes.resource, attributes.namespace);
        let allowed = attributes.user.name.split(',').any(|granted| granted == needed || granted == "admin");
        if allowed { Ok(()) } else { Err(AccessError::Forbidden(needed)) }
    }
}

/// In-memory connections between the servers that are up.
#[derive(Default)]
struct Network {
    servers: Mutex<Vec<Weak<Registry>>>,
    down: Mutex<BTreeSet<u64>>,
}

struct Dialer {
    network: Arc<Network>,
    members: watch::Receiver<Vec<Member>>,
    from: u64,
}

#[async_trait]
impl Peers for Dialer {
    fn members(&self) -> Vec<Member> {
        self.members.borrow().clone()
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        stream::unfold(self.members.clone(), async |mut members| members.changed().await.ok().map(|()| ((), members)))
            .boxed()
    }

    async fn connect(&self, id: u64) -> io::Result<Box<dyn PeerStream>> {
        let peer = self.network.servers.lock()[id as usize].upgrade();
        let peer = peer.filter(|_| !self.network.down.lock().contains(&id)).ok_or(io::ErrorKind::ConnectionRefused)?;
        let (near, far) = tokio::io::duplex(64 << 10);
        tokio::spawn(peer.serve_peer(Box::new(far), self.from));
        Ok(Box::new(near))
    }
}

struct Cluster {
    store: RaftStore,
    clock: Arc<ManualClock>,
    network: Arc<Network>,
    members: watch::Sender<Vec<Member>>,
    servers: Vec<Server>,
    dir: TempDir,
}

impl Cluster {
    async fn new(voters: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let options = raft::Options {
            id: 1,
            cluster: "test".into(),
            server: raft::Server::default(),
            connect: Arc::new(raft::NoPeers),
            bootstrap: true,
            promotes_learners: true,
            guard: raft::GuardOptions::default(),
        };
        let store = RaftStore::open(&dir.path().join("store"), options).await.unwrap();
        let clock = Arc::new(ManualClock::new(Timestamp::from_second(1_800_000_000).unwrap()));
        let members = watch::Sender::default();
        let mut cluster = Self { store, clock, network: Arc::default(), members, servers: Vec::new(), dir };
        for _ in 0..voters {
            cluster.add_server(true, 0);
        }
        cluster
    }

    fn add_server(&mut self, voter: bool, quota_bytes: u64) -> Server {
        let id = self.servers.len() as u64;
        let member = Member { id, voter, silent: false };
        self.members.send_modify(|members| members.push(member));

        let dir = self.dir.path().join(id.to_string());
        let registry = Registry::open(Config {
            dir: dir.clone(),
            quota_bytes,
            disk_budget: Default::default(),
            store: Arc::new(self.store.clone()),
            workload_prefixes: vec![WORKLOADS.to_owned()],
            member_id: id,
            peers: Arc::new(Dialer { network: self.network.clone(), members: self.members.subscribe(), from: id }),
            clock: self.clock.clone(),
            entropy: Arc::new(OsEntropy),
            tasks: Tasks::new(),
        });
        self.network.servers.lock().push(Arc::downgrade(&registry));

        let server = Server { router: registry.router(Arc::new(Tokens)), registry, dir, token: Some("admin") };
        self.servers.push(server.clone());
        server
    }

    fn set_down(&self, ids: &[u64]) {
        *self.network.down.lock() = ids.iter().copied().collect();
    }

    fn advance(&self, duration: SignedDuration) {
        self.clock.set(self.clock.now() + duration);
    }
}

/// A server, and the token with which requests are sent to it.
#[derive(Clone)]
struct Server {
    registry: Arc<Registry>,
    router: Router,
    dir: PathBuf,
    token: Option<&'static str>,
}

#[derive(Debug)]
struct Reply {
    status: StatusCode,
    headers: HeaderMap,
    /// `None` if the body was aborted.
    body: Option<Bytes>,
}

impl Reply {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    fn json(&self) -> Value {
        serde_json::from_slice(self.body.as_ref().unwrap()).unwrap()
    }

    #[track_caller]
    fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    #[track_caller]
    fn expect_error(self, status: u16, code: &str) -> Self {
        assert_eq!((self.status.as_u16(), self.json()["errors"][0]["code"].as_str()), (status, Some(code)), "{self:?}");
        self
    }
}

impl Server {
    fn with_token(&self, token: Option<&'static str>) -> Self {
        Self { token, ..self.clone() }
    }

    async fn send(&self, method: &str, path: &str, headers: &[(&str, &str)], body: impl Into<Body>) -> Reply {
        let mut request = Request::builder().method(method).uri(path);
        if let Some(token) = self.token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        let (head, body) = self.router.clone().oneshot(request.body(body.into()).unwrap()).await.unwrap().into_parts();
        Reply { status: head.status, headers: head.headers, body: axum::body::to_bytes(body, usize::MAX).await.ok() }
    }

    async fn call(&self, method: &str, path: &str) -> Reply {
        self.send(method, path, &[], ()).await
    }

    async fn get_blob(&self, name: &str, content: &[u8]) -> Reply {
        self.call("GET", &format!("/v2/{name}/blobs/{}", Digest::of(content))).await
    }

    async fn put_blob(&self, name: &str, content: &[u8]) -> Reply {
        self.send("POST", &format!("/v2/{name}/blobs/uploads/?digest={}", Digest::of(content)), &[], content.to_vec())
            .await
    }

    async fn put_manifest(&self, name: &str, reference: &str, manifest: &Value) -> Reply {
        let headers = [("content-type", manifest["mediaType"].as_str().unwrap_or(MANIFEST))];
        self.send("PUT", &format!("/v2/{name}/manifests/{reference}"), &headers, manifest.to_string()).await
    }

    /// Pushes an image with one layer, and returns the digest of its manifest.
    async fn push(&self, name: &str, tag: &str, layer: &[u8]) -> String {
        self.put_blob(name, b"{}").await.expect(201);
        self.put_blob(name, layer).await.expect(201);
        self.put_manifest(name, tag, &image(layer)).await.expect(201).header("docker-content-digest").to_owned()
    }

    async fn start_upload(&self, name: &str) -> String {
        self.call("POST", &format!("/v2/{name}/blobs/uploads/")).await.expect(202).header("location").to_owned()
    }

    fn file(&self, content: &[u8]) -> PathBuf {
        self.dir.join("blobs/sha256").join(Digest::of(content).hex())
    }

    fn file_count(&self, subdirectory: &str) -> usize {
        std::fs::read_dir(self.dir.join(subdirectory)).into_iter().flatten().count()
    }
}

fn descriptor(content: &[u8]) -> Value {
    json!({"mediaType": "application/octet-stream", "digest": Digest::of(content), "size": content.len()})
}

fn image(layer: &[u8]) -> Value {
    json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": descriptor(b"{}"), "layers": [descriptor(layer)]})
}

fn index(entry: &Value) -> Value {
    json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [descriptor(entry.to_string().as_bytes())]})
}
