//! The volume that holds an app's writable layer.
//!
//! It belongs to the app and not to a version: each version mounts it until its claim is deleted, also after a rollback or a deletion
//! of the app.

use k8s_openapi::api::{
    apps::v1::{Deployment, DeploymentStrategy},
    core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, PodTemplateSpec, Volume, VolumeMount},
};
use kube::{
    ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use pod_annotations::written_files::{ROOT, TEMPORARY_FILES, WRITTEN_FILES};
use serde_json::json;

use super::layers::is_observed;
use crate::{AppClient, Error, app::data::annotations, workload::VOLUME_PREFIX};

/// The label of the claim, with the app's name.
const LABEL: &str = WRITTEN_FILES;
const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const MANAGER: &str = "coracle-files";
/// The second name is for an app that has a volume `files` at another path.
const CLAIM_SUFFIXES: [&str; 2] = ["files", "written-files"];
const GIB: u64 = 1 << 30;

/// Returns the claim that holds the writable layer of a template's Pods.
pub fn claim_of(template: &PodTemplateSpec) -> Option<&str> {
    let spec = template.spec.as_ref().filter(|_| is_observed(template))?;
    let mount = spec.containers.first()?.volume_mounts.iter().flatten().find(|mount| mount.mount_path == ROOT)?;
    let volume = spec.volumes.iter().flatten().find(|volume| volume.name == mount.name)?;
    Some(&volume.persistent_volume_claim.as_ref()?.claim_name)
}

/// Gives an earlier revision the volume and the temporary files of the `current` one.
pub fn carry_over(current: &PodTemplateSpec, earlier: &mut PodTemplateSpec) {
    if !is_observed(current) {
        return;
    }

    let earlier_annotations = earlier.metadata.get_or_insert_default().annotations.get_or_insert_default();
    for key in [WRITTEN_FILES, TEMPORARY_FILES] {
        earlier_annotations.remove(key);
        earlier_annotations.extend(annotations(current).get(key).map(|value| (key.to_owned(), value.clone())));
    }
    if let Some(claim) = claim_of(current) {
        mount_in_template(earlier, claim);
    }
}

/// Mounts `claim` at `/`. Two images cannot use one layer at the same time, so the old Pods stop before the new ones start.
pub(super) fn mount(deployment: &mut Deployment, app: &str, claim: &str) {
    let spec = deployment.spec.get_or_insert_default();
    spec.strategy = Some(DeploymentStrategy { type_: Some("Recreate".to_owned()), rolling_update: None });
    let annotations = spec.template.metadata.get_or_insert_default().annotations.get_or_insert_default();
    annotations.insert(WRITTEN_FILES.to_owned(), app.to_owned());
    mount_in_template(&mut spec.template, claim);
}

/// Creates the app's claim on `node`, with space for `bytes`, unless it exists. Returns its name.
pub(super) async fn create(
    app: &AppClient,
    name: Option<&str>,
    node: Option<&str>,
    bytes: u64,
) -> Result<String, Error> {
    let name = match name {
        Some(name) => name.to_owned(),
        None => select_name(app).await?,
    };

    let api = app.api::<PersistentVolumeClaim>();
    let existing = api.get_opt(&name).await?;
    let mut claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name, "labels": {LABEL: app.name}}});
    if existing.as_ref().is_none_or(|claim| !claim.annotations().contains_key(SELECTED_NODE) && !is_bound(claim)) {
        claim["metadata"]["annotations"] = json!({SELECTED_NODE: node});
    }

    let parameters = PatchParams { field_manager: Some(MANAGER.to_owned()), ..PatchParams::default() };
    if existing.is_some() {
        api.patch(&name, &parameters, &Patch::Merge(claim)).await?;
    } else {
        let size = format!("{}Gi", (bytes / GIB).saturating_mul(2).saturating_add(1));
        claim["spec"] = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": size}}});
        api.patch(&name, &parameters, &Patch::Apply(claim)).await?;
    }
    Ok(name)
}

async fn select_name(app: &AppClient) -> Result<String, Error> {
    if let Some(name) = find(app).await? {
        return Ok(name);
    }

    let [first, second] = CLAIM_SUFFIXES.map(|suffix| format!("{}-{suffix}", app.name));
    let is_taken = app.api::<PersistentVolumeClaim>().get_opt(&first).await?.is_some();
    Ok(if is_taken { second } else { first })
}

/// Returns the app's claim.
pub(crate) async fn find(app: &AppClient) -> Result<Option<String>, Error> {
    let labelled = ListParams::default().labels(&format!("{LABEL}={}", app.name));
    match app.api::<PersistentVolumeClaim>().list(&labelled).await {
        Ok(claims) => {
            Ok(claims.iter().find(|claim| claim.metadata.deletion_timestamp.is_none()).map(ResourceExt::name_any))
        }
        // The guard of removals still stops a version that drops the volume.
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
        Err(error) => Err(error.into()),
    }
}

fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    claim.spec.as_ref().is_some_and(|spec| spec.volume_name.is_some())
}

fn mount_in_template(template: &mut PodTemplateSpec, claim: &str) {
    if claim_of(template) == Some(claim) {
        return;
    }

    let name = format!("{VOLUME_PREFIX}files");
    let source = PersistentVolumeClaimVolumeSource { claim_name: claim.to_owned(), read_only: None };
    let spec = template.spec.get_or_insert_default();
    let volumes = spec.volumes.get_or_insert_default();
    volumes.retain(|volume| volume.name != name);
    volumes.push(Volume { name: name.clone(), persistent_volume_claim: Some(source), ..Volume::default() });

    if let Some(container) = spec.containers.first_mut() {
        let mounts = container.volume_mounts.get_or_insert_default();
        mounts.retain(|mount| mount.mount_path != ROOT);
        mounts.push(VolumeMount { name, mount_path: ROOT.to_owned(), ..VolumeMount::default() });
    }
}
