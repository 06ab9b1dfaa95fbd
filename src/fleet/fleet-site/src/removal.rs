//! Deletes the objects of a channel, and on request the data of its apps.

use k8s_openapi::api::batch::v1::CronJob;
use kube::api::ListParams;
use manifest_file::Manifest;
use manifests::Bundle;
use rollout::app::{self, App, inventory};
use tokio::time::timeout;
use tower::BoxError;

use crate::{
    Site,
    deployments::app_client,
    stores,
    workloads::{namespace, wait_until_pods_are_gone},
};

const STOP_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(600);

/// `objects` are those of the channel's last version. A failed call can be repeated.
///
/// Returns a note about the data that stays. That is no error, because a retry would delete it at some later time.
pub async fn run(
    site: &Site,
    bundle: &Bundle,
    mut objects: Vec<Manifest>,
    deletes_data: bool,
) -> Result<String, BoxError> {
    if site.config.keys.is_some() {
        return Err(
            "this site verifies signatures, so the hub cannot remove its apps; publish a signed version without them"
                .into(),
        );
    }

    // This also records the stores of each app, so that it finds them if it returns.
    stores::select(&site.client, &mut objects).await?;
    {
        let _guard = site.bundle_lock.lock().await;
        bundle.replace(Vec::new(), Vec::new()).await?;
    }
    if !deletes_data {
        return Ok(String::new());
    }

    let mut notes = Vec::new();
    for manifest in &objects {
        let Some(mut removed) = [&manifest.object].into_iter().chain(&manifest.fallback).find_map(App::from_object)
        else {
            continue;
        };
        removed.namespace = namespace(manifest).to_owned();

        let mut others = App::list(&site.client, Some(&removed.namespace)).await?;
        let cron_jobs = app::list::<CronJob>(&site.client, Some(&removed.namespace), &ListParams::default()).await?;
        others.extend(cron_jobs.into_iter().map(App::from));
        // Pruning keeps an object that another channel has too, or that holds data.
        if others.iter().any(|other| other.kind == removed.kind && other.name == removed.name) {
            notes.push(format!("{} {} was not pruned, so its data stays", removed.kind, removed.name));
            continue;
        }

        // A Pod that is stopping could write again.
        let stopped = timeout(STOP_TIMEOUT, wait_until_pods_are_gone(&site.client, &removed)).await;
        stopped.map_err(|_| format!("the Pods of {} have not stopped", removed.name))?;
        inventory::delete(&app_client(site, &removed.namespace, &removed.name), &removed, &others).await?;
    }
    Ok(notes.join("; "))
}
