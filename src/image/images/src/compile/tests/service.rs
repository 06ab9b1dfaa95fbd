//! Nodes fetch code from the compile service, over HTTP.

use std::{convert::Infallible, time::SystemTime};

use bytes::Bytes;
use fs_utils::{disk_budget::DiskBudget, filesystem::Space};
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::net::UnixListener;

use super::{
    super::{remote::CodeId, service::trim_to},
    *,
};
use crate::MEMORY_RESERVATION_MAX;

struct Server {
    service: Arc<CompileService>,
    dir: TempDir,
}

impl Server {
    fn start() -> Self {
        Self::with(|_| {}, |_| {})
    }

    /// `tamper` changes each response body on its way to the node.
    fn with(configure: impl FnOnce(&mut ServiceConfig), tamper: fn(&mut Vec<u8>)) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut config = ServiceConfig {
            dir: dir.path().join("code"),
            node_store: None,
            compiler: COMPILER,
            disk_budget: DiskBudget::default(),
        };
        configure(&mut config);
        let service = Arc::new(CompileService::new(config));

        let listener = UnixListener::bind(dir.path().join("socket")).expect("bind succeeds");
        let served = service.clone();
        let handler = service_fn(move |request| {
            let service = served.clone();
            async move {
                let (head, body) = service.handle(request).await.into_parts();
                let mut body = body.collect().await.expect("readable code").to_bytes().to_vec();
                tamper(&mut body);
                Ok::<_, Infallible>(Response::from_parts(head, Full::<Bytes>::from(body)))
            }
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), handler.clone()));
            }
        });
        Self { service, dir }
    }

    /// Returns a node that cannot compile.
    fn node(&self, memory_reservation: u64) -> Node {
        Node::with(|config| {
            config.compiler.child = Some("/nonexistent".into());
            config.memory_reservation = memory_reservation;
            config.registries.cluster_socket = Some(self.dir.path().join("socket"));
        })
    }

    fn node_with_compiler(&self) -> Node {
        Node::with(|config| config.registries.cluster_socket = Some(self.dir.path().join("socket")))
    }

    fn files(&self) -> Vec<PathBuf> {
        files_below(&self.dir.path().join("code"))
    }

    async fn post(&self, id: &CodeId, binary: &[u8]) -> StatusCode {
        let request = Request::post(id.path()).header(header::CONTENT_LENGTH, binary.len());
        self.service.handle(request.body(Full::<Bytes>::from(binary.to_vec())).expect("a request")).await.status()
    }
}

fn id(target: Target, binary: &[u8]) -> CodeId {
    CodeId {
        engine_key: COMPILER.backend.engine_key(&target, CACHE_FORMAT).expect("a key"),
        binary: Digest::of(binary),
        module: None,
        target,
    }
}

fn host() -> Target {
    COMPILER.backend.host_target(MEMORY_RESERVATION_MAX).expect("a supported host")
}

#[tokio::test]
async fn nodes_get_code_for_their_own_settings_without_compiling() {
    let server = Server::start();
    let nodes = [MEMORY_RESERVATION_MAX, MEMORY_RESERVATION_MAX, 64 << 20].map(|bytes| server.node(bytes));
    let binary = large_binary(1, 7);

    futures::future::join_all(nodes.iter().map(|node| node.import("app", &binary))).await;

    for node in &nodes {
        assert_eq!(node.run("app").await, 1007);
    }
    // The code and a module for each of the two engines, and no upload.
    assert_eq!(server.files().len(), 4, "{:?}", server.files());
}

#[tokio::test]
async fn node_downloads_a_shared_module_once() {
    let server = Server::start();
    let node = server.node(MEMORY_RESERVATION_MAX);

    node.import("first", &large_binary(1, 7)).await;
    node.import("second", &large_binary(1, 8)).await;

    assert_eq!([node.run("first").await, node.run("second").await], [1007, 1008]);
    assert_eq!((node.modules().len(), node.module_inodes().len()), (2, 1));
}

#[tokio::test]
async fn server_compiles_for_a_cpu_without_its_own_features() {
    let server = Server::start();
    let binary = large_binary(1, 7);
    let id = id(Target { cpu_features: Vec::new(), ..host() }, &binary);

    assert_eq!(server.post(&id, &binary).await, StatusCode::OK);

    assert_ne!(id.engine_key, COMPILER.backend.engine_key(&host(), CACHE_FORMAT).expect("a key"));
    assert!(server.files().iter().any(|path| path.ends_with(format!("{}/{}", id.engine_key, id.binary.hex()))));
}

#[tokio::test]
async fn code_of_the_servers_own_node_is_served_without_a_copy() {
    let local = Node::new();
    local.import("app", &large_binary(1, 7)).await;
    let server = Server::with(|config| config.node_store = Some(local.store.root().to_owned()), |_| {});
    let node = server.node(MEMORY_RESERVATION_MAX);

    node.import("app", &large_binary(1, 7)).await;

    assert_eq!(node.run("app").await, 1007);
    assert!(!server.dir.path().join("code").exists());
}

#[tokio::test]
async fn node_compiles_if_the_download_is_corrupt_or_truncated() {
    let flip: fn(&mut Vec<u8>) = |body| body.iter_mut().skip(5000).take(1).for_each(|byte| *byte ^= 1);
    for tamper in [flip, |body| body.truncate(5000)] {
        let server = Server::with(|_| {}, tamper);
        let node = server.node_with_compiler();

        node.import("app", &large_binary(1, 7)).await;

        assert_eq!(node.run("app").await, 1007);
    }
}

#[tokio::test]
async fn corrupt_code_on_the_server_is_compiled_again() {
    let server = Server::start();
    server.node(MEMORY_RESERVATION_MAX).import("app", &large_binary(1, 7)).await;
    flip_byte(server.files().iter().find(|path| path.to_string_lossy().contains(".modules/")).expect("a module"), 100);
    let node = server.node(MEMORY_RESERVATION_MAX);

    node.import("app", &large_binary(1, 7)).await;

    assert_eq!(node.run("app").await, 1007);
}

#[tokio::test]
async fn node_compiles_if_no_server_is_reachable() {
    let node = Node::with(|config| config.registries.cluster_socket = Some("/nonexistent/socket".into()));
    node.import("app", &large_binary(1, 7)).await;
    assert_eq!(node.run("app").await, 1007);
}

#[tokio::test]
async fn invalid_uploads_are_rejected_and_leave_nothing() {
    let server = Server::start();
    let binary = large_binary(1, 7);
    let invalid = b"\0asm\x01\0\0\0\xff\xff";
    let other_release = CodeId { engine_key: "..".to_owned(), ..id(host(), &binary) };

    assert_eq!(server.post(&id(host(), &binary), &large_binary(2, 8)).await, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(server.post(&id(host(), invalid), invalid).await, StatusCode::UNPROCESSABLE_ENTITY);
    assert_eq!(server.post(&other_release, &binary).await, StatusCode::CONFLICT);

    assert_eq!(server.files(), [] as [PathBuf; 0]);
}

#[tokio::test]
async fn server_beyond_its_disk_budget_evicts_its_cache_and_leaves_compiling_to_the_node() {
    let earlier = Server::start();
    earlier.node(MEMORY_RESERVATION_MAX).import("app", &large_binary(1, 7)).await;
    let eviction_bytes = Space::of(earlier.dir.path()).expect("a filesystem").usable - 1;
    let full = |config: &mut ServiceConfig| {
        config.dir = earlier.dir.path().join("code");
        config.disk_budget.eviction_bytes = eviction_bytes;
    };
    let server = Server::with(full, |_| {});
    let node = server.node_with_compiler();

    node.import("app", &large_binary(2, 8)).await;

    assert_eq!(node.run("app").await, 2008);
    assert_eq!(earlier.files(), [] as [PathBuf; 0]);
}

#[test]
fn trimming_removes_the_least_recently_used_files() {
    let root = tempfile::tempdir().expect("a temporary directory");
    for (seconds, name) in [(3, "a/new"), (1, "b/old"), (2, "a/middle")] {
        let path = root.path().join(name);
        fs::create_dir_all(path.parent().expect("a directory")).expect("creation succeeds");
        let file = fs::File::create(path).expect("creation succeeds");
        file.set_len(100).expect("resizing succeeds");
        file.set_modified(SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(seconds)).expect("a time");
    }

    trim_to(root.path(), 199);

    assert_eq!(files_below(root.path()), [root.path().join("a/new")]);
    assert!(!root.path().join("b").exists());
}
