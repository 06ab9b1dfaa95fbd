use std::{collections::HashMap, fs, os::unix::fs::symlink};

use bytes::Bytes;
use futures::TryStreamExt;
use test_support::{S3Server, s3_server};
use wasmtime_wasi::p2::{DynOutputStream, StreamError};

use super::{incoming::IncomingValue, names::Name, outgoing::OutgoingValue, *};
use crate::testing::TestContainer;

const DATABASE: &str = "/data/blobs.db";

fn with_volume() -> TestContainer {
    TestContainer::new().volume("/data", false)
}

fn name(name: &str) -> Name {
    Name::new(name.to_owned()).expect("valid name")
}

fn s3_client(server: &S3Server) -> s3::Client {
    let variables = HashMap::from(server.variables());
    let config = s3::Config::new("s3://bucket/app".parse().unwrap(), |name| variables.get(name).cloned()).unwrap();
    let transport = s3::HostTransport::new(server.ca_pem.as_bytes()).unwrap();
    s3::Client::new(config, transport)
}

/// A blobstore on the volume `/data`, with the container `c`.
struct Fixture {
    container: TestContainer,
    blobstore: Blobstore,
}

impl Fixture {
    fn new() -> Self {
        let container = TestContainer::new().volume("/data", false).annotation(BLOBSTORE.key, "/data");
        let blobstore = Self::replica(&container);
        blobstore.files.create_container(&name("c")).expect("create container");
        Self { container, blobstore }
    }

    /// Like [`Self::new`], below `s3://bucket/app`.
    async fn in_s3(server: &S3Server) -> Self {
        let mut fixture = Self::new();
        let host = fixture.container.dyn_host();
        fixture.blobstore.backend = Arc::new(BucketBackend { client: s3_client(server), host });
        fixture.blobstore.backend.create_container(name("c")).await.expect("create container");
        fixture
    }

    /// Uses the database backend on the file [`DATABASE`], with the container `c`.
    async fn in_database(container: TestContainer) -> Self {
        let host = container.dyn_host();
        let dir = DataDir::on_volume(&container.context(), BLOBSTORE.key, "/data").expect("a volume");
        let database = InternalDatabase::file(&container.context(), &host, dir, "blobs");
        let blobstore =
            Blobstore { backend: Arc::new(DatabaseBackend { database, host }), ..Self::replica(&container) };
        blobstore.backend.create_container(name("c")).await.expect("create container");
        Self { container, blobstore }
    }

    async fn names(&self) -> Vec<String> {
        self.blobstore.backend.list(name("c")).await.expect("list").0
    }

    fn database_size(&self) -> u64 {
        fs::metadata(self.container.host.path(DATABASE)).expect("find database").len()
    }

    fn replica(container: &TestContainer) -> Blobstore {
        Blobstore::configure(&container.context(), &container.dyn_host()).expect("valid config")
    }

    /// Names the object and then writes its body, without finishing.
    async fn start(&self, object: &str, content: &[u8]) -> (OutgoingValue, DynOutputStream) {
        let mut value = OutgoingValue::new(self.blobstore.clone());
        let mut body = value.take_body().expect("first call");
        value.set_destination(name("c"), name(object)).await.expect("first call");
        body.blocking_write_and_flush(Bytes::copy_from_slice(content)).await.expect("write body");
        (value, body)
    }

    async fn put(&self, object: &str, content: &[u8]) {
        self.start(object, content).await.0.finish().await.expect("commit");
    }

    async fn open(&self, object: &str, first: u64, last: u64) -> Result<IncomingValue, Error> {
        IncomingValue::open(&self.blobstore, name("c"), name(object), first, last).await
    }

    async fn get(&self, object: &str) -> Result<Vec<u8>, Error> {
        self.open(object, 0, u64::MAX).await?.read_all(&self.blobstore).await
    }

    fn files(&self, dir: &str) -> Vec<String> {
        let entries = fs::read_dir(self.container.host.path(dir)).expect("read dir");
        let mut names: Vec<_> = entries.map(|entry| entry.expect("entry").file_name().display().to_string()).collect();
        names.sort();
        names
    }
}

#[tokio::test]
async fn object_larger_than_the_memory_limit_streams_in_both_directions() {
    let fixture = Fixture::new();
    fixture.container.host.set_memory_limit(2 * CHUNK_BYTES);
    let content: Vec<u8> = (0..1_000_003_u32).map(|index| (index % 251) as u8).collect();
    fixture.put("large", &content).await;
    assert!(matches!(fixture.get("large").await, Err(Error::Memory(_))));

    let mut stream = fixture.open("large", 0, u64::MAX).await.expect("open object").into_stream();
    let mut read = Vec::new();
    loop {
        match stream.blocking_read(50_000).await {
            Ok(bytes) => read.extend(bytes),
            Err(StreamError::Closed) => break,
            Err(error) => panic!("{error}"),
        }
    }
    assert!(read == content);

    drop(stream);
    assert_eq!(fixture.container.host.reserved(), 0);
}

#[tokio::test]
async fn range_is_inclusive_and_clamped_to_the_object() {
    let fixture = Fixture::new();
    fixture.put("digits", b"0123456789").await;

    for (first, last, expected) in [(0, 0, "0"), (2, 4, "234"), (0, 10, "0123456789"), (20, 30, "")] {
        let value = fixture.open("digits", first, last).await.expect("open object");
        assert_eq!(value.size(), expected.len() as u64);
        assert_eq!(value.read_all(&fixture.blobstore).await.expect("read"), expected.as_bytes());
    }
    assert!(matches!(fixture.open("digits", 3, 2).await, Err(Error::InvalidRange { .. })));
}

#[tokio::test]
async fn object_is_replaced_only_by_finish() {
    let fixture = Fixture::new();
    fixture.put("object", b"old").await;

    let (aborted, _body) = fixture.start("object", b"partial").await;
    assert!(matches!(aborted.abandon().await, Err(Error::NotFinished(_))));
    assert!(fixture.files("/data/.uploads").is_empty());

    let (value, mut body) = fixture.start("object", b"new").await;
    assert_eq!(fixture.get("object").await.expect("read"), b"old");
    value.finish().await.expect("commit");
    assert_eq!(fixture.get("object").await.expect("read"), b"new");
    assert!(matches!(body.check_write(), Err(StreamError::Closed)));
}

#[tokio::test]
async fn body_that_was_complete_at_write_data_is_committed_without_finish() {
    let fixture = Fixture::new();
    let mut value = OutgoingValue::new(fixture.blobstore.clone());
    value.take_body().expect("first call").blocking_write_and_flush("whole".into()).await.expect("write body");
    value.set_destination(name("c"), name("object")).await.expect("first call");

    value.abandon().await.expect("commit");
    assert_eq!(fixture.get("object").await.expect("read"), b"whole");
}

#[tokio::test]
async fn failed_write_fails_the_stream_and_the_commit() {
    let fixture = Fixture::new();
    fixture.container.host.set_memory_limit(0);
    let (value, mut body) = fixture.start("object", b"").await;

    assert!(matches!(body.blocking_write_and_flush("x".into()).await, Err(StreamError::LastOperationFailed(_))));
    assert!(matches!(value.finish().await, Err(Error::Memory(_))));
    assert!(fixture.files("/data/c").is_empty());
}

#[tokio::test]
async fn each_object_is_one_file_in_its_container() {
    let fixture = Fixture::new();
    let names = ["..", "../escape", "/etc/passwd", "a", "a/b.txt"];
    for object in names {
        fixture.put(object, b"").await;
    }

    assert_eq!(fixture.blobstore.files.list(&name("c")).expect("list").0, names);
    assert_eq!(fixture.files("/data/c"), ["%2E.", "%2E.%2Fescape", "%2Fetc%2Fpasswd", "a", "a%2Fb.txt"]);
    assert_eq!(fixture.files("/data"), [".uploads", "c"]);
}

#[tokio::test]
async fn symlinks_on_the_volume_are_not_followed() {
    let fixture = Fixture::new();
    let outside = tempfile::tempdir().expect("create temp dir");
    let secret = outside.path().join("secret");
    fs::write(&secret, "secret").expect("write file");
    symlink(&secret, fixture.container.host.path("/data/c/link")).expect("create symlink");
    symlink(outside.path(), fixture.container.host.path("/data/linked")).expect("create symlink");

    assert!(matches!(fixture.get("link").await, Err(Error::NoSuchObject(_))));
    assert!(matches!(fixture.blobstore.files.clear(&name("linked")), Err(Error::NoSuchContainer(_))));
    fixture.put("link", b"replaced").await;
    assert_eq!(fs::read(&secret).expect("read file"), b"secret");
}

#[tokio::test]
async fn new_replica_removes_stale_uploads_but_not_running_ones() {
    let fixture = Fixture::new();
    let (running, _body) = fixture.start("object", b"content").await;
    fs::write(fixture.container.host.path("/data/.uploads/stale"), "").expect("write file");

    drop(Fixture::replica(&fixture.container).files.start_upload().expect("start upload"));
    running.finish().await.expect("commit");
    assert!(fixture.files("/data/.uploads").is_empty());
}

#[tokio::test]
async fn open_objects_are_limited() {
    let fixture = Fixture::new();
    fixture.put("object", b"").await;
    let mut values = Vec::new();
    for _ in 0..TRANSFERS_MAX {
        values.push(fixture.open("object", 0, 0).await.expect("open object"));
    }

    assert!(matches!(fixture.open("object", 0, 0).await, Err(Error::TooManyTransfers)));
    values.pop();
    assert!(fixture.open("object", 0, 0).await.is_ok());
}

#[tokio::test]
async fn s3_object_larger_than_the_memory_limit_is_transferred_in_parts() {
    let server = s3_server!();
    let fixture = Fixture::in_s3(&server).await;
    fixture.container.host.set_memory_limit(5_500_000);
    let content = b"0123456".repeat(800_000);
    fixture.put("dir/large", &content).await;

    let chunks = fixture.open("dir/large", 3, u64::MAX).await.expect("open object").into_chunks();
    assert!(chunks.try_concat().await.expect("read") == content[3..]);
    assert_eq!(server.names("app/c/dir"), ["large"]);
    assert_eq!(fixture.container.host.reserved(), 0);
    assert!(fixture.files("/data/.uploads").is_empty());
}

#[tokio::test]
async fn s3_move_to_itself_or_out_of_its_container_keeps_the_object() {
    let server = s3_server!();
    let fixture = Fixture::in_s3(&server).await;
    fixture.put("object", b"kept").await;
    let backend = &fixture.blobstore.backend;
    let move_to = |container, object| backend.move_object((name("c"), name("object")), (name(container), name(object)));

    move_to("c", "object").await.expect("move");
    assert!(matches!(move_to("..", "object").await, Err(Error::NoSuchContainer(_))));
    assert!(matches!(move_to("c", "../../other").await, Err(Error::S3(s3::Error::InvalidName(_)))));
    assert_eq!(fixture.get("object").await.expect("read"), b"kept");
}

#[tokio::test]
async fn s3_objects_of_another_client_are_listed_across_pages() {
    let server = s3_server!();
    let client = s3_client(&server);
    let names: Vec<_> = (0..=1000).map(|number| format!("{number:04}")).collect();
    for batch in names.chunks(16) {
        let puts = batch.iter().map(async |object| client.put(&format!("other/{object}"), Bytes::new()).await);
        futures::future::try_join_all(puts).await.expect("put objects");
    }

    let backend = Fixture::in_s3(&server).await.blobstore.backend;
    assert!(backend.has_container(name("other")).await.expect("find container"));
    assert_eq!(backend.list(name("other")).await.expect("list").0, names);
}

#[test]
fn s3_without_credentials_fails_the_configuration() {
    let container = TestContainer::new().annotation(BLOBSTORE.key, "s3://bucket");
    let error = Blobstore::configure(&container.context(), &container.dyn_host()).err().expect("an error");
    assert_eq!(error.to_string(), "invalid annotation coracle.dev/blobstore: AWS_ACCESS_KEY_ID is not set");
}

#[tokio::test]
async fn default_backend_stores_nothing_in_the_container() {
    let mut container = TestContainer::new();
    container.workload = None;

    let result = Fixture::replica(&container).backend.create_container(name("c")).await;
    assert!(matches!(result, Err(Error::Database(sqlite::Error::NoWorkload(_)))));
}

#[tokio::test]
async fn database_object_larger_than_the_memory_limit_is_transferred_in_chunks() {
    let fixture = Fixture::in_database(with_volume()).await;
    fixture.container.host.set_memory_limit(6_000_000);
    let content = b"0123456".repeat(1_000_000);
    fixture.put("large", &content).await;
    fixture.blobstore.backend.copy_object((name("c"), name("large")), (name("c"), name("copy"))).await.expect("copy");

    let chunks = fixture.open("copy", 3, u64::MAX).await.expect("open object").into_chunks();
    assert!(chunks.try_concat().await.expect("read") == content[3..]);
}

#[tokio::test]
async fn database_releases_the_space_of_replaced_and_deleted_objects() {
    let fixture = Fixture::in_database(with_volume()).await;
    let backend = &fixture.blobstore.backend;
    let large = vec![1; 3 << 20];

    fixture.put("a", &large).await;
    fixture.put("a", b"").await;
    assert_eq!(fixture.get("a").await.expect("read"), b"");
    assert!(fixture.database_size() < 2 << 20);

    fixture.put("b", &large).await;
    backend.move_object((name("c"), name("a")), (name("c"), name("b"))).await.expect("move");
    assert_eq!(fixture.names().await, ["b"]);
    assert!(fixture.database_size() < 2 << 20);

    fixture.put("b", &large).await;
    backend.delete_container(name("c")).await.expect("delete container");
    assert!(matches!(fixture.get("b").await, Err(Error::NoSuchContainer(_))));
    assert!(fixture.database_size() < 2 << 20);
}

#[tokio::test]
async fn database_keeps_the_old_object_and_no_chunk_of_a_failed_write() {
    let fixture = Fixture::in_database(with_volume().size_limit(4 << 20)).await;
    fixture.put("object", b"old").await;

    let (value, _body) = fixture.start("object", &vec![1; 8 << 20]).await;
    assert!(matches!(value.finish().await, Err(Error::Database(_))));
    assert_eq!(fixture.get("object").await.expect("read"), b"old");
    assert!(fixture.database_size() < 2 << 20);
}

#[tokio::test]
async fn database_never_mixes_two_versions_of_an_object() {
    let fixture = Fixture::in_database(with_volume()).await;
    fixture.put("small", b"old").await;
    fixture.put("large", &[1; 2 * CHUNK_BYTES]).await;
    let small = fixture.open("small", 0, u64::MAX).await.expect("open object");
    let large = fixture.open("large", 0, u64::MAX).await.expect("open object");

    fixture.put("small", b"new").await;
    fixture.put("large", &[2; 2 * CHUNK_BYTES]).await;
    assert_eq!(small.read_all(&fixture.blobstore).await.expect("read"), b"old");
    assert!(matches!(large.read_all(&fixture.blobstore).await, Err(Error::Replaced)));
}

#[tokio::test]
async fn database_of_format_version_1_opens_and_loses_only_its_stale_upload() {
    sqlite_client::initialize();
    let container = with_volume();
    let sample = rusqlite::Connection::open(container.host.path(DATABASE)).expect("create database");
    sample.execute_batch(include_str!("../../testdata/blobs-v1.sql")).expect("load sample");
    let fixture = Fixture::in_database(container).await;

    fixture.put("new", b"").await;
    assert_eq!(fixture.names().await, ["dir/large", "greeting", "new"]);
    assert_eq!(fixture.get("greeting").await.expect("read"), b"hello");
    assert!(fixture.get("dir/large").await.expect("read").ends_with(b"\0\0end"));
    assert_eq!(sample.query_one("SELECT count(*) FROM chunks WHERE object = 9", [], |row| row.get(0)), Ok(0));
}
