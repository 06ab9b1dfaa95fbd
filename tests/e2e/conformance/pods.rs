//! Pods as objects while they run: watched, changed, and deleted one by one and together.

use std::{
    io::{BufRead, BufReader},
    net::IpAddr,
    process::Stdio,
};

use super::list::Rows;
use crate::linux::{self, pod};

fn row(what: &str) -> String {
    format!("Pods should {what}")
}

#[test]
fn a_pod_is_watched_from_its_beginning_to_its_end() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("pods::a_pod_is_watched_from_its_beginning_to_its_end");
    let labelled = |label: &str| cluster.kubectl(&["get", "pods", "-o", "name", "-l", label]);
    let template = "jsonpath={.type} {.object.status.phase} {.object.metadata.deletionTimestamp}{\"\\n\"}";
    let mut watching = cluster
        .kubectl_command(&[
            "get",
            "pods",
            "-l",
            "time=1",
            "--watch",
            "--output-watch-events",
            "--request-timeout=60s",
            "-o",
            template,
        ])
        .stdout(Stdio::piped())
        .spawn()
        .expect("kubectl runs");
    let lines = BufReader::new(watching.stdout.take().expect("piped")).lines().map_while(Result::ok);

    let manifest = pod("p", &image, "Always", "exec sleep 100000", "");
    cluster.apply(&manifest.replace("{name: p}", "{name: p, labels: {time: '1'}}"));
    let created = labelled("time=1");
    cluster.wait_for("condition=Ready", "pod/p");
    let host = cluster.field("pod/p", ".status.hostIP");
    rows.show(&row("get a host IP"), host.parse::<IpAddr>().is_ok().to_string(), "true");

    cluster.kubectl(&["delete", "pod", "p", "--timeout=60s"]);
    let events: Vec<String> = lines.take_while(|line| !line.starts_with("DELETED")).collect();
    watching.kill().expect("killed");
    watching.wait().expect("reaped");
    let seen = |begins: &str, ends: &str| events.iter().any(|event| event.starts_with(begins) && event.ends_with(ends));
    let found =
        [created, seen("ADDED ", "").to_string(), seen("MODIFIED Running ", "Z").to_string(), labelled("time=1")];
    rows.show(&row("be submitted and removed"), found.join(" "), "pod/p\n true true ");
    rows.end();
}

#[test]
fn pods_that_run_are_changed_and_deleted_together() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut rows = Rows::of("pods::pods_that_run_are_changed_and_deleted_together");
    let names = ["one", "two", "three"];
    for name in names {
        let manifest = pod(name, &image, "Always", "exec sleep 100000", "");
        cluster
            .apply(&manifest.replace(&format!("{{name: {name}}}"), &format!("{{name: {name}, labels: {{a: set}}}}")));
    }
    for name in names {
        cluster.wait_for("condition=Ready", &format!("pod/{name}"));
    }

    cluster.kubectl(&["label", "--overwrite", "pod/one", "a=other"]);
    let found = cluster.kubectl(&["get", "pods", "-o", "name", "-l", "a=other"]);
    rows.show(&row("be updated"), found, "pod/one\n");

    cluster.kubectl(&["patch", "pod/one", "-p", r#"{"spec": {"activeDeadlineSeconds": 1}}"#]);
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/one");
    let reason = cluster.field("pod/one", ".status.reason");
    rows.show(&row("allow activeDeadlineSeconds to be updated"), reason, "DeadlineExceeded");

    let patch = r#"{"metadata": {"annotations": {"a": "b"}}, "status": {"message": "Patched", "reason": "Test"}}"#;
    let fields = "jsonpath={.status.message} {.status.reason}";
    let patched =
        cluster.kubectl(&["patch", "pod/two", "--subresource=status", "--type=merge", "-p", patch, "-o", fields]);
    rows.show(&row("patch a pod status"), patched, "Patched Test");

    // Another image, and a status that says something else for a moment.
    let other = format!(
        "{{\"spec\": {{\"containers\": [{{\"name\": \"c\", \"image\": \"{}\"}}]}}}}",
        image.replace(":v1", ":echo")
    );
    cluster.kubectl(&["patch", "pod/three", "-p", &other]);
    cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/three");
    cluster.wait_for("condition=Ready", "pod/three");
    let unready = r#"{"status": {"conditions": [{"type": "Ready", "status": "False"}]}}"#;
    let condition = r#"jsonpath={.status.conditions[?(@.type=="Ready")].status}"#;
    let answer = cluster.kubectl(&["patch", "pod/three", "--subresource=status", "-p", unready, "-o", condition]);
    let collection = "/api/v1/namespaces/default/pods?labelSelector=a%3Dset";
    cluster.kubectl(&["delete", "--raw", collection]);
    for name in ["two", "three"] {
        cluster.wait_for("delete", &format!("pod/{name}"));
    }
    let left = cluster.kubectl(&["get", "pods", "-o", "name"]);
    rows.show(&row("run through the lifecycle of Pods and PodStatus"), answer, "False");
    rows.show(&row("delete a collection of pods"), left, "pod/one\n");
    rows.end();
}
