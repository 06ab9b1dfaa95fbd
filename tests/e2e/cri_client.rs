//! Tests the runtime with an independent CRI client: the Python scripts in `tests/cri`, which use messages generated
//! from the upstream proto file.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use serde_json::Value;

use crate::{
    cluster::{Cluster, root},
    linux,
};

/// Runs the Pod lifecycle suite against the runtime at `socket`. `kind` is `linux` or `wasm`, and `extra` names
/// optional features to test.
pub fn run_lifecycle(socket: &Path, kind: &str, image: &str, extra: &[&str]) {
    if let Err(message) = run("lifecycle.py", socket, &[[kind, image].as_slice(), extra].concat()) {
        panic!("{message}");
    }
}

/// Runs a script from `tests/cri` against the runtime at `socket`. Returns its stdout, or all its output on failure.
pub fn run(script: &str, socket: &Path, arguments: &[&str]) -> Result<String, String> {
    let messages = tempfile::tempdir().expect("create directory");
    let proto_path = proto_path();
    let generated = Command::new("protoc")
        .arg("--python_out")
        .arg(messages.path())
        .arg("-I")
        .arg(proto_path.parent().expect("path has a parent"))
        .arg(&proto_path)
        .status()
        .expect("run protoc");
    assert!(generated.success());

    let path = std::env::join_paths([messages.path(), &root().join(".tools/python")]).expect("join paths");
    let output = Command::new("python3")
        .arg(root().join("tests/cri").join(script))
        .arg(socket)
        .args(arguments)
        .env("PYTHONPATH", path)
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .output()
        .expect("run python");
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    if output.status.success() {
        Ok(out.into_owned())
    } else {
        Err(format!("{out}{err}(`scripts/setup.sh test` fetches what it needs)"))
    }
}

/// Returns the path of `v1.proto` in the `k8s-cri` crate, from which the runtime's own types are generated.
fn proto_path() -> PathBuf {
    let output = Command::new(env!("CARGO"))
        // Dependencies for other platforms have not been downloaded.
        .args(["metadata", "--format-version", "1", "--offline", "--filter-platform", "host-tuple"])
        .current_dir(root())
        .output()
        .expect("run cargo");
    let metadata: Value = serde_json::from_slice(&output.stdout).expect("parse cargo metadata");
    let mut packages = metadata["packages"].as_array().expect("packages").iter();
    let package = packages.find(|package| package["name"] == "k8s-cri").expect("find the k8s-cri package");
    Path::new(package["manifest_path"].as_str().expect("valid path")).with_file_name("proto").join("v1.proto")
}

#[test]
fn independent_cri_client_runs_linux_and_wasm_pods() {
    let both = test_support::check_root().then(linux::cluster);
    let (cluster, image) = match both {
        Some((cluster, image)) => (cluster, Some(image)),
        None => (Cluster::up(), None),
    };
    let socket = cluster.data().join("agent/runtime/cri.sock");
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    run_lifecycle(&socket, "wasm", "coracle.local/probe:v1", &["events"]);
    if let Some(image) = image {
        run_lifecycle(&socket, "linux", &image, &["events"]);
        linux::wait_for_cleanup(&cluster);
    }
}
