//! Keeps the scale of a workload whose manifest has none. Server-side apply would reset one that an earlier version has set.

use k8s_openapi::api::apps::v1::{Deployment, StatefulSet};
use kube::Client;
use manifest_file::Manifest;

use crate::workloads::{api, readings};

/// Gives each such workload its current scale.
pub async fn keep(client: &Client, manifests: Vec<Manifest>) -> kube::Result<Vec<Manifest>> {
    keep_running(client, manifests, &[]).await
}

/// Like [`keep`], but gives one Pod to a workload that an autoscaler in `version` has scaled to zero. Only a Pod shows that it works.
pub async fn keep_running(
    client: &Client,
    mut manifests: Vec<Manifest>,
    version: &[Manifest],
) -> kube::Result<Vec<Manifest>> {
    for manifest in manifests.iter_mut().filter(|it| it.object["spec"]["replicas"].is_null()) {
        let Some(current) = current(client, manifest).await? else { continue };
        let is_autoscaled = version.iter().any(|autoscaler| scales(autoscaler, manifest));
        let replicas = if is_autoscaled { current.max(1) } else { current };

        for object in readings(manifest) {
            if let Some(spec) = object.get_mut("spec").and_then(|spec| spec.as_object_mut()) {
                spec.insert("replicas".to_owned(), replicas.into());
            }
        }
    }
    Ok(manifests)
}

async fn current(client: &Client, manifest: &Manifest) -> kube::Result<Option<i32>> {
    let name = &manifest.name;
    Ok(match (manifest.api_version.as_str(), manifest.kind.as_str()) {
        ("apps/v1", "Deployment") => {
            api::<Deployment>(client, manifest).get_opt(name).await?.and_then(|it| it.spec?.replicas)
        }
        ("apps/v1", "StatefulSet") => {
            api::<StatefulSet>(client, manifest).get_opt(name).await?.and_then(|it| it.spec?.replicas)
        }
        _ => None,
    })
}

fn scales(autoscaler: &Manifest, workload: &Manifest) -> bool {
    let target = &autoscaler.object["spec"]["scaleTargetRef"];
    autoscaler.namespace == workload.namespace && target["kind"] == workload.kind && target["name"] == workload.name
}
