//! The Job of a task.

use std::time::Duration;

use k8s_openapi::api::{
    batch::v1::{Job, JobSpec},
    core::v1::PodTemplateSpec,
};
use kube::{ResourceExt, api::ObjectMeta};
use pod_annotations::{TASK, TRIGGERS, placement};
use sha2::{Digest, Sha256};
use tokio::time::timeout;

use crate::{
    AppClient, Error, Monitor, Warning,
    logs::Sink,
    objects::delete_object,
    workload::{APP_LABEL, escape},
};

/// The label of a task's Job and Pod, with the app's name. They lack [`APP_LABEL`], by which the app's Service selects Pods.
pub const LABEL: &str = "coracle.dev/task-of";
const NAME_BYTES_MAX: usize = 63;
/// A Linux command is PID 1, which by default ignores SIGTERM.
const GRACE_SECONDS: u8 = 5;
/// Keeps an unreachable cluster or node from delaying the exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(3 * GRACE_SECONDS as u64);

/// Returns `APP-SUFFIX`. If that is too long, a hash replaces the end of the app's name.
pub fn name(app: &str, suffix: &str) -> String {
    let name = format!("{app}-{suffix}");
    if name.len() <= NAME_BYTES_MAX {
        return name;
    }

    let end = format!("{}-{suffix}", hex::encode(&Sha256::digest(app)[..4]));
    app.chars().take(NAME_BYTES_MAX - end.len()).chain(end.chars()).collect()
}

/// Returns a Job that runs `command` in place of the first container of an app's template.
pub fn manifest(name: &str, app: &str, template: &PodTemplateSpec, command: &[String]) -> Job {
    let label = (LABEL.to_owned(), app.to_owned());
    let mut template = template.clone();
    let metadata = template.metadata.get_or_insert_default();
    let labels = metadata.labels.get_or_insert_default();
    // The Services of another tool's app may select by any label.
    if labels.remove(APP_LABEL).is_none() {
        labels.clear();
    }
    labels.extend([label.clone()]);

    let annotations = metadata.annotations.get_or_insert_default();
    annotations.remove(TRIGGERS.key);
    annotations.insert(TASK.key.to_owned(), true.to_string());
    placement::set_owner(annotations, app);

    let spec = template.spec.get_or_insert_default();
    spec.restart_policy = Some("Never".to_owned());
    spec.termination_grace_period_seconds = Some(GRACE_SECONDS.into());
    spec.containers.truncate(1);
    for container in &mut spec.containers {
        container.command = Some(command.iter().map(|word| escape(word)).collect());
        container.args = None;
        container.ports = None;
        container.lifecycle = None;
        container.startup_probe = None;
        container.readiness_probe = None;
        container.liveness_probe = None;
    }

    Job {
        metadata: ObjectMeta { name: Some(name.to_owned()), labels: Some([label].into()), ..ObjectMeta::default() },
        spec: Some(JobSpec { backoff_limit: Some(0), template, ..JobSpec::default() }),
        status: None,
    }
}

/// Starts watching the Pods of the Job `name`, which need not exist yet.
pub async fn monitor(app: &AppClient, name: &str, sink: Option<Sink>) -> Result<Monitor, Error> {
    let mut job = app.clone();
    name.clone_into(&mut job.name);
    Monitor::start(job, &format!("batch.kubernetes.io/job-name={name}"), sink).await
}

/// Deletes a Job, and waits for its command to end. Otherwise it could change the data after its stop has been reported.
pub async fn stop(monitor: &mut Monitor, job: &Job) {
    let api = monitor.app.api::<Job>();
    let stopped = async {
        delete_object(&api, job).await?;
        monitor.wait_until_stopped().await;
        Ok::<_, kube::Error>(())
    };
    if !matches!(timeout(STOP_TIMEOUT, stopped).await, Ok(Ok(()))) {
        monitor.app.report(Warning::TaskNotStopped { namespace: monitor.app.namespace.clone(), job: job.name_any() });
    }
}

#[cfg(test)]
mod tests {
    use pod_annotations::{BLOBSTORE, SQLITE, TOPICS, sqlite::CLUSTER};
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn task_has_the_data_of_the_app_but_not_its_traffic() {
        let metadata = json!({"labels": {APP_LABEL: "shop"}, "annotations": {SQLITE.key: CLUSTER, TRIGGERS.key: "[]"}});
        let container = json!({"name": "shop", "args": ["serve"], "ports": [{"containerPort": 80}]});
        let template = from_value(json!({"metadata": metadata, "spec": {"containers": [container]}})).unwrap();

        let job = manifest("seed", "shop", &template, &["echo".to_owned(), "$(A)".to_owned()]);
        let annotations =
            json!({SQLITE.key: "cluster:shop", BLOBSTORE.key: "cluster:shop", TOPICS.key: "shop", TASK.key: "true"});
        let expected = json!({
            "metadata": {"labels": {LABEL: "shop"}, "annotations": annotations},
            "spec": {
                "restartPolicy": "Never",
                "terminationGracePeriodSeconds": 5,
                "containers": [{"name": "shop", "command": ["echo", "$$(A)"]}],
            },
        });
        assert_eq!(json!(job.spec.unwrap().template), expected);
    }

    #[test]
    fn long_app_names_give_distinct_valid_names() {
        let [first, second] = ["a", "b"].map(|last| name(&("x".repeat(62) + last), "release-command"));

        assert_eq!(first.len(), NAME_BYTES_MAX);
        assert_ne!(first, second);
    }
}
