//! Ephemeral containers.

use super::checklist::Checklist;
use crate::{linux, manifest::Pod, pod_updates::ephemeral_state};

#[test]
fn ephemeral_containers_start_in_running_pod() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("ephemeral_containers::ephemeral_containers_start_in_running_pod");
    cluster.apply(&Pod::shell("p", &image, "Always", "exec sleep 100000"));
    cluster.wait_for("condition=Ready", "pod/p");

    let case = |what: &str| format!("Ephemeral Containers {what}");
    let image = format!("--image={image}");
    for (index, name, case) in [
        (0, "first", case("will start an ephemeral container in an existing pod")),
        (1, "second", case("should update the ephemeral containers in an existing pod")),
    ] {
        let script = format!("echo {name}; exec sleep 100000");
        cluster.kubectl(&["debug", "p", &image, "--container", name, "--", "sh", "-c", &script]);
        let started = format!("jsonpath={{{}.running.startedAt}}", ephemeral_state(name));
        cluster.wait_for(&started, "pod/p");
        let names = cluster.field("pod/p", ".spec.ephemeralContainers[*].name");
        let logs = cluster.kubectl(&["logs", "-f", "p", "-c", name, "--limit-bytes=5"]);
        checklist.record(
            &case,
            format!("{names}: {logs}"),
            format!("{}: {}", ["first", "first second"][index], &name[..5]),
        );
    }

    let restarts = cluster.field("pod/p", ".status.containerStatuses[0].restartCount");
    checklist.record(&case("will start an ephemeral container in an existing pod"), restarts, "0");
    checklist.finish();
}
