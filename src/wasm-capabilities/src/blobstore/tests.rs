use std::{fs, os::unix::fs::symlink};

use bytes::Bytes;
use wasmtime_wasi::p2::{DynOutputStream, StreamError};

use super::{incoming::IncomingValue, names::Name, outgoing::OutgoingValue, *};
use crate::testing::TestContainer;

fn name(name: &str) -> Name {
    Name::new(name.to_owned()).expect("valid name")
}

/// A blobstore on the volume `/data`, with the container `c`.
struct Fixture {
    container: TestContainer,
    blobstore: Blobstore,
}

impl Fixture {
    fn new() -> Self {
        let container = TestContainer::new().volume("/data", false).annotation(ANNOTATION, "/data");
        let blobstore = Self::replica(&container);
        blobstore.files.create_container(&name("c")).expect("create container");
        Self { container, blobstore }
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
