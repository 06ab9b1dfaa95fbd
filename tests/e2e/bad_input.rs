//! Invalid input produces a clear error and loses no data.

use std::{fs, net::TcpListener};

use crate::{
    cluster::{Cluster, coracle},
    ports::free_cidrs,
};

fn stderr(output: &std::process::Output) -> String {
    assert!(!output.status.success(), "expected the command to fail: {}", String::from_utf8_lossy(&output.stdout));
    String::from_utf8_lossy(&output.stderr).into_owned()
}

#[test]
fn api_errors_name_the_invalid_field() {
    let cluster = Cluster::up();
    let cases = [
        ("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: c}\nspce: {}\n", "unknown field \"spce\""),
        ("apiVersion: v1\nkind: ConfigMap\nmetadata: {name: C_}\n", "Invalid value: \"C_\""),
        ("apiVersion: v1\nkind: Nothing\nmetadata: {name: c}\n", "no matches for kind \"Nothing\""),
        ("apiVersion: v1\nkind: Pod\nmetadata: {name: p}\nspec: {}\n", "spec.containers: Required value"),
    ];
    for (manifest, expected) in cases {
        let error = stderr(&cluster.try_kubectl_with(&["create", "-f", "-"], manifest));
        assert!(error.contains(expected), "{expected:?} is not in {error:?}");
    }
}

#[test]
fn locked_data_directory_error_names_the_owning_process() {
    let cluster = Cluster::up();
    let output = coracle().args(["server", "--listen", "127.0.0.1:0", "--data-dir"]).arg(cluster.data()).output();
    let error = stderr(&output.expect("run command"));
    assert!(error.contains(&cluster.pid().to_string()), "{error}");
}

#[test]
fn port_in_use_error_names_the_address() {
    let dir = tempfile::tempdir().expect("create directory");
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind port");
    let address = listener.local_addr().expect("get local address").to_string();
    let output = coracle().args(["server", "--listen", &address, "--data-dir"]).arg(dir.path()).output();
    let error = stderr(&output.expect("run command"));
    assert!(error.contains(&address), "{error}");
}

#[test]
fn invalid_options_are_rejected_before_any_data_is_written() {
    let dir = tempfile::tempdir().expect("create directory");
    let data = dir.path().join("data");
    for (args, expected) in [
        (&["server", "--listen", "localhost:6443"][..], "as 10.0.0.1:6443"),
        (&["server", "--service-cidr", "10.96.0.0"], "expected a value like 10.96.0.0/16"),
        (&["up", "--cluster-cidr", "10.0.0.0/25"], "is too small"),
        (&["up", "--node-name", "My_Node"], "a lowercase RFC 1123 subdomain"),
        (&["server", "--tls-san", "https://api.example.com"], "without https:// and without a port"),
        (&["up", "--insecure-registry", "http://localhost:5000"], "without http://"),
        (&["up", "--wasm-max-memory", "5Gi"], "between 1Mi and 4Gi"),
        (&["up", "--wasm-max-instances", "1000000", "--wasm-max-memory", "4Gi"], "lower --wasm-max-instances"),
        (&["up", "--max-pods", "many"], "'many' for '--max-pods <COUNT>'"),
    ] {
        let output = coracle().args(args).arg("--data-dir").arg(&data).output();
        let error = stderr(&output.expect("run command"));
        let first = error.lines().next().expect("read line");
        assert!(first.contains(args[1]) && first.contains(expected), "{args:?}: {error}");
        assert!(!data.exists());
    }

    let mut command = coracle();
    command.env("CORACLE_LISTEN", "6443").arg("server").arg("--data-dir").arg(&data);
    let error = stderr(&command.output().expect("run command"));
    assert!(error.trim_end().ends_with("(listen is set by CORACLE_LISTEN)"), "{error}");
}

#[test]
fn startup_errors_are_one_actionable_line() {
    let dir = tempfile::tempdir().expect("create directory");
    let data = dir.path().join("data");
    let file = dir.path().join("file");
    fs::write(&file, "").expect("write data");

    let data = data.to_str().expect("valid string");
    let below_file = file.join("data");
    let below_file = below_file.to_str().expect("valid string");
    for (args, expected) in [
        (&["server", "--listen", "127.0.0.1:0", "--data-dir", below_file][..], "--data-dir"),
        (&["server", "--listen", "192.0.2.1:6443", "--data-dir", data], "pass an address of this host with --listen"),
        (&["token", "list", "--data-dir", data], "no cluster found in"),
        (&["token", "list", "--kubeconfig", data], "select a cluster with --kubeconfig"),
        (&["node", "credentials", "n", "--output", data, "--data-dir", data], "no cluster found in"),
        (&["image", "list", "--data-dir", data], "check that the node is running"),
    ] {
        let error = stderr(&coracle().args(args).output().expect("run command"));
        assert!(
            error.starts_with("error: ") && error.lines().count() == 1 && error.contains(expected),
            "{args:?}: {error}"
        );
    }
}

#[test]
fn up_fails_and_stops_the_runtime_when_the_kubelet_port_is_in_use() {
    let dir = tempfile::tempdir().expect("create directory");
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind port");
    let address = listener.local_addr().expect("get local address").to_string();
    let mut up = coracle();
    up.args(["up", "--listen", "127.0.0.1:0", "--kubelet-listen", &address, "--data-dir"]).arg(dir.path());
    let (_slot, cidrs) = free_cidrs();
    let output = up.args(cidrs).output().expect("run command");
    assert!(!String::from_utf8_lossy(&output.stdout).contains("Coracle is up"));
    let error = stderr(&output);
    assert!(error.contains(&address) && error.contains("choose another address with --kubelet-listen"), "{error}");
    let socket = dir.path().join("agent/runtime/cri.sock");
    assert!(std::os::unix::net::UnixStream::connect(socket).is_err(), "the runtime must have exited");
}

#[test]
fn newer_store_format_is_rejected_and_left_unchanged() {
    let mut cluster = Cluster::up();
    cluster.kill();
    let format = cluster.data().join("server/store/FORMAT");
    fs::write(&format, "coracle-store 999\n").expect("write data");
    let output = coracle().args(["server", "--listen", "127.0.0.1:0", "--data-dir"]).arg(cluster.data()).output();
    let error = stderr(&output.expect("run command"));
    assert!(error.contains("999"), "{error}");
    assert_eq!(fs::read_to_string(format).expect("read file"), "coracle-store 999\n");
}
