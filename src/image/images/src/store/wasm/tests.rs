//! Tests the Wasm image layouts from import to resolved code.

use std::{io::Write, path::PathBuf};

use component_base::SystemClock;
use oci::media_type::{OCI_CONFIG, OCI_MANIFEST};
use serde_json::{Value, json};

use super::*;
use crate::{
    Config, Phase, ResolvedImage,
    layout::{ASSETS_CONFIG, ASSETS_LAYER, SPIN_APPLICATION, SPIN_BUNDLE, WASM_CONTENT},
    package::{Artifact, Assets, Contents},
    testing::{COMPILER, Image, LAYER, TarEntry, layer},
};

const NAME: &str = "app:v1";
const DATA: &str = "application/vnd.wasm.content.layer.v1+data";
/// Empty binaries. A custom section makes the second of each kind distinct.
const MODULE: &str = "\0asm\x01\0\0\0";
const OTHER_MODULE: &str = "\0asm\x01\0\0\0\0\x02\x01b";
const COMPONENT: &str = "\0asm\x0d\0\x01\0";
const OTHER_COMPONENT: &str = "\0asm\x0d\0\x01\0\0\x02\x01b";
const INVALID: &str = "\0asm\x01\0\0\0\x7f\x7f";

const SPIN_TOML: &str = r#"
spin_manifest_version = 2
application.name = "shop"
trigger.http = [{ route = "/...", component = "web" }, { route = "/api/...", component = "api" }]
component.web = { source = "web.wasm", files = ["static/*"], exclude_files = ["**/*.bak"] }
component.api = { source = "out/api.wasm" }
"#;
const SPIN_FILES: [(&str, &str); 5] = [
    ("spin.toml", SPIN_TOML),
    ("web.wasm", COMPONENT),
    ("out/api.wasm", OTHER_COMPONENT),
    ("static/index.html", "home"),
    ("static/old.bak", "old"),
];

struct Node {
    dir: tempfile::TempDir,
    store: Store,
}

impl Node {
    fn new() -> Self {
        Self::open(tempfile::tempdir().expect("a temporary directory"))
    }

    fn open(dir: tempfile::TempDir) -> Self {
        let config = Config::new(dir.path().join("images"), COMPILER, Arc::new(SystemClock));
        Self { store: Store::open(config).expect("a store"), dir }
    }

    /// Restarts as a release whose engine key differs.
    fn upgrade(self) -> Self {
        fs::rename(&self.store.code.dir, self.store.code.dir.with_file_name("old")).expect("rename succeeds");
        Self::open(self.dir)
    }

    async fn resolve(&self) -> WasmImage {
        match self.store.resolve(NAME).await.expect("resolution succeeds") {
            ResolvedImage::Wasm(image) => image,
            ResolvedImage::Linux(image) => panic!("{image:?}"),
        }
    }

    async fn import_path(&self, path: &Path) -> Result<WasmImage, ImageError> {
        self.store.import(path, NAME).await?;
        Ok(self.resolve().await)
    }

    /// Imports an artifact. Each layer is its media type, annotations and content.
    async fn import(&self, config: (&str, Value), layers: &[(&str, Value, &[u8])]) -> Result<WasmImage, ImageError> {
        let descriptor = |(kind, annotations, content): &(&str, Value, &[u8])| json!({"mediaType": kind, "digest": Digest::of(content), "size": content.len(), "annotations": annotations});
        let config_type = config.0;
        let config = config.1.to_string().into_bytes();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": descriptor(&(config_type, json!({}), &config)),
            "layers": layers.iter().map(descriptor).collect::<Vec<_>>(),
        });

        let layout = tempfile::tempdir().expect("a temporary directory");
        let layers = layers.iter().map(|(_, _, content)| content.to_vec()).collect();
        Image { manifest: manifest.to_string().into_bytes(), config, layers }.write_to(layout.path());
        self.import_path(layout.path()).await
    }

    async fn import_scratch(&self, defaults: Value, files: &[(&str, &str)]) -> Result<WasmImage, ImageError> {
        let config = json!({"os": "wasip1", "architecture": "wasm", "config": defaults});
        self.import((OCI_CONFIG, config), &[(LAYER, json!({}), &archive(files))]).await
    }

    /// Imports the layout of `spin registry push`.
    async fn import_locked(&self, locked: &Value, content: &[(&str, &[u8])]) -> Result<WasmImage, ImageError> {
        let locked = locked.to_string();
        let mut layers: Vec<_> = content.iter().map(|(kind, content)| (*kind, json!({}), *content)).collect();
        layers.push((SPIN_APPLICATION, json!({}), locked.as_bytes()));
        self.import((OCI_CONFIG, json!({"os": "wasip1", "architecture": "wasm"})), &layers).await
    }

    fn assert_empty(&self) {
        for dir in ["blobs/sha256", "files", "components", "tmp"] {
            assert_eq!(fs::read_dir(self.store.root().join(dir)).into_iter().flatten().count(), 0, "{dir}");
        }
    }
}

fn archive(files: &[(&str, &str)]) -> Vec<u8> {
    layer(&files.iter().map(|(path, content)| TarEntry::File(path, content)).collect::<Vec<_>>())
}

fn digest(content: &str) -> Digest {
    Digest::of(content.as_bytes())
}

fn assert_compiled_from(program: &Program, binary: &str) {
    let (Program::Module(code) | Program::Component(code)) = program;
    assert!(code.is_file() && code.ends_with(digest(binary).hex()), "{code:?}");
}

fn assert_runs(image: &WasmImage, binary: &str) {
    let Entry::Program(program) = &image.entry else { panic!("{:?}", image.entry) };
    assert_compiled_from(program, binary);
}

fn read(root: &Option<PathBuf>, path: &str) -> Option<String> {
    fs::read_to_string(root.as_ref()?.join(path)).ok()
}

fn assert_is_shop(image: &WasmImage) {
    let Entry::Spin(spin) = &image.entry else { panic!("{:?}", image.entry) };
    let web = &spin.components["web"];
    let api = &spin.components["api"];
    assert_compiled_from(&web.program, COMPONENT);
    assert_compiled_from(&api.program, OTHER_COMPONENT);
    assert_eq!(read(&web.files, "static/index.html").as_deref(), Some("home"));
    assert_eq!((read(&web.files, "static/old.bak"), read(&web.files, "spin.toml"), &api.files), (None, None, &None));
    assert_eq!(
        spin.app.router.route("/api/x").expect("a route").target(),
        &spin_app::RouteTarget::Component("api".into())
    );
}

fn project(files: &[(&str, &str)]) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a temporary directory");
    for (path, content) in files {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
        fs::write(path, content).expect("write succeeds");
    }
    dir
}

fn locked_app(files: Value) -> Value {
    json!({
        "spin_lock_version": 0,
        "triggers": [{"id": "t", "trigger_type": "http", "trigger_config": {"route": "/...", "component": "web"}}],
        "components": [{"id": "web", "source": {"digest": digest(COMPONENT)}, "files": files, "env": {"A": "b"}}],
    })
}

#[tokio::test]
async fn image_without_entrypoint_offers_all_valid_binaries() {
    let files = [("a.wasm", MODULE), ("b.wasm", OTHER_MODULE), ("bin/tool", COMPONENT), ("bad.wasm", INVALID)];
    let node = Node::new();
    node.import_scratch(json!({}), &files).await.expect("import succeeds");

    let node = node.upgrade();
    let image = node.resolve().await;
    assert!(matches!(image.entry, Entry::Unspecified));
    assert_eq!(image.modules.paths(), ["/a.wasm", "/b.wasm", "/bin/tool"]);
    assert_compiled_from(&image.modules.find("/b.wasm", "/", None).expect("a module"), OTHER_MODULE);
    assert_compiled_from(&image.modules.find("tool", "/", None).expect("a component"), COMPONENT);
    assert_eq!(image.modules.find("/bad.wasm", "/", None), None);
}

#[tokio::test]
async fn entrypoint_needs_no_wasm_suffix() {
    let defaults = json!({"Cmd": ["./server", "-v"], "WorkingDir": "/srv"});
    let node = Node::new();
    let image =
        node.import_scratch(defaults, &[("a.wasm", MODULE), ("srv/server", OTHER_MODULE)]).await.expect("valid");
    assert_runs(&image, OTHER_MODULE);
    assert_eq!((image.record.entrypoint, image.record.cmd), (vec!["./server".into()], vec!["-v".into()]));
}

#[tokio::test]
async fn image_without_a_runnable_binary_is_rejected() {
    let node = Node::new();
    for (defaults, files, message) in [
        (json!({"Entrypoint": ["/b.wasm"]}), [("a.wasm", MODULE), ("b.wasm", INVALID)], "not a valid WebAssembly"),
        (json!({}), [("a.wasm", INVALID), ("b.wasm", INVALID)], "not a valid WebAssembly"),
        (json!({}), [("a.txt", "a"), ("b.wasm", "b")], "no Wasm binary and no /spin.toml"),
    ] {
        let error = node.import_scratch(defaults, &files).await.expect_err(message).to_string();
        assert!(error.contains(message), "{error}");
        node.assert_empty();
    }
}

#[tokio::test]
async fn oras_artifact_with_default_media_types_runs() {
    let config = || ("application/vnd.oci.empty.v1+json", json!({}));
    let file = |name: &str, content: &'static str| {
        (LAYER, json!({"org.opencontainers.image.title": name}), content.as_bytes())
    };
    let node = Node::new();
    assert_runs(&node.import(config(), &[file("x.wasm", MODULE)]).await.expect("valid"), MODULE);

    let image = node.import(config(), &[file("etc/motd", "hi"), file("x.wasm", COMPONENT)]).await.expect("valid");
    assert_runs(&image, COMPONENT);
    assert_eq!(read(&image.files, "etc/motd").as_deref(), Some("hi"));

    let error = node.import(config(), &[file("../motd", "hi"), file("x.wasm", MODULE)]).await.expect_err("it escapes");
    assert!(error.to_string().contains("escapes"), "{error}");
}

#[tokio::test]
async fn spin_scratch_image_survives_an_upgrade_and_is_removed_whole() {
    let node = Node::new();
    assert_is_shop(&node.import_scratch(json!({}), &SPIN_FILES).await.expect("import succeeds"));

    let node = node.upgrade();
    assert_is_shop(&node.resolve().await);
    node.store.remove(NAME, |_| None).expect("removal succeeds");
    node.assert_empty();
}

#[tokio::test]
async fn faults_of_a_spin_scratch_image_are_named() {
    let node = Node::new();
    for (index, file, message) in [
        (0, ("spin.toml", "[application"), "line 1 of the manifest"),
        (1, ("other.wasm", COMPONENT), "component \"web\": source \"web.wasm\" does not exist"),
        (1, ("web.wasm", "text"), "its source is not a WebAssembly binary"),
        (2, ("out/api.wasm", "\0asm\x0d\0\x01\0\x7f\x7f"), "(component \"api\") is not a valid WebAssembly"),
    ] {
        let mut files = SPIN_FILES;
        files[index] = file;
        let error = node.import_scratch(json!({}), &files).await.expect_err(message).to_string();
        assert!(error.contains(message), "{error}");
        node.assert_empty();
    }
}

#[tokio::test]
async fn url_source_in_an_image_needs_https_unless_its_host_is_listed_as_insecure() {
    let server = test_support::RecordingServer::start(|_| Some(COMPONENT.into()));
    let source = format!("{{ url = 'http://{}/web', digest = '{}' }}", server.address, digest(COMPONENT));
    let manifest = SPIN_TOML.replace("\"web.wasm\"", &source);
    let mut files = SPIN_FILES;
    files[0].1 = &manifest;

    let error = Node::new().import_scratch(json!({}), &files).await.expect_err("plain HTTP").to_string();
    assert!(error.contains("--insecure-registry"), "{error}");
    assert!(server.requests("/web").is_empty());

    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut config = Config::new(dir.path().join("images"), COMPILER, Arc::new(SystemClock));
    let insecure = crate::Registry { plain_http: true, ..crate::Registry::default() };
    config.registries.registries.insert(server.address.to_string(), insecure);
    let node = Node { store: Store::open(config).expect("a store"), dir };
    assert_is_shop(&node.import_scratch(json!({}), &files).await.expect("import succeeds"));
}

#[tokio::test]
async fn spin_files_come_from_layers_bundles_and_inline_content() {
    let locked = locked_app(json!([
        {"path": "layer", "digest": digest("one")},
        {"path": "dir/bundled", "digest": digest("two")},
        {"path": "inline", "digest": digest("three"), "inline": "dGhyZWU"},
        {"path": "replaced", "digest": digest("one")},
        {"path": "replaced", "inline": "dGhyZWU"},
    ]));
    let mut bundle = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    bundle.write_all(&archive(&[("any/name", "two")])).expect("write succeeds");
    let bundle = bundle.finish().expect("a bundle");

    let node = Node::new();
    let layers = [(WASM_CONTENT, COMPONENT.as_bytes()), (DATA, b"one"), (SPIN_BUNDLE, &bundle)];
    let Entry::Spin(spin) = node.import_locked(&locked, &layers).await.expect("valid").entry else {
        panic!("not Spin")
    };
    for (path, content) in [("layer", "one"), ("dir/bundled", "two"), ("inline", "three"), ("replaced", "three")] {
        assert_eq!(read(&spin.components["web"].files, path).as_deref(), Some(content), "{path}");
    }
}

#[tokio::test]
async fn missing_spin_layers_and_escaping_paths_are_named() {
    let node = Node::new();
    let binary = [(WASM_CONTENT, COMPONENT.as_bytes())];
    for (files, layers, message) in [
        (json!([]), &[][..], format!("its source needs layer {}", digest(COMPONENT))),
        (json!([{"path": "a", "digest": digest("a")}]), &binary, format!("file \"a\" needs layer {}", digest("a"))),
        (json!([{"path": "../a", "inline": ""}]), &binary, "not a file path below the guest's root".to_owned()),
    ] {
        let error = node.import_locked(&locked_app(files), layers).await.expect_err(&message).to_string();
        assert!(error.contains(&message), "{error}");
        node.assert_empty();
    }
}

#[tokio::test]
async fn spin_application_of_one_command_runs_as_a_binary() {
    let mut locked = locked_app(json!([{"path": "/a.txt", "content": {"inline": "aGk="}}]));
    locked["triggers"] = json!([]);
    let node = Node::new();
    let layers = [(WASM_CONTENT, json!({}), COMPONENT.as_bytes())];
    let image = node.import((SPIN_APPLICATION, locked), &layers).await.expect("import succeeds");
    assert_runs(&image, COMPONENT);
    assert_eq!((read(&image.files, "a.txt").as_deref(), image.record.env), (Some("hi"), vec!["A=b".into()]));
}

#[tokio::test]
async fn packaging_is_reproducible_and_matches_import() {
    let first = project(&SPIN_FILES);
    let second = project(&SPIN_FILES);
    let artifact = Artifact::from_path(first.path()).expect("a valid project");
    let other = Artifact::from_path(&second.path().join("spin.toml")).expect("a valid project");
    assert_eq!(artifact, Artifact { sources: artifact.sources.clone(), mounted: artifact.mounted.clone(), ..other });

    let node = Node::new();
    let image = node.import_path(first.path()).await.expect("import succeeds");
    assert_is_shop(&image);
    assert_eq!(image.record.id, artifact.manifest.digest);
    assert_eq!(node.store.interfaces(&image.record).expect("readable"), artifact.interfaces);

    let binary = first.path().join("web.wasm");
    let imported = node.import_path(&binary).await.expect("import succeeds");
    assert_eq!(imported.record.id, Artifact::from_path(&binary).expect("a valid binary").manifest.digest);
}

#[tokio::test]
async fn assets_survive_a_restart_and_are_removed_with_the_image() {
    let site = project(&[("index.html", "home")]);
    let assets = Assets { directory: site.path().to_owned(), ..Assets::default() };
    let artifact = Artifact::from_path(project(&SPIN_FILES).path()).and_then(|app| app.with_assets(&assets));
    let Artifact { manifest, config, layers, .. } = artifact.expect("a valid project");
    assert!(layers.iter().all(|layer| layer.media_type != SPIN_APPLICATION), "an earlier release would run it");

    let layout = tempfile::tempdir().expect("a temporary directory");
    let layers = layers.iter().map(|layer| layer.content.to_vec()).collect();
    Image { manifest: manifest.content.to_vec(), config: config.content.to_vec(), layers }.write_to(layout.path());
    let node = Node::new();
    node.import_path(layout.path()).await.expect("import succeeds");

    let node = node.upgrade();
    let image = node.resolve().await;
    assert_is_shop(&image);
    assert!(fs::read(image.assets.as_ref().expect("a layer")).expect("readable").ends_with(b"\nhome"));
    assert_eq!(image.record.spin, None, "an earlier release would run it");

    node.store.remove(&image.record.id.to_string(), |_| None).expect("removal succeeds");
    node.assert_empty();
}

#[tokio::test]
async fn versions_of_a_binary_with_files_differ_only_in_the_changed_layer() {
    let dir = project(&[("engine.wasm", COMPONENT), ("flask.py", "flask"), ("app.py", "one")]);
    let layers = json!([{"lib/flask.py": dir.path().join("flask.py")}, {"app/app.py": dir.path().join("app.py")}]);
    let path = dir.path().join(Contents::FILE_NAME);
    fs::write(&path, json!({"component": dir.path().join("engine.wasm"), "layers": layers}).to_string())
        .expect("a file");
    let first = Artifact::from_path(&path).expect("valid contents");
    fs::write(dir.path().join("app.py"), "two").expect("a file");
    let Artifact { manifest, config, layers, .. } = Artifact::from_path(&path).expect("valid contents");
    assert_eq!(Vec::from_iter(first.layers.iter().zip(&layers).map(|(old, new)| old == new)), [true, true, false]);

    let layout = tempfile::tempdir().expect("a temporary directory");
    let layers = layers.iter().map(|layer| layer.content.to_vec()).collect();
    Image { manifest: manifest.content.to_vec(), config: config.content.to_vec(), layers }.write_to(layout.path());
    let node = Node::new();
    let image = node.import_path(layout.path()).await.expect("import succeeds");

    let files = image.files.as_ref().expect("a root directory");
    assert_eq!(
        ["lib/flask.py", "app/app.py"].map(|name| fs::read_to_string(files.join(name)).expect(name)),
        ["flask", "two"]
    );
    assert_eq!(image.record.program, Some(digest(COMPONENT)));
    node.store.remove(&image.record.id.to_string(), |_| None).expect("removal succeeds");
    node.assert_empty();
}

#[tokio::test]
async fn image_with_invalid_assets_is_rejected() {
    let node = Node::new();
    let layers = [(WASM_CONTENT, json!({}), COMPONENT.as_bytes()), (ASSETS_LAYER, json!({}), b"{}\n".as_slice())];
    let error = node.import((ASSETS_CONFIG, json!({})), &layers).await.expect_err("must be rejected");
    assert!(error.to_string().contains("assets layer: malformed index"), "{error}");
    node.assert_empty();
}

#[tokio::test]
async fn import_reports_a_compiling_phase() {
    let node = Node::new();
    let project = project(&SPIN_FILES);
    // The lock holds back one compilation, so that the phase can be observed.
    let lock = node.store.locks.get(&node.store.code.path(&digest(COMPONENT)).display().to_string());
    let held = lock.lock().await;

    let mut import = std::pin::pin!(node.import_path(project.path()));
    assert!(futures::poll!(&mut import).is_pending());
    assert!(matches!(node.store.progress(NAME), Some((Phase::Compiling, 0 | 1, 2))));
    drop(held);
    import.await.expect("import succeeds");
    assert_eq!(node.store.progress(NAME), None);
}

/// Stores an image as releases before `spin` and `modules` did, with `/a.wasm` as its binary.
fn store_of_earlier_release(layout: &str) -> Node {
    let id = digest("manifest");
    let binary = digest(MODULE);
    let index = json!({"images": {id.to_string(): {
        "id": id, "tags": ["docker.io/library/app:v1"], "digests": [], "size": 8, "layout": layout,
        "program": binary, "program_name": "a.wasm", "blobs": [id, binary], "has_files": true,
        "entrypoint": [], "cmd": [], "env": [], "working_dir": "", "user": "", "since": 1,
    }}});
    Node::open(project(&[
        ("images/images.json", &index.to_string()),
        (&format!("images/blobs/sha256/{}", id.hex()), "manifest"),
        (&format!("images/blobs/sha256/{}", binary.hex()), MODULE),
        (&format!("images/compiled/0123456789abcdef/{}", binary.hex()), "code of another engine"),
        (&format!("images/files/{}/a.wasm", id.hex()), MODULE),
        (&format!("images/files/{}/b.wasm", id.hex()), OTHER_MODULE),
    ]))
}

#[tokio::test]
async fn images_of_earlier_releases_are_recompiled_and_gain_modules() {
    for layout in ["Compat", "SpinApplication"] {
        let node = store_of_earlier_release(layout);
        assert_runs(&node.resolve().await, MODULE);

        let node = node.upgrade();
        let modules = node.resolve().await.modules;
        assert_compiled_from(&modules.find("b.wasm", "", None).expect("a module"), OTHER_MODULE);
    }
}

#[test]
fn record_with_spin_and_modules_keeps_its_format() {
    let id = digest("any");
    let sample = json!({
        "id": id, "tags": [], "digests": [], "size": 8, "layout": "Compat", "program_name": "app", "spin": id,
        "modules": {"/a.wasm": id}, "blobs": [id], "has_files": true, "entrypoint": [], "cmd": [], "env": [],
        "working_dir": "", "user": "", "since": 1,
    });
    let record: ImageRecord = serde_json::from_value(sample.clone()).expect("a record");
    assert_eq!(serde_json::to_value(record).expect("JSON"), sample);
}
