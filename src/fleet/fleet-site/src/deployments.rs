//! Runs the release commands of a version's Deployments, and judges their rollouts, as `coracle deploy` does.

use std::time::Duration;

use component_base::errors::printable;
use futures::future::try_join_all;
use k8s_openapi::api::apps::v1::Deployment;
use manifest_file::Manifest;
use rollout::{AppClient, Event, Reporter, UnattendedRollout};
use tower::BoxError;

use crate::Site;

/// A Pod that cannot be scheduled this soon after the leader's start is no failure, because the nodes may be booting too.
const NODE_START_TIMEOUT: Duration = Duration::from_secs(120);

/// The Deployments of a version, whose release commands have succeeded.
pub struct Deployments(Vec<UnattendedRollout>);

impl Deployments {
    /// Must precede the write of `workloads`. It ignores the other kinds among them.
    pub async fn prepare(site: &Site, workloads: &[Manifest], timeout: Duration) -> Result<Self, BoxError> {
        let node_ready_by = site.started + NODE_START_TIMEOUT;
        let mut rollouts = Vec::new();
        for manifest in workloads.iter().filter(|it| it.kind == "Deployment" && it.api_version == "apps/v1") {
            // The API server rejects an invalid one, with a better message.
            let Some(mut deployment) = parse(manifest) else { continue };
            let namespace = deployment.metadata.namespace.get_or_insert_with(|| "default".to_owned());
            let app = AppClient::new(site.client.clone(), namespace, &manifest.name, Reporter::new(log));
            match UnattendedRollout::prepare(&app, &deployment, timeout, node_ready_by).await {
                // The reader is at the hub, where the command would set the hub's own secret.
                Err(missing @ rollout::Error::MissingSecrets { .. }) => {
                    return Err(format!("{missing} at the site, or with --site").into());
                }
                rollout => rollouts.push(rollout?),
            }
        }
        Ok(Self(rollouts))
    }

    /// Waits until all are healthy, or one has failed.
    pub async fn wait(self) -> Result<(), BoxError> {
        try_join_all(self.0.into_iter().map(UnattendedRollout::wait)).await?;
        Ok(())
    }
}

/// The spans of the channel and of the rollout name the subject of each line.
fn log(event: Event) {
    match event {
        Event::Progress(progress) => tracing::info!("{}", printable(&progress.to_string())),
        Event::Warning(warning) => tracing::warn!("{}", printable(&warning.to_string())),
        Event::Log(_, line) => tracing::info!("{}", printable(String::from_utf8_lossy(&line).trim_end())),
    }
}

fn parse(manifest: &Manifest) -> Option<Deployment> {
    [&manifest.object]
        .into_iter()
        .chain(&manifest.fallback)
        .find_map(|object| serde_json::from_value(object.clone()).ok())
}
