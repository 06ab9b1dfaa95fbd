//! Containers that join a Pod which runs.

use super::list::Rows;
use crate::{
    changes::ephemeral_state,
    linux::{self, pod},
};

#[test]
fn containers_join_a_pod_that_runs() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("ephemeral_containers::containers_join_a_pod_that_runs");
    cluster.apply(&pod("p", &image, "Always", "exec sleep 100000", ""));
    cluster.wait_for("condition=Ready", "pod/p");
    let row = |what: &str| format!("Ephemeral Containers {what}");
    let image = format!("--image={image}");
    for (index, name, row) in [
        (0, "first", row("will start an ephemeral container in an existing pod")),
        (1, "second", row("should update the ephemeral containers in an existing pod")),
    ] {
        let script = format!("echo {name}; exec sleep 100000");
        cluster.kubectl(&["debug", "p", &image, "--container", name, "--", "sh", "-c", &script]);
        let started = format!("jsonpath={{{}.running.startedAt}}", ephemeral_state(name));
        cluster.wait_for(&started, "pod/p");
        let names = cluster.field("pod/p", ".spec.ephemeralContainers[*].name");
        let said = cluster.kubectl(&["logs", "-f", "p", "-c", name, "--limit-bytes=5"]);
        rows.show(&row, format!("{names}: {said}"), format!("{}: {}", ["first", "first second"][index], &name[..5]));
    }
    let restarts = cluster.field("pod/p", ".status.containerStatuses[0].restartCount");
    rows.show(&row("will start an ephemeral container in an existing pod"), restarts, "0");
    rows.end();
}
