//! Derives the name of a Pod's workload, under which its replicated SQLite databases, blobs, MQTT sessions and dead letters
//! are stored.
//!
//! A node may not read ReplicaSets or Jobs, so the owner of the Pod's controller is inferred from the controller's
//! name. The result selects persistent data: a change to these rules would give existing apps empty databases.
//!
//! If these rules would misname the workload of a Job, the Job controller names the owner of the data in the Job's Pods.

use cri::labels::{POD_DAEMON_NODE, POD_WORKLOAD};
use k8s_openapi::api::core::v1::Pod;
use kubelet_base::pod::PodExt;
use pod_annotations::{
    CRON_ON_EVERY_REPLICA, SQLITE,
    sqlite::{CLUSTER, cron_job_name},
};

const TEMPLATE_HASH_LABEL: &str = "pod-template-hash";

/// Returns the annotations that describe the workload to the runtime, which knows nothing of a Pod's owners.
pub(super) fn annotations(pod: &Pod) -> impl Iterator<Item = (String, String)> {
    let is_daemon = pod.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "DaemonSet");
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).filter(|_| is_daemon);
    let workload = (POD_WORKLOAD.to_owned(), name(pod).to_owned());
    let node = node.map(|node| (POD_DAEMON_NODE.to_owned(), node));
    let cron = cron_annotation(pod).filter(|_| is_daemon);
    [Some(workload), node, cron, sqlite_annotation(pod)].into_iter().flatten()
}

/// Returns the default with which a DaemonSet runs each cron tick on every node, unless the Pod has its own value.
fn cron_annotation(pod: &Pod) -> Option<(String, String)> {
    let key = CRON_ON_EVERY_REPLICA.key;
    let has_value = pod.metadata.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(key));
    (!has_value).then(|| (key.to_owned(), true.to_string()))
}

/// Returns the annotation that replaces `coracle.dev/sqlite: cluster`, which the runtime of 0.2.0 rejects.
fn sqlite_annotation(pod: &Pod) -> Option<(String, String)> {
    let value = pod.metadata.annotations.as_ref()?.get(SQLITE.key)?;
    (value == CLUSTER).then(|| (SQLITE.key.to_owned(), format!("{CLUSTER}:{}", name(pod))))
}

fn name(pod: &Pod) -> &str {
    let mut owners = pod.metadata.owner_references.iter().flatten();
    let Some(controller) = owners.find(|owner| owner.controller == Some(true)) else { return pod.name() };

    let parent = match controller.kind.as_str() {
        "ReplicaSet" => deployment_name(pod, &controller.name),
        "Job" => pod
            .metadata
            .creation_timestamp
            .as_ref()
            .and_then(|time| cron_job_name(&controller.name, time.0.as_second())),
        _ => None,
    };
    parent.unwrap_or(&controller.name)
}

/// A Deployment names its ReplicaSets `NAME-HASH`.
fn deployment_name<'a>(pod: &Pod, replica_set: &'a str) -> Option<&'a str> {
    let hash = pod.metadata.labels.as_ref()?.get(TEMPLATE_HASH_LABEL)?;
    replica_set.strip_suffix(hash.as_str())?.strip_suffix('-')
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(annotation: &str, owners: Value) -> Pod {
        let metadata = json!({
            "name": "pod",
            "creationTimestamp": "2026-01-01T00:00:00Z",
            "labels": {TEMPLATE_HASH_LABEL: "5d8f"},
            "annotations": {SQLITE.key: annotation},
            "ownerReferences": owners,
        });
        serde_json::from_value(json!({"metadata": metadata})).expect("a Pod")
    }

    fn owner(kind: &str, name: &str, is_controller: bool) -> Value {
        json!({"apiVersion": "v1", "kind": kind, "name": name, "uid": "1", "controller": is_controller})
    }

    fn rewritten(pod: &Pod) -> Option<String> {
        sqlite_annotation(pod).map(|(_, value)| value)
    }

    #[test]
    fn app_is_the_top_level_workload() {
        for (kind, controller, app) in [
            ("ReplicaSet", "web-shop-5d8f", "web-shop"),
            ("ReplicaSet", "web-shop", "web-shop"),
            ("Job", "nightly-report-29453760", "nightly-report"),
            ("StatefulSet", "db-5d8f", "db-5d8f"),
            ("DaemonSet", "agent", "agent"),
        ] {
            let pod = pod(CLUSTER, json!([owner("ConfigMap", "other", false), owner(kind, controller, true)]));
            assert_eq!(rewritten(&pod), Some(format!("cluster:{app}")), "{controller}");
        }
    }

    #[test]
    fn job_whose_suffix_is_not_a_scheduled_time_is_its_own_app() {
        for job in ["migrate", "migrate-2", "migrate-20260101", "migrate-87654321", "migrate-1767225600"] {
            let pod = pod(CLUSTER, json!([owner("Job", job, true)]));
            assert_eq!(rewritten(&pod), Some(format!("cluster:{job}")));
        }
    }

    #[test]
    fn pod_without_a_controller_is_its_own_app() {
        let pod = pod(CLUSTER, json!([owner("ConfigMap", "other", false)]));
        assert_eq!(rewritten(&pod).as_deref(), Some("cluster:pod"));
    }

    #[test]
    fn only_a_daemon_pod_without_a_value_runs_cron_on_every_replica() {
        let added = |pod: &Pod| annotations(pod).find(|(key, _)| key == CRON_ON_EVERY_REPLICA.key).map(|(_, it)| it);
        assert_eq!(added(&pod(CLUSTER, json!([owner("ReplicaSet", "web", true)]))), None);

        let mut daemon = pod(CLUSTER, json!([owner("DaemonSet", "agent", true)]));
        assert_eq!(added(&daemon).as_deref(), Some("true"));
        daemon.metadata.annotations = Some([(CRON_ON_EVERY_REPLICA.key.to_owned(), "false".to_owned())].into());
        assert_eq!(added(&daemon), None);
    }

    #[test]
    fn named_app_and_directory_are_not_rewritten() {
        for value in ["cluster:shared", "/cluster"] {
            assert_eq!(rewritten(&pod(value, json!([]))), None);
        }
    }
}
