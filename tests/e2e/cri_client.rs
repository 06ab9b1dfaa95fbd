//! Coracle's runtime as a client sees it that knows nothing but CRI: a program in Python (`tests/cri`), with messages that are
//! generated from the interface as published.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

use crate::{
    cluster::{Cluster, root},
    linux,
};

/// Takes a pod of an image through its whole life, on the runtime that listens at `socket`. `kind` says what the image holds;
/// `more` is what the runtime is asked for besides.
pub fn live(socket: &Path, kind: &str, image: &str, more: &[&str]) {
    if let Err(why) = run("life.py", socket, &[[kind, image].as_slice(), more].concat()) {
        panic!("{why}");
    }
}

/// Runs one of the client's programs on the runtime that listens at `socket`; what it prints, or why it failed.
pub fn run(program: &str, socket: &Path, arguments: &[&str]) -> Result<String, String> {
    let messages = tempfile::tempdir().expect("a folder");
    let published = published();
    let generated = Command::new("protoc")
        .arg("--python_out")
        .arg(messages.path())
        .arg("-I")
        .arg(published.parent().expect("it is in a folder"))
        .arg(&published)
        .status()
        .expect("protoc runs");
    assert!(generated.success());
    let path = std::env::join_paths([messages.path(), &root().join(".tools/python")]).expect("paths");
    let output = Command::new("python3")
        .arg(root().join("tests/cri").join(program))
        .arg(socket)
        .args(arguments)
        .env("PYTHONPATH", path)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .output()
        .expect("python runs");
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if output.status.success() {
        Ok(out.into_owned())
    } else {
        Err(format!("{out}{err}(`scripts/setup.sh test` fetches what it needs)"))
    }
}

/// The interface, as the crate has it from which our own side is generated.
fn published() -> PathBuf {
    let output = Command::new(env!("CARGO"))
        // What only other systems need was never fetched here.
        .args(["metadata", "--format-version", "1", "--offline", "--filter-platform", "host-tuple"])
        .current_dir(root())
        .output()
        .expect("cargo runs");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("cargo's JSON");
    let mut packages = metadata["packages"].as_array().expect("packages").iter();
    let package = packages.find(|package| package["name"] == "k8s-cri").expect("it is used");
    Path::new(package["manifest_path"].as_str().expect("a path")).with_file_name("proto").join("v1.proto")
}

#[test]
fn pods_of_both_kinds_live_by_the_calls_of_a_foreign_client() {
    let both = test_support::check_root().then(linux::cluster);
    let (cluster, image) = match both {
        Some((cluster, image)) => (cluster, Some(image)),
        None => (Cluster::up(), None),
    };
    let socket = cluster.data().join("agent/runtime/cri.sock");
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    live(&socket, "wasm", "coracle.local/probe:v1", &["events"]);
    if let Some(image) = image {
        live(&socket, "linux", &image, &["events"]);
        linux::nothing_is_left(&cluster);
    }
}
