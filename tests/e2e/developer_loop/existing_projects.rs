//! Projects that `coracle new` did not create: a Vite site, a Worker, and those that build their own Wasm binary.

use std::fs;

use tempfile::TempDir;

use super::{
    expect_exit, get,
    projects::{build, build_and_deploy, copy, with_files},
};
use crate::{
    cluster::{Cluster, coracle, guest, root},
    http,
};

/// Returns a copy of a project in `fixtures`.
fn fixture(name: &str) -> TempDir {
    let dir = tempfile::tempdir().expect("create directory");
    copy(&root().join("tests/e2e/developer_loop/fixtures").join(name), dir.path());
    dir
}

fn greeting(project: &TempDir) -> String {
    let cluster = Cluster::up();
    get(build_and_deploy(&cluster, project.path()), "/?name=test")
}

fn initialized_worker() -> TempDir {
    let project = fixture("wrangler");
    expect_exit(0, coracle().arg("init").current_dir(&project));
    project
}

#[test]
fn vite_site_is_built_and_served_without_a_project_file() {
    let cluster = Cluster::up();
    let project = fixture("vite");
    let address = build_and_deploy(&cluster, project.path());

    let page = get(address, "/");
    let script = page.split('"').find(|part| part.starts_with("/assets/")).unwrap_or_else(|| panic!("{page}"));
    assert!(get(address, script).contains("Hello from Vite"));
    assert_eq!(get(address, "/users/7"), page);
    assert_eq!(http::get(address, "/package.json").expect("get response").code, 404);
    assert!(!project.path().join("coracle.toml").exists());
}

#[test]
fn init_carries_a_wrangler_configuration_into_the_manifests() {
    let project = initialized_worker();
    let manifests = build(project.path());

    for part in ["kind: Deployment", "GREETING", "0 3 * * *", "CREATE TABLE visits"] {
        assert!(manifests.contains(part), "{part:?} is missing from:\n{manifests}");
    }
}

#[test]
fn worker_gets_the_bindings_of_its_wrangler_configuration() {
    let cluster = Cluster::up();
    let project = initialized_worker();
    let address = build_and_deploy(&cluster, project.path());

    assert_eq!(get(address, "/first"), "Ahoy: visit 1 of 3, after null");
    assert_eq!(get(address, "/second"), "Ahoy: visit 2 of 3, after /first");
    assert_eq!(get(address, "/alias"), "User-agent: *\n");
}

#[test]
fn package_whose_main_is_a_wasm_file_runs_its_build_script() {
    let package = r#"{"main": "app.wasm", "scripts": {"build": "cp guest app.wasm"}}"#;
    let project = with_files(&[("package.json", package)]);
    fs::copy(guest("hello-http.wasm"), project.path().join("guest")).expect("copy guest");

    assert!(greeting(&project).starts_with("Hello from a WebAssembly component"));
}

#[test]
fn componentize_js_project_serves() {
    assert_eq!(greeting(&fixture("componentize-js")), "Hello from JavaScript, test\n");
}

#[test]
fn componentize_py_project_serves() {
    assert_eq!(greeting(&fixture("componentize-py")), "Hello from Python, test\n");
}

#[test]
fn go_wagi_project_serves() {
    assert_eq!(greeting(&fixture("go-wagi")), "Hello from Go, test\n");
}

#[test]
fn go_project_without_a_server_is_a_command() {
    let project = fixture("go-wagi");
    fs::remove_file(project.path().join("spin.toml")).expect("remove manifest");

    let manifests = build(project.path());
    assert!(manifests.contains("kind: Job"), "{manifests}");
}
