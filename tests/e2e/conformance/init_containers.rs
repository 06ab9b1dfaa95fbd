//! Init containers: one after the other, and before all else.

use super::list::Rows;
use crate::{cluster::Cluster, linux};

/// A Pod whose containers write down in which order they begin.
fn apply(cluster: &Cluster, image: &str, policy: &str, first: &str, last: &str) -> String {
    let name = format!("{}-{first}", policy.to_lowercase());
    let container = |name: &str, then: &str| {
        format!(
            "  - {{name: {name}, image: '{image}', command: [sh, -c, 'echo {name} >> /order/all; exec {then}'], \
             volumeMounts: [{{name: order, mountPath: /order}}]}}\n"
        )
    };
    cluster.apply(&format!(
        "apiVersion: v1\nkind: Pod\nmetadata: {{name: {name}}}\nspec:\n  restartPolicy: {policy}\n  \
         terminationGracePeriodSeconds: 1\n  volumes: [{{name: order, emptyDir: {{}}}}]\n  initContainers:\n{}{}  \
         containers:\n{}",
        container("one", first),
        container("two", "true"),
        container("three", last),
    ));
    format!("pod/{name}")
}

#[test]
fn all_begins_after_the_init_containers_have_succeeded() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("init_containers::all_begins_after_the_init_containers_have_succeeded");
    let stays = apply(&cluster, &image, "Always", "true", "sleep 100000");
    let ends = apply(&cluster, &image, "Never", "true", "cat /order/all");
    let refused = apply(&cluster, &image, "Never", "false", "true");
    let tries = apply(&cluster, &image, "Always", "false", "true");
    let initialized = |pod: &str| cluster.field(pod, r#".status.conditions[?(@.type=="Initialized")].status"#);
    let waiting = |pod: &str| {
        let reason = "state.waiting.reason";
        let fields =
            [format!(".status.initContainerStatuses[1].{reason}"), format!(".status.containerStatuses[0].{reason}")];
        fields.map(|field| cluster.field(pod, &field)).join(" ")
    };

    cluster.wait_for("condition=Ready", &stays);
    let row = |what: &str| format!("InitContainer should {what}");
    let order = cluster.kubectl(&["exec", &stays, "-c", "three", "--", "cat", "/order/all"]);
    rows.show(
        &row("invoke init containers on a RestartAlways pod"),
        order + &initialized(&stays),
        "one\ntwo\nthree\nTrue",
    );

    cluster.wait_for("jsonpath={.status.phase}=Succeeded", &ends);
    let order = cluster.kubectl(&["logs", &ends, "-c", "three"]);
    rows.show(
        &row("invoke init containers on a RestartNever pod"),
        order + &initialized(&ends),
        "one\ntwo\nthree\nTrue",
    );

    cluster.wait_for("jsonpath={.status.phase}=Failed", &refused);
    let found = format!("{} {}", initialized(&refused), waiting(&refused));
    let fails = row("not start app containers and fail the pod if init containers fail on a RestartNever pod");
    rows.show(&fails, found, "False PodInitializing PodInitializing");

    cluster.wait_for("jsonpath={.status.initContainerStatuses[0].restartCount}=2", &tries);
    let found = format!("{} {} {}", cluster.field(&tries, ".status.phase"), initialized(&tries), waiting(&tries));
    let fails = row("not start app containers if init containers fail on a RestartAlways pod");
    rows.show(&fails, found, "Pending False PodInitializing PodInitializing");
    rows.end();
}
