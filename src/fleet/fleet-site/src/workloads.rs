//! Waits for the workloads other than Deployments, and for the end of deleted ones.

use std::{collections::BTreeMap, time::Duration};

use api_client::{Object, Reflector};
use apimachinery::selectors::matches_map;
use futures::StreamExt;
use k8s_openapi::{
    NamespaceResourceScope,
    api::{
        apps::v1::{DaemonSet, StatefulSet},
        batch::v1::Job,
        core::v1::Pod,
    },
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams},
    core::Selector,
    runtime::watcher::Config,
};
use manifest_file::Manifest;
use rollout::app::{
    App,
    health::{Health, State},
};
use tower::BoxError;

use crate::Site;

const REVISION_LABEL: &str = "controller-revision-hash";
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until a StatefulSet or a DaemonSet has rolled out, a Job has succeeded, or a Pod or a SpinApp is ready. Other kinds have
/// nothing to wait for.
pub async fn wait(site: &Site, manifest: &Manifest, timeout: Duration) -> Result<(), BoxError> {
    let Manifest { kind, name, .. } = manifest;
    match tokio::time::timeout(timeout, wait_without_limit(site, manifest)).await {
        Ok(result) => result,
        Err(_) => {
            let cause = site.health.borrow().health_of(&manifest.into()).map(|health| format!(": {}", health.reason));
            Err(format!("{kind} {name} is not ready after {} s{}", timeout.as_secs(), cause.unwrap_or_default()).into())
        }
    }
}

async fn wait_without_limit(site: &Site, manifest: &Manifest) -> Result<(), BoxError> {
    let client = &site.client;
    match (manifest.api_version.as_str(), manifest.kind.as_str()) {
        ("apps/v1", "StatefulSet") => {
            release_stuck_pods(client, manifest).await?;
            wait_for(client, manifest, |set| stateful_set_is_ready(set).then_some(())).await
        }
        ("apps/v1", "DaemonSet") => wait_for(client, manifest, |set| daemon_set_is_ready(set).then_some(())).await,
        ("batch/v1", "Job") => wait_for(client, manifest, job_result).await?,
        ("v1", "Pod") | (_, "SpinApp") => {
            let subject = manifest.into();
            let is_settled =
                |health: &Health| matches!(health.state, State::Ready | State::Complete | State::ScaledToZero);
            site.health.subscribe().wait_for(|snapshot| snapshot.health_of(&subject).is_some_and(is_settled)).await?;
            Ok(())
        }
        _ => Ok(()),
    }
}

/// Deletes the unready Pods of another revision from a StatefulSet. Its controller would wait for them forever.
pub async fn release_stuck_pods(client: &Client, manifest: &Manifest) -> Result<(), BoxError> {
    if (manifest.api_version.as_str(), manifest.kind.as_str()) != ("apps/v1", "StatefulSet") {
        return Ok(());
    }

    let observed = |set: &StatefulSet| {
        let status = set.status.as_ref().filter(|status| status.observed_generation >= set.metadata.generation)?;
        Some((set.spec.as_ref()?.selector.clone(), status.update_revision.clone()))
    };
    let (selector, revision) = tokio::time::timeout(CONTROLLER_TIMEOUT, wait_for(client, manifest, observed)).await??;

    let pods = api::<Pod>(client, manifest);
    for pod in pods.list(&ListParams::default().labels_from(&Selector::try_from(selector)?)).await? {
        let mut conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
        let is_ready = conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True");
        if !is_ready && pod.labels().get(REVISION_LABEL) != revision.as_ref() {
            pods.delete(&pod.name_any(), &DeleteParams::default()).await?;
        }
    }
    Ok(())
}

/// Waits until the Pods of a workload that has been deleted no longer exist.
pub async fn wait_until_pods_are_gone(client: &Client, app: &App) {
    let labels = app.pod_labels.clone();
    let prefix = format!("{}-", app.name);
    let mut changes =
        Reflector::new(Api::<Pod>::namespaced(client.clone(), &app.namespace), Config::default(), move |pod| {
            (matches_map(&labels, pod.labels()) && pod.name_any().starts_with(&prefix)).then_some(())
        });

    let mut pods = BTreeMap::new();
    while let Some(delta) = changes.next().await {
        delta.apply_to(&mut pods);
        if pods.is_empty() {
            return;
        }
    }
}

async fn wait_for<K: Object<Scope = NamespaceResourceScope>, T: Send + 'static>(
    client: &Client,
    manifest: &Manifest,
    result: fn(&K) -> Option<T>,
) -> Result<T, BoxError> {
    let config = Config::default().fields(&format!("metadata.name={}", manifest.name));
    let mut results = Reflector::new(api::<K>(client, manifest), config, move |object| result(&object)).into_applied();
    results.next().await.ok_or_else(|| "the watch has ended".into())
}

pub fn api<K: Object<Scope = NamespaceResourceScope>>(client: &Client, manifest: &Manifest) -> Api<K> {
    Api::namespaced(client.clone(), namespace(manifest))
}

/// Returns the objects that a YAML file may stand for. See [`Manifest::fallback`].
pub fn readings(manifest: &mut Manifest) -> impl Iterator<Item = &mut serde_json::Value> {
    [&mut manifest.object].into_iter().chain(&mut manifest.fallback)
}

/// Returns the namespace of a namespaced object.
pub fn namespace(manifest: &Manifest) -> &str {
    manifest.namespace.as_deref().unwrap_or("default")
}

fn stateful_set_is_ready(set: &StatefulSet) -> bool {
    let Some((spec, status)) = set.spec.as_ref().zip(set.status.as_ref()) else { return false };
    let replicas = spec.replicas.unwrap_or(1);
    // With `OnDelete`, the controller updates no Pod.
    let rolling_update = spec.update_strategy.as_ref().and_then(|strategy| strategy.rolling_update.as_ref());
    let to_update = rolling_update.map_or(0, |update| replicas - update.partition.unwrap_or(0));

    status.observed_generation >= set.metadata.generation
        && status.available_replicas.unwrap_or(0) >= replicas
        && status.updated_replicas.unwrap_or(0) >= to_update
}

fn daemon_set_is_ready(set: &DaemonSet) -> bool {
    let Some((spec, status)) = set.spec.as_ref().zip(set.status.as_ref()) else { return false };
    let is_rolling =
        spec.update_strategy.as_ref().is_some_and(|strategy| strategy.type_.as_deref() != Some("OnDelete"));

    status.observed_generation >= set.metadata.generation
        && status.number_available.unwrap_or(0) >= status.desired_number_scheduled
        && status.current_number_scheduled <= status.number_available.unwrap_or(0)
        && (!is_rolling || status.updated_number_scheduled.unwrap_or(0) >= status.desired_number_scheduled)
}

pub fn job_result(job: &Job) -> Option<Result<(), BoxError>> {
    let mut conditions =
        job.status.as_ref()?.conditions.iter().flatten().filter(|condition| condition.status == "True");
    conditions.find_map(|condition| match condition.type_.as_str() {
        "Complete" => Some(Ok(())),
        "Failed" => {
            Some(Err(
                format!("Job {} has failed: {}", job.name_any(), condition.message.clone().unwrap_or_default()).into()
            ))
        }
        _ => None,
    })
}
