//! Checks a version against the site's apps with the guards of `coracle deploy`, before any of its objects is written.

use std::collections::BTreeSet;

use k8s_openapi::api::{
    apps::v1::{DaemonSet, Deployment, StatefulSet},
    batch::v1::CronJob,
    core::v1::PodTemplateSpec,
    networking::v1::Ingress,
};
use kube::{
    Api, ResourceExt,
    api::{ApiResource, DynamicObject, ListParams, TypeMeta},
};
use manifest_file::Manifest;
use rollout::{
    Owner,
    guards::{
        self,
        removals::{self, Snapshot},
    },
    workload::Explicit,
};
use serde::Deserialize;
use serde_json::{Value, json};
use tower::BoxError;

use crate::{apply::Rollout, deployments::app_client, templates, workloads::namespace};

/// The guards read a version's objects of these kinds, and do not compare them with the site's.
const CONTEXT_KINDS: [&str; 2] = ["ConfigMap", "Service"];

/// Fails if the version puts an app's data at risk, exposes an app, or takes the app of another project or the host of another
/// app, unless its publisher has confirmed it.
pub async fn check(rollout: &Rollout<'_>) -> Result<(), BoxError> {
    let (before, after) = compare(rollout).await?;
    let mut names = BTreeSet::new();
    for object in
        before.0.iter().chain(&after.0).filter(|object| !CONTEXT_KINDS.iter().any(|kind| object["kind"] == *kind))
    {
        names.extend(object["metadata"]["namespace"].as_str().zip(object["metadata"]["name"].as_str()));
    }

    let mut risks = Vec::new();
    for manifest in &rollout.objects {
        let Some((name, owner)) = Owner::from_record(&manifest.object) else { continue };
        let recorded = Owner::read(&app_client(rollout.site, namespace(manifest), name)).await?;
        risks.extend(owner.check(name, recorded).err().map(|conflict| conflict.to_string()));
    }
    for (namespace, name) in names {
        let [old, new] = [&before, &after].map(|snapshot| snapshot.of_app(namespace, name));
        let exposures = removals::exposures(&old, &new, name, Explicit::default());
        risks.extend(exposures.iter().map(|exposure| format!("{name} {exposure}")));

        match guards::review(&app_client(rollout.site, namespace, name), &before, &after).await {
            Ok(found) => risks.extend(found.iter().map(|risk| format!("{name} {risk}"))),
            Err(conflict @ rollout::Error::HostInUse { .. }) => risks.push(conflict.to_string()),
            Err(error) => return Err(error.into()),
        }
    }

    if risks.is_empty() || rollout.is_confirmed {
        return Ok(());
    }
    // The fix comes first, because the report truncates the message.
    Err(format!("the version needs --yes, because {}", risks.join("; ")).into())
}

/// Returns the workloads and Ingresses that the version replaces or prunes, and its own with the [`CONTEXT_KINDS`]. Jobs are left out,
/// because a changed Job needs a new name.
async fn compare(Rollout { site, bundle, objects, .. }: &Rollout<'_>) -> kube::Result<(Snapshot, Snapshot)> {
    let resources = [
        ApiResource::erase::<Deployment>(&()),
        ApiResource::erase::<StatefulSet>(&()),
        ApiResource::erase::<DaemonSet>(&()),
        ApiResource::erase::<CronJob>(&()),
        ApiResource::erase::<Ingress>(&()),
    ];
    let mut before = Vec::new();
    let mut after =
        Vec::from_iter(objects.iter().filter(|it| CONTEXT_KINDS.contains(&it.kind.as_str())).map(with_namespace));

    for resource in resources {
        let types = TypeMeta { api_version: resource.api_version.clone(), kind: resource.kind.clone() };
        let mut additions =
            Vec::from_iter(objects.iter().filter(|it| it.kind == types.kind && it.api_version == types.api_version));
        let all = Api::<DynamicObject>::all_with(site.client.clone(), &resource);

        for live in all.list(&ListParams::default()).await? {
            let is_update = |it: &&Manifest| {
                it.name == live.name_any() && Some(namespace(it)) == live.metadata.namespace.as_deref()
            };
            if let Some(index) = additions.iter().position(is_update) {
                let manifest = additions.remove(index);
                let api = Api::namespaced_with(site.client.clone(), namespace(manifest), &resource);
                // The apply reports an invalid manifest.
                let mut next =
                    bundle.preview(&api, manifest).await.map_or_else(|_| with_namespace(manifest), |it| json!(it));
                if templates::with_claimed_additions(&live, bundle.manager(), manifest).is_some() {
                    replace_template(&mut next, manifest);
                }
                after.push(next);
            } else if !bundle.would_prune(&live) {
                continue;
            }

            // The items of a list have no kind.
            before.push(json!(DynamicObject { types: Some(types.clone()), ..live }));
        }
        after.extend(additions.into_iter().map(with_namespace));
    }
    Ok((Snapshot(before), Snapshot(after)))
}

/// A preview still has the additions on site, which the apply removes.
fn replace_template(preview: &mut Value, manifest: &Manifest) {
    let Some(pointer) = templates::pointer(manifest) else { return };
    let mut readings =
        [&manifest.object].into_iter().chain(&manifest.fallback).filter_map(|object| object.pointer(pointer));
    let template = readings.find(|template| PodTemplateSpec::deserialize(*template).is_ok());
    if let Some((merged, template)) = preview.pointer_mut(pointer).zip(template) {
        merged.clone_from(template);
    }
}

fn with_namespace(manifest: &Manifest) -> Value {
    let mut object = manifest.object.clone();
    if let Some(Value::Object(metadata)) = object.get_mut("metadata") {
        metadata.insert("namespace".to_owned(), namespace(manifest).into());
    }
    object
}
