//! Linux containers, alone and alongside Wasm containers. These tests require root.

use std::{collections::BTreeSet, net::SocketAddr, process::Command};

use rustix::process::Signal;

use crate::{
    cluster::Cluster, containerd, host_resources::HostResources, http, manifest::Pod, ports::free_port,
    process::signal, registry::Registry,
};

/// All tests run with shared mounts. This runs before `main`, because the test harness is multi-threaded.
#[used]
#[unsafe(link_section = ".init_array")]
static SHARE_MOUNTS: extern "C" fn() = share_mounts;

extern "C" fn share_mounts() {
    // SAFETY: no thread has been started yet.
    unsafe { test_support::enter_shared_mount_namespace() };
}

/// Starts a cluster and a registry, and returns the cluster with the busybox image reference. Requires root.
pub fn cluster() -> (Cluster, String) {
    cluster_with(Cluster::up_with)
}

/// Like [`cluster`], but calls `up` with the required flags to start the cluster.
pub fn cluster_with(up: impl Fn(&[&str]) -> Cluster) -> (Cluster, String) {
    let registry = Registry::start();
    let runtime_flags = containerd::arguments();
    let arguments =
        ["--insecure-registry", registry.host()].into_iter().chain(runtime_flags.iter().map(String::as_str));
    let cluster = up(&arguments.collect::<Vec<_>>());
    (cluster, registry.image())
}

fn host_resources(cluster: &Cluster) -> HostResources {
    cluster.host_resources().expect("runtime has started")
}

/// Waits until `list` returns `count` items. A Pod is reported as deleted before all its resources are released.
fn wait_for_count<T: std::fmt::Debug>(cluster: &Cluster, count: usize, list: fn(&HostResources) -> Vec<T>) -> Vec<T> {
    let resources = host_resources(cluster);
    cluster.poll(|| {
        let left = list(&resources);
        if left.len() == count { Ok(left) } else { Err(format!("expected {count} items, got {left:#?}")) }
    })
}

/// Waits until all containers and their host resources have been removed.
pub fn wait_for_cleanup(cluster: &Cluster) {
    if containerd::container_count().is_some() {
        return cluster.poll(|| match containerd::container_count() {
            Some(left @ 1..) => Err(format!("{left} containers remain")),
            _ => Ok(()),
        });
    }
    wait_for_count(cluster, 0, HostResources::list);
}

#[test]
pub fn deployment_and_job_run_and_leak_nothing() {
    test_support::require_root!();
    let (cluster, image) = cluster();
    let port = free_port();
    cluster.apply(&format!(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: web}}\nspec:\n  selector: {{matchLabels: {{app: web}}}}\n  \
         template:\n    metadata: {{labels: {{app: web}}}}\n    spec:\n      hostNetwork: true\n      \
         terminationGracePeriodSeconds: 1\n      containers:\n      \
         - name: httpd\n        image: {image}\n        \
         command: [sh, -c, 'echo hello from $WHO > /tmp/index.html; exec httpd -f -h /tmp -p {port}']\n        \
         env: [{{name: WHO, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}]\n        \
         ports: [{{containerPort: {port}}}]\n        \
         readinessProbe: {{exec: {{command: [wget, -q, -O, '-', 'http://127.0.0.1:{port}/']}}, periodSeconds: 1}}\n"
    ));

    cluster.wait_for("condition=Available", "deployment/web");
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    let response = http::get(address, "/").expect("get response");
    assert!(response.body.starts_with("hello from web-"), "{response:?}");

    cluster.apply(&format!(
        "apiVersion: batch/v1\nkind: Job\nmetadata: {{name: sums}}\nspec:\n  completions: 2\n  parallelism: 2\n  \
         template:\n    spec:\n      restartPolicy: Never\n      hostNetwork: true\n      containers:\n      \
         - {{name: c, image: '{image}', command: [sh, -c, 'echo $((6 * 7))']}}\n"
    ));
    cluster.wait_for("condition=Complete", "job/sums");
    assert_eq!(cluster.kubectl(&["logs", "-l", "batch.kubernetes.io/job-name=sums"]), "42\n42\n");

    cluster.kubectl(&["delete", "deployment/web", "job/sums", "--cascade=foreground", "--timeout=60s"]);
    wait_for_cleanup(&cluster);
}

#[test]
pub fn container_termination_state_is_reported() {
    test_support::require_root!();
    let (cluster, image) = cluster();
    cluster.apply(&Pod::shell(
        "exits",
        &image,
        "Never",
        "echo out; echo err >&2; echo why > /dev/termination-log; exit 3",
    ));

    let limit = "resources: {limits: {memory: 24Mi}}";
    // containerd receives the OOM event separately, and misses it if the container exits first.
    let hog = if containerd::arguments().is_empty() {
        "tail /dev/zero"
    } else {
        "tail /dev/zero; code=$?; sleep 2; exit $code"
    };
    cluster.apply(&Pod::shell("hog", &image, "Never", hog).container(limit));
    cluster.apply(&Pod::command("absent", &image, "Never", &["fly"]));
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/exits");
    let state = |pod: &str, field: &str| {
        cluster.field(&format!("pod/{pod}"), &format!(".status.containerStatuses[0].state.terminated.{field}"))
    };
    assert_eq!(
        [state("exits", "exitCode"), state("exits", "reason"), state("exits", "message")],
        ["3", "Error", "why\n"]
    );

    let logs = cluster.kubectl(&["logs", "exits"]);
    assert_eq!(logs.lines().collect::<BTreeSet<_>>(), BTreeSet::from(["err", "out"]));
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/hog");
    assert_eq!([state("hog", "exitCode"), state("hog", "reason")], ["137", "OOMKilled"]);
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/absent");
    assert_eq!([state("absent", "exitCode"), state("absent", "reason")], ["128", "StartError"]);

    let message = state("absent", "message");
    assert!(message.contains("exec: \"fly\": executable file not found in $PATH"), "{message}");
    cluster.kubectl(&["delete", "pod", "--all", "--timeout=60s"]);
    wait_for_cleanup(&cluster);
}

#[test]
fn wasm_and_linux_containers_share_a_pod_volume() {
    test_support::require_root!();
    let (cluster, image) = cluster();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    let wait = "until [ -e /data/word ]; do sleep 0.05; done; cat /data/word; echo; echo answer > /data/answer";
    let wasm = "args: [write, /data/word, from-wasm], volumeMounts: [{name: d, mountPath: /data}]";
    let pod = Pod::shell("mixed", &image, "Never", wait).data("emptyDir: {}");
    cluster.apply(&pod.add_container("wasm", "coracle.local/probe:v1", wasm));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/mixed");
    assert_eq!(cluster.kubectl(&["logs", "mixed", "-c", "c"]), "from-wasm\n");

    cluster.kubectl(&["delete", "pod", "mixed", "--timeout=60s"]);
    wait_for_cleanup(&cluster);
}

#[test]
fn container_survives_runtime_kill_and_restarts_after_shim_kill() {
    test_support::require_root!();
    let (cluster, image) = cluster();
    cluster.apply(&Pod::shell("daemon", &image, "Always", "echo up; exec sleep 100000"));
    cluster.wait_for("condition=Ready", "pod/daemon");
    let kill = |pid| signal(pid, Signal::KILL).expect("kill process");
    let id = || cluster.field("pod/daemon", ".status.containerStatuses[0].containerID");
    let container = id();
    let processes = host_resources(&cluster).processes();
    let runtime = cluster.runtime_pid();
    kill(runtime);

    // Only a restarted runtime can run this Pod.
    cluster.apply(&Pod::shell("next", &image, "Never", "true"));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/next");
    assert_ne!(cluster.runtime_pid(), runtime, "the runtime must have restarted");
    assert_eq!(id(), container, "the container must not restart");
    assert!(
        processes.iter().all(|pid| host_resources(&cluster).processes().contains(pid)),
        "all processes must survive"
    );

    cluster.kubectl(&["delete", "pod", "next", "--timeout=60s"]);
    // One Pod remains, so there is one shim.
    kill(wait_for_count(&cluster, 1, HostResources::shims)[0]);
    cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/daemon");
    cluster.wait_for("condition=Ready", "pod/daemon");
    assert_ne!(id(), container);
    assert_eq!(cluster.kubectl(&["logs", "daemon", "--previous"]), "up\n");

    cluster.kubectl(&["delete", "pod", "daemon", "--timeout=60s"]);
    wait_for_cleanup(&cluster);
}

#[test]
fn only_mounts_in_bidirectional_volumes_reach_the_host() {
    test_support::require_root!();
    let (cluster, image) = cluster();
    // The cluster unmounts everything in the agent's directory when it is dropped.
    let dir = cluster.data().join("agent/host");
    let script = "mkdir -p both/own plain/part/submount; mount -t tmpfs host plain/part/submount";
    std::fs::create_dir(&dir).expect("create directory");
    assert!(Command::new("sh").args(["-ec", script]).current_dir(&dir).status().expect("run sh").success());

    let dir = dir.to_str().expect("valid string");
    let host_mounts = || {
        let table = std::fs::read_to_string("/proc/self/mountinfo").expect("read mountinfo");
        let mount_points = table.lines().filter_map(|line| line.split(' ').nth(4));
        Vec::from_iter(mount_points.filter(|path| path.starts_with("/dev") || path.starts_with(dir)).map(str::to_owned))
    };
    let mut expected = host_mounts();
    expected.push(format!("{dir}/both/own"));

    let script = "mount -t tmpfs c /both/own && umount /plain/part/submount && mount -t tmpfs c /part";
    let pod = Pod::shell("mounts", &image, "Never", script)
        .container("securityContext: {privileged: true}")
        .volume_at("dev", "/dev", "hostPath: {path: /dev}")
        .volume_at("memory", "/dev/shm", "emptyDir: {medium: Memory}")
        .volume("both", format!("hostPath: {{path: {dir}/both}}"))
        .mount("name: both, mountPath: /both, mountPropagation: Bidirectional")
        .mount("name: memory, mountPath: /both/nested")
        .volume_at("plain", "/plain", format!("hostPath: {{path: {dir}/plain}}"))
        .mount("name: memory, mountPath: /plain/nested")
        .mount("name: plain, mountPath: /part, subPath: part");
    cluster.apply(&pod);
    cluster.poll(|| match cluster.field("pod/mounts", ".status.phase").as_str() {
        "Succeeded" | "Failed" => Ok(()),
        phase => Err(format!("the Pod is {phase}")),
    });
    assert_eq!(host_mounts(), expected);
    assert_eq!(cluster.field("pod/mounts", ".status.phase"), "Succeeded");

    cluster.kubectl(&["delete", "pod", "mounts", "--timeout=60s"]);
    assert_eq!(host_mounts(), expected);
}
