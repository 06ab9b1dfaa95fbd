//! Selecting and linking programs: entry points, stubs and Wasm features.

use std::os::unix::fs::MetadataExt;

use super::{archives::wasm_image, *};

/// Returns a module that exits with `code`.
fn exit_with(code: i32) -> Vec<u8> {
    command("", &format!("(call $exit (i32.const {code}))"))
}

fn command(imports: &str, body: &str) -> Vec<u8> {
    let text = format!(
        r#"(module
            (import "wasi_snapshot_preview1" "proc_exit" (func $exit (param i32)))
            {imports}
            (memory (export "memory") 1)
            (table 50000 funcref)
            (func (export "_start") {body}))"#
    );
    wat::parse_str(text).expect("valid WAT")
}

/// Returns a command component that imports an unknown interface with a resource, and runs `body`.
fn component(run_export: &str, body: &str) -> Vec<u8> {
    let text = format!(
        r#"(component
            (import "wasi:io/poll@0.2.0" (instance $poll (export "pollable" (type (sub resource)))))
            (alias export $poll "pollable" (type $pollable))
            (import "acme:queue/client@1.0.0" (instance $queue
                (alias outer 1 $pollable (type $outer))
                (export "pollable" (type (eq $outer)))
                (export "message" (type (sub resource)))
                (export "flush" (func))))
            (import "wasi:clocks/timezone@0.2.0" (instance (export "reset" (func))))
            (core func $flush (canon lower (func $queue "flush")))
            (core module $main (import "host" "flush" (func $flush)) (func (export "run") (result i32) {body} (i32.const 0)))
            (core instance $main (instantiate $main (with "host" (instance (export "flush" (func $flush))))))
            (func $run (result (result)) (canon lift (core func $main "run")))
            (instance $run (export "run" (func $run)))
            (export "{run_export}" (instance $run)))"#
    );
    wat::parse_str(text).expect("valid WAT")
}

/// Runs `wasm` as the only binary of an image, and returns its start events and final status.
async fn run(wasm: &[u8]) -> Result<(Vec<StartEvent>, v1::ContainerStatus), Status> {
    let node = Node::start().await;
    let image = wasm_image(&node, "app", &[("app.wasm", wasm)]).await;
    let (sandbox, _) = node.sandbox("job").await;

    let id = node.create(&sandbox, container("job", &image, &[])).await?;
    let events = node.start_container(&id).await?;
    Ok((events, node.wait_for_exit(&id).await))
}

#[tokio::test(flavor = "multi_thread")]
async fn module_with_atomics_and_a_large_table_exits_with_a_high_code() {
    let body = "(i32.atomic.store (i32.const 0) (i32.const 200)) (call $exit (i32.atomic.load (i32.const 0)))";

    let (events, status) = run(&command("", body)).await.expect("it starts");

    assert_eq!((events, status.exit_code), (Vec::new(), 200));
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_imports_are_listed_in_one_event_and_do_not_prevent_a_start() {
    let module = command(r#"(import "env" "a" (func)) (import "env" "b" (func))"#, "");
    let component = component("wasi:cli/run@0.2.0", "");

    for (wasm, names) in
        [(module, "env::a, env::b"), (component, "acme:queue/client@1.0.0, wasi:clocks/timezone@0.2.0")]
    {
        let (events, status) = run(&wasm).await.expect("it starts");

        let message = format!("Calls to these imports will trap: {names}");
        assert_eq!(events, [StartEvent { is_warning: true, reason: "UnsupportedImports".to_owned(), message }]);
        assert_eq!(status.exit_code, 0);
    }
}

/// Returns a command with a large module and a snapshot of `pages`, which the compiler splits. It exits with the snapshot's `status`.
fn pre_initialized_command(pages: u32, status: u8) -> Vec<u8> {
    let segments = String::from_iter((0..20).map(|offset| format!(r#"(data (i32.const {offset}) "\{status:02x}")"#)));
    let padding = "(drop (v128.const i64x2 0 0))".repeat(7000);
    let text = format!(
        r#"(component
            (core module $main (memory {pages}) {segments} (func {padding})
                (func (export "run") (result i32) (drop (memory.grow (i32.const 1))) (i32.load8_u (i32.const 0))))
            (core instance $main (instantiate $main))
            (func $run (result (result)) (canon lift (core func $main "run")))
            (instance $run (export "run" (func $run)))
            (export "wasi:cli/run@0.2.0" (instance $run)))"#
    );
    wat::parse_str(text).expect("valid WAT")
}

#[tokio::test(flavor = "multi_thread")]
async fn components_that_share_a_module_keep_their_own_data_and_memory_limit() {
    let node = Node::start().await;
    let (sandbox, _) = node.sandbox("job").await;
    let resources = v1::LinuxContainerResources { memory_limit_in_bytes: 32 << 20, ..Default::default() };

    // The last one fits its limit only until it grows.
    for (name, pages, status, exit_code) in [("passes", 1, 0, 0), ("fails", 2, 1, 1), ("grows", 512, 0, 137)] {
        let image = wasm_image(&node, name, &[("app.wasm", &pre_initialized_command(pages, status))]).await;
        let config = with_resources(container(name, &image, &[]), resources.clone());
        let id = node.create(&sandbox, config).await.expect("a container");

        assert_eq!(node.start_container(&id).await.expect("it starts"), [], "{name}");
        assert_eq!(node.wait_for_exit(&id).await.exit_code, exit_code, "{name}");
    }

    assert_eq!(module_link_counts(&node.path("runtime/images/compiled")), [3, 3, 3]);
}

/// Returns the link count of each shared module's code.
fn module_link_counts(cache: &Path) -> Vec<u64> {
    let list = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.expect("an entry").path());
    let modules = list(cache.to_owned()).flat_map(list).flat_map(list);
    modules.map(|path| std::fs::metadata(path).expect("a file").nlink()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn calling_a_stub_traps_with_its_name() {
    let (_, status) = run(&component("wasi:cli/run@0.2.0", "(call $flush)")).await.expect("it starts");

    assert_eq!(status.exit_code, 134);
    assert_eq!(status.message, "the guest called acme:queue/client@1.0.0#flush, which this host does not provide");
}

#[tokio::test(flavor = "multi_thread")]
async fn early_release_candidate_of_wasi_0_3_gets_rebuild_advice() {
    let error = run(&component("wasi:cli/run@0.3.0-rc-2026-01-06", "")).await.expect_err("unsupported");

    assert!(error.message().contains("rebuild it with a toolchain for WASI 0.3.0"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn command_selects_a_binary_of_the_image() {
    let node = Node::start().await;
    let files: [(&str, &[u8]); 3] = [("a.wasm", &exit_with(1)), ("b.wasm", &exit_with(2)), ("bin/c", &exit_with(3))];
    let image = wasm_image(&node, "several", &files).await;
    let (sandbox, _) = node.sandbox("job").await;
    let with_command = |command: &str| v1::ContainerConfig {
        command: vec![command.to_owned()],
        ..container(&command.replace('/', ""), &image, &[])
    };

    for (command, code) in [("/a.wasm", 1), ("/b.wasm", 2), ("/bin/c", 3)] {
        assert_eq!(node.run_to_completion(&sandbox, with_command(command)).await.exit_code, code, "{command}");
    }

    let error = node.create(&sandbox, with_command("/d.wasm")).await.expect_err("no such binary");
    assert!(error.message().ends_with("the image has /a.wasm, /b.wasm, /bin/c"), "{error}");
}
