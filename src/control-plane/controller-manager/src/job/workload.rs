//! Names the workload whose replicated databases and blobs a Job's Pods open: the CronJob that owns the Job, or else the Job.
//!
//! A node may not read Jobs, so it infers the workload from the Job's name. Where that would be wrong, as for a manual run of a CronJob,
//! the name reaches the node in the Pod. It is recorded on the Job before the first Pod is created, so all Pods of a Job open the same
//! data, even if it is orphaned.

use k8s_openapi::api::{
    batch::v1::{Job, JobStatus},
    core::v1::Pod,
};
use kube::ResourceExt;
use pod_annotations::{
    placement,
    sqlite::{JOB_ANNOTATION, cron_job_name},
};

/// Returns the value to set as [`JOB_ANNOTATION`], if the Job is about to start with the data of another workload. A different value was
/// copied from another Job's manifest.
pub fn name_to_record(job: &Job, has_pods: bool) -> Option<&str> {
    if has_pods || job.status.as_ref().is_some_and(|status| *status != JobStatus::default()) {
        return None;
    }

    // Older versions of `kubectl create job --from` do not mark the owner as the controller.
    let mut owners = job.owner_references().iter();
    let cron_job = owners.find(|owner| owner.kind == "CronJob" && owner.api_version.starts_with("batch/"));
    let own_name = job.metadata.name.as_deref()?;
    let name = cron_job.map_or(own_name, |owner| &owner.name);

    let inferred = job.creation_timestamp().and_then(|time| cron_job_name(own_name, time.0.as_second()));
    let current = job.annotations().get(JOB_ANNOTATION).map(String::as_str).or(inferred).unwrap_or(own_name);
    (current != name).then_some(name)
}

/// Gives a new Pod the databases, blobs and topics of the Job's recorded workload, if it has one.
pub fn name_databases(job: &Job, pod: &mut Pod) {
    if let Some(name) = job.annotations().get(JOB_ANNOTATION) {
        placement::set_owner(pod.annotations_mut(), name);
    }
}

#[cfg(test)]
mod tests {
    use pod_annotations::{BLOBSTORE, SQLITE, sqlite::CLUSTER};
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::job::pod;

    fn job(location: &str, overrides: Value) -> Job {
        let template = json!({"metadata": {"annotations": {SQLITE.key: location}}});
        let metadata = json!({"name": "report-29000000", "creationTimestamp": "2026-01-01T00:00:00Z"});
        let mut job = json!({"metadata": metadata, "spec": {"template": template}, "status": {}});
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
    fn manual_run_of_a_cron_job_has_its_data_without_any_annotation() {
        let mut manual = job(CLUSTER, owned_by("batch/v1", "CronJob"));
        manual.spec = Some(Default::default());
        assert_eq!(name_to_record(&manual, false), Some("owner"));

        manual.annotations_mut().insert(JOB_ANNOTATION.to_owned(), "owner".to_owned());
        let pod = pod::build(&manual, None, None);
        assert_eq!(pod.annotations()[SQLITE.key], "cluster:owner");
        assert_eq!(pod.annotations()[BLOBSTORE.key], "cluster:owner");
    }

    #[test]
    fn job_whose_name_gives_its_workload_needs_no_record() {
        for name in ["owner", "owner-29000000"] {
            let mut job = job(CLUSTER, owned_by("batch/v1", "CronJob"));
            job.metadata.name = Some(name.to_owned());
            assert_eq!(name_to_record(&job, false), None);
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
        for location in ["cluster:shared", "/data", "temporary"] {
            let job = job(location, recorded("report"));
            assert_eq!(pod_location(&job), location);
        }
    }
}
