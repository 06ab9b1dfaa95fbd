//! The named imports of WASI 0.3.1, and `wasmcloud:keyvalue`.

use std::fs;

use super::{http_component, spin_project};
use crate::{
    cluster::{Cluster, guest},
    developer_loop::{cli, deploy, expect_exit, get, run},
};

/// Calls two named imports of one interface, beside its ordinary import.
const DICE: &str = r#"(component
    (type $random (instance (export "get-random-u64" (func (result u64)))))
    (import "wasi:random/random@0.2.0" (instance (type $random)))
    (import "red-dice" (implements "wasi:random/random@0.2.0") (instance $red (type $random)))
    (import "blue-dice" (implements "wasi:random/random@0.2.0") (instance $blue (type $random)))
    (core func $red (canon lower (func $red "get-random-u64")))
    (core func $blue (canon lower (func $blue "get-random-u64")))
    (core module $main
        (import "" "red" (func $red (result i64)))
        (import "" "blue" (func $blue (result i64)))
        (func (export "run") (result i32) (i64.eq (call $red) (call $blue))))
    (core instance $main (instantiate $main (with "" (instance (export "red" (func $red)) (export "blue" (func $blue))))))
    (func $run (result (result)) (canon lift (core func $main "run")))
    (instance $run (export "run" (func $run)))
    (export "wasi:cli/run@0.2.0" (instance $run)))"#;

#[test]
fn named_imports_of_a_system_interface_are_provided() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let program = dir.path().join("dice.wasm");
    fs::write(&program, wat::parse_str(DICE).unwrap()).unwrap();

    let (_, stderr) = expect_exit(0, &mut run(&cluster, &program, &[]));

    assert!(!stderr.contains("-dice") && !stderr.contains("wasi:random"), "{stderr}");
}

#[test]
fn named_import_opens_the_store_of_its_name() {
    let cluster = Cluster::up();
    let address = deploy(&cluster, &guest("probe-named-stores.wasm"), &["--name", "app"]);

    assert_eq!([get(address, "/teams/"), get(address, "/teams/bucket")], ["a", "a"]);

    for (store, value) in [("team-a", "a"), ("team-b", "b"), ("team-a.bucket", "a"), ("team-b.bucket", "b")] {
        let (stored, _) =
            expect_exit(0, &mut cli(&cluster, &["kv", "get", "team", "--store", &format!("app/{store}")]));
        assert_eq!(stored.trim_end(), value, "{store}");
    }
}

#[test]
fn wasmcloud_entries_have_versions_conditions_and_expiry() {
    let cluster = Cluster::up();
    let address = deploy(&cluster, &guest("probe-named-stores.wasm"), &[]);
    let call = |path: &str| get(address, path);

    call("/set/key/a");
    let first = call("/version/key");
    call("/set/key/b");
    call("/set/key/a");
    assert_eq!(call(&format!("/swap/key/c/{first}")), "stale: a");
    assert_eq!(call(&format!("/swap/key/c/{}", call("/version/key"))), "swapped");
    assert!(call("/create/key/d/").contains("PreconditionFailed"));

    assert_eq!([call("/create/kept/41/600000"), call("/increment/kept")], ["()", "42"]);
    assert_eq!(call("/list/ke"), "kept=42 key=c ");
    assert_eq!(call("/create/lock/1/1"), "()");
    cluster.poll(|| Some(call("/get/lock")).filter(|value| value == "none").ok_or("the entry remains".to_owned()));
    assert_eq!([call("/create/lock/2/"), call("/get/lock")], ["()", "2"]);
}

#[test]
fn named_import_of_a_dependency_needs_the_permission_of_its_interface() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let handler = |keys| format!("{{ path = '{}'{keys} }}", guest("probe-named-stores.wasm").display());
    let component = |keys| {
        let source = guest("probe-middleware.wasm");
        let stores = "key_value_stores = ['cache']";
        format!("source = '{}'\n{stores}\ndependencies.'wasi:http/handler' = {}", source.display(), handler(keys))
    };

    for (name, keys, expected) in
        [("denied", "", "AccessDenied"), ("allowed", ", inherit_configuration = true", "none")]
    {
        let project = spin_project(dir.path(), &http_component("app", "/...", &component(keys)));
        let response = get(deploy(&cluster, &project, &["--name", name]), "/get/key");
        assert!(response.contains(expected), "{name}: {response}");
    }
}
