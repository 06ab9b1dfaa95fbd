//! Runs each example once. The tutorials' tests cover `hello-http`, `key-value`, `sqlite-orders`, `mqtt-sensors` and `fleet-*`.

use std::{fs, net::SocketAddr, path::Path, process::Command};

use serde_json::{Value, json};

use super::{
    cache_dir, deploy, expect_exit, get,
    projects::{build_and_deploy, copy, dry_run},
};
use crate::{
    cluster::{Cluster, coracle, guest, root},
    http,
    live::{self, Socket},
};

fn create(project: &Path, template: &str) {
    expect_exit(0, coracle().arg("new").arg(project).args(["--template", template]));
}

/// Builds and deploys a template, and returns its response.
fn greeting(template: &str) -> String {
    let dir = tempfile::tempdir().expect("create directory");
    let project = dir.path().join("app");
    create(&project, template);

    let cluster = Cluster::up();
    get(build_and_deploy(&cluster, &project), "/?name=test")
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
    assert_eq!(greeting("go"), "Hello from Go, test\n");
}

/// Sends a message from one client to another.
fn assert_chat_works(address: SocketAddr) {
    let mut sockets = ["/chat?name=Zo%C3%AB", "/chat"].map(|path| Socket::open(address, path));
    sockets[0].send("é\r\n\"c:{}");

    for socket in &mut sockets {
        let message: Value = serde_json::from_str(&socket.next().expect("a message")).expect("JSON");
        assert_eq!(message, json!({"name": "Zoë", "text": "é\r\n\"c:{}"}));
    }
}

fn assert_chat_example_works(example: &str) {
    let project = tempfile::tempdir().expect("create directory");
    copy(&root().join("wasm-examples").join(example), project.path());
    let cluster = Cluster::up();
    assert_chat_works(build_and_deploy(&cluster, project.path()));
}

#[test]
fn chat_template_serves() {
    let dir = tempfile::tempdir().expect("create directory");
    let project = dir.path().join("app");
    create(&project, "chat");
    let cluster = Cluster::up();
    let address = build_and_deploy(&cluster, &project);
    let mut events = live::Response::send(address, "GET /events", &[], "");

    assert_chat_works(address);

    assert!(events.line().starts_with(r#"data: {"name":"Zoë""#));
    assert!(get(address, "/").contains("chat.js"));
}

#[test]
fn python_chat_serves() {
    assert_chat_example_works("chat-python");
}

#[test]
fn go_chat_serves() {
    assert_chat_example_works("chat-go");
}

#[test]
fn rust_chat_serves() {
    let cluster = Cluster::up();
    assert_chat_works(deploy(&cluster, &guest("chat-rust.wasm"), &[]));
}

#[test]
fn rust_template_serves_without_service_links_and_reuses_instances() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().expect("create directory");
    let project = dir.path().join("app");
    create(&project, "rust");

    // `make guests` has built the component.
    fs::copy(guest("hello-axum.wasm"), project.join("app.wasm")).expect("copy guest");
    let settings = fs::read_to_string(project.join("coracle.toml")).expect("read project file");
    fs::write(project.join("coracle.toml"), settings + "build.output = 'app.wasm'\n").expect("write project file");
    assert_eq!(get(deploy(&cluster, &project, &[]), "/?name=test"), "Hello from Rust, test\n");

    let deployment = cluster.get(&["deployment/app"]);
    let pod = &deployment["spec"]["template"];
    assert_eq!(pod["metadata"]["annotations"]["coracle.dev/requests-per-instance"], "10000");
    assert_eq!(pod["spec"]["enableServiceLinks"], false);
}

#[test]
fn rust_template_passes_its_unit_test() {
    let dir = tempfile::tempdir().expect("create directory");
    let project = dir.path().join("app");
    create(&project, "rust");

    let (target_dir, _lock) = cache_dir("rust-template");
    let mut cargo = Command::new("cargo");
    let (report, _) = expect_exit(0, cargo.arg("test").current_dir(project).env("CARGO_TARGET_DIR", target_dir));
    assert!(report.contains("1 passed"), "{report}");
}

#[test]
fn missing_toolchain_error_says_what_to_install() {
    let dir = tempfile::tempdir().expect("create directory");
    for (template, fix) in [("rust", "rustup"), ("javascript", "Node.js"), ("python", "Python 3"), ("go", "Go 1")] {
        let project = dir.path().join(template);
        create(&project, template);

        let (_, stderr) = expect_exit(1, dry_run(&project).env("PATH", dir.path().join("empty")));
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
