//! Init containers run in order, before the app containers.

use super::checklist::Checklist;
use crate::{cluster::Cluster, linux};

/// Creates a Pod whose containers record their start order, and returns `pod/NAME`.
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
fn app_containers_start_after_init_containers_succeed() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("init_containers::app_containers_start_after_init_containers_succeed");
    let running = apply(&cluster, &image, "Always", "true", "sleep 100000");
    let completed = apply(&cluster, &image, "Never", "true", "cat /order/all");
    let failed = apply(&cluster, &image, "Never", "false", "true");
    let retrying = apply(&cluster, &image, "Always", "false", "true");
    let initialized = |pod: &str| cluster.field(pod, r#".status.conditions[?(@.type=="Initialized")].status"#);

    let waiting = |pod: &str| {
        let reason = "state.waiting.reason";
        let fields =
            [format!(".status.initContainerStatuses[1].{reason}"), format!(".status.containerStatuses[0].{reason}")];
        fields.map(|field| cluster.field(pod, &field)).join(" ")
    };

    cluster.wait_for("condition=Ready", &running);
    let case = |what: &str| format!("InitContainer should {what}");
    let order = cluster.kubectl(&["exec", &running, "-c", "three", "--", "cat", "/order/all"]);
    checklist.record(
        &case("invoke init containers on a RestartAlways pod"),
        order + &initialized(&running),
        "one\ntwo\nthree\nTrue",
    );

    cluster.wait_for("jsonpath={.status.phase}=Succeeded", &completed);
    let order = cluster.kubectl(&["logs", &completed, "-c", "three"]);
    checklist.record(
        &case("invoke init containers on a RestartNever pod"),
        order + &initialized(&completed),
        "one\ntwo\nthree\nTrue",
    );

    cluster.wait_for("jsonpath={.status.phase}=Failed", &failed);
    let actual = format!("{} {}", initialized(&failed), waiting(&failed));
    let fails = case("not start app containers and fail the pod if init containers fail on a RestartNever pod");
    checklist.record(&fails, actual, "False PodInitializing PodInitializing");

    cluster.wait_for("jsonpath={.status.initContainerStatuses[0].restartCount}=2", &retrying);
    let actual =
        format!("{} {} {}", cluster.field(&retrying, ".status.phase"), initialized(&retrying), waiting(&retrying));
    let fails = case("not start app containers if init containers fail on a RestartAlways pod");
    checklist.record(&fails, actual, "Pending False PodInitializing PodInitializing");
    checklist.finish();
}
