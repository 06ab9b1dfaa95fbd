//! On a node in a memory cgroup of 512 MiB, a guest that allocates too much fails alone. These tests require root.

use std::{fs, net::SocketAddr, thread};

use crate::{
    cluster::{Cluster, coracle},
    http,
    manifest::Pod,
    memory_cgroup::{Cgroup, guaranteed},
    poll::{TIMEOUT, poll},
};

/// Grows by 100 MiB, sleeps, touches all of it with one instruction, and sleeps again.
const FILL_LATER: &str = r#"(module
  (import "wasi_snapshot_preview1" "poll_oneoff" (func $poll (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (func $sleep
    (i32.store (i32.const 16) (i32.const 1))
    (i64.store (i32.const 24) (i64.const 4_000_000_000))
    (drop (call $poll (i32.const 0) (i32.const 64) (i32.const 1) (i32.const 128))))
  (func (export "_start")
    (drop (memory.grow (i32.const 1600)))
    (call $sleep)
    (memory.fill (i32.const 65536) (i32.const 1) (i32.const 104857600))
    (call $sleep)))"#;
const REASON: &str = ".status.containerStatuses[0].state.terminated.reason";

fn serve(cluster: &Cluster, name: &str, resources: &str) -> SocketAddr {
    let object = format!("pod/{name}");
    cluster.apply(&Pod::http(name).container(resources));
    cluster.wait_for("condition=Ready", &object);
    SocketAddr::new(cluster.field(&object, ".status.podIP").parse().expect("an IP"), 8080)
}

fn status(address: SocketAddr, path: &str) -> u16 {
    http::get(address, path).expect("a response").code
}

#[test]
fn requests_that_exceed_the_node_fail_alone() {
    test_support::require_root!();
    let cgroup = Cgroup::new("coracle-test-requests");
    let cluster = cgroup.start_cluster(&[]);
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    let unlimited = serve(&cluster, "unlimited", "resources: {}");
    let oversized = serve(&cluster, "oversized", "resources: {requests: {memory: 8Mi}, limits: {memory: 2Gi}}");
    let within_request = serve(&cluster, "within-request", &guaranteed("64Mi"));

    for address in [unlimited, oversized] {
        assert_eq!(["/hog/700", "/leak", "/hog/8"].map(|path| status(address, path)), [500, 500, 200]);
    }
    let log = cluster.kubectl(&["logs", "unlimited"]);
    assert!(log.contains("needed, but the node has"), "{log}");
    let metrics = cluster.kubectl(&["get", "--raw", "/api/v1/nodes/node/proxy/metrics/cadvisor"]);
    assert!(metrics.contains(r#"pod="unlimited",reason="out_of_memory"} 2"#), "{metrics}");

    thread::scope(|scope| {
        for address in [unlimited, oversized].repeat(12) {
            scope.spawn(move || assert!(matches!(status(address, "/hold/60"), 200 | 500)));
        }
        assert_eq!(status(within_request, "/hog/48"), 200);
    });

    cgroup.assert_nothing_else_was_killed(&cluster);
}

#[test]
fn commands_that_exceed_the_node_are_oom_killed_alone() {
    test_support::require_root!();
    let cgroup = Cgroup::new("coracle-test-commands");
    let cluster = cgroup.start_cluster(&[]);

    cluster.apply(&Pod::probe("hog", &["hog", "700"]));
    cluster.wait_for(&format!("jsonpath={{{REASON}}}=OOMKilled"), "pod/hog");
    let message = cluster.field("pod/hog", ".status.containerStatuses[0].state.terminated.message");
    assert!(message.contains("raise requests.memory"), "{message}");

    let image = "coracle.local/fill-later:v1";
    let dir = tempfile::tempdir().expect("a temporary directory");
    let module = dir.path().join("fill-later.wasm");
    fs::write(&module, wat::parse_str(FILL_LATER).expect("a valid module")).expect("write the module");
    let mut import = coracle();
    import.args(["image", "import"]).arg(&module).args(["--name", image, "--data-dir"]).arg(cluster.data());
    assert!(import.output().expect("run the import").status.success());

    let names = Vec::from_iter((0..8).map(|number| format!("fill-{number}")));
    for name in &names {
        cluster.apply(&Pod::new(name, image).restart("Never"));
    }
    let reasons = Vec::from_iter(names.iter().map(|name| {
        let reason = || Some(cluster.field(&format!("pod/{name}"), REASON)).filter(|reason| !reason.is_empty());
        poll(TIMEOUT, || reason().ok_or(name)).expect("the Pod exits")
    }));

    assert!(reasons.iter().all(|reason| matches!(reason.as_str(), "Completed" | "OOMKilled")), "{reasons:?}");
    assert!(reasons.iter().any(|reason| reason == "Completed"), "{reasons:?}");
    cgroup.assert_nothing_else_was_killed(&cluster);
}
