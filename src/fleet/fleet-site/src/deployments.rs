//! Runs the release commands of a version's Deployments, and judges their rollouts, as `coracle deploy` does.

use std::time::Duration;

use component_base::errors::{error_chain, printable};
use futures::future::try_join_all;
use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};
use kube::{Api, ResourceExt, api::ListParams};
use manifest_file::Manifest;
use manifests::ObjectId;
use rollout::{AppClient, Event, Reporter, UnattendedRollout, written_files::FilesError};
use serde_json::json;
use tower::BoxError;

use crate::{MESSAGE_CHARS_MAX, Site, workloads::namespace};

/// A Pod that cannot be scheduled this soon after the leader's start is no failure, because the nodes may be booting too.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an app may take to restart after its files have moved into a volume.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);

/// The Deployments of a version, whose release commands have succeeded.
pub struct Deployments(Vec<UnattendedRollout>);

impl Deployments {
    /// Must precede the write of `workloads`. It ignores the other kinds among them.
    pub async fn prepare(site: &Site, workloads: &[Manifest], timeout: Duration) -> Result<Self, BoxError> {
        let node_ready_by = site.started + NODE_START_TIMEOUT;
        let mut rollouts = Vec::new();
        for manifest in workloads {
            let Some(mut deployment) = parse(manifest) else { continue };
            deployment.metadata.namespace = Some(namespace(manifest).to_owned());
            let app = app_client(site, namespace(manifest), &manifest.name);
            match UnattendedRollout::prepare(&app, &deployment, timeout, node_ready_by).await {
                // The reader is at the hub, where the command alone would set the hub's own secret.
                Err(missing @ rollout::Error::MissingSecrets { .. }) => {
                    return Err(format!("{missing} at the hub with --sites, or at the site").into());
                }
                Err(rollout::Error::Files(FilesError::Unkept { namespace, name, files })) => {
                    let fix = format!("run `coracle files keep {name} -n {namespace}` at the site, or with --site");
                    return Err(
                        format!("{fix}, because {name} has written files that are in no volume: {files}").into()
                    );
                }
                rollout => rollouts.push(rollout?),
            }
        }
        Ok(Self(rollouts))
    }

    /// Waits until all are healthy, or one has failed.
    pub async fn wait(&mut self) -> Result<(), BoxError> {
        try_join_all(self.0.iter_mut().map(UnattendedRollout::wait)).await?;
        Ok(())
    }

    /// Adds the migrations that stay to the error of their version.
    pub async fn explain(&mut self, error: BoxError) -> BoxError {
        let mut hints = Vec::new();
        for rollout in &mut self.0 {
            hints.extend(rollout.kept_migrations().await.map(|hint| hint.to_string()));
        }
        if hints.is_empty() {
            return error;
        }

        // The report would otherwise truncate the hints.
        let cause = format!("{:.1$}", error_chain(&*error), MESSAGE_CHARS_MAX / 2);
        format!("{cause}. {} at the site", hints.join(". ")).into()
    }
}

/// Adapts the Deployments among `manifests` to the site.
pub async fn amend(site: &Site, manifests: &mut [Manifest]) -> Result<(), BoxError> {
    for manifest in manifests {
        let Some(published) = parse(manifest) else { continue };
        let mut amended = published.clone();
        UnattendedRollout::amend(&app_client(site, namespace(manifest), &manifest.name), &mut amended, RESTART_TIMEOUT)
            .await?;

        // Any other manifest keeps its unknown fields, which the API server rejects.
        if amended != published {
            manifest.object = json!(amended);
            manifest.fallback = None;
        }
    }
    Ok(())
}

/// Returns the ConfigMaps and Secrets that the revisions of the Deployments among `manifests` mount. A rollback on site needs them.
pub async fn volume_sources(site: &Site, manifests: &[Manifest]) -> kube::Result<Vec<ObjectId>> {
    let mut sources = Vec::new();
    for set in Api::<ReplicaSet>::all(site.client.clone()).list(&ListParams::default()).await? {
        let Some(owner) = manifests.iter().find(|manifest| is_revision_of(&set, manifest)) else { continue };
        sources.extend(rollout::mounted_by(set).into_iter().map(|(resource, name)| ObjectId {
            group: String::new(),
            resource: resource.to_owned(),
            namespace: namespace(owner).to_owned(),
            name,
        }));
    }
    Ok(sources)
}

pub fn is_revision_of(set: &ReplicaSet, manifest: &Manifest) -> bool {
    set.metadata.namespace.as_deref() == Some(namespace(manifest))
        && set.owner_references().iter().any(|owner| owner.kind == manifest.kind && owner.name == manifest.name)
}

/// Returns a handle whose events are logged.
pub fn app_client(site: &Site, namespace: &str, name: &str) -> AppClient {
    AppClient::new(site.client.clone(), namespace, name, Reporter::new(log))
}

/// The spans of the channel and of the rollout name the subject of each line.
fn log(event: Event) {
    match event {
        Event::Progress(progress) => tracing::info!("{}", printable(&progress.to_string())),
        Event::Warning(warning) => tracing::warn!("{}", printable(&warning.to_string())),
        Event::Log(_, line) => tracing::info!("{}", printable(String::from_utf8_lossy(&line).trim_end())),
    }
}

/// Returns `None` for another kind, and for an invalid Deployment, which the API server rejects with a better message.
fn parse(manifest: &Manifest) -> Option<Deployment> {
    if manifest.kind != "Deployment" || manifest.api_version != "apps/v1" {
        return None;
    }
    [&manifest.object]
        .into_iter()
        .chain(&manifest.fallback)
        .find_map(|object| serde_json::from_value(object.clone()).ok())
}
