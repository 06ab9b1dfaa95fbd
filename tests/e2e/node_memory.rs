//! On a node in a memory cgroup of 512 MiB, a guest that allocates too much fails alone. These tests require root.

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    process, thread,
};

use crate::{
    cluster::{Cluster, coracle},
    http,
    manifest::Pod,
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

/// A memory cgroup of version 1 or 2. It must outlive its cluster.
struct Cgroup {
    dir: PathBuf,
    is_v2: bool,
}

impl Cgroup {
    fn new(name: &str) -> Self {
        let is_v2 = Path::new("/sys/fs/cgroup/cgroup.controllers").exists();
        let own = fs::read_to_string("/proc/self/cgroup").expect("read the cgroups");
        let parent = own.lines().find_map(|line| Some(format!("memory{}", line.split_once(":memory:")?.1)));
        let dir =
            Path::new("/sys/fs/cgroup").join(parent.unwrap_or_default()).join(format!("{name}-{}", process::id()));

        fs::create_dir(&dir).expect("create the cgroup");
        let cgroup = Self { dir, is_v2 };
        let limit = if is_v2 { "memory.max" } else { "memory.limit_in_bytes" };
        fs::write(cgroup.dir.join(limit), "512M").expect("set the limit");
        cgroup
    }

    /// Starts a node that sees this as its root cgroup, as in a container. Eviction is all but disabled.
    fn start_cluster(&self) -> Cluster {
        let dir = self.dir.display();
        let root = if self.is_v2 { "/sys/fs/cgroup" } else { "/sys/fs/cgroup/memory" };
        let script = format!("echo $$ > {dir}/cgroup.procs; mount --bind {dir} {root}");
        let cluster = Cluster::up_after_script(&script, &["--eviction-hard=memory.available<1Mi"]);
        let capacity = cluster.field("node/node", ".status.capacity.memory");
        assert!(matches!(capacity.as_str(), "524288Ki" | "512Mi"), "{capacity}");

        cluster.import("probe.wasm", "coracle.local/probe:v1");
        cluster.apply(&Pod::probe("neighbour", &["sleep", "600000"]).container(guaranteed("16Mi")));
        cluster.wait_for("condition=Ready", "pod/neighbour");
        cluster
    }

    fn assert_nothing_else_was_killed(&self, cluster: &Cluster) {
        let file = if self.is_v2 { "memory.events" } else { "memory.oom_control" };
        let events = fs::read_to_string(self.dir.join(file)).expect("read the events");
        assert!(events.lines().any(|line| line == "oom_kill 0"), "{events}");
        assert_eq!(cluster.field("pod/neighbour", ".status.phase"), "Running");
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // It is busy until the killed processes have exited.
        let _ = poll(TIMEOUT, || remove_cgroup(&self.dir));
    }
}

fn remove_cgroup(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            remove_cgroup(&path)?;
        }
    }
    fs::remove_dir(dir)
}

fn guaranteed(memory: &str) -> String {
    format!("resources: {{limits: {{cpu: 200m, memory: {memory}}}}}")
}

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
    let cluster = cgroup.start_cluster();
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
    let cluster = cgroup.start_cluster();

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
