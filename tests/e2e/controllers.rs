//! Controllers in situations where no Pod event prompts them. There is no node, so Pods stay pending.

use serde_json::{Value, json};

use crate::cluster::Cluster;

fn server() -> Cluster {
    let cluster = Cluster::server();
    cluster.wait_for("create", "serviceaccount/default");
    cluster
}

fn template(app: &str, restart_policy: &str) -> Value {
    json!({"metadata": {"labels": {"app": app}},
        "spec": {"restartPolicy": restart_policy, "containers": [{"name": "c", "image": "coracle.local/none:v1"}]}})
}

/// Forbids new Pods.
fn exhaust_quota(cluster: &Cluster) {
    cluster.kubectl(&["create", "quota", "pods", "--hard=pods=0"]);
    cluster.wait_for("jsonpath={.status.hard.pods}=0", "resourcequota/pods");
}

#[test]
fn cron_job_recovers_a_job_that_the_previous_leader_did_not_record() {
    let cluster = server();
    let job_spec = json!({"template": template("cron", "Never")});
    let spec = json!({"schedule": "0 0 1 1 *", "suspend": true, "jobTemplate": {"spec": job_spec}});
    cluster.apply(
        &json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "c"}, "spec": spec}).to_string(),
    );

    let (name, scheduled) = ("c-28401120", "2024-01-01T00:00:00Z");
    let uid = cluster.field("cronjob/c", ".metadata.uid");
    let metadata = json!({
        "name": name,
        "annotations": {"batch.kubernetes.io/cronjob-scheduled-timestamp": scheduled},
        "ownerReferences": [{"apiVersion": "batch/v1", "kind": "CronJob", "name": "c", "uid": uid, "controller": true}],
    });
    cluster
        .apply(&json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": job_spec}).to_string());

    cluster.wait_for(&format!("jsonpath={{.status.active[0].name}}={name}"), "cronjob/c");
    assert_eq!(cluster.field("cronjob/c", ".status.lastScheduleTime"), scheduled);
}

#[test]
fn stateful_set_deletes_the_pvcs_of_missing_and_terminating_pods_when_scaled_down() {
    let cluster = server();
    let claim = |name: &str| {
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}})
    };
    cluster.apply(&claim("data-s-3").to_string());
    let spec = json!({
        "replicas": 3, "podManagementPolicy": "Parallel", "selector": {"matchLabels": {"app": "s"}},
        "template": template("s", "Always"), "volumeClaimTemplates": [claim("data")],
        "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete"},
    });
    cluster.apply(
        &json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "s"}, "spec": spec}).to_string(),
    );
    cluster.wait_for("jsonpath={.status.replicas}=3", "statefulset/s");

    let annotation = r".metadata.annotations.coracle\.dev/delete-when-scaled";
    cluster.wait_for(&format!("jsonpath={{{annotation}}}"), "pvc/data-s-2");
    let mut copy = claim("data-s-4");
    copy["metadata"]["annotations"] =
        json!({"coracle.dev/delete-when-scaled": cluster.field("pvc/data-s-2", annotation)});
    cluster.apply(&copy.to_string());

    exhaust_quota(&cluster);
    cluster.kubectl(&["patch", "pod", "s-1", "-p", r#"{"metadata":{"finalizers":["example.com/hold"]}}"#]);
    cluster.kubectl(&["delete", "pod", "s-1", "s-2", "--wait=false"]);
    cluster.wait_for("jsonpath={.status.replicas}=2", "statefulset/s");

    cluster.kubectl(&["scale", "statefulset/s", "--replicas=1"]);
    cluster.wait_for("delete", "pvc/data-s-2");
    cluster.wait_for("jsonpath={.metadata.ownerReferences[0].name}=s-1", "pvc/data-s-1");
    cluster.kubectl(&["patch", "pod", "s-1", "-p", r#"{"metadata":{"finalizers":null}}"#]);
    cluster.wait_for("delete", "pvc/data-s-1");

    let remaining = cluster.kubectl(&["get", "pvc", "-o", "jsonpath={.items[*].metadata.name}"]);
    assert_eq!(remaining, "data-s-0 data-s-3 data-s-4", "a PVC that the StatefulSet never used must remain");
}

#[test]
fn disruption_budget_follows_replica_changes_that_create_no_pods() {
    let cluster = server();
    let kinds = ["Deployment", "ReplicaSet", "StatefulSet"];
    for (kind, name) in kinds.map(|kind| (kind, kind.to_lowercase())) {
        let selector = json!({"matchLabels": {"app": name}});
        let spec = json!({"replicas": 1, "selector": selector, "template": template(&name, "Always")});
        cluster.apply(
            &json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}).to_string(),
        );
        cluster.kubectl(&["create", "pdb", &name, &format!("--selector=app={name}"), "--max-unavailable=1"]);
        cluster.wait_for("jsonpath={.status.expectedPods}=1", &format!("pdb/{name}"));
    }

    exhaust_quota(&cluster);
    for name in kinds.map(str::to_lowercase) {
        cluster.kubectl(&["scale", &name, &name, "--replicas=5"]);
        cluster.wait_for("jsonpath={.status.expectedPods}=5", &format!("pdb/{name}"));
    }
}
