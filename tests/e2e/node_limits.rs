//! At a limit, a node rejects new Pods, keeps serving, and admits Pods again when the shortage is over.

use std::{fs, net::SocketAddr};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::{cluster::Cluster, http, linux, manifest::Pod};

const WEB: &str = "coracle.local/probe-http:v1";
const WASM_COMMANDS: &str = r".status.allocatable.coracle\.dev/wasm-commands";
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
    prlimit(Pid::from_raw(cluster.worker_pid().cast_signed()), resource, limit).expect("the limit is set");
}

/// Checks the node's behaviour from a shortage with `reason` until after `relieve`.
fn check_shortage(cluster: &Cluster, reason: &str, fix: &str, relieve: impl FnOnce()) {
    cluster.wait_for(&format!("{TAINTS}=coracle.dev/out-of-capacity"), "node/node");
    assert_eq!(cluster.field("node/node", ".status.conditions[?(@.type==\"OutOfCapacity\")].reason"), reason);

    let name = reason.to_lowercase();
    let bound = format!("pod/{name}-bound");
    let pending = format!("pod/{name}");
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
fn node_rejects_pods_at_its_limits_on_open_files_and_instances() {
    let cluster = Cluster::up_with(&["--wasm-max-instances=10"]);
    assert_eq!(cluster.field("node/node", WASM_COMMANDS), "8");
    start_web_pod(&cluster);

    let open_files = fs::read_dir(format!("/proc/{}/fd", cluster.worker_pid())).expect("the worker's files").count();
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
    let maps = dir.path().join("maps");
    let meminfo = dir.path().join("meminfo");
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
    assert_eq!(cluster.field("node/node", ".status.capacity.pods"), "8192");
    start_web_pod(&cluster);

    set_maps("5000");
    bind_pod(&cluster, "first");
    check_shortage(&cluster, "OutOfMemoryMaps", "raise vm.max_map_count", || set_maps("65530"));
    cluster.wait_for("condition=Ready", "pod/first");

    set_available(120);
    // Admission reuses a measurement for a moment.
    std::thread::sleep(std::time::Duration::from_millis(100));
    bind_pod(&cluster, "second");
    check_shortage(&cluster, "OutOfMemory", "less than 132Mi of memory", || set_available(900));
}

/// A Raspberry Pi's 39-bit address space has 340 GiB in one piece.
#[test]
fn small_address_space_runs_200_commands_and_500_http_pods() {
    let cluster = Cluster::up_after_script(&format!("ulimit -v {}", 340_u64 << 20), &[]);
    assert_eq!(cluster.field("node/node", WASM_COMMANDS), "425");
    cluster.import("probe-http.wasm", WEB);
    cluster.import("probe.wasm", "coracle.local/probe:v1");

    let create = "create deployment commands --image coracle.local/probe:v1 --replicas 200 -- probe sleep 600000";
    cluster.kubectl(&Vec::from_iter(create.split(' ')));
    cluster.wait_for("jsonpath={.status.readyReplicas}=200", "deployment/commands");
    cluster.kubectl(&["create", "deployment", "web", "--image", WEB, "--replicas", "500"]);
    cluster.wait_for("jsonpath={.status.readyReplicas}=500", "deployment/web");

    let ips = cluster.kubectl(&["get", "pods", "-l", "app=web", "-o", "jsonpath={.items[*].status.podIP}"]);
    assert_eq!(ips.split(' ').count(), 500);
    for ip in ips.split(' ') {
        let response = http::get(SocketAddr::new(ip.parse().expect("an IP"), 8080), "/").expect("a response");
        assert_eq!((response.code, response.body.as_str()), (200, "probe\n"));
    }
    assert_eq!(cluster.field("deployment/commands", ".status.readyReplicas"), "200");
}

#[test]
fn changed_slot_size_recompiles_images_and_limits_memory() {
    let mut cluster = Cluster::split();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.apply(&Pod::probe("before", &["hog", "40"]));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/before");

    cluster.stop_agent();
    cluster.add_arguments(&["--wasm-max-memory=32Mi"]);
    cluster.start_agent();

    cluster.apply(&Pod::probe("small", &["hog", "16"]));
    cluster.apply(&Pod::probe("large", &["hog", "40"]));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/small");
    cluster.wait_for("jsonpath={.status.containerStatuses[0].state.terminated.reason}=OOMKilled", "pod/large");
    let message = cluster.field("pod/large", ".status.containerStatuses[0].state.terminated.message");
    assert!(message.contains("32Mi (--wasm-max-memory)"), "{message}");
}

/// Hides the memory controller of cgroup v1 or v2 in a mount namespace.
pub const DISABLE_MEMORY_CGROUP: &str = "cd /sys/fs/cgroup; if [ -e cgroup.controllers ]; then list=$(mktemp); \
    echo cpu pids > $list; mount --bind $list cgroup.controllers; rm $list; else umount -l memory; fi; cd /";

#[test]
fn disabled_memory_cgroup_is_reported_with_the_boot_flags() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster_with(|arguments| Cluster::up_after_script(DISABLE_MEMORY_CGROUP, arguments));

    cluster.apply(&Pod::shell("limited", &image, "Never", "true").container("resources: {limits: {memory: 24Mi}}"));
    cluster.apply(&Pod::shell("unlimited", &image, "Never", "true"));

    cluster.wait_for_events(&["cgroup_enable=memory"]);
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/unlimited");
}
