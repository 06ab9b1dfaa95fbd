//! Linux containers, by themselves and beside WebAssembly. They need root.

use std::{collections::BTreeSet, net::SocketAddr, process::Command, time::Instant};

use crate::{
    cluster::{Cluster, DEADLINE},
    containerd, http,
    registry::Registry,
    sharing::free_port,
    traces::Traces,
};

/// A cluster that may pull from a registry, whose image is called as is returned. Requires root.
pub fn cluster() -> (Cluster, String) {
    cluster_by(Cluster::up_with)
}

/// The same, started by `up` with the arguments that it needs for that.
pub fn cluster_by(up: impl Fn(&[&str]) -> Cluster) -> (Cluster, String) {
    let registry = Registry::start();
    let elsewhere = containerd::arguments();
    let arguments = ["--insecure-registry", registry.host()].into_iter().chain(elsewhere.iter().map(String::as_str));
    let cluster = up(&arguments.collect::<Vec<_>>());
    (cluster, registry.image())
}

/// A Pod of one container that runs a shell's script.
pub fn pod(name: &str, image: &str, restart: &str, script: &str, more: &str) -> String {
    let command = serde_json::to_string(&["sh", "-c", script]).expect("JSON");
    format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  restartPolicy: {restart}\n  \
         terminationGracePeriodSeconds: 1\n  containers:\n  - name: c\n    image: {image}\n    \
         command: {command}\n{more}"
    )
}

fn traces(cluster: &Cluster) -> Traces {
    cluster.traces().expect("it has a runtime")
}

/// Waits until there is as much as expected of what `list` finds: the end of a Pod is told before its last file is gone.
fn until_left<T: std::fmt::Debug>(cluster: &Cluster, count: usize, list: fn(&Traces) -> Vec<T>) -> Vec<T> {
    let (traces, begun) = (traces(cluster), Instant::now());
    loop {
        let left = list(&traces);
        if left.len() == count {
            return left;
        }
        assert!(begun.elapsed() < DEADLINE, "{count} expected, but {left:#?}{}", cluster.last_logs());
        std::thread::yield_now();
    }
}

/// Waits until nothing is left of containers.
pub fn nothing_is_left(cluster: &Cluster) {
    let begun = Instant::now();
    while let Some(left) = containerd::containers_left() {
        if left == 0 {
            return;
        }
        assert!(begun.elapsed() < DEADLINE, "{left} containers are left{}", cluster.last_logs());
    }
    until_left(cluster, 0, Traces::list);
}

#[test]
pub fn a_deployment_and_a_job_of_a_linux_image_run_as_any_other_and_leave_nothing() {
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
    let answer = http::get(address, "/").expect("an answer");
    assert!(answer.body.starts_with("hello from web-"), "{answer:?}");

    cluster.apply(&format!(
        "apiVersion: batch/v1\nkind: Job\nmetadata: {{name: sums}}\nspec:\n  completions: 2\n  parallelism: 2\n  \
         template:\n    spec:\n      restartPolicy: Never\n      hostNetwork: true\n      containers:\n      \
         - {{name: c, image: '{image}', command: [sh, -c, 'echo $((6 * 7))']}}\n"
    ));
    cluster.wait_for("condition=Complete", "job/sums");
    assert_eq!(cluster.kubectl(&["logs", "-l", "batch.kubernetes.io/job-name=sums"]), "42\n42\n");

    cluster.kubectl(&["delete", "deployment/web", "job/sums", "--cascade=foreground", "--timeout=60s"]);
    nothing_is_left(&cluster);
}

#[test]
pub fn how_a_container_ended_is_told() {
    test_support::require_root!();
    let (cluster, image) = cluster();
    cluster.apply(&pod(
        "exits",
        &image,
        "Never",
        "echo out; echo err >&2; echo why > /dev/termination-log; exit 3",
        "",
    ));
    let limit = "    resources: {limits: {memory: 24Mi}}\n";
    cluster.apply(&pod("hog", &image, "Never", "tail /dev/zero", limit));
    cluster.apply(&pod("absent", &image, "Never", "", "").replace(r#"["sh","-c",""]"#, "[fly]"));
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
    nothing_is_left(&cluster);
}

#[test]
fn a_wasm_container_and_a_linux_one_share_a_pod_and_its_volume() {
    test_support::require_root!();
    let (cluster, image) = cluster();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    let wait = "until [ -e /data/word ]; do sleep 0.05; done; cat /data/word; echo; echo answer > /data/answer";
    let more = "    volumeMounts: [{name: d, mountPath: /data}]\n  \
                - {name: wasm, image: 'coracle.local/probe:v1', args: [write, /data/word, from-wasm], \
                volumeMounts: [{name: d, mountPath: /data}]}\n  volumes: [{name: d, emptyDir: {}}]\n";
    cluster.apply(&pod("mixed", &image, "Never", wait, more));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/mixed");
    assert_eq!(cluster.kubectl(&["logs", "mixed", "-c", "c"]), "from-wasm\n");
    cluster.kubectl(&["delete", "pod", "mixed", "--timeout=60s"]);
    nothing_is_left(&cluster);
}

#[test]
fn a_container_outlives_the_runtime_and_is_started_anew_without_its_helper() {
    test_support::require_root!();
    let (cluster, image) = cluster();
    cluster.apply(&pod("daemon", &image, "Always", "echo up; exec sleep 100000", ""));
    cluster.wait_for("condition=Ready", "pod/daemon");
    let kill = |pid: u32| {
        let killed = Command::new("kill").args(["-9", &pid.to_string()]).status().expect("kill runs");
        assert!(killed.success());
    };
    let id = || cluster.field("pod/daemon", ".status.containerStatuses[0].containerID");
    let (container, processes, runtime) = (id(), traces(&cluster).processes(), cluster.runtime_pid());
    kill(runtime);
    // Only the next one can run this.
    cluster.apply(&pod("next", &image, "Never", "true", ""));
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/next");
    assert_ne!(cluster.runtime_pid(), runtime, "another runtime serves");
    assert_eq!(id(), container, "it is the same one");
    assert!(processes.iter().all(|pid| traces(&cluster).processes().contains(pid)), "all its processes go on");

    cluster.kubectl(&["delete", "pod", "next", "--timeout=60s"]);
    // One pod has one.
    kill(until_left(&cluster, 1, Traces::helpers)[0]);
    cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/daemon");
    cluster.wait_for("condition=Ready", "pod/daemon");
    assert_ne!(id(), container);
    assert_eq!(cluster.kubectl(&["logs", "daemon", "--previous"]), "up\n");
    cluster.kubectl(&["delete", "pod", "daemon", "--timeout=60s"]);
    nothing_is_left(&cluster);
}
