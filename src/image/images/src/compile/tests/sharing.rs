//! Components share the code of their large modules.

use super::*;

#[tokio::test]
async fn components_with_other_snapshots_share_their_engine() {
    let node = Node::new();
    node.import("first", &large_binary(1, 7)).await;
    let second = node.import("second", &large_binary(1, 8)).await;
    node.import("other", &large_binary(2, 8)).await;

    assert_eq!([node.run("first").await, node.run("second").await, node.run("other").await], [1007, 1008, 2008]);
    assert_eq!((node.modules().len(), node.module_inodes().len()), (3, 2));
    let split = Split::read(&second).expect("a trailer").expect("a split component");
    assert_eq!((split.memories, split.initial_pages), (1, 8));
}

#[tokio::test]
async fn library_without_a_memory_is_shared_with_all_kinds_of_exports() {
    let library = format!(
        r#"(core module $library
             (import "main" "run" (func (result i32))) (import "main" "memory" (memory 1))
             (table (export "table") 1 funcref) (global (export "global") (mut i64) (i64.const 1)) (tag (export "tag") (param i32))
             (export "memory" (memory 0)) (func (export "function") (param f64 externref)) {})
           (core instance (instantiate $library (with "main" (instance $main))))"#,
        padding()
    );
    let node = Node::new();

    for (name, code) in [("first", 1), ("second", 2)] {
        node.import(name, &component(&(engine_module(code, 7) + r#"(export "memory" (memory 0))"#), &library)).await;
        assert_eq!(node.run(name).await, code * 1000 + 7);
    }

    assert_eq!((node.modules().len(), node.module_inodes().len()), (2, 1));
}

#[tokio::test]
async fn components_that_cannot_be_split_are_compiled_whole() {
    let module = engine_module(1, 7) + &padding();
    let cases = [
        ("twice", component(&module, r#"(core instance (instantiate $main (with "host" (instance $host))))"#)),
        ("exported", component(&module, r#"(export "main" (core module $main))"#)),
        ("nested", component(&module, "(component (core module))")),
        ("core-type", component(&module, "(core type (func))")),
        ("passive-data", component(&format!(r#"{module} (data $passive "x") (func (data.drop $passive))"#), "")),
        ("global-offset", component(&format!(r#"{module} (global i32 (i32.const 99)) (data (global.get 0) "x")"#), "")),
        ("two-memories", component(&format!("{module} (memory 1)"), "")),
        ("gc", component(&format!("{module} (type (struct))"), "")),
    ];
    let node = Node::new();

    for (name, binary) in cases {
        node.import(name, &binary).await;
        assert_eq!((node.run(name).await, node.modules().len()), (1007, 0), "{name}");
    }
}

#[tokio::test]
async fn module_lives_as_long_as_any_image_that_contains_it() {
    let node = Node::new();
    node.import("first", &large_binary(1, 7)).await;
    node.import("second", &large_binary(1, 8)).await;
    let inodes = node.module_inodes();

    node.store.remove("first", |_| None).expect("removal succeeds");
    let node = Node { store: Store::open(node.store.config.clone()).expect("a store"), dir: node.dir };
    node.import("third", &large_binary(1, 9)).await;
    assert_eq!((node.modules().len(), node.module_inodes()), (2, inodes));

    for name in ["second", "third"] {
        node.store.remove(name, |_| None).expect("removal succeeds");
    }
    assert_eq!(node.files(), [] as [PathBuf; 0]);
}

#[tokio::test]
async fn corrupt_missing_or_foreign_module_is_compiled_again() {
    let other_node = Node::new();
    other_node.import("other", &large_binary(2, 7)).await;
    let node = Node::new();
    node.import("first", &large_binary(1, 7)).await;
    let module = node.modules().remove(0);
    let original = fs::read(&module).expect("read succeeds");

    flip_byte(&module, original.len() / 2);
    node.import("second", &large_binary(1, 8)).await;
    assert_eq!([node.run("second").await, node.run("first").await], [1008, 1007]);
    assert!(node.modules().iter().all(|path| fs::read(path).expect("read succeeds") == original));

    fs::remove_file(&module).expect("removal succeeds");
    assert_eq!(node.run("first").await, 1007);

    fs::copy(other_node.modules().remove(0), &module).expect("copy succeeds");
    assert_eq!([node.run("first").await, node.run("second").await], [1007, 1008]);
}
