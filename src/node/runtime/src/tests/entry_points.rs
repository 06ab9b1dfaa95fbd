//! Commands that name an export, and modules without `_start`.

use serde_json::json;

use super::{
    archives::{import_root, wasm_image},
    *,
};

/// Adds 10 to the exit code of any later call.
const INITIALIZE: &str =
    r#"(func (export "_initialize") (global.set $base (i32.add (global.get $base) (i32.const 10))))"#;
const START: &str = r#"(func (export "_start") (call $exit (i32.const 3)))"#;
const MIGRATE: &str = r#"(func (export "migrate") (call $exit (i32.add (global.get $base) (i32.const 4))))"#;

fn module(functions: &[&str]) -> Vec<u8> {
    let text = format!(
        r#"(module
            (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
            (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
            (memory (export "memory") 1)
            (global $base (mut i32) (i32.const 0))
            {})"#,
        functions.concat()
    );
    wat::parse_str(text).expect("valid WAT")
}

fn with_command(name: &str, image: &str, command: &str) -> v1::ContainerConfig {
    v1::ContainerConfig { command: vec![command.to_owned()], ..container(name, image, &[]) }
}

/// Returns the sandboxes of an ordinary Pod and of a task.
async fn sandboxes(node: &Node) -> [String; 2] {
    let mut task = node.sandbox_config("task");
    task.annotations.insert(pod_annotations::TASK.key.to_owned(), true.to_string());
    [node.sandbox("job").await.0, node.run_sandbox(task).await.expect("a sandbox")]
}

#[tokio::test(flavor = "multi_thread")]
async fn command_runs_the_export_that_it_names() {
    let node = Node::start().await;
    let command = module(&[START, MIGRATE]);
    let files: [(&str, &[u8]); 3] =
        [("app.wasm", &command), ("c#/app.wasm", &command), ("reactor", &module(&[INITIALIZE, MIGRATE]))];
    let image = wasm_image(&node, "app", &files).await;
    let cases = [("/app.wasm#migrate", 4), ("/app.wasm", 3), ("/c#/app.wasm", 3), ("reactor#migrate", 14)];

    for sandbox in sandboxes(&node).await {
        for (index, (command, code)) in cases.into_iter().enumerate() {
            let config = with_command(&format!("c{index}"), &image, command);
            assert_eq!(node.run_to_completion(&sandbox, config).await.exit_code, code, "{command}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn image_config_names_an_export() {
    let node = Node::start().await;
    let (sandbox, _) = node.sandbox("job").await;

    for (name, platform, defaults) in [
        ("entrypoint", "linux/amd64", json!({"Entrypoint": ["/b.wasm#migrate"]})),
        ("cmd", "wasi/wasm", json!({"Cmd": ["/b.wasm#migrate"]})),
        ("wrapped", "wasi/wasm", json!({"Entrypoint": ["wasmedge"], "Cmd": ["/b.wasm#migrate"]})),
    ] {
        wasm_image(&node, name, &[("a.wasm", &module(&[START])), ("b.wasm", &module(&[START, MIGRATE]))]).await;
        let image = import_root(&node, name, platform, defaults).await;

        assert_eq!(node.run_to_completion(&sandbox, container(name, &image, &[])).await.exit_code, 4, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_runs_the_export_that_it_names() {
    let node = Node::start().await;
    let file = node.path("app.wasm");
    let serve = r#"(func (export "serve") (loop (br 0)))"#;
    std::fs::write(&file, module(&[START, MIGRATE, serve])).expect("write succeeds");
    node.import(&file, "test.local/app:v1").await.expect("import succeeds");
    let (sandbox, _) = node.sandbox("pod").await;
    let id = node.run(&sandbox, with_command("app", "test.local/app:v1", "/app.wasm#serve")).await;

    for (command, code, stderr) in [("/app.wasm#migrate", 4, ""), ("/app.wasm", 3, ""), ("/app.wasm#seed", 126, "seed")]
    {
        let cmd = ["sh", "-c", command].map(str::to_owned).to_vec();
        let request = v1::ExecSyncRequest { container_id: id.clone(), cmd, timeout: 0 };
        let response = node.cri.runtime.clone().exec_sync(request).await.expect("exec succeeds").into_inner();

        assert_eq!(response.exit_code, code, "{command}");
        assert!(String::from_utf8_lossy(&response.stderr).contains(stderr), "{response:?}");
    }
    node.stop(&id, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_runs_in_place_of_an_export_that_cannot_be_called() {
    let node = Node::start().await;
    let with_result = r#"(func (export "migrate") (result i32) (i32.const 1))"#;
    let spin = wagi_app("_start");
    let images = [
        (wasm_image(&node, "missing", &[("app.wasm", &module(&[START]))]).await, "exports _start"),
        (wasm_image(&node, "typed", &[("app.wasm", &module(&[START, with_result]))]).await, "exports _start, migrate"),
        (wasm_image(&node, "command", &[("app.wasm", &component(&[]))]).await, "exports wasi:cli/run@0.2.0"),
        (node.image("probe-http").await, "wasi:http/incoming-handler"),
        (
            wasm_image(&node, "spin", &[("spin.toml", spin.as_bytes()), ("app.wasm", &module(&[START]))]).await,
            "exports _start",
        ),
    ];

    for sandbox in sandboxes(&node).await {
        for (image, exports) in &images {
            let error = node.create(&sandbox, with_command("c", image, "/app.wasm#migrate")).await.expect_err(image);

            assert!(error.message().contains("\"migrate\"") && error.message().contains(exports), "{image}: {error}");
        }
    }
}

/// Returns a command component that also has the `exports`, which are empty instances.
fn component(exports: &[&str]) -> Vec<u8> {
    let exports = String::from_iter(exports.iter().map(|name| format!(r#"(export "{name}" (instance $empty))"#)));
    let text = format!(
        r#"(component
            (core module $main (func (export "run") (result i32) (i32.const 0)))
            (core instance $main (instantiate $main))
            (func $run (result (result)) (canon lift (core func $main "run")))
            (instance $run (export "run" (func $run)))
            (instance $empty)
            (export "wasi:cli/run@0.2.0" (instance $run))
            {exports})"#
    );
    wat::parse_str(text).expect("valid WAT")
}

#[tokio::test(flavor = "multi_thread")]
async fn task_of_a_handler_accepts_a_word_with_a_hash() {
    let node = Node::start().await;
    let image = wasm_image(&node, "app", &[("app.wasm", &component(&["wasmcloud:messaging/handler@0.2.0"]))]).await;
    let [_, task] = sandboxes(&node).await;

    assert_eq!(node.run_to_completion(&task, with_command("c", &image, "order#5")).await.exit_code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn reactor_runs_unless_it_is_a_library() {
    let node = Node::start().await;
    let (sandbox, _) = node.sandbox("job").await;
    let main = r#"(func (export "_initialize") (call $exit (i32.const 5)))"#;
    let program = wasm_image(&node, "program", &[("app.wasm", &module(&[main]))]).await;
    let library = wasm_image(&node, "library", &[("app.wasm", &module(&[INITIALIZE, MIGRATE]))]).await;

    let status = node.run_to_completion(&sandbox, container("program", &program, &[])).await;
    let error = node.create(&sandbox, container("library", &library, &[])).await.expect_err("it would do nothing");

    assert_eq!(status.exit_code, 5);
    assert!(error.message().contains("it exports _initialize, migrate"), "{error}");
}

fn wagi_app(entrypoint: &str) -> String {
    format!(
        r#"spin_manifest_version = 2
        application.name = "cgi"
        component.cgi.source = "app.wasm"
        trigger.http = [{{ route = "/", component = "cgi", executor = {{ type = "wagi", entrypoint = "{entrypoint}" }} }}]"#
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn wagi_runs_its_entrypoint() {
    let node = Node::start().await;
    // An iovec for the 13 bytes at offset 8.
    let respond = r#"(data (i32.const 0) "\08\00\00\00\0d\00\00\00Status: 201\n\n")
        (func (export "respond") (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 32))))"#;
    let manifest = wagi_app("respond");
    let image =
        wasm_image(&node, "cgi", &[("spin.toml", manifest.as_bytes()), ("app.wasm", &module(&[respond]))]).await;
    let (sandbox, ip) = node.sandbox("cgi").await;

    node.run(&sandbox, container("cgi", &image, &[])).await;

    assert_eq!(get(SocketAddr::new(ip, 80), "/").await, Some((201, String::new())));
}
