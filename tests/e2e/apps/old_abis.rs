//! Guests for Spin 1 and for the release candidates of WASI.

use std::fs;

use super::{http_component, spin_project};
use crate::{
    cluster::{Cluster, coracle, guest},
    developer_loop::{deploy, expect_exit, get},
};

#[test]
fn spin_1_module_reads_a_variable_that_a_service_link_does_not_replace() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let component = http_component("web", "/...", "source = 'old.wasm'\nvariables.greeting = '{{ kubernetes_port }}'");
    let project = spin_project(dir.path(), &format!("variables.kubernetes_port.default = 'hello'\n{component}"));
    fs::write(project.join("old.wasm"), wat::parse_str(include_str!("spin1.wat")).unwrap()).unwrap();

    assert_eq!(get(deploy(&cluster, &project, &[]), "/"), "hello");
}

#[test]
fn module_on_sdk_2_serves_and_sends_requests() {
    let cluster = Cluster::up();
    let dir = tempfile::tempdir().unwrap();
    let keys = format!("source = '{}'\nallowed_outbound_hosts = ['http://self']", guest("probe-spin2.wasm").display());
    let address = deploy(&cluster, &spin_project(dir.path(), &http_component("web", "/...", &keys)), &[]);

    assert_eq!(get(address, "/a?b"), "GET /a?b with 0 bytes");
    assert_eq!(get(address, "/relay"), "POST /inner?a=b with 200000 bytes");
}

#[test]
fn inspect_checks_the_types_of_imported_functions() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("app.wasm");
    let module = r#"(module (import "wasi_snapshot_preview1" "fd_write" (func)) (func (export "_start")))"#;
    fs::write(&path, wat::parse_str(module).unwrap()).unwrap();

    let inspect = |path| expect_exit(0, coracle().args(["image", "inspect"]).arg(path)).0;
    let report = inspect(path);
    assert!(report.lines().any(|line| line.starts_with("Cannot start") && line.contains("fd_write")), "{report}");
    for name in ["probe-spin2.wasm", "probe-events.wasm", "probe-services.wasm"] {
        let report = inspect(guest(name));
        assert!(report.ends_with("(calls fail): none\n"), "{report}");
    }
}
