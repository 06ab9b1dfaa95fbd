//! Pods that change while they run: containers to look into them, other images, other amounts of processors and memory.

use crate::{
    cluster::Cluster,
    linux::{self, nothing_is_left, pod},
    pods::until_told,
};

/// What of a Pod's only container is told.
const STATUS: &str = ".status.containerStatuses[0]";

/// What is told of an ephemeral container. By its name: `kubectl wait` gives up on a place that a list does not have yet.
pub fn ephemeral_state(name: &str) -> String {
    format!(r#".status.ephemeralContainerStatuses[?(@.name=="{name}")].state"#)
}

/// Of the only container of Pod `p`, in bytes.
fn memory_limit(cluster: &Cluster) -> String {
    let limit = "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null || true";
    cluster.kubectl(&["exec", "p", "--", "sh", "-c", limit]).trim().to_owned()
}

#[test]
fn a_running_pod_is_looked_into_resized_and_given_another_image() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let limits = "    resources: {requests: {cpu: 50m, memory: 32Mi}, limits: {cpu: 100m, memory: 64Mi}}\n";
    cluster.apply(&pod("p", &image, "Never", "exec sleep 100000", limits));
    cluster.wait_for("condition=Ready", "pod/p");

    let look = "tr '\\0' ' ' < /proc/1/cmdline";
    let options = ["--profile=general", "--image", &image, "--container"];
    let debug = |name, more: &[&str]| {
        cluster.kubectl(&[["debug", "p"].as_slice(), &options, &[name], more, &["--", "sh", "-c", look]].concat());
        cluster.wait_for(&format!("jsonpath={{{}.terminated.exitCode}}=0", ephemeral_state(name)), "pod/p");
        cluster.kubectl(&["logs", "p", "-c", name])
    };
    assert_eq!(debug("beside", &["--target=c"]).trim(), "sleep 100000", "it sees the other's processes");
    assert_ne!(debug("alone", &[]).trim(), "sleep 100000", "it sees its own");

    let resize = |cpu: &str, memory: &str| {
        let resources = format!(r#"{{"requests":{{"cpu":"{cpu}"}},"limits":{{"cpu":"{cpu}","memory":"{memory}"}}}}"#);
        let patch = format!(r#"{{"spec":{{"containers":[{{"name":"c","resources":{resources}}}]}}}}"#);
        cluster.kubectl(&["patch", "pod", "p", "--subresource=resize", "--patch", &patch]);
    };
    resize("200m", "96Mi");
    cluster.wait_for(&format!("jsonpath={{{STATUS}.resources.limits.memory}}=96Mi"), "pod/p");
    assert_eq!(memory_limit(&cluster), (96 << 20).to_string());
    resize("1000", "96Mi");
    cluster.wait_for("condition=PodResizePending", "pod/p");
    assert_eq!(cluster.field("pod/p", &format!("{STATUS}.allocatedResources.cpu")), "200m", "it keeps what it has");
    resize("100m", "96Mi");
    cluster.wait_for(&format!("jsonpath={{{STATUS}.resources.limits.cpu}}=100m"), "pod/p");
    until_told(&cluster, &["ResizeCompleted: Pod resize completed: {", "ResizeInfeasible: Pod resize Infeasible: {"]);
    assert_eq!(cluster.field("pod/p", &format!("{STATUS}.restartCount")), "0");

    // Whatever its policy says of containers that end.
    let by_digest = cluster.field("pod/p", &format!("{STATUS}.imageID"));
    cluster.kubectl(&["set", "image", "pod/p", &format!("c={by_digest}")]);
    cluster.wait_for(&format!("jsonpath={{{STATUS}.restartCount}}=1"), "pod/p");
    cluster.wait_for("condition=Ready", "pod/p");
    cluster.kubectl(&["delete", "pod", "p", "--timeout=60s"]);
    nothing_is_left(&cluster);
}

#[test]
fn a_pod_is_limited_and_resized_as_a_whole() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let whole = "  resources: {requests: {cpu: 50m}, limits: {cpu: 100m, memory: 64Mi}}\n";
    cluster.apply(&pod("p", &image, "Never", "exec sleep 100000", whole));
    cluster.wait_for("condition=Ready", "pod/p");
    assert_eq!(cluster.field("pod/p", ".status.resources.limits.memory"), "64Mi");
    let patch = r#"{"spec":{"resources":{"limits":{"cpu":"200m","memory":"96Mi"}}}}"#;
    cluster.kubectl(&["patch", "pod", "p", "--subresource=resize", "--patch", patch]);
    cluster.wait_for("jsonpath={.status.resources.limits.memory}=96Mi", "pod/p");
    // Its container has no limit of its own.
    assert_eq!(memory_limit(&cluster), (96 << 20).to_string());
    until_told(&cluster, &["ResizeCompleted: Pod resize completed: {"]);
    assert_eq!(cluster.field("pod/p", &format!("{STATUS}.restartCount")), "0");
}

#[test]
fn a_wasm_pod_is_looked_into_by_its_like_and_resized() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(
        "apiVersion: v1\nkind: Pod\nmetadata: {name: p}\nspec:\n  containers:\n  - name: c\n    \
         image: coracle.local/probe-http:v1\n    ports: [{containerPort: 8080}]\n    \
         resources: {limits: {memory: 64Mi}}\n    \
         readinessProbe: {grpc: {port: 8081}, periodSeconds: 1, failureThreshold: 1}\n",
    );
    cluster.wait_for(&format!("jsonpath={{{STATUS}.started}}=true"), "pod/p");
    cluster.kubectl(&["debug", "p", "--image=coracle.local/probe:v1", "--container=like", "--", "probe", "exit", "0"]);
    cluster.kubectl(&["debug", "p", "--image", &image, "--container=linux", "--", "true"]);
    cluster.wait_for(&format!("jsonpath={{{}.terminated.exitCode}}=0", ephemeral_state("like")), "pod/p");
    cluster
        .wait_for(&format!("jsonpath={{{}.waiting.reason}}=CreateContainerError", ephemeral_state("linux")), "pod/p");
    let patch = r#"{"spec":{"containers":[{"name":"c","resources":{"limits":{"memory":"80Mi"}, "requests":{"memory":"80Mi"}}}]}}"#;
    cluster.kubectl(&["patch", "pod", "p", "--subresource=resize", "--patch", patch]);
    cluster.wait_for(&format!("jsonpath={{{STATUS}.resources.limits.memory}}=80Mi"), "pod/p");
    until_told(
        &cluster,
        &[
            "Failed: Error: cannot add a Linux container to the Pod",
            "Unhealthy: Readiness probe failed: timeout: failed to connect service",
        ],
    );
}

#[test]
fn how_a_start_went_is_told_however_soon_it_is_over() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let absent = pod("absent", &image, "Never", "", "").replace(r#"["sh","-c",""]"#, "[fly]");
    cluster.apply(&[pod("quick", &image, "Never", "true", ""), absent].join("---\n"));
    let of = |pod: &str, event: &str| format!("{pod} {event}");
    let expected = [
        of("quick", "Pulled: "),
        of("quick", "Created: Container created"),
        of("quick", "Started: Container started"),
        of("absent", "Failed: Error: exec: \"fly\": executable file not found in $PATH"),
    ];
    until_told(&cluster, &expected.each_ref().map(String::as_str));
}
