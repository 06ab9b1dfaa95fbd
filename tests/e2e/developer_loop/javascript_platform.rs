//! Runs the tests of the JavaScript guest in the real engine. They are a Worker, which `make test-full` also runs on workerd.

use std::fs;

use super::{
    cli, expect_exit,
    projects::{build_and_deploy, copy},
};
use crate::{
    cluster::{Cluster, root},
    http,
};

#[test]
fn worker_test_suite_passes() {
    let cluster = Cluster::up();
    let project = tempfile::tempdir().expect("create directory");
    copy(&root().join("adapters/javascript/tests/worker"), project.path());
    let address = build_and_deploy(&cluster, project.path());

    let files = fs::read_dir(project.path()).expect("list directory").map(|entry| entry.expect("list directory"));
    let names: Vec<String> =
        files.filter_map(|file| file.file_name().to_str()?.strip_suffix(".test.ts").map(str::to_owned)).collect();
    assert!(!names.is_empty(), "the suite has no files");

    let mut failures = String::new();
    for name in names {
        let response = http::get(address, &format!("/{name}")).expect("get response");
        if response.code != 200 {
            failures += &format!("{name}.test.ts returned {}:\n{}\n", response.code, response.body);
        }
    }

    // Only the log has the cause of a trap.
    assert!(failures.is_empty(), "{failures}{}", expect_exit(0, &mut cli(&cluster, &["logs", "app"])).0);
}
