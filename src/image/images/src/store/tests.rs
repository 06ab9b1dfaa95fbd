use component_base::SystemClock;

use super::*;
use crate::{Entry, Program, layout, testing::COMPILER};

/// An empty module and an empty component.
const MODULE: &[u8] = b"\0asm\x01\0\0\0";
const COMPONENT: &[u8] = b"\0asm\x0d\0\x01\0";

fn config(dir: &Path) -> Config {
    Config::new(dir.join("images"), COMPILER, Arc::new(SystemClock))
}

fn open(dir: &Path) -> Store {
    Store::open(config(dir)).expect("a store")
}

fn file(dir: &Path, content: &[u8]) -> PathBuf {
    let path = dir.join("program");
    fs::write(&path, content).expect("write succeeds");
    path
}

fn dir() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

/// Resolves a Wasm image.
async fn program(store: &Store, name: &str) -> (ImageRecord, Program, Option<PathBuf>) {
    match store.resolve(name).await.expect("resolution succeeds") {
        ResolvedImage::Wasm(WasmImage { record, entry: Entry::Program(program), files, .. }) => {
            (record, program, files)
        }
        other => panic!("{other:?}"),
    }
}

/// An OCI archive whose only image has `layers` under `config`.
fn archive(dir: &Path, config_type: &str, config: &[u8], layers: &[(&str, Vec<u8>)], corrupt: bool) -> PathBuf {
    let path = dir.join("archive.tar");
    let mut builder = tar::Builder::new(fs::File::create(&path).expect("a file"));
    let mut add = |name: &str, content: &[u8]| {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_cksum();
        builder.append_data(&mut header, name, content).expect("an entry");
    };

    let mut blob = |kind: &str, content: &[u8]| {
        let digest = Digest::of(content);
        let mut content = content.to_vec();
        if corrupt && kind.contains("wasm") {
            content.push(0);
        }
        add(&format!("blobs/sha256/{}", digest.hex()), &content);
        serde_json::json!({"mediaType": kind, "digest": digest, "size": content.len()})
    };
    let config = blob(config_type, config);
    let layers: Vec<_> = layers.iter().map(|(kind, content)| blob(kind, content)).collect();
    let manifest = serde_json::json!({"schemaVersion": 2, "config": config, "layers": layers});
    let manifest = blob(oci::media_type::OCI_MANIFEST, manifest.to_string().as_bytes());
    add("index.json", serde_json::json!({"schemaVersion": 2, "manifests": [manifest]}).to_string().as_bytes());
    builder.finish().expect("an archive");
    path
}

#[tokio::test]
async fn wasm_binary_is_imported_found_and_removed() {
    let dir = dir();
    let store = open(dir.path());
    let record = store.import(&file(dir.path(), MODULE), "hello:v1").await.expect("import succeeds");
    assert!(record.tags.contains("docker.io/library/hello:v1"));

    for name in ["hello:v1", "docker.io/library/hello:v1", &record.id.to_string(), record.digests.first().expect("one")]
    {
        assert_eq!(store.status(name).expect(name).id, record.id);
    }

    let (record, code, _) = program(&store, "hello:v1").await;
    assert!(matches!(&code, Program::Module(path) if path.is_file()));
    assert_eq!(record.program_name, "hello");
    store.remove("hello:v1", |_| None).expect("removal succeeds");
    assert!(store.list().is_empty());
    assert_eq!(fs::read_dir(dir.path().join("images/blobs/sha256")).expect("a directory").count(), 0);
}

#[tokio::test]
async fn removal_frees_only_unshared_content() {
    let dir = dir();
    let store = open(dir.path());
    let before = store.usage();
    store.import(&file(dir.path(), MODULE), "one:v1").await.expect("import succeeds");
    let (record, Program::Module(code), _) = program(&store, "one:v1").await else { panic!("a module") };
    assert!(record.is_pinned() && store.usage().bytes > before.bytes);

    let error = store.remove("one:v1", |used| Some(format!("c of {}", used.id))).expect_err("it is used");
    assert_eq!(error.to_string(), format!("image one:v1 is used by container c of {}", record.id));
    assert!(code.is_file());

    // The same binary under a different manifest.
    let layers = [(layout::WASM_LAYER, MODULE.to_vec())];
    let other = archive(dir.path(), layout::WASM_CONFIG, b"{}", &layers, false);
    store.import(&other, "x.y/two:v1").await.expect("import succeeds");
    store.remove(&record.id.to_string(), |_| None).expect("removal succeeds");
    assert!(code.is_file(), "the other image needs it");

    store.remove("x.y/two:v1", |_| None).expect("removal succeeds");
    assert!(!code.exists());
    assert_eq!(store.usage().inodes, before.inodes);
}

#[tokio::test]
async fn tag_moves_to_newer_image_and_persists() {
    let dir = dir();
    let store = open(dir.path());
    store.import(&file(dir.path(), MODULE), "a.b/app:v1").await.expect("import succeeds");
    store.import(&file(dir.path(), COMPONENT), "a.b/app:v1").await.expect("import succeeds");
    let older = store.list().into_iter().find(|image| image.tags.is_empty()).expect("the older image");
    assert!(store.status(older.digests.first().expect("one")).is_some(), "the older image is still found by digest");
    drop(store);
    let store = open(dir.path());
    assert!(matches!(program(&store, "a.b/app:v1").await.1, Program::Component(_)));
}

#[tokio::test]
async fn missing_code_is_recompiled() {
    let dir = dir();
    let store = open(dir.path());
    store.import(&file(dir.path(), MODULE), "app:v1").await.expect("import succeeds");
    let Program::Module(code) = program(&store, "app:v1").await.1 else { panic!("a module") };
    fs::remove_file(&code).expect("removal succeeds");
    store.resolve("app:v1").await.expect("resolution succeeds");
    assert!(code.is_file());
}

#[tokio::test]
async fn invalid_binaries_are_rejected() {
    let dir = dir();
    let store = open(dir.path());
    for broken in [&b"\0asm\x01\0\0\0\xff\xff\xff"[..], b"\0asm\x02\0\0\0", b"\0asm"] {
        let error = store.import(&file(dir.path(), broken), "app:v1").await.expect_err("must be rejected");
        assert!(matches!(error, ImageError::InvalidWasm { .. }), "{error}");
    }
    let error = store.import(&file(dir.path(), b"#!/bin/sh"), "app:v1").await.expect_err("must be rejected");
    assert!(matches!(error, ImageError::Archive { .. }), "{error}");
    assert!(store.list().is_empty());
}

#[tokio::test]
async fn archive_import_verifies_digests() {
    let dir = dir();
    let store = open(dir.path());
    let layers = [(layout::WASM_LAYER, COMPONENT.to_vec())];
    let good = archive(dir.path(), layout::WASM_CONFIG, b"{}", &layers, false);
    store.import(&good, "x.y/app:v2").await.expect("import succeeds");
    assert!(store.status("x.y/app:v2").is_some());
    let error = store.import_all(&good).await.expect_err("must be rejected");
    assert!(error.to_string().contains("--name"), "{error}");
    let bad = archive(dir.path(), layout::WASM_CONFIG, b"{}", &[(layout::WASM_LAYER, b"other".to_vec())], true);
    let error = store.import(&bad, "x.y/bad:v1").await.expect_err("must be rejected");
    assert!(matches!(error, ImageError::WrongDigest { .. }), "{error}");
}

#[tokio::test]
async fn compat_image_provides_binary_and_files() {
    let dir = dir();
    let store = open(dir.path());
    let mut layer = tar::Builder::new(Vec::new());
    for (name, content) in [("app.wasm", MODULE), ("etc/motd", b"hi".as_slice())] {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        header.set_cksum();
        layer.append_data(&mut header, name, content).expect("an entry");
    }

    let layers = [("application/vnd.oci.image.layer.v1.tar", layer.into_inner().expect("an archive"))];
    let config = br#"{"os":"linux","architecture":"amd64","config":{"Entrypoint":["/app.wasm"],"Cmd":["x"]}}"#;
    let path = archive(dir.path(), oci::media_type::OCI_CONFIG, config, &layers, false);
    store.import(&path, "files:v1").await.expect("import succeeds");
    let (record, _, files) = program(&store, "files:v1").await;
    assert_eq!(record.cmd, ["x"]);

    let files = files.expect("files");
    assert_eq!(fs::read_to_string(files.join("etc/motd")).expect("a file"), "hi");

    // A damaged file is reported, and the next import unpacks it again.
    drop(store);
    fs::write(files.join("etc/motd"), "ho").expect("write succeeds");
    let store = open(dir.path());
    assert!(store.usable("files:v1").is_some_and(|image| image.damage.is_some()));
    store.import(&path, "files:v1").await.expect("import succeeds");
    assert!(store.usable("files:v1").is_some_and(|image| image.damage.is_none()));
    assert_eq!(fs::read_to_string(files.join("etc/motd")).expect("a file"), "hi");
}

#[tokio::test]
async fn corrupt_index_is_restored_with_its_imported_images() {
    let dir = dir();
    let record = open(dir.path()).import(&file(dir.path(), MODULE), "app:v1").await.expect("import succeeds");
    fs::write(dir.path().join("images/images.json"), "{\"images\":").expect("write succeeds");

    assert_eq!(open(dir.path()).usable("app:v1"), Some(UsableImage { record, damage: None }));
}

#[tokio::test]
async fn whole_archive_is_imported_and_pinned_despite_an_invalid_image() {
    let dir = dir();
    let store = open(dir.path());
    let layout = dir.path().join("layout");
    let blobs = Blobs::open(&layout).expect("a directory");
    let describe = |kind: &str, content: &[u8]| serde_json::json!({"mediaType": kind, "digest": blobs.put(content).expect("stored"), "size": content.len()});
    let image = |binary: &[u8]| {
        let config = describe(layout::WASM_CONFIG, b"{}");
        let layer = describe(layout::WASM_LAYER, binary);
        let manifest = serde_json::json!({"schemaVersion": 2, "config": config, "layers": [layer]});
        blobs.put(manifest.to_string().as_bytes()).expect("stored")
    };
    let broken = image(b"\0asm\x01\0\0\0\xff");
    let tagged = image(MODULE);
    let untagged = image(COMPONENT);
    let by_digest = format!("a.b/untagged@{untagged}");
    let entries = [("a.b/broken:v1", &broken), ("a.b/tagged:v1", &tagged), (&by_digest, &untagged)]
        .map(|(name, digest)| serde_json::json!({"digest": digest, "annotations": {"io.containerd.image.name": name}}));
    let index = serde_json::json!({"schemaVersion": 2, "manifests": entries});
    fs::write(layout.join("index.json"), index.to_string()).expect("write succeeds");

    let error = store.import_all(&layout).await.expect_err("one image is invalid").to_string();
    assert!(error.contains("a.b/broken:v1 is not a valid") && error.contains("imported only a.b/tagged:v1"), "{error}");
    for (name, id) in [("a.b/tagged:v1", tagged), (&by_digest, untagged)] {
        assert_eq!(store.status(name).map(|record| (record.is_pinned(), record.id)), Some((true, id)));
    }
}
