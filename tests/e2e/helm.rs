//! Releases managed by the real Helm.

use std::{fs, net::SocketAddr, process::Command};

use crate::{cluster::Cluster, http, smoke::demo};

const CHART: &str = "
apiVersion: v2
name: hello
version: 1.0.0
";

const SETTINGS: &str = "
apiVersion: v1
kind: ConfigMap
metadata:
  name: settings
data:
  colour: {{ .Values.colour }}
";

/// Runs a Helm subcommand that must succeed, and waits for the release's objects.
fn helm(cluster: &Cluster, arguments: &[&str]) {
    let output = Command::new(test_support::tool("helm"))
        .env("HOME", cluster.data())
        .env("KUBECONFIG", cluster.data().join("admin.kubeconfig"))
        .args(arguments)
        .args(["--wait", "--timeout=60s"])
        .output()
        .expect("run helm");
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn release_is_installed_upgraded_rolled_back_and_uninstalled() {
    let cluster = Cluster::up();
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v1");

    let dir = tempfile::tempdir().expect("create temp dir");
    fs::create_dir(dir.path().join("templates")).expect("create directory");
    fs::write(dir.path().join("Chart.yaml"), CHART).expect("write chart");
    fs::write(dir.path().join("templates/app.yaml"), demo()).expect("write template");
    fs::write(dir.path().join("templates/settings.yaml"), SETTINGS).expect("write template");
    let chart = dir.path().to_str().expect("a UTF-8 path");
    let colour = || cluster.field("configmap/settings", ".data.colour");

    helm(&cluster, &["install", "hello", chart, "--set=colour=red"]);
    let port = cluster.field("service/hello-http", ".spec.ports[0].nodePort");
    let address: SocketAddr = format!("127.0.0.1:{port}").parse().expect("valid address");
    http::get_until_ok(address, "/");

    helm(&cluster, &["upgrade", "hello", chart, "--set=colour=blue"]);
    assert_eq!(colour(), "blue");

    helm(&cluster, &["rollback", "hello"]);
    assert_eq!(colour(), "red");

    helm(&cluster, &["uninstall", "hello"]);
    assert_eq!(cluster.kubectl(&["get", "deployments,secrets", "-o", "name"]), "");
}
