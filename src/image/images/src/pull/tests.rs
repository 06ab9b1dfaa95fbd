//! Tests pulls against a fake registry that can inject faults.

mod protocol;
mod signatures;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use component_base::SystemClock;
use oci::media_type::{OCI_INDEX, OCI_MANIFEST};
use test_support::FakeRegistry;

use super::*;
use crate::{
    Config, Credentials, Registries, Registry, ResolvedImage,
    layout::{WASM_CONFIG, WASM_LAYER},
    testing::{COMPILER, Image, TarEntry, image, layer},
};

const MODULE: &[u8] = b"\0asm\x01\0\0\0";

fn put_blob(registry: &FakeRegistry, digest: &Digest, content: &[u8]) {
    registry.put(format!("/v2/app/blobs/{digest}"), "application/octet-stream", content.to_vec());
}

/// Serves a Wasm artifact as `app:v1`. Its manifest has the digest of [`MODULE`], whatever `layer` is.
fn wasm_registry(layer: &[u8]) -> FakeRegistry {
    let config = b"{}";
    let manifest = serde_json::json!({
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": {"mediaType": WASM_CONFIG, "digest": Digest::of(config), "size": config.len()},
        "layers": [{"mediaType": WASM_LAYER, "digest": Digest::of(MODULE), "size": layer.len()}],
    });

    let registry = FakeRegistry::start();
    put_blob(&registry, &Digest::of(config), config);
    put_blob(&registry, &Digest::of(MODULE), layer);
    registry.put("/v2/app/manifests/v1", OCI_MANIFEST, manifest.to_string().into_bytes());
    registry
}

fn put_image(registry: &FakeRegistry, tag: &str, image: &Image) {
    image.blobs().for_each(|blob| put_blob(registry, &Digest::of(blob), blob));
    registry.put(format!("/v2/app/manifests/{tag}"), OCI_MANIFEST, image.manifest.clone());
}

/// Serves `image` as `app:v1`.
fn linux_registry(image: &Image) -> FakeRegistry {
    let registry = FakeRegistry::start();
    put_image(&registry, "v1", image);
    registry
}

fn store(dir: &Path) -> Store {
    let config = Config::new(dir.join("images"), COMPILER, Arc::new(SystemClock));
    Store::open(Config { idle_timeout: Duration::from_secs(2), ..config }).expect("a store")
}

fn plain(host: &str) -> Registries {
    let registry = Registry { plain_http: true, ..Registry::default() };
    Registries { registries: BTreeMap::from([(host.to_owned(), registry)]), ..Registries::default() }
}

fn dir() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

#[tokio::test]
async fn artifact_is_pulled_by_tag_and_found_by_digest() {
    let dir = dir();
    let store = store(dir.path());
    let registry = wasm_registry(MODULE);
    let host = registry.host();
    let name = format!("{host}/app:v1");
    let record = store.pull(&name, None, &plain(host)).await.expect("pull succeeds");
    assert!(store.status(&name).is_some());
    assert!(store.status(record.digests.first().expect("one")).is_some());
    let error = store.pull(&format!("{host}/app:v2"), None, &plain(host)).await.expect_err("it does not exist");
    assert!(matches!(error, ImageError::Absent { .. }), "{error}");
}

#[tokio::test]
async fn loopback_registry_may_use_plain_http() {
    let dir = dir();
    let store = store(dir.path());
    let registry = wasm_registry(MODULE);
    for host in [registry.host().to_owned(), registry.host().replace("127.0.0.1", "localhost")] {
        store.pull(&format!("{host}/app:v1"), None, &Registries::default()).await.expect("pull succeeds");
    }
}

#[tokio::test]
async fn endpoint_that_requires_https_does_not_fall_back_and_names_the_option() {
    let dir = dir();
    let store = store(dir.path());
    let registry = wasm_registry(MODULE);
    let file = dir.path().join("registries.yaml");
    let host = registry.host();
    std::fs::write(&file, format!("mirrors: {{'{host}': {{endpoint: ['https://{host}']}}}}")).expect("write succeeds");

    let registries = Registries { file: Some(file), ..Registries::default() };
    let error = store.pull(&format!("{host}/app:v1"), None, &registries).await.expect_err("must be rejected");
    assert!(error.to_string().ends_with("--insecure-registry"), "{error}");
    assert_eq!(registry.take_requests(), [""; 0]);
}

#[tokio::test]
async fn layer_with_wrong_digest_is_rejected() {
    let dir = dir();
    let store = store(dir.path());
    let registry = wasm_registry(b"not what was promised");
    let host = registry.host();
    let error = store.pull(&format!("{host}/app:v1"), None, &plain(host)).await.expect_err("must be rejected");
    let text = error.to_string();
    assert!(text.contains(&Digest::of(MODULE).to_string()), "{text}");
    assert!(store.list().is_empty());
}

#[tokio::test]
async fn image_with_a_sha512_digest_is_rejected_before_its_download() {
    let dir = dir();
    let store = store(dir.path());
    let registry = wasm_registry(MODULE);
    let host = registry.host();
    let sha512 = oci::Algorithm::Sha512.digest(MODULE).to_string();
    let manifest = String::from_utf8(registry.get("/v2/app/manifests/v1")).expect("JSON");
    let manifest = manifest.replace(&Digest::of(MODULE).to_string(), &sha512);
    registry.put("/v2/app/manifests/v1", OCI_MANIFEST, manifest.into_bytes());

    for name in [format!("{host}/app:v1"), format!("{host}/app@{sha512}")] {
        let error = store.pull(&name, None, &plain(host)).await.expect_err("must be rejected");
        assert!(matches!(error, ImageError::UnsupportedDigest(_)), "{error}");
    }
    assert_eq!(registry.take_requests(), ["/v2/app/manifests/v1"]);
}

#[tokio::test]
async fn pull_requires_and_uses_credentials() {
    let dir = dir();
    let store = store(dir.path());
    let registry = wasm_registry(MODULE);
    registry.require_authorization("Basic dXNlcjpzZWNyZXQ=");
    let host = registry.host();
    let name = format!("{host}/app:v1");
    let error = store.pull(&name, None, &plain(host)).await.expect_err("must be rejected");
    assert!(error.to_string().contains("credentials"), "{error}");
    let credentials = Credentials::Basic { username: "user".to_owned(), password: "secret".to_owned() };
    store.pull(&name, Some(credentials), &plain(host)).await.expect("pull succeeds");
}

#[tokio::test]
async fn unknown_tag_is_not_found() {
    let dir = dir();
    let store = store(dir.path());
    let registry = FakeRegistry::start();
    let host = registry.host();
    let error = store.pull(&format!("{host}/app:v9"), None, &plain(host)).await.expect_err("must be rejected");
    assert!(error.to_string().contains("manifest unknown") || error.to_string().contains("not found"), "{error}");
}

#[tokio::test]
async fn stalled_registry_times_out() {
    let dir = dir();
    let store = store(dir.path());
    let registry = wasm_registry(MODULE);
    registry.stall_on(Some("blobs"));
    let host = registry.host();
    let error = store.pull(&format!("{host}/app:v1"), None, &plain(host)).await.expect_err("must time out");
    assert!(matches!(error, ImageError::Stalled { .. }), "{error}");
}

/// Builds an image with one layer that spans many chunks, and five small layers.
fn large() -> Image {
    let text: String = (0..40_000).map(|number| format!("{number}\n")).collect();
    let mut layers = vec![layer(&[TarEntry::File("large", &text)])];
    layers.extend((0..5).map(|number| layer(&[TarEntry::File(&format!("f{number}"), "")])));
    image(&layers, serde_json::json!({"Cmd": ["/large"]}))
}

#[tokio::test]
async fn interrupted_layer_download_is_resumed() {
    test_support::require_root!();
    for blob_bytes_max in [60_000, usize::MAX] {
        let dir = dir();
        let store = store(dir.path());
        let registry = linux_registry(&large());
        registry.truncate_blobs_after(blob_bytes_max);
        let host = registry.host();
        let name = format!("{host}/app:v1");
        store.pull(&name, None, &plain(host)).await.expect("pull succeeds");
        let ResolvedImage::Linux(image) = store.resolve(&name).await.expect("resolution succeeds") else {
            panic!("not for Linux")
        };
        assert_eq!((image.layers.len(), image.config.cmd.join(" ")), (6, "/large".to_owned()));

        let text = std::fs::read_to_string(image.layers[0].join("large")).expect("a file");
        assert!(text.len() > 200_000 && text.ends_with("39999\n"));
    }
}

/// Interrupts a pull in its large layer, and returns that layer's partial download.
async fn interrupt_pull(dir: &Path, registry: &FakeRegistry) -> PathBuf {
    registry.truncate_blobs_after(60_000);
    registry.stall_on(Some("bytes=60000-"));
    let host = registry.host();
    store(dir).pull(&format!("{host}/app:v1"), None, &plain(host)).await.expect_err("the second request stalls");
    registry.stall_on(None);
    registry.truncate_blobs_after(usize::MAX);
    registry.take_requests();

    let mut pulls = std::fs::read_dir(dir.join("images/partial")).expect("a directory");
    pulls.next().expect("a pull").expect("an entry").path().join(Digest::of(&large().layers[0]).hex())
}

#[tokio::test]
async fn download_resumes_after_a_restart() {
    test_support::require_root!();
    let dir = dir();
    let registry = linux_registry(&large());
    let spool = interrupt_pull(dir.path(), &registry).await;

    let host = registry.host();
    store(dir.path()).pull(&format!("{host}/app:v1"), None, &plain(host)).await.expect("pull succeeds");

    let blobs: Vec<_> = registry.take_request_lines().into_iter().filter(|line| line.contains("/blobs/")).collect();
    assert_eq!(blobs, [format!("GET /v2/app/blobs/{} bytes=60000-", Digest::of(&large().layers[0]))]);
    assert!(!spool.exists());
}

#[tokio::test]
async fn damaged_partial_download_is_fetched_again() {
    test_support::require_root!();
    for length in [100, 60_000, 1 << 20] {
        let dir = dir();
        let registry = linux_registry(&large());
        std::fs::write(interrupt_pull(dir.path(), &registry).await, vec![0; length]).expect("write succeeds");

        let host = registry.host();
        store(dir.path()).pull(&format!("{host}/app:v1"), None, &plain(host)).await.expect("pull succeeds");
    }
}

#[tokio::test]
async fn partial_download_of_an_earlier_process_is_removed_for_disk_space() {
    test_support::require_root!();
    let dir = dir();
    let spool = interrupt_pull(dir.path(), &linux_registry(&large())).await;

    let store = store(dir.path());
    assert!(spool.exists());
    store.remove("another", |_| None).expect("it need not be there");
    assert!(!spool.exists());
}

#[tokio::test]
async fn failed_layer_aborts_pull_and_leaves_nothing() {
    test_support::require_root!();
    let dir = dir();
    let store = store(dir.path());
    let large = large();
    // The registry serves a different layer under this digest.
    let digest = Digest::of(&large.layers[3]);
    let registry = linux_registry(&large);
    put_blob(&registry, &digest, &large.layers[4]);
    let host = registry.host();
    let error = store.pull(&format!("{host}/app:v1"), None, &plain(host)).await.expect_err("must be rejected");
    assert!(matches!(&error, ImageError::WrongDigest { expected, .. } if *expected == digest.to_string()), "{error}");

    for content in ["blobs/sha256", "layers", "partial", "tmp"] {
        assert_eq!(std::fs::read_dir(store.root().join(content)).expect("a directory").count(), 0, "{content}");
    }
}

#[tokio::test]
async fn retry_after_stall_reuses_downloaded_layers() {
    test_support::require_root!();
    for removes in [false, true] {
        let dir = dir();
        let image = large();
        let store = store(dir.path());
        let last = Digest::of(image.layers.last().expect("one")).to_string();
        let registry = linux_registry(&image);
        registry.stall_on(Some(&last));
        let host = registry.host();
        let name = format!("{host}/app:v1");
        let registries = plain(host);
        let error = store.pull(&name, None, &registries).await.expect_err("must time out");
        assert!(matches!(error, ImageError::Stalled { .. }) && store.list().is_empty(), "{error}");

        if removes {
            // Removing any image signals disk pressure and discards partial pulls.
            store.remove("another", |_| None).expect("it need not be there");
            for content in ["blobs/sha256", "layers", "partial", "tmp"] {
                assert_eq!(std::fs::read_dir(store.root().join(content)).expect("a directory").count(), 0, "{content}");
            }
            continue;
        }

        registry.stall_on(None);
        registry.take_requests();
        store.pull(&name, None, &registries).await.expect("pull succeeds");
        let blobs: Vec<String> = registry.take_requests().into_iter().filter(|path| path.contains("/blobs/")).collect();
        assert_eq!(blobs, [format!("/v2/app/blobs/{last}")]);
    }
}

#[tokio::test]
async fn concurrent_pulls_fetch_image_once() {
    test_support::require_root!();
    let dir = dir();
    let store = store(dir.path());
    let registry = linux_registry(&large());
    let host = registry.host();
    let name = format!("{host}/app:v1");
    let registries = plain(host);
    let (first, second) = tokio::join!(store.pull(&name, None, &registries), store.pull(&name, None, &registries));
    assert_eq!(first.expect("pull succeeds"), second.expect("pull succeeds"));
    assert_eq!(std::fs::read_dir(store.root().join("layers")).expect("a directory").count(), 6);
}

#[tokio::test]
async fn shared_layer_is_usable_before_slower_pull_completes() {
    test_support::require_root!();
    let dir = dir();
    let config = Config::new(dir.path().join("images"), COMPILER, Arc::new(SystemClock));
    let store = Store::open(config).expect("a store");
    let base = layer(&[TarEntry::File("base", "")]);
    let slow = layer(&[TarEntry::File("slow", "")]);
    let small = image(std::slice::from_ref(&base), serde_json::json!({}));
    let registry = linux_registry(&image(&[base.clone(), slow.clone()], serde_json::json!({})));
    put_image(&registry, "small", &small);
    registry.stall_on(Some(&Digest::of(&slow).to_string()));
    let bytes = (base.len() + slow.len()) as u64;
    let host = registry.host();

    let large = format!("{host}/app:v1");
    let small = format!("{host}/app:small");
    let registries = plain(host);
    let both = async {
        while store.progress(&large) != Some((crate::Phase::Downloading, base.len() as u64, bytes)) {
            tokio::task::yield_now().await;
        }
        store.pull(&small, None, &registries).await.expect("pull succeeds")
    };

    tokio::select! {
        slower = store.pull(&large, None, &registries) => panic!("{slower:?}"),
        () = tokio::time::sleep(Duration::from_secs(20)) => panic!("the small pull is blocked by a layer it does not need"),
        record = both => assert_eq!(record.linux.expect("a Linux image").layers.len(), 1),
    }
    assert_eq!(store.progress(&large), None, "the pull was cancelled");
}

#[tokio::test]
async fn layer_missing_from_the_registry_is_named() {
    let dir = dir();
    let store = store(dir.path());
    let complete = wasm_registry(MODULE);
    let registry = FakeRegistry::start();
    registry.put("/v2/app/manifests/v1", OCI_MANIFEST, complete.get("/v2/app/manifests/v1"));
    put_blob(&registry, &Digest::of(b"{}"), b"{}");

    let host = registry.host();
    let error = store.pull(&format!("{host}/app:v1"), None, &plain(host)).await.expect_err("a layer is missing");
    assert!(error.to_string().contains(&format!("layer {} is missing", Digest::of(MODULE))), "{error}");
}

#[tokio::test]
async fn imported_latest_tag_satisfies_a_pull() {
    let dir = dir();
    let store = store(dir.path());
    let registry = FakeRegistry::start();
    let file = dir.path().join("app.wasm");
    let host = registry.host();
    std::fs::write(&file, MODULE).expect("write succeeds");

    let untagged = format!("{host}/app");
    let versioned = format!("{host}/app:v2");
    store.import(&file, &versioned).await.expect("import succeeds");
    let imported = store.import(&file, &untagged).await.expect("import succeeds");
    let pulled = store.pull(&format!("{untagged}:latest"), None, &plain(host)).await.expect("it is imported");
    assert_eq!((pulled.id, registry.take_requests()), (imported.id, Vec::new()));
    store.pull(&versioned, None, &plain(host)).await.expect_err("`Always` was not a default for this tag");
}

#[tokio::test]
async fn pulled_latest_tag_of_an_imported_image_still_follows_the_registry() {
    let dir = dir();
    let store = store(dir.path());
    let registry = wasm_registry(MODULE);
    let file = dir.path().join("app.wasm");
    let host = registry.host();
    std::fs::write(&file, MODULE).expect("write succeeds");
    let imported = store.import(&file, &format!("{host}/app:v0")).await.expect("import succeeds");

    let artifact = crate::package::Artifact::from_path(&file).expect("a valid binary");
    put_blob(&registry, &artifact.config.digest, &artifact.config.content);
    let latest = format!("{host}/app");
    for (manifest, is_imported) in
        [(artifact.manifest.content.to_vec(), true), (registry.get("/v2/app/manifests/v1"), false)]
    {
        registry.put("/v2/app/manifests/latest", OCI_MANIFEST, manifest);
        let pulled = store.pull(&latest, None, &plain(host)).await.expect("pull succeeds");
        assert_eq!(pulled.id == imported.id, is_imported);
    }
}

#[tokio::test]
async fn mirrored_image_is_not_replaced_while_the_cluster_registry_is_unavailable() {
    let dir = dir();
    let store = store(dir.path());
    let upstream = wasm_registry(MODULE);
    let cluster = FakeRegistry::start();
    let host = upstream.host();
    let socket = dir.path().join("relay.sock");
    let registries = Registries { cluster_socket: Some(socket.clone()), ..plain(host) };

    // The cluster mirrors `app:mirrored`, and has no `app:v1`.
    let mirror = format!("/v2/{}/app", host.replace(':', "_"));
    cluster.put(format!("{mirror}/manifests/mirrored"), OCI_MANIFEST, upstream.get("/v2/app/manifests/v1"));
    for content in [MODULE, b"{}"] {
        cluster.put(format!("{mirror}/blobs/{}", Digest::of(content)), "application/octet-stream", content.to_vec());
    }
    let listener = tokio::net::UnixListener::bind(&socket).expect("bind");
    let address = cluster.host().to_owned();
    tokio::spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = tokio::net::TcpStream::connect(&address).await.expect("connect");
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    });

    let mirrored = format!("{host}/app:mirrored");
    let public = format!("{host}/app:v1");
    store.pull(&mirrored, None, &registries).await.expect("pull from the mirror");
    assert_eq!(upstream.take_requests(), [""; 0]);

    std::fs::remove_file(&socket).expect("stop the relay");
    store.pull(&mirrored, None, &registries).await.expect("keep the local image");
    assert_eq!(upstream.take_requests(), [""; 0]);

    let error = store.pull(&public, None, &registries).await.expect_err("any new tag may be mirrored");
    assert!(error.to_string().contains("name the image by digest"), "{error}");
    assert_eq!(upstream.take_requests(), [""; 0]);

    let pinned = format!("{host}/app@{}", Digest::of(&upstream.get("/v2/app/manifests/v1")));
    upstream.put(
        pinned.replace(host, "/v2").replace('@', "/manifests/"),
        OCI_MANIFEST,
        upstream.get("/v2/app/manifests/v1"),
    );
    store.remove(&store.status(&mirrored).expect("the image").id.to_string(), |_| None).expect("remove the image");
    store.pull(&pinned, None, &registries).await.expect("a digest cannot be replaced");

    store.pull(&public, None, &plain(host)).await.expect("pull without a cluster");
    upstream.take_requests();
    store.pull(&public, None, &registries).await.expect("this tag is known to come from its registry");
    assert_ne!(upstream.take_requests(), [""; 0]);
}
