//! Objects whose numbers or references ask for far more than a host has, and the way back in if one stops the server.

use std::fs;

use serde_json::{Value, json};

use crate::{cluster::Cluster, manifest::Pod};

fn pod_count(cluster: &Cluster, app: &str) -> usize {
    cluster.kubectl(&["get", "pods", "--selector", &format!("app={app}"), "--output=name"]).lines().count()
}

#[test]
fn workloads_of_any_size_have_a_limited_number_of_pending_pods() {
    let cluster = Cluster::server();
    // Ten Pods of this size are allowed.
    let container = json!({"name": "c", "image": "absent.test/a", "args": ["a".repeat(400_000)]});
    let workload = |api_version: &str, kind: &str, restart_policy: &str, mut spec: Value| {
        let labels = json!({"app": kind});
        spec["template"] = json!({"metadata": {"labels": labels}, "spec": {"restartPolicy": restart_policy, "containers": [container]}});
        if kind != "Job" {
            spec["selector"] = json!({"matchLabels": labels});
        }
        let object =
            json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": kind.to_lowercase()}, "spec": spec});
        cluster.kubectl_with(&["create", "--validate=false", "--filename=-"], &object.to_string());
    };

    workload("apps/v1", "ReplicaSet", "Always", json!({"replicas": i32::MAX}));
    workload("apps/v1", "StatefulSet", "Always", json!({"replicas": i32::MAX, "podManagementPolicy": "Parallel"}));
    workload("batch/v1", "Job", "Never", json!({"parallelism": i32::MAX}));

    for (kind, field) in [("ReplicaSet", "replicas"), ("StatefulSet", "replicas"), ("Job", "active")] {
        let object = format!("{0}/{0}", kind.to_lowercase());
        cluster.wait_for(&format!("jsonpath={{.status.{field}}}=10"), &object);
        assert_eq!(pod_count(&cluster, kind), 10, "{kind}");
    }

    cluster.kubectl(&["scale", "statefulset/statefulset", "--replicas=2"]);
    cluster.wait_for("jsonpath={.status.replicas}=2", "statefulset/statefulset");
}

#[test]
fn variables_that_double_each_other_fail_only_their_pod() {
    let cluster = Cluster::up();
    cluster.import("probe.wasm", "coracle.local/probe:v1");
    let variable = |number: usize| match number {
        0 => json!({"name": "V0", "value": "x"}),
        _ => json!({"name": format!("V{number}"), "value": format!("$(V{})", number - 1).repeat(2)}),
    };
    let variables = |count| format!("env: {}", (0..count).map(variable).collect::<Value>());
    cluster.apply(&Pod::probe("variables", &[]).container(variables(64)));
    cluster.apply(&Pod::probe("arguments", &[&"$(V19)".repeat(20_000)]).container(variables(20)));

    for pod in ["pod/variables", "pod/arguments"] {
        let waiting = ".status.containerStatuses[0].state.waiting";
        cluster.wait_for(&format!("jsonpath={{{waiting}.reason}}=CreateContainerConfigError"), pod);
        let message = cluster.field(pod, &format!("{waiting}.message"));
        assert!(message.contains("exceed 8388608 bytes"), "{message}");
    }
}

#[test]
fn server_that_keeps_crashing_names_the_option_that_starts_only_the_api() {
    let mut cluster = Cluster::up();
    let names_option = |cluster: &Cluster| {
        fs::read_to_string(cluster.data().join("coracle.log")).expect("a log").contains("with --api-only")
    };
    for _ in 0..3 {
        cluster.kill();
        cluster.start();
        assert!(!names_option(&cluster));
    }

    cluster.kill();
    cluster.add_arguments(&["--api-only"]);
    cluster.start_until("Coracle serves");
    assert!(names_option(&cluster));
    for name in ["kept", "harmful"] {
        cluster.kubectl(&["create", "deployment", name, "--image=absent.test/a", "--replicas=0"]);
    }
    cluster.kubectl(&["delete", "deployment/harmful"]);
    assert_eq!(cluster.kubectl(&["get", "replicasets", "--output=name"]), "");

    cluster.stop();
    cluster.clear_arguments();
    cluster.start();
    cluster.wait_for("jsonpath={.status.observedGeneration}=1", "deployment/kept");
}
