//! Names the workload whose replicated SQLite databases a Job's Pods open: the CronJob that owns the Job, or else the Job.
//!
//! A node may not read Jobs, so the name reaches it in the Pod. It is recorded on the Job before the first Pod is created, so all Pods
//! of a Job open the same databases, even if it is orphaned. A Job that an older release started has no record. Its Pods keep the
//! value `cluster`, from which the kubelet derives the same name as for its earlier Pods.

use k8s_openapi::api::{
    batch::v1::{Job, JobStatus},
    core::v1::Pod,
};
use kube::ResourceExt;
use pod_annotations::{
    SQLITE,
    sqlite::{CLUSTER, JOB_ANNOTATION},
};

/// Returns the value to set as [`JOB_ANNOTATION`], if the Job is about to start without it. A different value was copied from another
/// Job's manifest.
pub fn name_to_record(job: &Job, has_pods: bool) -> Option<&str> {
    let annotations = job.spec.as_ref()?.template.metadata.as_ref()?.annotations.as_ref()?;
    let has_started = has_pods || job.status.as_ref().is_some_and(|status| *status != JobStatus::default());
    if annotations.get(SQLITE.key)? != CLUSTER || has_started {
        return None;
    }

    // Older versions of `kubectl create job --from` do not mark the owner as the controller.
    let mut owners = job.owner_references().iter();
    let cron_job = owners.find(|owner| owner.kind == "CronJob" && owner.api_version.starts_with("batch/"));
    let name = cron_job.map(|owner| &owner.name).or(job.metadata.name.as_ref())?;
    (job.annotations().get(JOB_ANNOTATION) != Some(name)).then_some(name.as_str())
}

/// Replaces the value `cluster` in a new Pod with `cluster:NAME`, if the Job has a recorded name.
pub fn name_databases(job: &Job, pod: &mut Pod) {
    if let Some(name) = job.annotations().get(JOB_ANNOTATION)
        && let Some(location) = pod.metadata.annotations.as_mut().and_then(|all| all.get_mut(SQLITE.key))
        && location == CLUSTER
    {
        *location = format!("{CLUSTER}:{name}");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::job::pod;

    fn job(location: &str, overrides: Value) -> Job {
        let template = json!({"metadata": {"annotations": {SQLITE.key: location}}});
        let mut job = json!({"metadata": {"name": "report-29000000"}, "spec": {"template": template}, "status": {}});
        json_patch::merge(&mut job, &overrides);
        from_value(job).expect("a Job")
    }

    fn owned_by(api_version: &str, kind: &str) -> Value {
        json!({"metadata": {"ownerReferences": [{"apiVersion": api_version, "kind": kind, "name": "owner", "uid": "1"}]}})
    }

    fn recorded(name: &str) -> Value {
        json!({"metadata": {"annotations": {JOB_ANNOTATION: name}}})
    }

    fn pod_location(job: &Job) -> String {
        pod::build(job, None, None).annotations()[SQLITE.key].clone()
    }

    #[test]
    fn new_job_is_named_after_its_cron_job_or_else_itself() {
        for (overrides, name) in [
            (owned_by("batch/v1", "CronJob"), "owner"),
            (owned_by("example.com/v1", "CronJob"), "report-29000000"),
            (json!({}), "report-29000000"),
            (recorded("copied"), "report-29000000"),
        ] {
            assert_eq!(name_to_record(&job(CLUSTER, overrides), false), Some(name));
        }
    }

    #[test]
    fn started_job_keeps_its_databases() {
        let unrecorded = job(CLUSTER, json!({"status": {"failed": 1}}));
        assert_eq!(name_to_record(&unrecorded, false), None);
        assert_eq!(pod_location(&unrecorded), CLUSTER);

        let orphaned = job(CLUSTER, recorded("report"));
        assert_eq!(name_to_record(&orphaned, true), None);
        assert_eq!(pod_location(&orphaned), "cluster:report");
    }

    #[test]
    fn named_app_and_directory_are_not_rewritten() {
        for location in ["cluster:shared", "/data"] {
            let job = job(location, recorded("report"));
            assert_eq!(name_to_record(&job, false), None);
            assert_eq!(pod_location(&job), location);
        }
    }
}
