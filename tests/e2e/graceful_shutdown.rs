//! A container leaves its Services before it is stopped, and gets its preStop hook.

use std::{fs, path::Path};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::{cluster::Cluster, linux, process::signal};

/// Starts a Pod that logs its hook and its SIGTERM to `dir/log`. The hook lasts until `dir/release` exists.
fn start_pod(cluster: &Cluster, image: &str, dir: &Path, liveness_probe: &Value) {
    let hook = "echo hook >> /out/log; until [ -e /out/release ]; do sleep 0.1; done";
    let container = json!({
        "name": "c", "image": image, "livenessProbe": liveness_probe,
        "command": ["sh", "-c", "trap 'echo term >> /out/log; exit' TERM; sleep 600 & wait"],
        "lifecycle": {"preStop": {"exec": {"command": ["sh", "-c", hook]}}},
        "volumeMounts": [{"name": "out", "mountPath": "/out"}],
    });
    let spec = json!({"containers": [container], "volumes": [{"name": "out", "hostPath": {"path": dir}}]});

    cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app"}, "spec": spec}).to_string());
    cluster.wait_for("condition=Ready", "pod/app");
}

#[test]
fn stopping_up_reports_pods_not_ready_and_runs_their_hooks() {
    test_support::require_root!();
    let dir = tempfile::tempdir().expect("create directory");
    let (mut cluster, image) = linux::cluster();
    start_pod(&cluster, &image, dir.path(), &Value::Null);

    signal(cluster.pid(), Signal::TERM).expect("send SIGTERM");
    cluster.wait_for("condition=Ready=false", "pod/app");
    cluster.wait_for("condition=Ready=false", "node/node");
    fs::write(dir.path().join("release"), "").expect("write file");
    cluster.poll(|| {
        let log = fs::read_to_string(dir.path().join("log")).unwrap_or_default();
        if log == "hook\nterm\n" { Ok(()) } else { Err(log) }
    });

    cluster.stop();
    cluster.start();
    cluster.wait_for("condition=Ready", "pod/app");
}

#[test]
fn container_that_fails_its_liveness_probe_is_not_ready_while_it_stops() {
    test_support::require_root!();
    let dir = tempfile::tempdir().expect("create directory");
    let (cluster, image) = linux::cluster();
    let probe = json!({"exec": {"command": ["sh", "-c", "[ ! -e /out/broken ]"]}, "periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 30});
    start_pod(&cluster, &image, dir.path(), &probe);

    fs::write(dir.path().join("broken"), "").expect("write file");
    cluster.wait_for("condition=Ready=false", "pod/app");
    assert_eq!(cluster.field("pod/app", ".status.containerStatuses[0].restartCount"), "0");
    assert_ne!(cluster.field("pod/app", ".status.containerStatuses[0].state.running"), "");
    fs::write(dir.path().join("release"), "").expect("write file");
}
