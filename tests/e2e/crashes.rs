//! Recovery from SIGKILL of each component.

use std::{
    net::SocketAddr,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use rustix::process::Signal;

use crate::{cluster::Cluster, cri_client, http, manifest::Pod, smoke::demo};

/// Starts a cluster that runs the demo, and returns it with the demo's NodePort address.
fn cluster_with_demo() -> (Cluster, SocketAddr) {
    let cluster = Cluster::up();
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v1");
    cluster.apply(&demo());
    cluster.wait_for("condition=Available", "deployment/hello-http");
    let port = cluster.field("service/hello-http", ".spec.ports[0].nodePort");
    let address = format!("127.0.0.1:{port}").parse().expect("valid address");
    (cluster, address)
}

#[test]
fn acknowledged_writes_and_running_pods_survive_sigkill() {
    let (mut cluster, address) = cluster_with_demo();
    for round in 0..3 {
        let stop = Arc::new(AtomicBool::new(false));
        let writer = {
            let kubeconfig = cluster.data().join("admin.kubeconfig");
            let stop = stop.clone();
            let kubectl = test_support::tool("kubectl");
            std::thread::spawn(move || {
                let mut acknowledged = Vec::new();
                for number in 0.. {
                    let name = format!("w{round}-{number}");
                    let output = Command::new(&kubectl)
                        .arg("--kubeconfig")
                        .arg(&kubeconfig)
                        .args(["create", "configmap", &name])
                        .output()
                        .expect("run kubectl");
                    if output.status.success() {
                        acknowledged.push(name);
                    }
                    if stop.load(Ordering::Relaxed) {
                        return acknowledged;
                    }
                }

                acknowledged
            })
        };

        cluster.wait_for("create", &format!("configmap/w{round}-2"));
        cluster.kill();
        stop.store(true, Ordering::Relaxed);
        let acknowledged = writer.join().expect("join thread");
        cluster.start();
        let listed = cluster.kubectl(&["get", "configmaps", "-o", "name"]);
        for name in acknowledged {
            assert!(listed.contains(&format!("configmap/{name}\n")), "{name} was acknowledged and is lost");
        }
        http::get_until_ok(address, "/");
    }
}

#[test]
fn pods_keep_serving_while_agent_is_killed() {
    let mut cluster = Cluster::split();
    cluster.import("hello-http.wasm", "coracle.local/hello-http:v1");
    cluster.apply(&demo());
    cluster.wait_for("condition=Available", "deployment/hello-http");

    let ips = cluster.kubectl(&["get", "pods", "-o", "jsonpath={.items[*].status.podIP}"]);
    let addresses: Vec<SocketAddr> = ips.split(' ').map(|ip| format!("{ip}:8080").parse().expect("an IP")).collect();
    let runtime = cluster.runtime_pid();
    let stop = Arc::new(AtomicBool::new(false));
    let client = {
        let stop = stop.clone();
        let addresses = addresses.clone();
        std::thread::spawn(move || {
            let mut requests = 0;
            while !stop.load(Ordering::Relaxed) {
                for address in &addresses {
                    let response = http::get(*address, "/");
                    assert!(response.as_ref().is_ok_and(|response| response.code == 200), "{address}: {response:?}");
                    requests += 1;
                }
            }
            requests
        })
    };

    cluster.kill_agent();
    cluster.start_agent();
    cluster.wait_for("condition=Ready", "node/node");
    stop.store(true, Ordering::Relaxed);
    assert!(client.join().expect("all requests succeed") > 0);
    assert_eq!(cluster.runtime_pid(), runtime, "the runtime must not restart");

    let restarts =
        cluster.kubectl(&["get", "pods", "-o", "jsonpath={.items[*].status.containerStatuses[0].restartCount}"]);
    assert_eq!(restarts, "0 0");

    // The restarted agent has adopted the Pods, so it can terminate and replace them.
    cluster.kubectl(&["delete", "pod", "--all", "--wait=true", "--timeout=60s"]);
    cluster.wait_for("condition=Available", "deployment/hello-http");
}

#[test]
fn container_created_before_agent_crash_still_runs() {
    let mut cluster = Cluster::split();
    cluster.import("probe.wasm", "coracle.local/probe:v1");

    // The missing ConfigMap keeps this agent from starting the container.
    cluster.apply(&Pod::probe("once", &["env"]).container("envFrom: [{configMapRef: {name: late}}]"));
    let waiting = "jsonpath={.status.containerStatuses[0].state.waiting.reason}=CreateContainerConfigError";
    cluster.wait_for(waiting, "pod/once");
    cluster.kill_agent();

    let socket = cluster.data().join("agent/runtime/cri.sock");
    cri_client::run("create_container.py", &socket, &["once", "coracle.local/probe:v1"]).expect("create container");
    cluster.kubectl(&["create", "configmap", "late", "--from-literal=WORD=there"]);
    cluster.start_agent();
    cluster.wait_for("jsonpath={.status.containerStatuses[0].state.terminated.reason}", "pod/once");
    assert_eq!(cluster.field("pod/once", ".status.containerStatuses[0].state.terminated.reason"), "Completed");
    assert!(cluster.kubectl(&["logs", "once"]).contains("there"));
}

#[test]
fn node_deleted_while_agent_is_paused_registers_again_and_owns_its_lease() {
    let mut cluster = Cluster::split();
    cluster.signal_agent(Signal::STOP);

    // Restart the server around the deletion, so that it appears neither on the agent's open watch nor in the watch
    // history.
    cluster.kill();
    cluster.start();
    cluster.kubectl(&["delete", "node", "node"]);
    cluster.kubectl(&["-n", "kube-node-lease", "delete", "lease", "node", "--ignore-not-found"]);
    cluster.kill();
    cluster.start();
    cluster.signal_agent(Signal::CONT);
    cluster.wait_for("create", "node/node");

    let owner =
        format!("jsonpath={{.metadata.ownerReferences[0].uid}}={}", cluster.field("node/node", ".metadata.uid"));
    for condition in ["create", &owner] {
        cluster.kubectl(&["-n", "kube-node-lease", "wait", "--for", condition, "lease/node", "--timeout=60s"]);
    }
}

#[test]
#[expect(clippy::print_stdout, reason = "reports the recovery time")]
fn pods_serve_again_after_runtime_is_killed() {
    let (cluster, address) = cluster_with_demo();
    let before = cluster.runtime_pid();
    cluster.kill_runtime();
    let (_, took) = http::get_until_ok(address, "/");
    assert_ne!(cluster.runtime_pid(), before, "the runtime must have restarted");
    println!("served again after {took:?}");
    cluster.kubectl(&["get", "nodes"]);
}

#[test]
#[expect(clippy::print_stdout, reason = "reports the recovery time")]
fn crashed_guest_is_restarted_and_reports_last_state() {
    let cluster = Cluster::up();
    cluster.import("probe-server.wasm", "coracle.local/probe-server:v1");
    cluster.apply(&Pod::http("p").image("coracle.local/probe-server:v1"));
    cluster.wait_for("condition=Ready", "pod/p");
    let address: SocketAddr =
        format!("{}:8080", cluster.field("pod/p", ".status.podIP")).parse().expect("valid address");
    http::get_until_ok(address, "/");

    // The request that traps may or may not get a response. Only the next one matters.
    let _ = http::get(address, "/trap");
    let (_, took) = http::get_until_ok(address, "/");
    println!("served again after {took:?}");
    cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/p");
    let reason = cluster.field("pod/p", ".status.containerStatuses[0].lastState.terminated.reason");
    assert_eq!(reason, "Error");
}
