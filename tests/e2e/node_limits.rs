//! At a limit, a node rejects new Pods, keeps serving, and admits Pods again when the shortage is over.

use std::fs;

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::cluster::Cluster;

const WEB: &str = "coracle.local/probe-http:v1";
const TAINTS: &str = "jsonpath={.spec.taints[*].key}";

fn start_web_pod(cluster: &Cluster) {
    cluster.import("probe-http.wasm", WEB);
    cluster.kubectl(&["run", "web", "--image", WEB]);
    cluster.wait_for("condition=Ready", "pod/web");
}

/// Creates a Pod that bypasses the scheduler.
fn bind_pod(cluster: &Cluster, name: &str) {
    cluster.kubectl(&["run", name, "--image", WEB, "--overrides", r#"{"spec": {"nodeName": "node"}}"#]);
}

fn set_soft_limit(cluster: &Cluster, resource: Resource, current: Option<u64>) {
    let limit = Rlimit { current, maximum: getrlimit(resource).maximum };
    prlimit(Pid::from_raw(cluster.runtime_pid().cast_signed()), resource, limit).expect("the limit is set");
}

/// Checks the node's behaviour from a shortage with `reason` until after `relieve`.
fn check_shortage(cluster: &Cluster, reason: &str, fix: &str, relieve: impl FnOnce()) {
    cluster.wait_for(&format!("{TAINTS}=coracle.dev/out-of-capacity"), "node/node");
    assert_eq!(cluster.field("node/node", ".status.conditions[?(@.type==\"OutOfCapacity\")].reason"), reason);

    let name = reason.to_lowercase();
    let (bound, pending) = (format!("pod/{name}-bound"), format!("pod/{name}"));
    bind_pod(cluster, &format!("{name}-bound"));
    cluster.wait_for(&format!("jsonpath={{.status.reason}}={reason}"), &bound);
    let message = cluster.field(&bound, ".status.message");
    assert!(message.contains(fix), "{message}");

    cluster.kubectl(&["run", &name, "--image", WEB]);
    cluster.wait_for("jsonpath={.status.conditions[0].reason}=Unschedulable", &pending);
    assert_eq!(cluster.kubectl(&["get", "--raw", "/api/v1/namespaces/default/pods/web:8080/proxy/"]).trim(), "probe");

    relieve();
    cluster.wait_for("condition=Ready", &pending);
    assert_eq!(cluster.field("pod/web", ".status.containerStatuses[0].restartCount"), "0");
}

#[test]
fn node_rejects_pods_at_its_limits_on_open_files_and_address_space() {
    let cluster = Cluster::up();
    // This leaves a pool of ten slots.
    set_soft_limit(&cluster, Resource::As, Some(100 << 30));
    start_web_pod(&cluster);

    let open_files = fs::read_dir(format!("/proc/{}/fd", cluster.runtime_pid())).expect("the runtime's files").count();
    set_soft_limit(&cluster, Resource::Nofile, Some(open_files as u64 + 64 + 3));
    cluster.kubectl(&["create", "deployment", "listeners", "--image", WEB, "--replicas", "12"]);
    check_shortage(&cluster, "OutOfFileDescriptors", "LimitNOFILE", || {
        set_soft_limit(&cluster, Resource::Nofile, getrlimit(Resource::Nofile).maximum);
    });
    cluster.wait_for("jsonpath={.status.readyReplicas}=12", "deployment/listeners");

    cluster.import("probe.wasm", "coracle.local/probe:v1");
    let create = "create deployment commands --image coracle.local/probe:v1 --replicas 8 -- probe sleep 600000";
    cluster.kubectl(&Vec::from_iter(create.split(' ')));
    check_shortage(&cluster, "OutOfInstanceSlots", "of the 10 WebAssembly instance slots", || {
        cluster.kubectl(&["scale", "deployment", "commands", "--replicas", "7"]);
    });
}

/// Both are settings of the whole host, so the cluster's mount namespace has files in their place.
#[test]
fn node_rejects_pods_at_its_limits_on_memory_maps_and_memory() {
    test_support::require_root!();
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (maps, meminfo) = (dir.path().join("maps"), dir.path().join("meminfo"));
    let set_maps = |count: &str| fs::write(&maps, count).expect("write succeeds");
    let set_available = |mebibytes: u32| {
        let text = format!("MemTotal: {} kB\nMemAvailable: {} kB\n", 1 << 20, mebibytes << 10);
        fs::write(&meminfo, text).expect("write succeeds");
    };
    set_maps("65530");
    set_available(900);
    let script = format!(
        "mount --bind {} /proc/sys/vm/max_map_count; mount --bind {} /proc/meminfo",
        maps.display(),
        meminfo.display()
    );
    let cluster = Cluster::up_after_script(&script, &["--eviction-hard=memory.available<100Mi"]);
    start_web_pod(&cluster);

    set_maps("11000");
    bind_pod(&cluster, "first");
    check_shortage(&cluster, "OutOfMemoryMaps", "raise vm.max_map_count", || set_maps("65530"));
    cluster.wait_for("condition=Ready", "pod/first");

    set_available(120);
    // Admission reuses a measurement for a moment.
    std::thread::sleep(std::time::Duration::from_millis(100));
    bind_pod(&cluster, "second");
    check_shortage(&cluster, "OutOfMemory", "less than 132Mi of memory", || set_available(900));
}
