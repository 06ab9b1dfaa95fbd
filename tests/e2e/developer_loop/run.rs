//! `coracle run` with a prebuilt binary.

use std::{
    collections::BTreeSet,
    fs,
    io::{Read, Write},
    net::{TcpListener, TcpStream},
};

use test_support::Slot;

use super::{Process, address, deploy, expect_exit, get, run, serve};
use crate::{
    cluster::{Cluster, coracle, guest},
    poll::{TIMEOUT, poll},
    ports::free_port,
};

#[test]
fn component_is_served_and_its_logs_are_followed() {
    let cluster = Cluster::up();
    let arguments = ["--replicas", "2", "--env", "TEXT=$(POD_NAME) $$", "--rm"];
    let process = Process::spawn(serve(&cluster, &guest("probe-http.wasm"), &arguments));
    let address = address(&process.wait_for("http://"));

    assert_eq!(get(address, "/env/TEXT"), "$(POD_NAME) $$");
    get(address, "/log/a-log-line");
    assert!(process.wait_for("a-log-line").starts_with("[probe-http-"));

    assert_eq!(process.interrupt(), Some(130));
    assert_eq!(cluster.kubectl(&["get", "deployments,services", "-l", "coracle.dev/app", "-o", "name"]), "");
}

#[test]
fn command_runs_as_a_job_and_its_exit_code_is_returned() {
    let cluster = Cluster::up();
    let probe = |arguments: &[&str]| run(&cluster, &guest("probe-p1.wasm"), &[&["--"], arguments].concat());

    assert_eq!(expect_exit(0, &mut probe(&["args", "a b", "$(POD_NAME)"])).0, "a b\n$(POD_NAME)\n");
    assert_eq!(expect_exit(0, &mut probe(&["flood", "5000"])).0.lines().count(), 5000);
    let (_, stderr) = expect_exit(7, &mut probe(&["exit", "7"]));
    assert!(stderr.contains("probe-p1 exited with code 7"), "{stderr}");
}

#[test]
fn command_with_a_port_replaces_its_job_with_a_server() {
    let cluster = Cluster::up();
    expect_exit(0, &mut run(&cluster, &guest("probe.wasm"), &["--name", "app", "--", "exit", "0"]));
    let address = deploy(&cluster, &guest("tcp-echo.wasm"), &["--name", "app", "--port", "7000"]);

    let mut stream = TcpStream::connect(address).expect("connect");
    let mut echo = [0; 4];
    stream.write_all(b"ping").and_then(|()| stream.read_exact(&mut echo)).expect("echo");
    assert_eq!(&echo, b"ping");
    assert_eq!(cluster.kubectl(&["get", "jobs", "-o", "name"]), "");
}

#[test]
fn port_forward_balances_over_pods_without_a_node_port() {
    let cluster = Cluster::up();
    let port = free_port();
    let arguments = ["--replicas", "2", &format!("--port-forward={port}")];
    let process = Process::spawn(run(&cluster, &guest("probe-http.wasm"), &arguments));
    let address = address(&process.wait_for("http://"));

    assert_eq!(address.port(), port);
    assert_eq!(cluster.field("service/probe-http", ".spec.type"), "ClusterIP");
    assert_eq!(BTreeSet::from([(); 2].map(|()| get(address, "/env/POD_NAME"))).len(), 2);
    assert_eq!(get(address, "/bytes/1000000").len(), 1_000_000);
}

#[test]
fn unreachable_node_port_falls_back_to_port_forward() {
    let cluster = Cluster::split();
    let node_port = deploy(&cluster, &guest("probe-http.wasm"), &[]);
    // The node's proxy ignores a Service with this label.
    cluster.kubectl(&["label", "service/probe-http", "service.kubernetes.io/service-proxy-name=other"]);
    poll(TIMEOUT, || TcpStream::connect(node_port).err().ok_or("the node port is open")).expect("node port closes");

    let process = Process::spawn(serve(&cluster, &guest("probe-http.wasm"), &[]));
    let output = process.read_until(|line| line.starts_with("http://"));
    assert!(output.iter().any(|line| line.contains("is not reachable")), "{output:?}");
    assert_eq!(get(address(&output[output.len() - 1]), "/"), "probe\n");
}

#[test]
fn objects_of_other_tools_are_left_alone() {
    let cluster = Cluster::up();
    cluster.kubectl(&["create", "deployment", "app", "--image=example.invalid/app", "--replicas=0"]);

    let (_, stderr) = expect_exit(1, &mut serve(&cluster, &guest("probe-http.wasm"), &["--name", "app", "--rm"]));
    assert!(stderr.contains("Deployment default/app exists and was not created by `coracle run`"), "{stderr}");
    assert_eq!(cluster.field("deployment/app", ".spec.template.spec.containers[0].image"), "example.invalid/app");
    assert!(!cluster.try_kubectl(&["get", "service/app"]).status.success());
}

#[test]
fn failures_are_reported_without_waiting_for_the_timeout() {
    let cluster = Cluster::up();
    let arguments = ["--detach", "--port", "7000", "--", "cat", "/missing"];
    let (_, stderr) = expect_exit(1, &mut serve(&cluster, &guest("probe.wasm"), &arguments));
    assert!(stderr.contains("/missing: ") && stderr.contains("probe exited with code 1"), "{stderr}");

    cluster.kubectl(&["create", "namespace", "full"]);
    cluster.kubectl(&["create", "quota", "none", "--namespace=full", "--hard=pods=0"]);
    let (_, stderr) = expect_exit(1, &mut serve(&cluster, &guest("probe-http.wasm"), &["--namespace", "full"]));
    assert!(stderr.contains("failed to start") && stderr.contains("quota"), "{stderr}");

    cluster.kubectl(&["cordon", "node"]);
    let (_, stderr) = expect_exit(1, &mut serve(&cluster, &guest("probe-http.wasm"), &[]));
    assert!(stderr.contains("Unschedulable"), "{stderr}");
}

#[test]
fn dry_run_needs_no_cluster_and_prints_what_run_applies() {
    let home = tempfile::tempdir().expect("create directory");
    let mut command = coracle();
    command.env_remove("KUBECONFIG").env_remove("XDG_DATA_HOME").env("HOME", home.path());
    command.arg("run").arg(guest("probe-http.wasm")).args(["--dry-run", "-o", "yaml"]);
    let (manifests, _) = expect_exit(0, &mut command);
    assert_eq!(fs::read_dir(home.path()).expect("list directory").count(), 0);

    let cluster = Cluster::up();
    deploy(&cluster, &guest("probe-http.wasm"), &[]);
    cluster.kubectl_with(&["apply", "--server-side", "-f", "-"], &manifests);
    assert_eq!(cluster.field("deployment/probe-http", ".metadata.generation"), "1");
}

#[test]
fn failure_of_the_local_cluster_is_reported() {
    let home = tempfile::tempdir().expect("create directory");
    let taken = TcpListener::bind("127.0.0.1:0").expect("bind");
    let mut command = coracle();
    command.env_remove("KUBECONFIG").env_remove("XDG_DATA_HOME").env("HOME", home.path());
    command.env("CORACLE_LISTEN", taken.local_addr().expect("local address").to_string());
    command.env("CORACLE_KUBELET_LISTEN", "127.0.0.1:0");
    // The default CIDRs overlap those of other tests, which would be reported first.
    let slot = Slot::claim("network");
    command.env("CORACLE_CLUSTER_CIDR", format!("127.{}.0.0/16", 64 + slot.number));
    command.env("CORACLE_SERVICE_CIDR", format!("127.{}.0.0/16", 96 + slot.number));

    let (_, stderr) = expect_exit(1, command.arg("run").arg(guest("probe-http.wasm")));
    assert!(stderr.contains("failed to start a local cluster") && stderr.contains("in use"), "{stderr}");
}
