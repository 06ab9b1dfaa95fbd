//! Waits for the workloads other than Deployments.

use std::time::Duration;

use api_client::{Object, Reflector};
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
use tower::BoxError;

const REVISION_LABEL: &str = "controller-revision-hash";
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits until a StatefulSet or a DaemonSet has rolled out, or a Job has succeeded. Other kinds have nothing to wait for.
pub async fn wait(client: &Client, manifest: &Manifest, timeout: Duration) -> Result<(), BoxError> {
    match (manifest.api_version.as_str(), manifest.kind.as_str()) {
        ("apps/v1", "StatefulSet") => {
            release_stuck_pods(client, manifest).await?;
            wait_for(client, manifest, timeout, |set| stateful_set_is_ready(set).then_some(())).await
        }
        ("apps/v1", "DaemonSet") => {
            wait_for(client, manifest, timeout, |set| daemon_set_is_ready(set).then_some(())).await
        }
        ("batch/v1", "Job") => wait_for(client, manifest, timeout, job_result).await?,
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
    let (selector, revision) = wait_for(client, manifest, CONTROLLER_TIMEOUT, observed).await?;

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

async fn wait_for<K: Object<Scope = NamespaceResourceScope>, T: Send + 'static>(
    client: &Client,
    manifest: &Manifest,
    timeout: Duration,
    result: fn(&K) -> Option<T>,
) -> Result<T, BoxError> {
    let Manifest { kind, name, .. } = manifest;
    let config = Config::default().fields(&format!("metadata.name={name}"));
    let mut results = Reflector::new(api::<K>(client, manifest), config, move |object| result(&object)).into_applied();

    let result = tokio::time::timeout(timeout, results.next()).await.ok().flatten();
    result.ok_or_else(|| format!("{kind} {name} is not ready after {} s", timeout.as_secs()).into())
}

pub fn api<K: Object<Scope = NamespaceResourceScope>>(client: &Client, manifest: &Manifest) -> Api<K> {
    Api::namespaced(client.clone(), namespace(manifest))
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

fn job_result(job: &Job) -> Option<Result<(), BoxError>> {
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
