use std::{
    collections::BTreeMap,
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use proptest::{collection::btree_map, prelude::*, test_runner::RngSeed};

use super::{tree::DEPTH_MAX, *};

const NOW: i64 = 1_800_000_000;

fn with_classifier<T>(temporary: &str, work: impl FnOnce(Classifier<'_>) -> io::Result<T>) -> T {
    work(Classifier { patterns: &Patterns::new(temporary).unwrap(), image_layers: &|_| Vec::new() }).unwrap()
}

fn write(dir: &Path, path: &str, content: &str) {
    fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
    fs::write(dir.join(path), content).unwrap();
}

/// Each file has its own path as its content.
fn layer(dir: PathBuf, paths: &[&str]) -> Layer {
    fs::create_dir_all(dir.join(FILES_DIR)).unwrap();
    paths.iter().for_each(|path| write(&dir.join(FILES_DIR), path, path));
    Layer::new(dir)
}

fn data(layer: &Layer, temporary: &str) -> Vec<String> {
    with_classifier(temporary, |classifier| layer.summarize(classifier)).paths
}

fn content(dir: &Path) -> BTreeMap<String, String> {
    let files = walkdir::WalkDir::new(dir).into_iter().flatten().filter(|entry| entry.file_type().is_file());
    let name = |path: &Path| path.strip_prefix(dir).unwrap().display().to_string();
    files.map(|file| (name(file.path()), fs::read_to_string(file.path()).unwrap())).collect()
}

#[test]
fn temporary_files_and_logs_are_no_data() {
    let dir = tempfile::tempdir().unwrap();
    let paths =
        ["tmp/a", "app/tmp/a", "app/__pycache__/a.pyc", "app/out.log", "app/.cache/a", "app/thumbs/a", "app/db"];
    let layer = layer(dir.path().to_owned(), &paths);

    assert_eq!(data(&layer, ""), ["/app/db", "/app/thumbs/a", "/app/tmp/a"]);
    assert_eq!(data(&layer, "/app/t*\n!**/.cache/*\n!*.log"), ["/app/.cache/a", "/app/db", "/app/out.log"]);
}

#[test]
fn uploads_with_the_names_of_temporary_files_are_never_pruned() {
    let dir = tempfile::tempdir().unwrap();
    let paths = [".cache/a", ".next/a", "a.log", "a.pid", "a.pyc"].map(|name| format!("app/uploads/{name}"));
    let layer = layer(dir.path().to_owned(), &paths.each_ref().map(String::as_str));

    assert_eq!(data(&layer, "").len(), 4);
    assert!(with_classifier("", |classifier| layer.prune(classifier)));
    assert_eq!(Vec::from_iter(content(&layer.dir().join(FILES_DIR)).into_keys()), paths);
}

#[test]
fn database_in_tmp_is_data_unless_it_is_declared_temporary() {
    let dir = tempfile::tempdir().unwrap();
    let layer = layer(dir.path().to_owned(), &["tmp/a/db-wal", "tmp/a/other", "tmp/b/other-wal"]);
    write(&layer.dir().join(FILES_DIR), "tmp/a/db", "SQLite format 3\0");

    assert_eq!(data(&layer, "/tmp"), [""; 0]);
    assert!(with_classifier("", |classifier| layer.prune(classifier)));
    assert_eq!(Vec::from_iter(content(&layer.dir().join(FILES_DIR)).into_keys()), ["tmp/a/db", "tmp/a/db-wal"]);
}

#[test]
fn layer_is_released_with_its_logs_only_if_it_has_no_data() {
    let dir = tempfile::tempdir().unwrap();
    let idle = layer(dir.path().join("idle"), &["tmp/a", "app/out.log"]);
    let database = layer(dir.path().join("database"), &["tmp/a", "logs/000003.log", "logs/MANIFEST"]);

    assert!(!with_classifier("", |classifier| idle.release(classifier)));
    assert!(with_classifier("", |classifier| database.release(classifier)));

    assert!(!idle.dir().exists());
    assert_eq!(
        Vec::from_iter(content(&database.dir().join(FILES_DIR)).into_keys()),
        ["logs/000003.log", "logs/MANIFEST"]
    );
}

#[test]
fn new_wasm_image_replaces_only_the_unchanged_files() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = ["old", "new"].map(|version| {
        let image = dir.path().join(version);
        ["app/code", "app/db", &format!("app/{version}")].iter().for_each(|path| write(&image, path, version));
        image
    });
    let layer = Layer::new(dir.path().join("layer"));
    let files = layer.dir().join(FILES_DIR);

    layer.populate(Some(&old), &[], NOW).unwrap();
    assert_eq!(data(&layer, ""), [""; 0]);
    write(&files, "app/db", "row");
    assert!(with_classifier("", |classifier| layer.prune(classifier)));
    layer.populate(Some(&new), &[], NOW + 60).unwrap();

    let expected = [("app/code", "new"), ("app/db", "row"), ("app/new", "new")];
    assert_eq!(content(&files), expected.map(|(path, text)| (path.to_owned(), text.to_owned())).into());
}

#[test]
fn layer_of_format_1_is_read() {
    let dir = tempfile::tempdir().unwrap();
    let layers = AppLayers::new(&dir.path().join("runtime"), "shop", "uid", "cart").unwrap();
    let app_dir = dir.path().join("volumes/written-files/shop_uid/cart");
    write(&app_dir, "a/files/db", "row");
    write(&app_dir, "b/files/db", "row");
    write(&app_dir, "b/files/mounted", "");
    write(&app_dir, "b/files/code", "code");
    write(&app_dir, "b/preferred", "");
    write(&app_dir, "b/image.json", r#"{"id":"","mounts":["/mounted"],"copiedAt":1000}"#);
    let code = fs::File::open(app_dir.join("b/files/code")).unwrap();
    code.set_modified(std::time::UNIX_EPOCH + std::time::Duration::from_secs(1000)).unwrap();

    let found = layers.list().unwrap().into_iter().map(|(pod, layer)| format!("{pod}: {}", data(&layer, "").join(" ")));

    assert_eq!(Vec::from_iter(found), ["b: /db", "a: /db"]);
}

#[test]
fn symlinks_of_a_container_never_lead_to_the_host() {
    let dir = tempfile::tempdir().unwrap();
    let host = dir.path().join("host");
    write(&host, "__pycache__/file", "host");
    write(&dir.path().join("image"), "app/code", "image");
    let volume = layer(dir.path().join("volume"), &[]);
    for name in ["app", "tmp"] {
        symlink(&host, volume.dir().join(FILES_DIR).join(name)).unwrap();
    }
    let left = layer(dir.path().join("left"), &["app/db"]);
    let redirected = Layer::new(dir.path().join("redirected"));
    fs::create_dir(redirected.dir()).unwrap();
    symlink(&host, redirected.dir().join(FILES_DIR)).unwrap();

    with_classifier("", |classifier| volume.prune(classifier).and_then(|_| volume.adopt(&left, classifier)));
    volume.populate(Some(&dir.path().join("image")), &[], NOW).unwrap();
    assert!(redirected.populate(Some(&dir.path().join("image")), &[], NOW).is_err());

    assert_eq!(content(&host), [("__pycache__/file".to_owned(), "host".to_owned())].into());
    assert_eq!(data(&left, ""), ["/app/db"]);
}

#[test]
fn tree_beyond_the_depth_limit_counts_as_data() {
    let dir = tempfile::tempdir().unwrap();
    let layer = layer(dir.path().to_owned(), &[&("d/".repeat(DEPTH_MAX + 10) + "db")]);

    assert!(with_classifier("", |classifier| layer.release(classifier)));
}

#[test]
fn names_that_are_no_path_components_are_rejected() {
    for name in ["", ".", "..", "a/b", "a/", "/a"] {
        assert!(AppLayers::new(Path::new("/runtime"), "shop", "uid", name).is_err(), "{name:?}");
    }
    assert!(AppLayers::new(Path::new("/runtime"), "shop", "../other_uid", "cart").is_err());
}

#[test]
fn only_an_empty_or_half_seeded_volume_gets_the_files_of_the_image() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("root");
    write(&root, "app/media/logo", "image");

    for (name, existing, expected) in [
        ("new", "lost+found/x", vec!["logo", "lost+found/x"]),
        ("used", "upload", vec!["upload"]),
        ("interrupted", ".coracle-seeding", vec!["logo"]),
    ] {
        let volume = dir.path().join(name);
        write(&volume, existing, "");
        seed::copy_if_empty(&root, Path::new("/app/media"), &volume).unwrap();
        assert_eq!(Vec::from_iter(content(&volume).into_keys()), expected);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    /// `/dev/shm` is another file system, so the files are copied from there.
    #[test]
    fn adoption_moves_a_whole_layer_or_nothing(
        ours in btree_map("([ab]/){0,2}[x-z]", "our", 0..4),
        theirs in btree_map("([ab]/){0,2}[x-z]", "their", 1..4),
        is_copied: bool,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let other_dir = if is_copied { tempfile::tempdir_in("/dev/shm") } else { tempfile::tempdir() }.unwrap();
        let volume = layer(dir.path().to_owned(), &[]);
        let left = layer(other_dir.path().join("left"), &[]);
        let [volume_files, left_files] = [&volume, &left].map(|layer| layer.dir().join(FILES_DIR));
        ours.iter().for_each(|(path, text)| write(&volume_files, path, text));
        theirs.iter().for_each(|(path, text)| write(&left_files, path, text));

        with_classifier("", |classifier| volume.adopt(&left, classifier));

        let expected = if theirs.keys().any(|path| ours.contains_key(path)) {
            (ours, theirs)
        } else {
            (ours.into_iter().chain(theirs).collect(), BTreeMap::new())
        };
        prop_assert_eq!((content(&volume_files), content(&left_files)), expected);
    }
}
