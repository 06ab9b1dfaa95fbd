//! Against a registry of a few lines, which can also misbehave.

use std::{
    collections::{BTreeMap, HashMap},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use component_base::SystemClock;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

use super::*;
use crate::{
    Compiler, Config, ResolvedImage,
    layout::{WASM_CONFIG, WASM_LAYER},
    testing::{E, Image, image, is_root, layer},
};

const MODULE: &[u8] = b"\0asm\x01\0\0\0";

#[derive(Default, Clone)]
struct Fake {
    /// By path.
    answers: HashMap<String, (String, Vec<u8>)>,
    /// `Authorization` that is asked for.
    wants: Option<String>,
    /// Paths that are not answered, until the registry is awake.
    silent: Option<String>,
    awake: Arc<AtomicBool>,
    /// What was asked for.
    asked: Arc<Mutex<Vec<String>>>,
    /// After so many bytes of a blob the connection breaks.
    breaks: Option<usize>,
    /// Whether a blob can be had from somewhere in it.
    ranges: bool,
}

impl Fake {
    fn with_image(mut self, config_type: &str, layer: &[u8], claimed: &Digest) -> Self {
        let config = b"{}".to_vec();
        let manifest = serde_json::json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": {"mediaType": config_type, "digest": Digest::of(&config), "size": config.len()},
            "layers": [{"mediaType": WASM_LAYER, "digest": claimed, "size": layer.len()}],
        })
        .to_string()
        .into_bytes();
        let octets = "application/octet-stream".to_owned();
        self.answers.insert(format!("/v2/app/blobs/{}", Digest::of(&config)), (octets.clone(), config));
        self.answers.insert(format!("/v2/app/blobs/{claimed}"), (octets, layer.to_vec()));
        self.answers.insert("/v2/app/manifests/v1".to_owned(), (OCI_MANIFEST.to_owned(), manifest));
        self
    }

    fn with_linux_image(mut self, image: &Image) -> Self {
        for blob in image.blobs() {
            let octets = "application/octet-stream".to_owned();
            self.answers.insert(format!("/v2/app/blobs/{}", Digest::of(blob)), (octets, blob.clone()));
        }
        self.answers.insert("/v2/app/manifests/v1".to_owned(), (OCI_MANIFEST.to_owned(), image.manifest.clone()));
        self
    }

    async fn serve(self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a listener");
        let host = listener.local_addr().expect("an address").to_string();
        let fake = Arc::new(self);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let fake = fake.clone();
                tokio::spawn(async move { fake.converse(stream).await });
            }
        });
        host
    }

    async fn converse(&self, stream: tokio::net::TcpStream) {
        let (reader, mut writer) = stream.into_split();
        let mut lines = BufReader::new(reader).lines();
        while let Ok(Some(request)) = lines.next_line().await {
            let (mut authorized, mut from) = (self.wants.is_none(), None);
            while let Ok(Some(header)) = lines.next_line().await {
                if header.is_empty() {
                    break;
                }
                let range = header.to_ascii_lowercase();
                from = from
                    .or(range.strip_prefix("range: bytes=").and_then(|range| range.trim_end_matches('-').parse().ok()));
                authorized |= header.split_once(": ").is_some_and(|(name, value)| {
                    name.eq_ignore_ascii_case("authorization") && Some(value) == self.wants.as_deref()
                });
            }
            let path = request.split(' ').nth(1).unwrap_or_default();
            self.asked.lock().push(path.to_owned());
            let awake = self.awake.load(Ordering::SeqCst);
            if !awake && self.silent.as_ref().is_some_and(|silent| path.contains(silent)) {
                std::future::pending::<()>().await;
            }
            let (status, kind, body) = match self.answers.get(path) {
                _ if !authorized => ("401 Unauthorized", "text/plain".to_owned(), Vec::new()),
                Some((kind, body)) => ("200 OK", kind.clone(), body.clone()),
                None if path == "/v2/" => ("200 OK", "text/plain".to_owned(), Vec::new()),
                None => (
                    "404 Not Found",
                    "application/json".to_owned(),
                    br#"{"errors":[{"code":"MANIFEST_UNKNOWN","message":"manifest unknown"}]}"#.to_vec(),
                ),
            };
            let (status, body) = match from.filter(|_| self.ranges && status == "200 OK") {
                Some(from) => ("206 Partial Content", body[from..].to_vec()),
                None => (status, body),
            };
            let ask = if authorized { "" } else { "www-authenticate: Basic realm=\"r\"\r\n" };
            let head =
                format!("HTTP/1.1 {status}\r\ncontent-type: {kind}\r\n{ask}content-length: {}\r\n\r\n", body.len());
            let sent = self.breaks.filter(|_| path.contains("/blobs/")).unwrap_or(usize::MAX).min(body.len());
            if writer.write_all(head.as_bytes()).await.is_err()
                || writer.write_all(&body[..sent]).await.is_err()
                || sent < body.len()
            {
                return;
            }
        }
    }
}

fn store(folder: &Path) -> Store {
    let config = Config::new(folder.join("images"), Compiler::InProcess, Arc::new(SystemClock));
    Store::open(Config { silence_max: Duration::from_secs(2), ..config }).expect("a store")
}

fn plain(host: &str) -> Registries {
    let registry = Registry { plain_http: true, ..Registry::default() };
    Registries { registries: BTreeMap::from([(host.to_owned(), registry)]), ..Registries::default() }
}

fn folder() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary folder")
}

#[tokio::test]
async fn an_artifact_is_pulled_by_tag_and_found_by_digest() {
    let folder = folder();
    let store = store(folder.path());
    let host = Fake::default().with_image(WASM_CONFIG, MODULE, &Digest::of(MODULE)).serve().await;
    let name = format!("{host}/app:v1");
    let record = store.pull(&name, None, &plain(&host)).await.expect("pulled");
    assert!(store.status(&name).is_some());
    assert!(store.status(record.digests.first().expect("one")).is_some());
    let error = store.pull(&format!("{host}/app:v2"), None, &plain(&host)).await.expect_err("there is none");
    assert!(matches!(error, ImageError::Absent { .. }), "{error}");
}

#[tokio::test]
async fn plain_http_is_spoken_only_where_it_is_configured() {
    let folder = folder();
    let store = store(folder.path());
    let host = Fake::default().with_image(WASM_CONFIG, MODULE, &Digest::of(MODULE)).serve().await;
    let error = store.pull(&format!("{host}/app:v1"), None, &Registries::default()).await.expect_err("refused");
    assert!(matches!(error, ImageError::Registry { .. }), "{error}");
}

#[tokio::test]
async fn a_layer_of_another_digest_is_refused() {
    let folder = folder();
    let store = store(folder.path());
    let host = Fake::default().with_image(WASM_CONFIG, b"not what was promised", &Digest::of(MODULE)).serve().await;
    let error = store.pull(&format!("{host}/app:v1"), None, &plain(&host)).await.expect_err("refused");
    let text = error.to_string();
    assert!(text.contains(Digest::of(MODULE).as_str()), "{text}");
    assert!(store.list().is_empty());
}

#[tokio::test]
async fn credentials_are_used_and_missing_ones_are_said() {
    let folder = folder();
    let store = store(folder.path());
    let fake = Fake { wants: Some("Basic dXNlcjpzZWNyZXQ=".to_owned()), ..Fake::default() };
    let host = fake.with_image(WASM_CONFIG, MODULE, &Digest::of(MODULE)).serve().await;
    let name = format!("{host}/app:v1");
    let error = store.pull(&name, None, &plain(&host)).await.expect_err("refused");
    assert!(error.to_string().contains("credentials"), "{error}");
    let credentials = Credentials::Basic { username: "user".to_owned(), password: "secret".to_owned() };
    store.pull(&name, Some(credentials), &plain(&host)).await.expect("pulled");
}

#[tokio::test]
async fn an_unknown_tag_is_not_found() {
    let folder = folder();
    let store = store(folder.path());
    let host = Fake::default().serve().await;
    let error = store.pull(&format!("{host}/app:v9"), None, &plain(&host)).await.expect_err("refused");
    assert!(error.to_string().contains("manifest unknown") || error.to_string().contains("not found"), "{error}");
}

#[tokio::test]
async fn a_registry_that_stalls_is_given_up_on() {
    let folder = folder();
    let store = store(folder.path());
    let host = Fake { silent: Some("blobs".to_owned()), ..Fake::default() }
        .with_image(WASM_CONFIG, MODULE, &Digest::of(MODULE))
        .serve()
        .await;
    let error = store.pull(&format!("{host}/app:v1"), None, &plain(&host)).await.expect_err("given up");
    assert!(matches!(error, ImageError::Stalled { .. }), "{error}");
}

/// An image with a layer that is sent in many pieces, and some more.
fn large() -> Image {
    let text: String = (0..40_000).map(|number| format!("{number}\n")).collect();
    let mut layers = vec![layer(&[E::File("large", &text)])];
    layers.extend((0..5).map(|number| layer(&[E::File(&format!("f{number}"), "")])));
    image(&layers, serde_json::json!({"Cmd": ["/large"]}))
}

#[tokio::test]
async fn a_linux_image_comes_whole_over_a_line_that_breaks() {
    if !is_root() {
        return;
    }
    for breaks in [Some(60_000), None] {
        let folder = folder();
        let store = store(folder.path());
        let fake = Fake { breaks, ranges: true, ..Fake::default() };
        let host = fake.with_linux_image(&large()).serve().await;
        let name = format!("{host}/app:v1");
        store.pull(&name, None, &plain(&host)).await.expect("pulled");
        let ResolvedImage::Linux(image) = store.resolve(&name).await.expect("resolved") else {
            panic!("not for Linux")
        };
        assert_eq!((image.layers.len(), image.config.cmd.join(" ")), (6, "/large".to_owned()));
        let text = std::fs::read_to_string(image.layers[0].join("large")).expect("a file");
        assert!(text.len() > 200_000 && text.ends_with("39999\n"));
    }
}

#[tokio::test]
async fn a_layer_that_fails_ends_the_pull_and_leaves_nothing() {
    if !is_root() {
        return;
    }
    let folder = folder();
    let store = store(folder.path());
    let mut large = large();
    // The registry has another layer under that digest.
    let digest = Digest::of(&large.layers[3]);
    let mut fake = Fake::default().with_linux_image(&large);
    fake.answers.insert(format!("/v2/app/blobs/{digest}"), (String::new(), large.layers.remove(4)));
    let host = fake.serve().await;
    let error = store.pull(&format!("{host}/app:v1"), None, &plain(&host)).await.expect_err("refused");
    assert!(matches!(&error, ImageError::WrongDigest { expected, .. } if expected == digest.as_str()), "{error}");
    for content in ["blobs/sha256", "layers", "tmp"] {
        assert_eq!(std::fs::read_dir(store.root().join(content)).expect("a folder").count(), 0, "{content}");
    }
}

#[tokio::test]
async fn what_had_come_when_the_registry_went_silent_is_not_fetched_again() {
    if !is_root() {
        return;
    }
    for removes in [false, true] {
        let (folder, image) = (folder(), large());
        let store = store(folder.path());
        let last = Digest::of(image.layers.last().expect("one")).to_string();
        let fake = Fake { silent: Some(last.clone()), ..Fake::default() };
        let (awake, asked) = (fake.awake.clone(), fake.asked.clone());
        let host = fake.with_linux_image(&image).serve().await;
        let (name, registries) = (format!("{host}/app:v1"), plain(&host));
        let error = store.pull(&name, None, &registries).await.expect_err("given up");
        assert!(matches!(error, ImageError::Stalled { .. }) && store.list().is_empty(), "{error}");
        if removes {
            // Whoever removes something wants room.
            store.remove("another", |_| None).expect("it need not be there");
            for content in ["blobs/sha256", "layers", "tmp"] {
                assert_eq!(std::fs::read_dir(store.root().join(content)).expect("a folder").count(), 0, "{content}");
            }
            continue;
        }
        awake.store(true, Ordering::SeqCst);
        asked.lock().clear();
        store.pull(&name, None, &registries).await.expect("pulled");
        let blobs: Vec<String> = asked.lock().iter().filter(|path| path.contains("/blobs/")).cloned().collect();
        assert_eq!(blobs, [format!("/v2/app/blobs/{last}")]);
    }
}

#[tokio::test]
async fn two_pulls_of_one_image_fetch_it_once() {
    if !is_root() {
        return;
    }
    let folder = folder();
    let store = store(folder.path());
    let host = Fake::default().with_linux_image(&large()).serve().await;
    let (name, registries) = (format!("{host}/app:v1"), plain(&host));
    let (first, second) = tokio::join!(store.pull(&name, None, &registries), store.pull(&name, None, &registries));
    assert_eq!(first.expect("pulled"), second.expect("pulled"));
    assert_eq!(std::fs::read_dir(store.root().join("layers")).expect("a folder").count(), 6);
}

#[tokio::test]
async fn a_layer_that_two_images_have_is_not_waited_for_until_the_slower_one_is_whole() {
    if !is_root() {
        return;
    }
    let folder = folder();
    let config = Config::new(folder.path().join("images"), Compiler::InProcess, Arc::new(SystemClock));
    let store = Store::open(config).expect("a store");
    let (base, slow) = (layer(&[E::File("base", "")]), layer(&[E::File("slow", "")]));
    let small = image(std::slice::from_ref(&base), serde_json::json!({}));
    let mut fake = Fake { silent: Some(Digest::of(&slow).to_string()), ..Fake::default() }.with_linux_image(&small);
    let manifest = fake.answers["/v2/app/manifests/v1"].clone();
    fake.answers.insert("/v2/app/manifests/small".to_owned(), manifest);
    let bytes = (base.len() + slow.len()) as u64;
    let host = fake.with_linux_image(&image(&[base.clone(), slow], serde_json::json!({}))).serve().await;

    let (large, small, registries) = (format!("{host}/app:v1"), format!("{host}/app:small"), plain(&host));
    let both = async {
        while store.progress(&large) != Some((base.len() as u64, bytes)) {
            tokio::task::yield_now().await;
        }
        store.pull(&small, None, &registries).await.expect("pulled")
    };
    tokio::select! {
        slower = store.pull(&large, None, &registries) => panic!("{slower:?}"),
        () = tokio::time::sleep(Duration::from_secs(20)) => panic!("it waits for what it has no use for"),
        record = both => assert_eq!(record.linux.expect("a Linux image").layers.len(), 1),
    }
    assert_eq!(store.progress(&large), None, "nobody pulls it any more");
}
