//! Runs each Job of a channel once, also if it deletes itself, is pruned, or returns with a rollback.
//!
//! A Job is created without its `ttlSecondsAfterFinished`, so that it stays until its success has been recorded.

use k8s_openapi::api::batch::v1::Job;
use kube::{Client, ResourceExt};
use manifest_file::Manifest;
use manifests::ObjectId;
use serde_json::Value;

use crate::{
    records::{List, Records},
    templates::short_hash,
    workloads::{api, job_result, namespace, readings},
};

/// Has the [`id`] of a Job. The API server rejects a changed template, and the Job then keeps its old ID.
const ANNOTATION: &str = "fleet.coracle.dev/job-id";

/// Records which of the Jobs among `manifests` have succeeded.
pub async fn record(client: &Client, records: &Records, manifests: &[Manifest]) -> kube::Result<()> {
    let mut succeeded = Vec::new();
    for manifest in manifests.iter().filter(|it| is_job(it)) {
        let job = api::<Job>(client, manifest).get_opt(&manifest.name).await?;
        let job = job.filter(|job| matches!(job_result(job), Some(Ok(()))));
        succeeded.extend(job.and_then(|job| job.annotations().get(ANNOTATION).cloned()));
    }
    records.extend(List::SucceededJobs, succeeded).await
}

/// Records the Jobs of a version that has been applied, which may no longer exist.
pub async fn record_all(records: &Records, manifests: &[Manifest]) -> kube::Result<()> {
    records.extend(List::SucceededJobs, manifests.iter().filter(|it| is_job(it)).map(id).collect()).await
}

/// Removes the Jobs that have succeeded from `manifests`, and returns them, so that they are not pruned. Marks the others.
pub async fn skip_succeeded(records: &Records, manifests: &mut Vec<Manifest>) -> kube::Result<Vec<ObjectId>> {
    let succeeded = records.list(List::SucceededJobs).await?;
    let skipped =
        manifests.extract_if(.., |manifest| is_job(manifest) && succeeded.contains(&id(manifest))).map(|job| {
            ObjectId {
                group: "batch".to_owned(),
                resource: "jobs".to_owned(),
                namespace: namespace(&job).to_owned(),
                name: job.name,
            }
        });
    let skipped = skipped.collect();

    for manifest in manifests.iter_mut().filter(|it| is_job(it)) {
        let id = id(manifest);
        for object in readings(manifest) {
            crate::templates::annotate(object, ANNOTATION, &id);
        }
    }
    Ok(skipped)
}

/// Removes the TTL of each Job.
pub fn without_ttl(mut manifests: Vec<Manifest>) -> Vec<Manifest> {
    for object in manifests.iter_mut().filter(|it| is_job(it)).flat_map(readings) {
        if let Some(Value::Object(spec)) = object.get_mut("spec") {
            spec.remove("ttlSecondsAfterFinished");
        }
    }
    manifests
}

fn is_job(manifest: &Manifest) -> bool {
    manifest.kind == "Job" && manifest.api_version == "batch/v1"
}

fn id(manifest: &Manifest) -> String {
    format!("{}/{}@{}", namespace(manifest), manifest.name, short_hash(&manifest.object["spec"]["template"]))
}
