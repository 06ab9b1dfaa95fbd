//! API operations on running Pods: watch, update, delete and delete collection.

use std::net::IpAddr;

use super::checklist::Checklist;
use crate::{linux, manifest::Pod, process::StdoutLines};

fn case(what: &str) -> String {
    format!("Pods should {what}")
}

#[test]
fn watch_reports_pod_from_creation_to_deletion() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("pods::watch_reports_pod_from_creation_to_deletion");
    let labelled = |label: &str| cluster.kubectl(&["get", "pods", "-o", "name", "-l", label]);
    let template = "jsonpath={.type} {.object.status.phase} {.object.metadata.deletionTimestamp}{\"\\n\"}";
    let lines = StdoutLines::spawn(cluster.kubectl_command(&[
        "get",
        "pods",
        "-l",
        "time=1",
        "--watch",
        "--output-watch-events",
        "--request-timeout=60s",
        "-o",
        template,
    ]));

    cluster.apply(&Pod::shell("p", &image, "Always", "exec sleep 100000").metadata("labels: {time: '1'}"));
    let created = labelled("time=1");
    cluster.wait_for("condition=Ready", "pod/p");
    let host = cluster.field("pod/p", ".status.hostIP");
    checklist.record(&case("get a host IP"), host.parse::<IpAddr>().is_ok().to_string(), "true");

    cluster.kubectl(&["delete", "pod", "p", "--timeout=60s"]);
    let events: Vec<String> = lines.take_while(|line| !line.starts_with("DELETED")).collect();

    let seen =
        |prefix: &str, suffix: &str| events.iter().any(|event| event.starts_with(prefix) && event.ends_with(suffix));
    let actual =
        [created, seen("ADDED ", "").to_string(), seen("MODIFIED Running ", "Z").to_string(), labelled("time=1")];
    checklist.record(&case("be submitted and removed"), actual.join(" "), "pod/p\n true true ");
    checklist.finish();
}

#[test]
fn running_pods_are_updated_and_deleted_as_a_collection() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("pods::running_pods_are_updated_and_deleted_as_a_collection");
    let names = ["one", "two", "three"];
    for name in names {
        cluster.apply(&Pod::shell(name, &image, "Always", "exec sleep 100000").metadata("labels: {a: set}"));
    }

    for name in names {
        cluster.wait_for("condition=Ready", &format!("pod/{name}"));
    }

    cluster.kubectl(&["label", "--overwrite", "pod/one", "a=other"]);
    let actual = cluster.kubectl(&["get", "pods", "-o", "name", "-l", "a=other"]);
    checklist.record(&case("be updated"), actual, "pod/one\n");

    cluster.kubectl(&["patch", "pod/one", "-p", r#"{"spec": {"activeDeadlineSeconds": 1}}"#]);
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/one");
    let reason = cluster.field("pod/one", ".status.reason");
    checklist.record(&case("allow activeDeadlineSeconds to be updated"), reason, "DeadlineExceeded");

    let patch = r#"{"metadata": {"annotations": {"a": "b"}}, "status": {"message": "Patched", "reason": "Test"}}"#;
    let fields = "jsonpath={.status.message} {.status.reason}";
    let patched =
        cluster.kubectl(&["patch", "pod/two", "--subresource=status", "--type=merge", "-p", patch, "-o", fields]);
    checklist.record(&case("patch a pod status"), patched, "Patched Test");

    // Change the image, then overwrite the Ready condition, which the kubelet later restores.
    let other = format!(
        "{{\"spec\": {{\"containers\": [{{\"name\": \"c\", \"image\": \"{}\"}}]}}}}",
        image.replace(":v1", ":echo")
    );
    cluster.kubectl(&["patch", "pod/three", "-p", &other]);
    cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=1", "pod/three");
    cluster.wait_for("condition=Ready", "pod/three");

    let unready = r#"{"status": {"conditions": [{"type": "Ready", "status": "False"}]}}"#;
    let condition = r#"jsonpath={.status.conditions[?(@.type=="Ready")].status}"#;
    let response = cluster.kubectl(&["patch", "pod/three", "--subresource=status", "-p", unready, "-o", condition]);
    let collection = "/api/v1/namespaces/default/pods?labelSelector=a%3Dset";
    cluster.kubectl(&["delete", "--raw", collection]);
    for name in ["two", "three"] {
        cluster.wait_for("delete", &format!("pod/{name}"));
    }

    let left = cluster.kubectl(&["get", "pods", "-o", "name"]);
    checklist.record(&case("run through the lifecycle of Pods and PodStatus"), response, "False");
    checklist.record(&case("delete a collection of pods"), left, "pod/one\n");
    checklist.finish();
}
