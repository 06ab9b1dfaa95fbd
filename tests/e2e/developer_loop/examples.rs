//! Runs each example once. The tutorial's test covers `hello-http` and `key-value`.

use std::{collections::BTreeSet, env, fs, path::Path, process::Command};

use sha2::{Digest, Sha256};

use super::{address, cache_dir, deploy, expect_exit, get, serve};
use crate::{
    cluster::{Cluster, coracle, guest, root},
    http,
};

fn create(project: &Path, template: &str) {
    expect_exit(0, coracle().arg("new").arg(project).args(["--template", template]));
}

/// Runs a template whose packages and build take a minute, and returns its response. The binary is cached until the
/// template or the build steps change.
fn greeting(template: &str) -> String {
    let (cache, _lock) = cache_dir(template);
    let dir = tempfile::tempdir_in(&cache).expect("create directory");
    let project = dir.path().join("app");
    create(&project, template);

    let mut hash = Sha256::new();
    hash_files(&project, &mut hash);
    hash_files(&root().join("src/cmd/client/src/run/build.rs"), &mut hash);
    let cached = cache.join(format!("{}.wasm", hex::encode(hash.finalize())));

    let cluster = Cluster::up();
    if cached.exists() {
        return get(deploy(&cluster, &cached, &["--name", "app"]), "/?name=test");
    }
    let greeting = get(deploy(&cluster, &project, &[]), "/?name=test");
    fs::rename(project.join("app.wasm"), cached).expect("cache binary");
    greeting
}

/// Adds the Go toolchain that `scripts/setup.sh test-full` may have installed.
fn path_with_go() -> String {
    format!("{}:{}", root().join(".tools/go/bin").display(), env::var("PATH").expect("PATH is set"))
}

fn hash_files(path: &Path, hash: &mut Sha256) {
    let Ok(entries) = fs::read_dir(path) else { return hash.update(fs::read(path).expect("read file")) };
    let paths: BTreeSet<_> = entries.map(|entry| entry.expect("list directory").path()).collect();
    paths.iter().for_each(|path| hash_files(path, hash));
}

#[test]
fn javascript_template_serves() {
    assert_eq!(greeting("javascript"), "Hello from JavaScript, test\n");
}

#[test]
fn python_template_serves() {
    assert_eq!(greeting("python"), "Hello from Python, test\n");
}

#[test]
fn go_template_serves() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().expect("create directory");
    let project = dir.path().join("app");
    create(&project, "go");

    let (url, _) = expect_exit(0, serve(&cluster, &project, &["--detach"]).env("PATH", path_with_go()));
    assert_eq!(get(address(&url), "/?name=test"), "Hello from Go, test\n");
}

#[test]
fn go_project_without_spin_manifest_is_a_command() {
    let dir = tempfile::tempdir().expect("create directory");
    let project = dir.path().join("app");
    create(&project, "go");
    fs::remove_file(project.join("spin.toml")).expect("remove manifest");

    let (manifests, _) = expect_exit(0, coracle().arg("run").arg(project).arg("--dry-run").env("PATH", path_with_go()));
    assert!(manifests.contains("kind: Job"), "{manifests}");
}

#[test]
fn missing_toolchain_error_says_what_to_install() {
    let dir = tempfile::tempdir().expect("create directory");
    for (template, fix) in [("rust", "rustup"), ("javascript", "Node.js"), ("python", "Python 3"), ("go", "Go 1")] {
        let project = dir.path().join(template);
        create(&project, template);

        let (_, stderr) = expect_exit(1, coracle().arg("run").arg(project).arg("--dry-run").env("PATH", dir.path()));
        assert!(stderr.contains("is missing; install") && stderr.contains(fix), "{stderr}");
    }
}

#[test]
fn wasi_p3_example_streams_its_response() {
    let cluster = Cluster::up();
    let address = deploy(&cluster, &guest("hello-p3.wasm"), &[]);
    assert_eq!(get(address, "/"), "3\n2\n1\nHello from WASI 0.3\n");
}

#[test]
fn spin_example_uses_routes_variables_and_key_value() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().expect("create directory");
    let project = dir.path().join("notes");
    create(&project, "spin");

    // `make guests` has built the component, so the build command only has to put it in place.
    let manifest = fs::read_to_string(project.join("spin.toml")).expect("read manifest");
    let source = guest("spin-notes.wasm");
    let output = "target/wasm32-wasip2/release/notes.wasm";
    let manifest = manifest.replace("cargo build", &format!("install -D '{}' {output} #", source.display()));
    fs::write(project.join("spin.toml"), manifest).expect("write manifest");
    let address = deploy(&cluster, &project.join("spin.toml"), &["--variable", "placeholder=empty"]);

    let missing = http::get(address, "/notes/todo").expect("get response");
    assert_eq!((missing.code, missing.body.as_str()), (404, "empty"));
    let url = format!("http://{address}/notes/todo");
    expect_exit(0, Command::new("curl").args(["--fail", "--noproxy", "*", "-X", "PUT", "-d", "row", &url]));
    assert_eq!(get(address, "/notes/todo"), "row");
}

#[test]
fn example_manifests_are_valid() {
    let cluster = Cluster::server();
    cluster.wait_for("create", "serviceaccount/default");
    let examples = fs::read_dir(root().join("wasm-examples")).expect("list examples").flatten();
    let manifests = examples.map(|example| example.path().join(example.file_name()).with_extension("yaml"));
    let manifests: Vec<_> = manifests.filter(|manifest| manifest.exists()).collect();
    assert!(manifests.len() >= 10, "{manifests:?}");

    let files: Vec<_> = manifests.iter().map(|manifest| manifest.display().to_string()).collect();
    cluster.kubectl(&["apply", "--dry-run=server", "--validate=strict", "-f", &files.join(",")]);
}
