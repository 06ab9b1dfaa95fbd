//! Container termination: messages, reasons and restart policies.

use super::checklist::Checklist;
use crate::{linux, manifest::Pod};

#[test]
fn terminated_container_reports_message_reason_and_logs() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("termination::terminated_container_reports_message_reason_and_logs");
    let message = "Container Runtime blackbox test on terminated container should report termination message";
    let to_logs = "terminationMessagePolicy: FallbackToLogsOnError";
    let containers = [
        (
            format!("{message} if TerminationMessagePath is set as non-root user and at a non-default path"),
            "printf DONE > /dev/own-log",
            "terminationMessagePath: /dev/own-log, securityContext: {runAsUser: 10000}",
            "Completed DONE",
        ),
        (
            format!("{message} from log output if TerminationMessagePolicy FallbackToLogsOnError is set"),
            "printf DONE; exit 1",
            to_logs,
            "Error DONE",
        ),
        (
            format!("{message} as empty when pod succeeds and TerminationMessagePolicy FallbackToLogsOnError is set"),
            "printf DONE",
            to_logs,
            "Completed ",
        ),
        (
            format!("{message} from file when pod succeeds and TerminationMessagePolicy FallbackToLogsOnError is set"),
            "printf OK > /dev/termination-log; echo DONE",
            to_logs,
            "Completed OK",
        ),
        (
            "Kubelet when scheduling a busybox command that always fails in a pod should have an terminated reason"
                .to_owned(),
            "exec false",
            "",
            "Error ",
        ),
    ];
    let mut ends = Pod::shell("ends", &image, "Never", "echo out; echo err >&2");
    for (index, (_, script, fields, _)) in containers.iter().enumerate() {
        ends = ends.add_container(&format!("c{index}"), &image, format!("command: [sh, -c, '{script}'], {fields}"));
    }
    cluster.apply(&ends);
    cluster.wait_for("jsonpath={.status.phase}=Failed", "pod/ends");

    for (index, (case, _, _, expected)) in containers.iter().enumerate() {
        let state = format!(r#"{{.status.containerStatuses[?(@.name=="c{index}")].state.terminated"#);
        let actual =
            cluster.kubectl(&["get", "pod/ends", "-o", &format!("jsonpath={state}.reason}} {state}.message}}")]);
        checklist.record(case, actual, expected);
    }

    let logs = cluster.kubectl(&["logs", "ends", "-c", "c"]);
    let case = "Kubelet when scheduling a busybox command in a pod should print the output to logs";
    checklist.record(case, format!("{} {}", logs.contains("out\n"), logs.contains("err\n")), "true true");

    let case = "Kubelet when scheduling a busybox command that always fails in a pod should be possible to delete";
    cluster.kubectl(&["delete", "pod", "ends", "--timeout=60s"]);
    checklist.record(case, cluster.kubectl(&["get", "pods", "-o", "name"]), "");
    checklist.finish();
}

#[test]
fn restart_policy_controls_restarts() {
    test_support::require_root!();
    let (cluster, image) = linux::cluster();
    let mut checklist = Checklist::for_test("termination::restart_policy_controls_restarts");

    // Fails on the first run, succeeds on the second and keeps running on the third.
    let script =
        "echo x >> /runs/count; case $(wc -l < /runs/count) in 1) exit 1;; 2) exit 0;; esac; exec sleep 100000";

    let policies =
        [("Always", "Running", "2 true"), ("OnFailure", "Succeeded", "1 false"), ("Never", "Failed", "0 false")];
    for (policy, ..) in policies {
        cluster.apply(&Pod::shell(&policy.to_lowercase(), &image, policy, script).volume_at(
            "runs",
            "/runs",
            "emptyDir: {}",
        ));
    }

    for (policy, phase, expected) in policies {
        let object = format!("pod/{}", policy.to_lowercase());
        if policy == "Always" {
            // The phase is already Running before the final restart.
            cluster.wait_for("jsonpath={.status.containerStatuses[0].restartCount}=2", &object);
            cluster.wait_for("condition=Ready", &object);
        }

        cluster.wait_for(&format!("jsonpath={{.status.phase}}={phase}"), &object);
        let status = ".status.containerStatuses[0]";
        let actual =
            ["restartCount", "ready"].map(|field| cluster.field(&object, &format!("{status}.{field}"))).join(" ");
        let case =
            "Container Runtime blackbox test when starting a container that exits should run with the expected status";
        checklist.record(case, actual, expected);
    }

    checklist.finish();
}
