//! Updates to running Pods: ephemeral containers, image changes and in-place resize.

use crate::{
    cluster::Cluster,
    linux::{self, wait_for_cleanup},
    manifest::Pod,
};

/// JSONPath of the first container's status.
const STATUS: &str = ".status.containerStatuses[0]";

/// Returns the JSONPath of an ephemeral container's state. It selects by name because `kubectl wait` fails on an index
/// that does not exist yet.
pub fn ephemeral_state(name: &str) -> String {
    format!(r#".status.ephemeralContainerStatuses[?(@.name=="{name}")].state"#)
}

/// Returns the cgroup memory limit, in bytes, of a container of the Pod `p`.
fn memory_limit(cluster: &Cluster, container: &str) -> String {
    let limit = "cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null || true";
    cluster.kubectl(&["exec", "p", "-c", container, "--", "sh", "-c", limit]).trim().to_owned()
}

#[test]
fn running_pod_supports_debug_resize_and_image_update() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let limits = "resources: {requests: {cpu: 50m, memory: 32Mi}, limits: {cpu: 100m, memory: 64Mi}}";
    cluster.apply(&Pod::shell("p", &image, "Never", "exec sleep 100000").container(limits));
    cluster.wait_for("condition=Ready", "pod/p");

    let script = "tr '\\0' ' ' < /proc/1/cmdline";
    let options = ["--profile=general", "--image", &image, "--container"];
    let debug = |name, extra: &[&str]| {
        cluster.kubectl(&[["debug", "p"].as_slice(), &options, &[name], extra, &["--", "sh", "-c", script]].concat());
        cluster.wait_for(&format!("jsonpath={{{}.terminated.exitCode}}=0", ephemeral_state(name)), "pod/p");
        cluster.kubectl(&["logs", "p", "-c", name])
    };
    assert_eq!(debug("beside", &["--target=c"]).trim(), "sleep 100000", "it must share the target's PID namespace");
    assert_ne!(debug("alone", &[]).trim(), "sleep 100000", "it must have its own PID namespace");

    let resize = |cpu: &str, memory: &str| {
        let resources = format!(r#"{{"requests":{{"cpu":"{cpu}"}},"limits":{{"cpu":"{cpu}","memory":"{memory}"}}}}"#);
        let patch = format!(r#"{{"spec":{{"containers":[{{"name":"c","resources":{resources}}}]}}}}"#);
        let output = cluster.try_kubectl(&["patch", "pod", "p", "--subresource=resize", "--patch", &patch]);
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
    };
    assert_eq!(resize("200m", "96Mi"), Ok(()));
    cluster.wait_for(&format!("jsonpath={{{STATUS}.resources.limits.memory}}=96Mi"), "pod/p");
    assert_eq!(memory_limit(&cluster, "c"), (96 << 20).to_string());

    let error = resize("1000", "96Mi").expect_err("no node has 1000 CPUs");
    assert!(error.contains("node didn't have enough allocatable resources: cpu"), "{error}");

    assert_eq!(resize("100m", "96Mi"), Ok(()));
    cluster.wait_for(&format!("jsonpath={{{STATUS}.resources.limits.cpu}}=100m"), "pod/p");
    cluster.wait_for_events(&["ResizeCompleted: Pod resize completed: {"]);
    assert_eq!(cluster.field("pod/p", &format!("{STATUS}.restartCount")), "0");

    // An image change restarts the container despite `restartPolicy: Never`.
    let by_digest = cluster.field("pod/p", &format!("{STATUS}.imageID"));
    cluster.kubectl(&["set", "image", "pod/p", &format!("c={by_digest}")]);
    cluster.wait_for(&format!("jsonpath={{{STATUS}.restartCount}}=1"), "pod/p");
    cluster.wait_for("condition=Ready", "pod/p");
    cluster.kubectl(&["delete", "pod", "p", "--timeout=60s"]);
    wait_for_cleanup(&cluster);
}

#[test]
fn resized_pod_keeps_its_limit_when_the_node_restarts() {
    test_support::require_root!();
    let (mut cluster, image) = linux::cluster();
    cluster.apply(
        &Pod::shell("p", &image, "Always", "exec sleep 100000").container("resources: {limits: {memory: 32Mi}}"),
    );
    cluster.wait_for("condition=Ready", "pod/p");
    let patch = r#"{"spec":{"containers":[{"name":"c","resources":{"limits":{"memory":"128Mi"}}}]}}"#;
    cluster.kubectl(&["patch", "pod", "p", "--subresource=resize", "--patch", patch]);
    cluster.wait_for(&format!("jsonpath={{{STATUS}.resources.limits.memory}}=128Mi"), "pod/p");

    cluster.stop();
    cluster.start();
    cluster.wait_for(&format!("jsonpath={{{STATUS}.restartCount}}=1"), "pod/p");
    cluster.wait_for("condition=Ready", "pod/p");

    // The container cannot see the Pod's cgroup, so it allocates more than the original limit.
    cluster.kubectl(&["exec", "p", "--", "busybox", "dd", "if=/dev/zero", "of=/dev/null", "bs=64M", "count=1"]);
}

#[test]
fn running_init_container_is_resized() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let init = format!(
        "initContainers: [{{name: i, image: '{image}', command: [sleep, '100000'], \
         securityContext: {{runAsUser: 7, runAsGroup: 8}}, resources: {{limits: {{memory: 64Mi}}}}}}]"
    );
    cluster.apply(&Pod::shell("p", &image, "Never", "true").spec(init));
    let status = ".status.initContainerStatuses[0]";
    cluster.wait_for(&format!("jsonpath={{{status}.started}}=true"), "pod/p");
    assert_eq!(["uid", "gid"].map(|id| cluster.field("pod/p", &format!("{status}.user.linux.{id}"))), ["7", "8"]);

    let patch = r#"{"spec":{"initContainers":[{"name":"i","resources":{"limits":{"memory":"96Mi"}}}]}}"#;
    cluster.kubectl(&["patch", "pod", "p", "--subresource=resize", "--patch", patch]);
    cluster.wait_for(&format!("jsonpath={{{status}.resources.limits.memory}}=96Mi"), "pod/p");
    assert_eq!(memory_limit(&cluster, "i"), (96 << 20).to_string());
    cluster.wait_for_events(&["ResizeCompleted: Pod resize completed: {\"initContainers\""]);
}

#[test]
fn pod_level_resources_are_enforced_and_resized() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let pod_resources = "resources: {requests: {cpu: 50m}, limits: {cpu: 100m, memory: 64Mi}}";
    cluster.apply(&Pod::shell("p", &image, "Never", "exec sleep 100000").spec(pod_resources));
    cluster.wait_for("condition=Ready", "pod/p");
    assert_eq!(cluster.field("pod/p", ".status.resources.limits.memory"), "64Mi");

    let patch = r#"{"spec":{"resources":{"limits":{"cpu":"200m","memory":"96Mi"}}}}"#;
    cluster.kubectl(&["patch", "pod", "p", "--subresource=resize", "--patch", patch]);
    cluster.wait_for("jsonpath={.status.resources.limits.memory}=96Mi", "pod/p");
    // The container has no limit of its own and inherits the Pod's.
    assert_eq!(memory_limit(&cluster, "c"), (96 << 20).to_string());
    cluster.wait_for_events(&["ResizeCompleted: Pod resize completed: {"]);
    assert_eq!(cluster.field("pod/p", &format!("{STATUS}.restartCount")), "0");
}

#[test]
fn wasm_pod_supports_wasm_ephemeral_containers_and_resize() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    cluster.import("probe-http.wasm", "coracle.local/probe-http:v1");
    cluster.apply(
        &Pod::http("p")
            .container("resources: {limits: {memory: 64Mi}}")
            .container("livenessProbe: {httpGet: {port: 8080, path: /status/302}, periodSeconds: 1}")
            .container("readinessProbe: {grpc: {port: 8081}, periodSeconds: 1, failureThreshold: 1}"),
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
    cluster.wait_for_events(&[
        "Failed: Error: cannot add a Linux container to the Pod",
        "ProbeWarning: Liveness probe warning: Probe terminated redirects, Response body: as told",
        "Unhealthy: Readiness probe failed: timeout: failed to connect service",
    ]);
}

#[test]
fn short_lived_containers_still_emit_start_events() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let quick = Pod::shell("quick", &image, "Never", "true");
    cluster.apply(&format!("{quick}---\n{}", Pod::command("absent", &image, "Never", &["fly"])));

    let pod_event = |pod: &str, event: &str| format!("{pod} {event}");
    let expected = [
        pod_event("quick", "Pulled: "),
        pod_event("quick", "Created: Container created"),
        pod_event("quick", "Started: Container started"),
        pod_event("absent", "Failed: Error: exec: \"fly\": executable file not found in $PATH"),
    ];
    cluster.wait_for_events(&expected.each_ref().map(String::as_str));
}
