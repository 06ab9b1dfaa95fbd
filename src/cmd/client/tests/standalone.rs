//! The client binary without a cluster. Cargo builds the binary for these tests, and the end-to-end tests use it too.

use std::{fs, path::Path, process::Command};

/// Runs a command line that must fail, and returns stderr.
fn error_of(dir: &Path, line: &str) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_coracle-client"));
    let output =
        command.env_clear().env("HOME", dir).current_dir(dir).args(line.split(' ')).output().expect("run command");
    assert_eq!(output.status.code(), Some(1), "{line}: {output:?}");
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn host_commands_name_the_full_binary() {
    let dir = tempfile::tempdir().expect("create directory");
    for line in ["up", "help doctor", "snapshot save --yes", "image import app.wasm"] {
        let error = error_of(dir.path(), line);
        assert!(error.contains("needs the full binary on a Linux host"), "{line}: {error}");
    }
}

#[test]
fn run_without_a_cluster_explains_how_to_get_access() {
    let dir = tempfile::tempdir().expect("create directory");
    fs::write(dir.path().join("index.html"), "site").expect("write file");

    let error = error_of(dir.path(), "run . --name site");
    assert!(error.contains("coracle kubeconfig --user") && error.contains("docs/start/laptop.md"), "{error}");
    assert!(!dir.path().join(".local").exists());
}
