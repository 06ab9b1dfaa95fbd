//! The `RestartAllContainers` action of `restartPolicyRules`. These tests require root.

use serde_json::json;

use crate::linux;

#[test]
fn matching_exit_restarts_all_containers_in_place() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let container = |name: &str, script: &str| {
        let script = format!("cd /data; echo {name} >> starts; {script}");
        json!({"name": name, "image": image, "command": ["sh", "-c", script], "volumeMounts": [{"name": "d", "mountPath": "/data"}]})
    };

    let mut trigger = container("trigger", "until rm exit; do sleep 0.05; done 2> /dev/null; exit $(cat code)");
    trigger["restartPolicy"] = json!("Never");
    trigger["restartPolicyRules"] =
        json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [42]}}]);
    let spec = json!({
        "restartPolicy": "Never", "terminationGracePeriodSeconds": 600, "volumes": [{"name": "d", "emptyDir": {}}],
        "initContainers": [container("init", "while [ -e hold ]; do sleep 0.05; done")],
        "containers": [trigger, container("worker", "until [ -e done ]; do sleep 0.05; done")],
    });
    cluster.apply(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p"}, "spec": spec}).to_string());

    // The command may be killed with its container, so its exit status means nothing.
    let run = |script: &str| cluster.try_kubectl(&["exec", "p", "-c", "worker", "--", "sh", "-c", script]).stdout;
    let wait_for_starts = |expected: &str| {
        cluster.wait_for("condition=Ready", "pod/p");
        cluster.poll(|| {
            let starts = String::from_utf8_lossy(&run("sed 's/^[tw].*/main/' /data/starts | xargs")).into_owned();
            if starts.trim() == expected { Ok(()) } else { Err(starts) }
        });
    };
    wait_for_starts("init main main");
    let ip = cluster.field("pod/p", ".status.podIP");

    run("echo 42 > /data/code; touch /data/hold /data/exit");
    cluster.wait_for("jsonpath={.status.initContainerStatuses[0].state.running.startedAt}", "pod/p");
    let status = cluster.field("pod/p", ".status.containerStatuses[*].state.waiting.reason");
    assert_eq!(status, "RestartingAllContainers RestartingAllContainers");

    cluster.try_kubectl(&["exec", "p", "-c", "init", "--", "rm", "/data/hold"]);
    wait_for_starts("init main main init main main");
    for index in 0..2 {
        cluster.wait_for(&format!("jsonpath={{.status.containerStatuses[{index}].restartCount}}=1"), "pod/p");
    }
    cluster.wait_for("condition=AllContainersRestarting=false", "pod/p");
    assert_eq!(cluster.field("pod/p", ".status.containerStatuses[*].lastState.terminated.exitCode"), "42 137");
    assert_eq!(cluster.field("pod/p", ".status.podIP"), ip);

    run("echo 0 > /data/code; touch /data/exit /data/done");
    cluster.wait_for("jsonpath={.status.phase}=Succeeded", "pod/p");
    assert_eq!(cluster.field("pod/p", ".status..restartCount"), "1 1 1");
}
