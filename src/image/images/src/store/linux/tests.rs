//! Tests importing valid and invalid Linux images from OCI layouts and Docker archives.

use std::{
    fs,
    path::{Path, PathBuf},
    slice::from_ref,
    sync::Arc,
};

use component_base::SystemClock;
use flate2::{Compression, write::GzEncoder};

use super::*;
use crate::{
    Config, LinuxImage, ResolvedImage,
    testing::{COMPILER, Image, TarEntry, image, image_with_config, layer, listing},
};

fn open(dir: &Path) -> Store {
    Store::open(Config::new(dir.join("images"), COMPILER, Arc::new(SystemClock))).expect("a store")
}

fn dir() -> tempfile::TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

async fn resolve(store: &Store, name: &str) -> LinuxImage {
    match store.resolve(name).await.expect("resolution succeeds") {
        ResolvedImage::Linux(image) => image,
        other => panic!("{other:?}"),
    }
}

/// Lists all content in the store.
fn stored_content(store: &Store) -> Vec<String> {
    let content = ["blobs/sha256/", "files/", "layers/", "roots/", "tmp/"];
    listing(store.root()).into_keys().filter(|path| content.iter().any(|dir| path.starts_with(dir))).collect()
}

fn shop() -> Image {
    let layers = [
        layer(&[TarEntry::File("bin/sh", "#!"), TarEntry::File("etc/motd", "old")]),
        layer(&[TarEntry::File("etc/motd", "hi")]),
    ];
    let config = serde_json::json!({
        "Entrypoint": ["/bin/sh"], "Cmd": ["-c", "true"], "Env": ["A=b"], "User": "1000:7", "WorkingDir": "/srv",
        "StopSignal": "SIGINT", "ExposedPorts": {"80/tcp": {}}, "Labels": {"l": "v"}, "Volumes": {"/data": {}},
        "Healthcheck": {"Test": ["NONE"]}, "OnBuild": null,
    });
    image(&layers, config)
}

#[tokio::test(flavor = "multi_thread")]
async fn import_resolve_and_remove_keep_shared_layers() {
    test_support::require_root!();
    let dir = dir();
    let store = open(dir.path());
    let shop = shop();
    shop.write_to(&dir.path().join("shop"));
    let record = store.import(&dir.path().join("shop"), "a.b/shop:v1").await.expect("import succeeds");
    assert_eq!((record.id, record.layout), (Digest::of(&shop.manifest), Layout::Linux));

    let resolved = resolve(&store, "a.b/shop:v1").await;
    let config = &resolved.config;
    assert_eq!((config.entrypoint.join(" "), config.cmd.join(" ")), ("/bin/sh".to_owned(), "-c true".to_owned()));
    assert_eq!((config.user.as_str(), config.working_dir.as_str()), ("1000:7", "/srv"));
    assert_eq!((config.env.join(" "), config.stop_signal.as_deref()), ("A=b".to_owned(), Some("SIGINT")));

    let [below, above] = resolved.layers.as_slice() else { panic!("{:?}", resolved.layers) };
    assert_eq!(fs::read_to_string(below.join("etc/motd")).expect("a file"), "old");
    assert_eq!(fs::read_to_string(above.join("etc/motd")).expect("a file"), "hi");

    // A second image shares the base layer and its disk usage.
    let other = image(&[shop.layers[0].clone(), layer(&[TarEntry::File("x", "x")])], serde_json::json!({}));
    other.write_to(&dir.path().join("other"));
    store.import(&dir.path().join("other"), "a.b/other:v1").await.expect("import succeeds");
    assert_eq!(resolve(&store, "a.b/other:v1").await.layers[0], *below);

    let files: u64 = store.usage().inodes;
    store.remove("a.b/shop:v1", |_| None).expect("removal succeeds");
    assert!(below.is_dir() && !above.exists());
    assert!(store.usage().inodes < files);

    // The image survives a restart.
    let store = open(dir.path());
    assert_eq!(resolve(&store, "a.b/other:v1").await.layers.len(), 2);
    store.remove("a.b/other:v1", |_| None).expect("removal succeeds");
    assert_eq!(stored_content(&store), Vec::<String>::new());
}

#[tokio::test]
async fn image_with_missing_layer_is_dropped() {
    test_support::require_root!();
    let dir = dir();
    let store = open(dir.path());
    shop().write_to(&dir.path().join("shop"));
    store.import(&dir.path().join("shop"), "a.b/shop:v1").await.expect("import succeeds");
    fs::remove_dir_all(&resolve(&store, "a.b/shop:v1").await.layers[0]).expect("removal succeeds");
    let store = open(dir.path());
    assert!(store.status("a.b/shop:v1").is_none());
    assert_eq!(stored_content(&store), Vec::<String>::new());
}

#[tokio::test]
async fn damaged_layer_stays_in_use_until_it_is_unpacked_again() {
    test_support::require_root!();
    let dir = dir();
    let store = open(dir.path());
    shop().write_to(&dir.path().join("shop"));
    store.import(&dir.path().join("shop"), "a.b/shop:v1").await.expect("import succeeds");
    let intact = stored_content(&store);
    let stray = resolve(&store, "a.b/shop:v1").await.layers[0].join("stray");
    fs::write(&stray, "").expect("write succeeds");

    for _restart in 0..2 {
        let store = open(dir.path());
        let damage = store.usable("a.b/shop:v1").and_then(|image| image.damage).expect("the damage is found");
        assert!(damage.ends_with("its checksum is wrong"), "{damage}");
        assert!(resolve(&store, "a.b/shop:v1").await.layers[0].join("stray").exists());
    }

    let store = open(dir.path());
    store.import(&dir.path().join("shop"), "a.b/shop:v1").await.expect("import succeeds");

    assert!(store.usable("a.b/shop:v1").is_some_and(|image| image.damage.is_none()) && !stray.exists());
    assert_eq!(stored_content(&store), intact);
}

/// Writes a gzipped tar archive, as `docker save | gzip` does.
fn write_archive(path: &Path, files: &[(String, Vec<u8>)], links: &[(&str, &str)]) -> PathBuf {
    let mut builder = tar::Builder::new(GzEncoder::new(fs::File::create(path).expect("a file"), Compression::fast()));
    for (name, content) in files {
        let mut header = tar::Header::new_ustar();
        header.set_size(content.len() as u64);
        header.set_mode(0o644);
        builder.append_data(&mut header, name, content.as_slice()).expect("an entry");
    }

    for (link, target) in links {
        let mut header = tar::Header::new_ustar();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        builder.append_link(&mut header, link, target).expect("an entry");
    }

    builder.into_inner().expect("an archive").finish().expect("an archive");
    path.to_owned()
}

#[tokio::test]
async fn docker_archive_is_imported_by_embedded_or_given_name() {
    test_support::require_root!();
    let dir = dir();
    let store = open(dir.path());
    let shop = shop();
    let manifest = serde_json::json!([
        {"Config": "shop.json", "RepoTags": ["shop:v1", "a.b/shop:v2"], "Layers": ["0/layer.tar", "1/layer.tar"]},
        {"Config": "base.json", "RepoTags": null, "Layers": ["2/layer.tar"]},
    ]);

    let base = image(&shop.layers[..1], serde_json::json!({}));
    let files = [
        ("0/layer.tar".to_owned(), shop.layers[0].clone()),
        ("0/VERSION".to_owned(), b"1.0".to_vec()),
        ("1/layer.tar".to_owned(), shop.layers[1].clone()),
        ("shop.json".to_owned(), shop.config.clone()),
        ("base.json".to_owned(), base.config),
        ("manifest.json".to_owned(), manifest.to_string().into_bytes()),
    ];
    let archive = write_archive(&dir.path().join("saved.tar"), &files, &[("2/layer.tar", "../0/layer.tar")]);
    assert_eq!(store.import_all(&archive).await.expect("import succeeds").len(), 2);

    let first = resolve(&store, "shop:v1").await;
    assert_eq!((first.layers.len(), first.record.id), (2, resolve(&store, "a.b/shop:v2").await.record.id));
    store.import(&archive, "docker.io/library/shop:v1").await.expect("import succeeds");
    let unknown = store.import(&archive, "x.y/z:v1").await.expect_err("must be rejected").to_string();
    assert!(unknown.contains("2 images"), "{unknown}");

    store.remove("shop:v1", |_| None).expect("removal succeeds");
    store.remove("a.b/shop:v2", |_| None).expect("removal succeeds");
    assert_eq!(stored_content(&store), Vec::<String>::new());
}

#[tokio::test]
async fn invalid_images_fail_and_leave_nothing() {
    test_support::require_root!();
    let dir = dir();
    let store = open(dir.path());
    let good = layer(&[TarEntry::File("a", "a")]);
    let config = |architecture: &str, diffs: &[&[u8]]| {
        let diffs: Vec<Digest> = diffs.iter().map(|diff| Digest::of(diff)).collect();
        serde_json::json!({"os": "linux", "architecture": architecture, "rootfs": {"diff_ids": diffs}})
    };

    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    std::io::Write::write_all(&mut gzip, &good).expect("compression succeeds");

    let gzip = gzip.finish().expect("compression succeeds");
    let cut = gzip[..gzip.len() / 2].to_vec();
    let escaping = layer(&[TarEntry::File("../../a", "")]);
    let circular = layer(&[TarEntry::Symlink("a", "a"), TarEntry::File("a/b", "")]);
    let other = Digest::of(b"other").to_string();
    for (name, image, expected_error) in [
        ("wrong platform", image_with_config(from_ref(&good), config("vax", &[&good])), "linux/vax"),
        ("lying config", image_with_config(from_ref(&good), config("", &[b"other"])), other.as_str()),
        ("too few layers", image_with_config(from_ref(&good), config("", &[])), "describes 0 layers"),
        ("truncated", image_with_config(&[cut], config("", &[&good])), "layer sha256:"),
        (
            "no archive",
            image_with_config(&[b"no archive".repeat(100)], config("", &[&b"no archive".repeat(100)])),
            "not a tar archive",
        ),
        (
            "escaping",
            image_with_config(&[good.clone(), escaping.clone()], config("", &[&good, &escaping])),
            "escapes the layer root",
        ),
        ("circular", image_with_config(from_ref(&circular), config("", &[&circular])), "symbolic links"),
    ] {
        let layout = dir.path().join(name);
        image.write_to(&layout);
        let error = store.import(&layout, "a.b/c:v1").await.expect_err(name).to_string();
        assert!(error.contains(expected_error), "{name}: {error}");
        assert!(store.list().is_empty());
        assert_eq!(stored_content(&store), Vec::<String>::new(), "{name}");
    }

    // The failed imports do not block a valid one.
    image_with_config(&[gzip], config("", &[&good])).write_to(&dir.path().join("good"));
    store.import(&dir.path().join("good"), "a.b/c:v1").await.expect("import succeeds");
}

#[tokio::test]
async fn linux_images_are_rejected_without_linux_runtime() {
    let dir = dir();
    let config = Config::new(dir.path().join("images"), COMPILER, Arc::new(SystemClock));
    let store = Store::open(Config { linux: false, ..config }).expect("a store");
    shop().write_to(&dir.path().join("shop"));
    let error = store.import(&dir.path().join("shop"), "a.b/shop:v1").await.expect_err("must be rejected");
    assert!(matches!(error, ImageError::NeedsLinux { .. }), "{error}");
    assert_eq!(stored_content(&store), Vec::<String>::new());
}
